"""Guests of three dstack releases, as far as a KMS can tell them apart.

The checks of the server are in the guest's order, and fail with the guest's texts.
Source: dstack/0.6.7.md §2, §3 and §11; dstack/kms-api.md §8.
"""

import hashlib
import json
import time

from cryptography.hazmat.primitives.serialization import load_pem_private_key

from formats import (EVENT_LOG, EVIDENCE, GCP_TDX, NITRO, QUOTE, TDX, USAGE, Credential, Evidence, binding, extension, from_pem, is_ca,
                     is_signed_by, is_valid, issue, new_key, scale, signing_request, spki)
from world import APP, COMPOSE, Machine, Node, Reply, require, verdict

UNPINNED = "server certificate does not match the pinned issuer"
UNATTESTED = "failed to validate the server attestation"
INVALID = "invalid or expired KMS certificate"


class Guest:
    """A TD that has measured its app and is about to ask for its keys."""

    # Events that not every release measures.
    events_before_instance_id: dict[str, bytes] = {}
    events_before_ready: dict[str, bytes] = {}

    def __init__(self, *, instance=b"\x22" * 20, compose=COMPOSE, clock_ahead_s=0):
        self.clock_ahead_s, self.root = clock_ahead_s, None
        self.machine = Machine()
        self.machine.call("start")
        self.vm_config = self.machine.quote(bytes(64))["vm_config"]
        self.measure({"system-preparing": b"", "app-id": APP, "compose-hash": hashlib.sha256(compose).digest()})
        self.measure({**self.events_before_instance_id, "instance-id": instance, "boot-mr-done": b""})

    def now(self) -> float:
        return time.time() + self.clock_ahead_s

    def measure(self, events: dict[str, bytes]) -> None:
        for name, payload in events.items():
            self.machine.measure(name, payload)

    def boot(self, node: Node) -> dict:
        keys = self.app_keys(node)
        provider = json.dumps({"name": "kms", "id": spki(self.root).hex()}, separators=(",", ":"))
        self.measure({"os-image-hash": bytes.fromhex(keys["os_image_hash"]), "key-provider": provider.encode()})
        self.measure({**self.events_before_ready, "system-ready": b""})
        return keys

    def key_request(self, epochs) -> dict:
        root, app = epochs
        return {"api_version": 1, "vm_config": self.vm_config, "root_epoch": root, "app_epoch": app, "launch_ticket": ""}

    def certificate_request(self, key, host: str) -> dict:
        return signing_request(2, key, host, self.evidence_for_certificate(key)) | {"vm_config": self.vm_config, "launch_ticket": ""}

    def evidence_for_certificate(self, key) -> bytes:
        return self.machine.evidence(binding(key))

    def credential(self, issuer: Credential | None) -> Credential:
        key = new_key()
        return issue(key, "RA-TLS TEMP Cert", issuer, {EVIDENCE: self.machine.evidence(binding(key))})

    def attested(self, leaf) -> dict | None:
        """Verifies the evidence of a certificate if it has any, and returns what that proves."""
        evidence = extension(leaf, EVIDENCE)
        if evidence is None:
            return None
        judged = verdict(evidence)
        require(judged["proven"], f"{UNATTESTED}: {judged['refusal']}")
        require(judged["form"] == "versioned attestation", f"{UNATTESTED}: Unknown attestation wire format")
        require(judged["proven"]["report_data"] == binding(leaf).hex(), f"{UNATTESTED}: report data mismatch")
        if evidence[:2] == bytes([0, NITRO]):
            age_s = self.now() - Evidence.from_scale(evidence).nitro_time()
            require(-300 <= age_s <= 3600, f"{UNATTESTED}: the NSM document is {age_s:.0f} s old")
        return judged["proven"]


def check_usage(leaf) -> None:
    usage = extension(leaf, USAGE)
    require(usage is not None, "missing server cert usage")
    require(usage == b"kms:rpc", f"invalid server cert usage: {usage}")


def keys_of(reply: Reply, epochs) -> dict:
    keys = reply.message()
    require(epochs[0] in (None, keys.get("root_epoch", 0)), "KMS returned a different root epoch than requested")
    require(epochs[1] in (None, keys.get("app_epoch", 0)), "KMS returned a different app epoch than requested")
    return keys


class Guest067(Guest):
    """Release 0.6.7 signs its own client certificate, and demands a server certificate with evidence directly under the root."""

    events_before_instance_id = {"gpu-policy-hash": hashlib.sha256(b"{}").digest()}
    # The payload of `app-epoch` is a guess (dstack/0.6.7.md §15).
    events_before_ready = {"app-epoch": bytes(4), "storage-fs": b"zfs", "storage-encrypted": b"1"}

    def __init__(self, *, key_provider_id: bytes | None = None, **options):
        super().__init__(**options)
        self.pin = key_provider_id

    def check_pin(self, leaf) -> None:
        if self.pin:
            require(not is_ca(leaf), f"{UNPINNED}: it is a CA")
            require(is_valid(leaf, self.now()), f"{UNPINNED}: it is not valid now")
            require(extension(leaf, USAGE) == b"kms:rpc", f"{UNPINNED}: it has another usage")
            require(is_signed_by(leaf, self.pin), f"{UNPINNED}: another key signed it")

    def call(self, node: Node, method: str, request: dict) -> Reply:
        return node.call(method, request, self.credential(None), accept=self.check_pin)

    def app_keys(self, node: Node, epochs=(None, None)) -> dict:
        reply = self.call(node, "GetAppKey", self.key_request(epochs))
        if self.root:
            # §3.2: after the first contact, the pin is the only check, and no answer replaces the root.
            return keys_of(reply, epochs)
        leaf = reply.leaf
        require(self.attested(leaf), "KMS server certificate has no verified attestation")
        check_usage(leaf)
        keys = keys_of(reply, epochs)
        root = from_pem(keys["ca_cert"])
        require(is_ca(root), f"{INVALID}: the root is no CA")
        require(is_valid(root, self.now()), f"{INVALID}: the root is not valid now")
        require(is_valid(leaf, self.now()), f"{INVALID}: the leaf is not valid now")
        require(leaf.issuer.public_bytes() == root.subject.public_bytes(), "KMS RPC certificate issuer does not match the root CA")
        require(is_signed_by(leaf, spki(root)), "KMS root CA did not sign the attested RPC certificate")
        self.root, self.pin = root, spki(root)
        return keys

    def evidence_for_certificate(self, key) -> bytes:
        """The v1 guest API always encodes evidence as msgpack."""
        return Evidence.from_scale(super().evidence_for_certificate(key)).tdx_as_msgpack()


class Guest0516(Guest):
    """Release 0.5.16 fetches the temp CA and the root first, then checks the chain and the host name."""

    events_before_ready = {"storage-fs": b"zfs"}

    def call(self, node: Node, method: str, request: dict) -> Reply:
        if method == "GetAppKey":
            first = node.call("GetTempCaCert", {}).message()
            self.temp_ca = Credential(load_pem_private_key(first["temp_ca_key"].encode(), None), from_pem(first["temp_ca_cert"]))
            self.root = self.root or from_pem(first["ca_cert"])
        reply = node.call(method, request, self.credential(self.temp_ca), anchor=self.root)
        check_usage(reply.leaf)
        return reply

    def app_keys(self, node: Node, epochs=(None, None)) -> dict:
        reply = self.call(node, "GetAppKey", self.key_request(epochs))
        proven = self.attested(reply.leaf)
        if proven and epochs == (None, None):
            self.measure({"mr-kms": bytes.fromhex(proven["mr_aggregated"])})
        return keys_of(reply, epochs)

    def attested(self, leaf) -> dict | None:
        evidence = extension(leaf, EVIDENCE)
        readable = evidence is None or (evidence[0] == 0 and evidence[1] in (TDX, GCP_TDX, NITRO))
        require(readable, f"{UNATTESTED}: 0.5 cannot decode this evidence")
        return super().attested(leaf)


class Guest054(Guest0516):
    """Release 0.5.4 knows neither epochs nor extension `.8`, and sends its quote and its whole event log instead."""

    events_before_ready = {}

    def quote_and_log(self, key) -> tuple[bytes, bytes]:
        quoted = self.machine.quote(binding(key))
        return bytes.fromhex(quoted["quote"]), quoted["event_log"].encode()

    def credential(self, issuer: Credential | None) -> Credential:
        key = new_key()
        return issue(key, "RA-TLS TEMP Cert", issuer, dict(zip((QUOTE, EVENT_LOG), self.quote_and_log(key))))

    def key_request(self, epochs) -> dict:
        return {"api_version": 1, "vm_config": self.vm_config}

    def certificate_request(self, key, host: str) -> dict:
        return signing_request(1, key, host, b"".join(map(scale, self.quote_and_log(key)))) | {"vm_config": self.vm_config}

    def attested(self, leaf) -> None:
        return None
