"""Encodings, certificates and signed messages of dstack.

Source: dstack/attestation.md §1 to §3, dstack/kms-api.md §7, dstack/0.6.7.md §6 and §7.
"""

import hashlib
import io
import ipaddress
import json
import struct
from base64 import b64decode, b64encode
from dataclasses import dataclass
from datetime import datetime, timezone

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, hpke, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding
from eth_keys import keys as eth_keys
from eth_utils import keccak

ARC = "1.3.6.1.4.1.62397.1"
QUOTE, EVENT_LOG, APP_ID, USAGE, EVIDENCE = 1, 2, 3, 4, 8
TDX, GCP_TDX, NITRO = 0, 1, 2
HPKE = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)


def compact(number: int) -> bytes:
    mode = 0 if number < 1 << 6 else 1 if number < 1 << 14 else 2
    return (number << 2 | mode).to_bytes(1 << mode, "little")


def scale(content: bytes) -> bytes:
    return compact(len(content)) + content


def msgpack(value) -> bytes:
    """Encodes in the shortest form, as dstack does. Lengths are below 65536."""
    def head(short: int, limit: int, long: int) -> bytes:
        return bytes([short | len(value)]) if len(value) < limit else struct.pack(">BH", long, len(value))

    if isinstance(value, int):
        if value < 256:
            return bytes([value] if value < 128 else [0xCC, value])
        return struct.pack(">BH", 0xCD, value) if value < 1 << 16 else struct.pack(">BI", 0xCE, value)
    if isinstance(value, bytes):
        return (bytes([0xC4, len(value)]) if len(value) < 256 else head(0, 0, 0xC5)) + value
    if isinstance(value, str):
        return (bytes([0xD9, len(value)]) if 32 <= len(value) < 256 else head(0xA0, 32, 0xDA)) + value.encode("ascii")
    if isinstance(value, list):
        return head(0x90, 16, 0xDC) + b"".join(map(msgpack, value))
    return head(0x80, 16, 0xDE) + b"".join(msgpack(name) + msgpack(member) for name, member in value.items())


@dataclass
class Evidence:
    """A versioned attestation of a TD or a Nitro enclave."""

    platform: int
    quote: bytes
    event_log: list
    runtime_events: list
    report_data: bytes
    config: str

    @classmethod
    def from_scale(cls, encoded: bytes) -> "Evidence":
        stream = io.BytesIO(encoded)

        def take(count: int) -> bytes:
            if len(content := stream.read(count)) != count:
                raise ValueError("the evidence is truncated")
            return content

        def length() -> int:
            first = take(1)
            return int.from_bytes(first + take((1 << (first[0] & 3)) - 1), "little") >> 2

        def vector() -> bytes:
            return take(length())

        def logged() -> dict:
            imr, event_type = struct.unpack("<II", take(8))
            return {"imr": imr, "event_type": event_type, "digest": vector(), "event": vector().decode(), "event_payload": vector()}

        version, platform = take(2)
        if version != 0 or platform not in (TDX, NITRO):
            raise ValueError(f"expected SCALE V0 of TDX or Nitro, got {encoded[:2].hex()}")
        quote = vector()
        log = [logged() for _ in range(length())] if platform == TDX else []
        events = [{"event": vector().decode(), "payload": vector()} for _ in range(length())]
        return cls(platform, quote, log, events, take(64), vector().decode())

    def tdx_as_msgpack(self) -> bytes:
        platform = {"quote": list(self.quote), "event_log": self.event_log}
        stack = {"report_data": list(self.report_data), "runtime_events": self.runtime_events, "config": self.config}
        return msgpack({"version": 1, "platform": {"kind": "tdx", "data": platform}, "stack": {"kind": "dstack", "data": stack}})

    def nitro_time(self) -> float:
        """The `timestamp` of the NSM document, in seconds. CBOR writes every present time as a 64-bit integer."""
        return int.from_bytes(self.quote.split(b"\x69timestamp\x1b", 1)[1][:8], "big") / 1000


def new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def spki(owner) -> bytes:
    """The SubjectPublicKeyInfo of a private key or a certificate."""
    return owner.public_key().public_bytes(Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)


def binding(owner) -> bytes:
    return hashlib.sha512(b"ratls-cert:" + spki(owner)).digest()


def pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(Encoding.PEM).decode()


def from_pem(text: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(text.encode())


@dataclass
class Credential:
    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate

    def pem(self) -> str:
        key = self.key.private_bytes(Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        return key.decode() + pem(self.certificate)


def issue(key, name: str, issuer: Credential | None = None, extensions=None, *, ca=False, years=(1975, 2099), ip=None, critical=False):
    """Makes a certificate with dstack's `extensions`. Without an issuer it is self-signed."""
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    begin, end = (datetime(year, 1, 1, tzinfo=timezone.utc) for year in years)
    builder = x509.CertificateBuilder().subject_name(subject).issuer_name(issuer.certificate.subject if issuer else subject)
    builder = builder.public_key(key.public_key()).serial_number(x509.random_serial_number()).not_valid_before(begin).not_valid_after(end)
    builder = builder.add_extension(x509.KeyUsage(True, False, False, False, False, ca, ca, False, False), True)
    if ca:
        builder = builder.add_extension(x509.BasicConstraints(True, None), True)
    if ip:
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(ip))]), False)
    for suffix, content in (extensions or {}).items():
        builder = builder.add_extension(x509.UnrecognizedExtension(x509.ObjectIdentifier(f"{ARC}.{suffix}"), octets(content)), critical)
    return Credential(key, builder.sign(issuer.key if issuer else key, hashes.SHA256()))


def octets(content: bytes) -> bytes:
    """A DER OCTET STRING."""
    length = len(content).to_bytes(4, "big").lstrip(b"\0")
    return b"\x04" + (bytes([len(content)]) if len(content) < 128 else bytes([0x80 | len(length)]) + length) + content


def extension(certificate: x509.Certificate, suffix: int) -> bytes | None:
    for found in certificate.extensions:
        if found.oid.dotted_string == f"{ARC}.{suffix}":
            value = found.value.value
            content = value[2 + max(value[1] - 0x80, 0):]
            if octets(content) != value:
                raise ValueError(f"extension .{suffix} is not a DER OCTET STRING")
            return content
    return None


def is_ca(certificate: x509.Certificate) -> bool:
    return any(isinstance(found.value, x509.BasicConstraints) and found.value.ca for found in certificate.extensions)


def is_valid(certificate: x509.Certificate, now: float) -> bool:
    return certificate.not_valid_before_utc.timestamp() <= now <= certificate.not_valid_after_utc.timestamp()


def is_signed_by(certificate: x509.Certificate, issuer_spki: bytes) -> bool:
    key = serialization.load_der_public_key(issuer_spki)
    algorithm = [ec.ECDSA(hashes.SHA256())] if isinstance(key, ec.EllipticCurvePublicKey) else []
    try:
        key.verify(certificate.signature, certificate.tbs_certificate_bytes, *algorithm)
    except InvalidSignature:
        return False
    return True


def signing_request(version: int, key, host: str, evidence: bytes) -> dict:
    """Members of `SignCertRequest` for a server certificate that carries the evidence."""
    config = b"\0" + scale(host.encode()) + compact(1) + scale(host.encode()) + b"\1\0\1" + (b"\0\0\0" if version == 2 else b"")
    csr = scale(b"please sign cert:") + scale(spki(key)) + config + evidence
    return {"api_version": version, "csr": csr.hex(), "signature": key.sign(csr, ec.ECDSA(hashes.SHA256())).hex()}


def app_key_digest(app_id: bytes, app_epoch: int, secret: bytes) -> bytes:
    public = eth_keys.PrivateKey(secret).public_key.to_compressed_bytes()
    if app_epoch == 0:
        return keccak(b"dstack-kms-issued:" + app_id + public)
    return keccak(b"dstack-kms-issued-v2:" + app_id + struct.pack(">I", app_epoch) + public)


def sealed_env_digest(app_id: bytes, epochs: tuple[int, int], public: bytes, timestamp: int) -> bytes:
    return keccak(b"dstack-sealed-env-pubkey-v1:" + app_id + struct.pack(">II", *epochs) + public + struct.pack(">Q", timestamp))


def signer(digest: bytes, signature: str) -> str | None:
    """Recovers the compressed key, in hex. As in dstack, s must be low and v must not have Ethereum's offset."""
    raw = bytes.fromhex(signature)
    if len(raw) != 65 or raw[32] >= 0x80 or raw[64] > 1:
        return None
    return eth_keys.Signature(raw).recover_public_key_from_msg_hash(digest).to_compressed_bytes().hex()


def seal_env(variables: dict, public: bytes, epochs: tuple[int, int]) -> dict:
    plain = json.dumps({"env": [{"key": key, "value": value} for key, value in variables.items()]}).encode()
    sealed = HPKE.encrypt(plain, X25519PublicKey.from_public_bytes(public), b"dstack-sealed-env-v1:%d:%d" % epochs)
    enc, ciphertext = b64encode(sealed[:32]).decode(), b64encode(sealed[32:]).decode()
    return {"version": 1, "root_epoch": epochs[0], "app_epoch": epochs[1], "enc": enc, "ciphertext": ciphertext}


def open_env(file: dict, secret: bytes) -> dict:
    info = b"dstack-sealed-env-v%d:%d:%d" % (file["version"], file["root_epoch"], file["app_epoch"])
    sealed = b64decode(file["enc"], validate=True) + b64decode(file["ciphertext"], validate=True)
    plain = HPKE.decrypt(sealed, X25519PrivateKey.from_private_bytes(secret), info)
    return {entry["key"]: entry["value"] for entry in json.loads(plain)["env"]}


def check_vectors() -> None:
    """Known answers of dstack/0.6.7.md §13 and dstack/kms-api.md §15."""
    app_id, h = b"\x11" * 20, bytes.fromhex
    public = h("f6d084e5b82eecc233b78e2dacb32773e6288840e180dcdfb290e1433992f875")
    assert sealed_env_digest(app_id, (0, 0), public, 1700000000) == h("03acf9bc0c91ca3a278df5f366b661f8e0107b78f2b4b26a342eab5dadcd31c7")
    key = h("6a77df55522c222fcb593ca9bb0d96132429d99b5c078cd152f1c0367516d6fb")
    assert app_key_digest(app_id, 0, key) == h("509a151d812d5466f0f9bb152c9f4aad5edf55f77c519c76a419b886257214a4")
    key = h("aa53a9f3ec35e52bef35bc76364b15dd3c7b8df7688352fb63f422524928210a")
    assert app_key_digest(app_id, 1, key) == h("9101c5a0c218433159f5c1827ca23367e74130fccd336576f74709c3d2aef69c")
    file = {"version": 1, "root_epoch": 0, "app_epoch": 0, "enc": "/y7kVgHsG2cxDHeQQEWFrmlzMe7hwfjPJBlzHB//Pms=",
            "ciphertext": "lSIpCYD/shpqM2ndvz1kWRwCA5y1vnUJcwOYqXgNgvw4aSuMTkgLU/jIsYslmc2b+w=="}
    assert open_env(file, h("533c86d264e22326e86440d57c5798cd642912731fd7ab7f8c2e21e66665b839")) == {"A": "b"}
