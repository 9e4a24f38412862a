"""Proof that every check of the examiner can fail.

Impostors are TLS servers with genuine evidence and one defect. Other faults change one part of a real node's reply.
Each fault must fail with the expected text, and each call of `require` must be failed by some fault.
"""

import ast
import contextlib
import dataclasses
import http.server
import json
import ssl
import threading
import time
from pathlib import Path
from urllib.parse import urlsplit

import exams
from formats import APP_ID, EVIDENCE, USAGE, Evidence, binding, extension, from_pem, issue, new_key, pem, spki
from guests import INVALID, UNATTESTED, UNPINNED, Guest067, Guest0516
from world import TIMEOUT_S, Failed, Machine, Node, load_credential, setting

LOOPBACK = "127.0.0.1"
EXPIRED, PREMATURE = (2000, 2001), (2098, 2099)
CA = issue(new_key(), "root", ca=True)
failed_places = []


@contextlib.contextmanager
def fails(text: str):
    try:
        yield
    except Failed as failure:
        assert text in str(failure), f"expected the failure `{text}`, got `{failure}`"
        failed_places.append(failure.place)
    else:
        raise AssertionError(f"a fault went unnoticed; expected the failure `{text}`")


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.requests.append(self.rfile.read(int(self.headers["Content-Length"])))
        body = json.dumps(self.server.answer).encode()
        self.wfile.write(b"HTTP/1.1 %d \r\nContent-Length: %d\r\n\r\n%s" % (self.server.status, len(body), body))


class Impostor(http.server.HTTPServer):
    """A KMS under `CA`. Without options, every guest accepts it."""

    def __init__(self, *, issuer=CA, root=CA, usage=b"kms:rpc", platform="TDX", evidence=lambda genuine: genuine, status=200,
                 answer=None, holds_key=True, ip=LOOPBACK, **leaf):
        super().__init__((LOOPBACK, 0), Handler)
        self.key, self.holds_key, self.status, self.requests = new_key(), holds_key, status, []
        extensions = {USAGE: usage, EVIDENCE: evidence(Machine(platform).evidence(binding(self.key)))}
        credential = issue(self.key, "kms", issuer, {suffix: value for suffix, value in extensions.items() if value}, ip=ip, **leaf)
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        load_credential(self.context, credential.pem() + pem(issuer.certificate))
        self.answer = {"ca_cert": pem(root.certificate), "temp_ca_cert": pem(CA.certificate), "temp_ca_key": CA.pem(), **(answer or {})}

    def finish_request(self, stream, address):
        stream.settimeout(TIMEOUT_S)
        # A guest that refuses the certificate closes the connection.
        with contextlib.suppress(OSError):
            if not self.holds_key:
                return self.present_another_key(stream)
            with self.context.wrap_socket(stream, server_side=True) as secured:
                Handler(secured, address, self)

    def present_another_key(self, stream) -> None:
        """OpenSSL loads no certificate without its key, so the key is replaced on the wire, where TLS 1.2 does not encrypt it."""
        self.context.maximum_version = ssl.TLSVersion.TLSv1_2
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        session = self.context.wrap_bio(incoming, outgoing, server_side=True)
        while received := stream.recv(65536):
            incoming.write(received)
            with contextlib.suppress(ssl.SSLWantReadError):
                session.do_handshake()
            stream.sendall(outgoing.read().replace(spki(self.key), spki(new_key())))

    def serve(self, guest, epochs=(None, None)) -> None:
        threading.Thread(target=self.serve_forever, args=(0.005,), daemon=True).start()
        try:
            guest.app_keys(Node(f"https://{LOOPBACK}:{self.server_port}"), epochs)
        finally:
            self.shutdown()
            self.server_close()


def impostors() -> None:
    issuing_ca, namesake = issue(new_key(), "issuing CA", CA, ca=True), issue(new_key(), "root", ca=True)
    no_evidence = {"evidence": lambda _: None}
    in_msgpack = {"evidence": lambda genuine: Evidence.from_scale(genuine).tdx_as_msgpack()}
    # The byte is part of MRTD.
    forged = {"evidence": lambda genuine: genuine[:200] + bytes([genuine[200] ^ 1]) + genuine[201:]}

    # Controls: the examiner is no stricter than the guests.
    for options in ({}, {"ip": "192.0.2.1"}, {"platform": "NITRO"}, in_msgpack):
        Impostor(**options).serve(Guest067(key_provider_id=spki(CA.key)), (0, 0))
    for options in ({}, no_evidence, {"issuer": issuing_ca}):
        Impostor(**options).serve(Guest0516(), (0, 0))

    for text, defect in (
        ("bad signature", {"holds_key": False}),
        ("unsupported critical extension", {"critical": True}),
        (UNATTESTED, forged),
        ("Unknown attestation wire format", {"evidence": lambda genuine: Evidence.from_scale(genuine).quote}),
        ("report data mismatch", {"evidence": lambda _: Machine().evidence(binding(new_key()))}),
        ("has no verified attestation", no_evidence),
        ("has no verified attestation", no_evidence | {"status": 400}),
        ("missing server cert usage", {"usage": None}),
        ("invalid server cert usage", {"usage": b"app:custom"}),
        ("Request failed with status=400", {"status": 400}),
        ("a different root epoch", {"answer": {"root_epoch": 1}}),
        ("a different app epoch", {"answer": {"app_epoch": 1}}),
        (f"{INVALID}: the root is no CA", {"root": issue(CA.key, "root")}),
        (f"{INVALID}: the root is not valid", {"root": issue(CA.key, "root", ca=True, years=EXPIRED)}),
        (f"{INVALID}: the leaf is not valid", {"years": EXPIRED}),
        (f"{INVALID}: the leaf is not valid", {"years": PREMATURE}),
        ("issuer does not match the root CA", {"issuer": issuing_ca}),
        ("issuer does not match the root CA", {"root": issue(CA.key, "ROOT", ca=True)}),
        ("root CA did not sign", {"issuer": namesake}),
    ):
        with fails(text):
            Impostor(**defect).serve(Guest067(), (0, 0))
    with fails("the NSM document is"):
        Impostor(platform="NITRO").serve(Guest067(clock_ahead_s=3601))

    # The later contact needs no evidence, and its `ca_cert` does not become the pin.
    booted = Guest067()
    Impostor().serve(booted)
    Impostor(root=namesake, **no_evidence).serve(booted)
    for guest in (Guest067(key_provider_id=spki(CA.key)), booted):
        for text, defect in (
            ("it is a CA", {"ca": True}),
            ("it is not valid now", {"years": EXPIRED}),
            ("it has another usage", {"usage": b"app:custom"}),
            ("another key signed it", {"issuer": issuing_ca}),
            ("another key signed it", {"issuer": namesake, "root": namesake}),
        ):
            impostor = Impostor(**defect)
            with fails(f"{UNPINNED}: {text}"):
                impostor.serve(guest)
            assert not impostor.requests, "the guest sent its request to a server that fails the pin"

    for text, defect in (
        ("certificate verify failed", {"issuer": namesake}),
        ("IP address mismatch", {"ip": "192.0.2.1"}),
        ("certificate has expired", {"years": EXPIRED}),
        ("invalid server cert usage", {"usage": b"app:custom"}),
        ("0.5 cannot decode", in_msgpack),
        (UNATTESTED, forged),
    ):
        with fails(text):
            Impostor(**defect).serve(Guest0516())


def replacing(**members):
    return lambda reply: reply.body.update(members)


def without(member: str):
    return lambda reply: reply.body.pop(member)


def changing(member: str, change):
    return lambda reply: reply.body.update({member: change(reply.body[member])})


def leaf_with_only(*suffixes: int):
    def reissue(chain: list[str]) -> list[str]:
        leaf = from_pem(chain[0])
        return [pem(issue(leaf, "app", CA, {suffix: extension(leaf, suffix) for suffix in suffixes}).certificate), *chain[1:]]

    return changing("certificate_chain", reissue)


def wrong_replies(node: Node, first: dict) -> None:
    def never_refusing(reply) -> None:
        reply.status, reply.body = 200, first

    stranger, other, boot = pem(CA.certificate), "42" * 32, exams.boot_of_067
    for text, exam, method, change in (
        ("does not state the epochs", boot, "GetAppKey", without("app_epoch")),
        ("four different keys", boot, "GetAppKey", without("sealed_env_key")),
        ("four different keys", boot, "GetAppKey", replacing(sealed_env_key=first["env_crypt_key"])),
        ("did not sign the app key", boot, "GetAppKey", replacing(k256_key=other)),
        ("did not sign the app key", boot, "GetAppKey", changing("k256_signature", lambda signature: signature[:128] + "1b")),
        ("a native client has other keys", boot, "GetAppKey", replacing(sealed_env_key=other)),
        ("the disk key of the instance changed", boot, "GetAppKey", replacing(disk_crypt_key=other)),
        ("is not leaf, app CA and root", boot, "SignCert", changing("certificate_chain", lambda chain: chain[::-1])),
        ("is for another key", boot, "SignCert", changing("certificate_chain", lambda chain: [stranger, *chain[1:]])),
        ("names another app or usage", boot, "SignCert", leaf_with_only(USAGE, EVIDENCE)),
        ("lacks the guest's evidence", boot, "SignCert", leaf_with_only(APP_ID, USAGE)),
        ("has other names", boot, "SignCert", leaf_with_only(APP_ID, USAGE, EVIDENCE)),
        ("the chain is broken", boot, "SignCert", changing("certificate_chain", lambda chain: [chain[0], stranger, chain[2]])),
        ("the same disk key", exams.instances, "GetAppKey", replacing(disk_crypt_key=first["disk_crypt_key"])),
        ("expected a refusal", exams.epochs, "GetAppKey", never_refusing),
        ("expected a refusal", exams.read_only, "GetAppKey", never_refusing),
        ("expected the reason", exams.refusals, "GetAppKey", replacing(error="no")),
        ("is of other epochs", exams.sealed_env, "GetSealedEnvPubKey", replacing(app_epoch=1)),
        ("is not fresh", exams.sealed_env, "GetSealedEnvPubKey", replacing(timestamp=int(time.time()) - 301)),
        ("cannot open", exams.sealed_env, "GetSealedEnvPubKey", replacing(public_key=other)),
        ("did not sign the sealed env key", exams.sealed_env, "GetSealedEnvPubKey", changing("timestamp", lambda at: at + 1)),
        ("names other roots", exams.meta, "GetMeta", replacing(ca_cert=stranger)),
        ("lacks a member", exams.meta, "GetMeta", without("os_image_verification")),
        ("publish different env keys", exams.read_only, "GetAppEnvEncryptPubKey", changing("public_key", lambda _: spki(new_key()).hex())),
    ):
        with fails(text):
            exam(dataclasses.replace(node, tamper=lambda called, reply: called == method and change(reply)), first)
    with fails("has no verified attestation"):
        boot(dataclasses.replace(node, server_name=setting("HOST_WITHOUT_EVIDENCE")), first)
    with fails("depends on the node"):
        exams.name_without_evidence(dataclasses.replace(node, server_name=urlsplit(node.url).hostname), first)


def run(node: Node, first: dict) -> str:
    impostors()
    wrong_replies(node, first)
    checks = {
        (path.name, call.lineno)
        for path in Path(__file__).parent.glob("*.py")
        for call in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(call, ast.Call) and getattr(call.func, "id", None) == "require"
    }
    assert checks == set(failed_places), f"no fault fails these checks: {sorted(checks - set(failed_places))}"
    return f"each of the {len(checks)} checks fails under one of {len(failed_places)} faults"
