#!/usr/bin/env python3
"""Makes the files of this folder anew, with openssl."""
import pathlib, subprocess, tempfile

HERE = pathlib.Path(__file__).parent
PSS = "-sha256 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:32"
# The firmware of the vector gcp-tdx-2026-06.
MRTD = bytes.fromhex("9bf86e6280ec4282b8b5822d8166410a456cdb720109aa799f0011fa63df1de3ee5e35e293fc410c061433163acb03a6")


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(tag, value):
    return varint(tag << 3) + varint(value) if isinstance(value, int) else varint(tag << 3 | 2) + varint(len(value)) + value


with tempfile.TemporaryDirectory() as work:
    def openssl(words, given=b""):
        command = ["faketime", "2026-01-01", "openssl", *words.split()]
        return subprocess.run(command, cwd=work, input=given, capture_output=True, check=True).stdout

    new = f"req -x509 -newkey rsa:2048 -nodes {PSS}"
    root = openssl(f"{new} -subj /CN=test-tcb-root -days 9000 -keyout root.key")
    (pathlib.Path(work) / "root.pem").write_bytes(root)
    signer = openssl(f"{new} -subj /CN=test-uefi-signer -days 1826 -keyout signer.key -CA root.pem -CAkey root.key -outform der")
    tdx = field(1, 2) + b"".join(field(2, field(1, ram) + field(3, mrtd)) for ram, mrtd in [(16, bytes([7] * 48)), (32, MRTD)])
    golden = field(1, field(1, 1_767_225_600)) + field(2, 1) + field(4, signer) + field(5, bytes(48)) + field(6, root) + field(8, tdx)
    (HERE / "root.der").write_bytes(openssl("x509 -outform der", root))
    (HERE / "firmware.binarypb").write_bytes(field(1, golden) + field(2, openssl(f"dgst {PSS} -sign signer.key", golden)))
