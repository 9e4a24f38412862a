#!/usr/bin/env python3
"""This program recomputes the known answers of sealed files from the specification.

It was written from docs/spec/sealed-files.md, sections 0 and 1 of docs/spec/threshold.md and public standards, without
reading the Rust code. It needs only the standard library. The optional argument is the path of known-answers.json.
It prints one line if every value matches, and otherwise exits with the name of the first value that does not.

Nothing here runs in constant time, so it must never handle a real secret.
"""

import base64
import hashlib
import hmac
import itertools
import json
import math
import struct
import sys
from pathlib import Path

DEFAULT_VECTORS = Path(__file__).resolve().parent / "../../util/sealed/vectors/known-answers.json"


def require(condition, problem):
    if not condition:
        raise ValueError(problem)


def sha256(data):
    return hashlib.sha256(data).digest()


def sha512(data):
    return hashlib.sha512(data).digest()


def lp(data):
    return len(data).to_bytes(2, "big") + data


def from_le(data):
    return int.from_bytes(data, "little")


def le32(number):
    return number.to_bytes(32, "little")


# The curve edwards25519 in extended coordinates (x, y, z, t), and Ed25519 (RFC 8032).

P = 2**255 - 19
ORDER = 2**252 + 27742317777372353535851937790883648493
D = -121665 * pow(121666, -1, P) % P
SQRT_M1 = pow(2, (P - 1) // 4, P)
IDENTITY = (0, 1, 1, 0)


def is_negative(x):
    return x % P % 2 == 1


def absolute(x):
    return (-x if is_negative(x) else x) % P


def sqrt_ratio(u, v):
    """Tell whether u/v is a square, and return the non-negative root of u/v or else of SQRT_M1 * u/v."""
    root = u * v**3 * pow(u * v**7, (P - 5) // 8, P) % P
    check = v * root * root % P
    if check in (-u % P, -u * SQRT_M1 % P):
        root *= SQRT_M1
    return check in (u % P, -u % P), absolute(root)


BASE_Y = 4 * pow(5, -1, P) % P
BASE_X = sqrt_ratio(BASE_Y**2 - 1, D * BASE_Y**2 + 1)[1]
G = (BASE_X, BASE_Y, 1, BASE_X * BASE_Y % P)


def add(first, second):
    (x1, y1, z1, t1), (x2, y2, z2, t2) = first, second
    a, b, c, d = (y1 - x1) * (y2 - x2), (y1 + x1) * (y2 + x2), 2 * D * t1 * t2, 2 * z1 * z2
    e, f, g, h = b - a, d - c, d + c, b + a
    return e * f % P, g * h % P, f * g % P, e * h % P


def mul(scalar, point):
    result = IDENTITY
    for bit in format(scalar % ORDER, "b"):
        result = add(result, result)
        if bit == "1":
            result = add(result, point)
    return result


def ed25519_encode(point):
    x, y, z, _ = point
    inverse = pow(z, -1, P)
    return le32(y * inverse % P | is_negative(x * inverse) << 255)


def ed25519_keys(seed):
    """Return the secret scalar, the prefix for nonces and the public key."""
    digest = sha512(seed)
    scalar = from_le(digest[:32]) & (2**254 - 8) | 2**254
    return scalar, digest[32:], ed25519_encode(mul(scalar, G))


def ed25519_sign(seed, message):
    scalar, prefix, public = ed25519_keys(seed)
    nonce = from_le(sha512(prefix + message))
    commitment = ed25519_encode(mul(nonce, G))
    return commitment + le32((nonce + from_le(sha512(commitment + public + message)) * scalar) % ORDER)


# The group ristretto255 (RFC 9496), and the hashes of RFC 9497 and RFC 9380.

SQRT_AD_MINUS_ONE = P - sqrt_ratio(-D - 1, 1)[1]  # RFC 9496 fixes the odd root.
INVSQRT_A_MINUS_D = sqrt_ratio(1, -1 - D)[1]
CTX = b"OPRFV1-\x01-ristretto255-SHA512"


def enc(point):
    x, y, z, t = point
    u1, u2 = (z + y) * (z - y) % P, x * y % P
    _, inverse_root = sqrt_ratio(1, u1 * u2 * u2)
    den1, den2 = inverse_root * u1, inverse_root * u2
    z_inverse = den1 * den2 * t
    if is_negative(t * z_inverse):
        x, y, den2 = y * SQRT_M1, x * SQRT_M1, den1 * INVSQRT_A_MINUS_D
    if is_negative(x * z_inverse):
        y = -y
    return le32(absolute(den2 * (z - y)))


def decode_point(data):
    s = from_le(data)
    require(len(data) == 32 and s < P and not is_negative(s), "a point is not canonical")
    require(s != 0, "a point is the identity")
    u1, u2 = 1 - s * s, 1 + s * s
    v = (-D * u1 * u1 - u2 * u2) % P
    is_square, inverse_root = sqrt_ratio(1, v * u2 * u2)
    den_x = inverse_root * u2
    x, y = absolute(2 * s * den_x), u1 * inverse_root * den_x * v % P
    require(is_square and not is_negative(x * y) and y != 0, "a point is not in the group")
    return x, y, 1, x * y % P


def decode_scalar(data):
    require(len(data) == 32 and from_le(data) < ORDER, "a scalar is not canonical")
    return from_le(data)


def map_to_point(data):
    t = from_le(data) % 2**255
    r = SQRT_M1 * t * t % P
    v = (-1 - r * D) * (r + D) % P
    is_square, s = sqrt_ratio((r + 1) * (1 - D * D), v)
    s, c = (s, -1) if is_square else (-absolute(s * t), r)
    n = c * (r - 1) * (D - 1) ** 2 - v
    w0, w1, w2, w3 = 2 * s * v, n * SQRT_AD_MINUS_ONE, 1 - s * s, 1 + s * s
    return w0 * w3 % P, w2 * w1 % P, w1 * w3 % P, w0 * w2 % P


def expand_message(message, domain):
    """Return 64 bytes of expand_message_xmd with SHA-512, which is a single block."""
    suffix = domain + bytes([len(domain)])
    return sha512(sha512(bytes(128) + message + (64).to_bytes(2, "big") + b"\x00" + suffix) + b"\x01" + suffix)


def h2g(message):
    uniform = expand_message(message, b"HashToGroup-" + CTX)
    return add(map_to_point(uniform[:32]), map_to_point(uniform[32:]))


def h2s(message):
    return from_le(expand_message(message, b"HashToScalar-" + CTX)) % ORDER


# ChaCha20-Poly1305 without associated data (RFC 8439).

WORD = 2**32 - 1
DOUBLE_ROUND = ((0, 4, 8, 12), (1, 5, 9, 13), (2, 6, 10, 14), (3, 7, 11, 15),
                (0, 5, 10, 15), (1, 6, 11, 12), (2, 7, 8, 13), (3, 4, 9, 14))


def chacha_block(key, counter, nonce):
    initial = struct.unpack("<16I", b"expand 32-byte k" + key + struct.pack("<I", counter) + nonce)
    state = list(initial)
    for a, b, c, d in DOUBLE_ROUND * 10:
        for total, addend, target, shift in ((a, b, d, 16), (c, d, b, 12), (a, b, d, 8), (c, d, b, 7)):
            state[total] = (state[total] + state[addend]) & WORD
            mixed = state[target] ^ state[total]
            state[target] = (mixed << shift | mixed >> (32 - shift)) & WORD
    return struct.pack("<16I", *((new + old) & WORD for new, old in zip(state, initial)))


def pieces(data, size):
    return [data[start:start + size] for start in range(0, len(data), size)]


def chacha_xor(key, nonce, data):
    blocks = enumerate(pieces(data, 64), start=1)
    return bytes(a ^ b for counter, block in blocks for a, b in zip(block, chacha_block(key, counter, nonce)))


def poly1305_tag(key, nonce, ciphertext):
    one_time_key = chacha_block(key, 0, nonce)
    r = from_le(one_time_key[:16]) & 0x0FFFFFFC0FFFFFFC0FFFFFFC0FFFFFFF
    total = 0
    for block in pieces(ciphertext + bytes(-len(ciphertext) % 16) + struct.pack("<QQ", 0, len(ciphertext)), 16):
        total = (total + from_le(block + b"\x01")) * r % (2**130 - 5)
    return le32(total + from_le(one_time_key[16:32]))[:16]


def aead_open(key, nonce, sealed, name):
    require(sealed[-16:] == poly1305_tag(key, nonce, sealed[:-16]), f"{name}: the tag is wrong")
    return chacha_xor(key, nonce, sealed[:-16])


# Bech32 without its length limit (BIP 173), and age v1 (C2SP).

def bech32(prefix, data):
    values = [int(group.ljust(5, "0"), 2) for group in pieces("".join(f"{byte:08b}" for byte in data), 5)]
    checksum = 1
    for value in [ord(c) >> 5 for c in prefix] + [0] + [ord(c) & 31 for c in prefix] + values + [0] * 6:
        top, checksum = checksum >> 25, (checksum & 0x1FFFFFF) << 5 ^ value
        for bit, generator in enumerate((0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)):
            if top >> bit & 1:
                checksum ^= generator
    values += [(checksum ^ 1) >> shift & 31 for shift in range(25, -1, -5)]
    return prefix + "1" + "".join("qpzry9x8gf2tvdw0s3jn54khce6mua7l"[value] for value in values)


def hkdf32(secret, salt, info):
    return hmac.digest(hmac.digest(salt, secret, "sha256"), info + b"\x01", "sha256")


def age_base64(text):
    data = base64.b64decode(text + b"=" * (-len(text) % 4))
    require(base64.b64encode(data).rstrip(b"=") == text, "file: Base64 is not canonical")
    return data


def age_header(file):
    """Return the header, from the first byte through the line feed after the MAC."""
    return file[:file.index(b"\n", file.index(b"\n--- ") + 1) + 1]


def age_stanzas(header):
    """Yield the arguments and the body of each stanza."""
    version, *stanzas = header[:header.index(b"\n--- ")].split(b"\n-> ")
    require(version == b"age-encryption.org/v1", "file: the version line is wrong")
    for stanza in stanzas:
        arguments, *lines = stanza.split(b"\n")
        is_folded = lines and all(len(line) == 64 for line in lines[:-1]) and len(lines[-1]) < 64
        require(is_folded, "file: a stanza's lines have wrong lengths")
        yield arguments.split(b" "), age_base64(b"".join(lines))


def age_decrypt(file, file_key):
    header = age_header(file)
    covered, _, mac = header[:-1].rpartition(b" ")
    require(age_base64(mac) == hmac.digest(hkdf32(file_key, b"", b"header"), covered, "sha256"), "file: wrong MAC")
    payload = file[len(header):]
    key, chunks = hkdf32(file_key, payload[:16], b"payload"), pieces(payload[16:], 65536 + 16)
    require(len(chunks) == 1 or (chunks and len(chunks[-1]) > 16), "file: the last chunk is missing or empty")
    plaintext = b""
    for number, chunk in enumerate(chunks):
        nonce = number.to_bytes(11, "big") + bytes([number == len(chunks) - 1])
        plaintext += aead_open(key, nonce, chunk, f"file: chunk {number}")
    return plaintext


# Sealed files (sealed-files.md, sections 2 to 5).

G2 = h2g(b"DKMS-V1-FILEGEN")


def hash_list(hex_entries):
    entries = [bytes.fromhex(entry) for entry in hex_entries]
    require(len(entries) <= 16 and entries == sorted(set(entries)), "label: a list is too long or does not ascend")
    return bytes([len(entries)]) + b"".join(entries)


def encode_label(fields, pk_enc, signer):
    return b"".join((
        b"DKMS-V1-FILELABEL\x01", bytes.fromhex(fields["cluster_id"]), fields["generation"].to_bytes(4, "big"),
        pk_enc, bytes.fromhex(fields["app_id"]), lp(fields["name"].encode("ascii")), signer,
        fields["version"].to_bytes(8, "big"), fields["not_after_s"].to_bytes(8, "big"),
        hash_list(fields["compose_hashes"]), hash_list(fields["os_images"]),
    ))


def derive_k(label, u, y):
    x = b"DKMS-V1-FILEKEY" + sha256(label) + enc(u)
    return sha512(lp(x) + lp(enc(y)) + b"Finalize")[:32]


def challenge(label, ct, *points):
    return h2s(b"DKMS-V1-FILEPROOF" + lp(label) + ct + b"".join(map(enc, points)))


def wrap(label, pk_enc, file_key, seed):
    r = h2s(b"DKMS-V1-FILE-R" + seed + file_key + label)
    w = h2s(b"DKMS-V1-FILE-W" + seed + file_key + label)
    u, u2 = mul(r, G), mul(r, G2)
    k = derive_k(label, u, mul(r, decode_point(pk_enc)))
    ct = chacha_xor(k, bytes(12), file_key)
    ct += poly1305_tag(k, bytes(12), ct)
    e = challenge(label, ct, u, u2, mul(w, G), mul(w, G2))
    return lp(label) + ct + enc(u) + enc(u2) + le32(e) + le32((w + e * r) % ORDER)


def validate(wrapped, name):
    """Return the label, ct and U of a valid wrapped key. The label is treated as opaque bytes."""
    end = 2 + int.from_bytes(wrapped[:2], "big")
    require(len(wrapped) == end + 5 * 32 <= 1472, f"{name}: the length is wrong")
    label, (ct, *rest) = wrapped[2:end], pieces(wrapped[end:], 32)
    (u, u2), (e, f) = map(decode_point, rest[:2]), map(decode_scalar, rest[2:])
    w, w2 = add(mul(f, G), mul(-e, u)), add(mul(f, G2), mul(-e, u2))
    require(e == challenge(label, ct, u, u2, w, w2), f"{name}: the proof is wrong")
    return label, ct, u


def is_valid(wrapped):
    try:
        validate(wrapped, "wrapped")
    except ValueError:
        return False
    return True


def combine(points):
    """Interpolate at zero the points, which are given by the index of their holder."""
    result = IDENTITY
    for i, point in points.items():
        coefficient = math.prod(j * pow(j - i, -1, ORDER) for j in points if j != i)
        result = add(result, mul(coefficient, point))
    return result


def open_file(file, expected_label, shares):
    header = age_header(file)
    bodies = [body for arguments, body in age_stanzas(header) if arguments == [b"dstack.org/v1"]]
    require(len(header) <= 65536 and len(bodies) <= 32, "file: the header is too large")
    ours = [body for body in bodies if body.startswith(lp(expected_label))]
    require(len(ours) == 1, "file: there is not exactly one stanza with the label")
    label, ct, u = validate(ours[0], "file: stanza")
    y = combine({i: mul(share, u) for i, share in shares.items()})
    return age_decrypt(file, aead_open(derive_k(label, u, y), bytes(12), ct, "file: ct"))


def sign_file(signer_seed, file):
    digests = sha256(age_header(file)) + sha256(file) + len(file).to_bytes(8, "big")
    return b"DKMS-V1-FILESIG\x01" + lp(digests) + ed25519_sign(signer_seed, b"DKMS-V1-FILESIGNED" + digests)


def compare(name, computed, known):
    require(computed == known, f"{name}: computed {computed}, but the known answer is {known}")


def check(known):
    fields = known["fields"]
    secret, signer_seed, file_key, seed, file = (
        bytes.fromhex(known[name]) for name in ("secret", "signer_seed", "file_key", "seed", "file"))
    shares = {i: decode_scalar(bytes.fromhex(share)) for i, share in enumerate(known["shares"], start=1)}
    compare("number of shares", len(shares), 3)
    pk_enc, signer = enc(mul(decode_scalar(secret), G)), ed25519_keys(signer_seed)[2]
    compare("pk_enc", pk_enc.hex(), fields["pk_enc"])
    compare("signer", signer.hex(), fields["signer"])
    label = encode_label(fields, pk_enc, signer)
    compare("label", label.hex(), known["label"])
    compare("recipient", bech32("age1dstack", label), known["recipient"])

    wrapped = wrap(label, pk_enc, file_key, seed)
    compare("wrapped", wrapped.hex(), known["wrapped"])
    _, ct, u = validate(wrapped, "wrapped")
    changed_label = encode_label({**fields, "version": fields["version"] ^ 1}, pk_enc, signer)
    require(not is_valid(lp(changed_label) + wrapped[len(lp(label)):]), "wrapped: it is valid with a changed label")
    compare("ctx_hash", sha256(b"DKMS-V1-CTX" + lp(wrapped)).hex(), known["ctx_hash"])

    partials = {i: mul(share, u) for i, share in shares.items()}
    compare("partials", [enc(partial).hex() for partial in partials.values()], known["partials"])
    for pair in itertools.combinations(shares, 2):
        compare(f"pk_enc from {pair}", enc(combine({i: mul(shares[i], G) for i in pair})).hex(), fields["pk_enc"])
        k = derive_k(label, u, combine({i: partials[i] for i in pair}))
        compare(f"k from {pair}", k.hex(), known["k"])
        compare(f"file_key from {pair}", aead_open(k, bytes(12), ct, "wrapped: ct").hex(), known["file_key"])
        plaintext = open_file(file, label, {i: shares[i] for i in pair})
        compare(f"file_plaintext from {pair}", plaintext.hex(), known["file_plaintext"])
    compare("file_signature", sign_file(signer_seed, file).hex(), known["file_signature"])


if __name__ == "__main__":
    try:
        check(json.loads(Path(sys.argv[1] if len(sys.argv) > 1 else DEFAULT_VECTORS).read_bytes()))
    except ValueError as failure:
        sys.exit(f"sealed files: {failure}")
    print("sealed files: all known answers match")
