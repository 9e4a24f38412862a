"""The examiner's surroundings: the cluster's addresses, prpc over TLS, the software TEE and the evidence verifier."""

import functools
import http.client
import json
import os
import socket
import ssl
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Callable
from urllib.parse import urlsplit

from cryptography import x509

from formats import Credential, from_pem, pem

# The time that dstack's client allows for a request.
TIMEOUT_S = 60


def setting(name: str) -> str:
    return os.environ[f"CONFORMANCE_{name}"]


APP = bytes.fromhex(setting("APP_ID"))
COMPOSE = Path(setting("APP_COMPOSE")).read_bytes()
IDENTITY = setting("ID_PUB")
ROOT = from_pem(Path(setting("ROOT_CA")).read_text())
NATIVE_KEYS = json.loads(Path(setting("APP_KEYS")).read_text())


class Failed(Exception):
    """A check failed. `place` is its file name and line."""

    def __init__(self, text: str, place: tuple[str, int]):
        super().__init__(text)
        self.place = place


def require(holds, text: str) -> None:
    """Makes one check. For each call of this function, faults.py must have a fault that fails there."""
    if not holds:
        caller = sys._getframe(1)
        raise Failed(text, (Path(caller.f_code.co_filename).name, caller.f_lineno))


def load_credential(context: ssl.SSLContext, text: str) -> None:
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(text)
        file.flush()
        context.load_cert_chain(file.name)


@dataclass
class Reply:
    leaf: x509.Certificate | None
    status: int
    body: dict

    def message(self) -> dict:
        require(self.status == 200, f"Request failed with status={self.status}, error={self.body.get('error')}")
        return self.body


@dataclass
class Node:
    url: str
    readonly_url: str = ""
    # Replaces the host of the URL in the handshake, as if it resolved to that address.
    server_name: str = ""
    # A fault: changes the reply to a method.
    tamper: Callable[[str, Reply], None] = lambda *_: None

    def call(self, method: str, request: dict, credential: Credential | None = None, *, anchor=None, accept=lambda leaf: None) -> Reply:
        """Posts JSON without a content type, as dstack's Rust clients do.

        The chain and the host name are checked only with an `anchor`. `accept` judges the leaf before the request is sent.
        """
        url, leaf = urlsplit(self.url), None
        connection = http.client.HTTPConnection(url.netloc, timeout=TIMEOUT_S)
        try:
            connection.connect()
            if url.scheme == "https":
                connection.sock = handshake(connection.sock, self.server_name or url.hostname, credential, anchor)
                leaf = x509.load_der_x509_certificate(connection.sock.getpeercert(binary_form=True))
                # rustls parses the leaf with webpki to verify the handshake signature, even where it checks no chain.
                unknown = [found for found in leaf.extensions if isinstance(found.value, x509.UnrecognizedExtension)]
                require(not any(found.critical for found in unknown), "TLS error: unsupported critical extension")
                accept(leaf)
            connection.request("POST", f"/prpc/{method}?json", json.dumps(request).encode())
            response = connection.getresponse()
            reply = Reply(leaf, response.status, json.load(response))
        finally:
            connection.close()
        self.tamper(method, reply)
        return reply


def handshake(stream: socket.socket, host: str, credential: Credential | None, anchor: x509.Certificate | None) -> ssl.SSLSocket:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["http/1.1"])
    context.hostname_checks_common_name = False
    if anchor:
        context.load_verify_locations(cadata=pem(anchor))
    else:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if credential:
        load_credential(context, credential.pem())
    try:
        return context.wrap_socket(stream, server_hostname=host)
    except ssl.SSLError as error:
        require(False, f"TLS error: {error}")


class Machine:
    """One boot of an emulated machine, which lasts as long as the connection to it."""

    def __init__(self, platform: str = "TDX"):
        with socket.socket(socket.AF_UNIX) as stream:
            stream.settimeout(TIMEOUT_S)
            stream.connect(setting(f"{platform}_MACHINE"))
            self.stream = stream.makefile("rwb")

    def call(self, request):
        frame = json.dumps(request).encode()
        self.stream.write(len(frame).to_bytes(4, "big") + frame)
        self.stream.flush()
        response = json.loads(self.stream.read(int.from_bytes(self.stream.read(4), "big")))
        assert "refused" not in response, response
        return response

    def measure(self, event: str, payload: bytes = b"") -> None:
        self.call({"measure": {"event": event, "payload": payload.hex()}})

    def evidence(self, report_data: bytes) -> bytes:
        return bytes.fromhex(self.call({"evidence": {"report_data": report_data.hex()}})["evidence"]["evidence"])

    def quote(self, report_data: bytes) -> dict:
        return self.call({"quote": {"report_data": report_data.hex()}})["quote"]


@functools.cache
def verdict(evidence: bytes) -> dict:
    """The output of `dstack evidence verify`. It gets the bare evidence, so no code of the cluster reads a certificate."""
    command = [setting("DSTACK"), "evidence", "verify", "--json", "--genesis", setting("GENESIS"), evidence.hex()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    return json.loads(done.stdout) if done.stdout else {"proven": None, "refusal": done.stderr}
