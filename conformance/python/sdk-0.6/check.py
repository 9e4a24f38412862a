"""The API of the Python SDK 0.6.0 against a running agent. Keys are recomputed from the app key (dstack/guest-api.md §3.2 and §7)."""

import hashlib
import json
import subprocess
from os import environ
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from dstack_sdk import DstackClient, DstackClientV0
from eth_keys import keys as eth_keys
from eth_utils import keccak

APP_ID = bytes.fromhex(environ["CONFORMANCE_APP_ID"])
APP_KEY = bytes.fromhex(json.loads(Path(environ["CONFORMANCE_APP_KEYS"]).read_text())["k256_key"])
PUBLIC_KEYS = {
    "secp256k1": lambda secret: eth_keys.PrivateKey(secret).public_key.to_compressed_bytes(),
    "ed25519": lambda secret: Ed25519PrivateKey.from_private_bytes(secret).public_key().public_bytes_raw(),
}
client, old = DstackClient(timeout=30), DstackClientV0(timeout=30)


def prefixed(*parts: bytes) -> bytes:
    return b"".join(len(part).to_bytes(4, "big") + part for part in parts)


def signer(message: bytes, signature: bytes) -> bytes:
    return eth_keys.Signature(signature).recover_public_key_from_msg_hash(keccak(message)).to_compressed_bytes()


def refusal(call, *arguments, **options) -> str:
    try:
        call(*arguments, **options)
    except Exception as error:
        return str(error)
    raise AssertionError(f"{call.__name__}{arguments} with {options} was answered")


def proven(evidence: str) -> dict:
    command = [environ["CONFORMANCE_DSTACK"], "evidence", "verify", "--json", "--genesis", environ["CONFORMANCE_GENESIS"], evidence]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["proven"]


def keys() -> None:
    """v1 GetKey: both curves derive as specified, and their chains end at the cluster's identity key"""
    for algorithm, public_key in PUBLIC_KEYS.items():
        for domain in ("", "wallet/eth", "schlüssel"):
            answer, names = client.get_key(domain, algorithm), (algorithm.encode(), domain.encode())
            assert answer.key == HKDF(SHA256(), 32, b"dstack-guest-v1", prefixed(b"dstack-guest-v1-key", *names)).derive(APP_KEY)
            assert answer.public_key == public_key(answer.key)
            by_app, by_cluster = answer.signature_chain
            app_key = signer(prefixed(b"dstack-guest-v1-key-claim", *names, answer.public_key), by_app)
            assert signer(b"dstack-kms-issued:" + APP_ID + app_key, by_cluster).hex() == environ["CONFORMANCE_ID_PUB"]
    # A call written for 0.5 has its purpose in this place. It must fail, and not return another key.
    for algorithm in ("mainnet", "k256"):
        assert "algorithm" in refusal(client.get_key, "wallet/eth", algorithm)


def epochs() -> None:
    """GetKey of v0 and v1 reports epoch 0, serves it on request and refuses later ones"""
    assert old.get_key("a").key == HKDF(SHA256(), 32, b"RATLS", b"a").derive(APP_KEY).hex()
    for api in (client, old):
        current = api.get_key("a", algorithm="secp256k1")
        assert (current.root_epoch, current.app_epoch) == (0, 0)
        assert api.get_key("a", algorithm="secp256k1", root_epoch=0, app_epoch=0).key == current.key
        for asked in ({"root_epoch": 7}, {"app_epoch": 1}, {"root_epoch": 0, "app_epoch": 2**32 - 1}):
            # The status shows that the agent refused, and not the SDK after it had received a key.
            text = refusal(api.get_key, "a", algorithm="secp256k1", **asked)
            assert "400" in text and "epoch" in text, text


def attestation() -> None:
    """v1 Attest is msgpack and proves what Info reports; AttestGpu, Version"""
    info = client.info()
    assert (info.app_id, info.compose_hash) == (APP_ID, hashlib.sha256(info.app_compose.encode()).digest())
    for data in (b"\1", bytes(range(64))):
        evidence = client.attest(data, True).attestation
        claims = proven(evidence.hex())
        assert evidence[0] == 0x83 and claims["report_data"] == data.ljust(64, b"\0").hex()
        for name in ("app_id", "instance_id", "compose_hash", "mr_aggregated"):
            assert claims[name] == getattr(info, name).hex(), name
    if not Path("/proc/driver/nvidia/gpus").exists():
        assert client.attest_gpu(bytes(32)).bundles == []
    assert client.version().version


def certificate() -> None:
    """v1 IssueCert: the chain ends at the root, and the evidence is bound to the key"""
    answer = client.issue_cert("v1.example", ["v1.example"], usage_ra_tls=True)
    leaf, app_ca, _ = x509.load_pem_x509_certificates("\n".join(answer.certificate_chain).encode())
    assert leaf.public_key() == load_pem_private_key(answer.key.encode(), None).public_key()
    leaf.verify_directly_issued_by(app_ca)
    app_ca.verify_directly_issued_by(x509.load_pem_x509_certificate(Path(environ["CONFORMANCE_ROOT_CA"]).read_bytes()))
    assert proven(leaf.public_bytes(Encoding.DER).hex())["app_id"] == APP_ID.hex()


for check in (keys, epochs, attestation, certificate):
    check()
    print(f"py 0.6  {check.__doc__}", flush=True)
