"""A stand-in for the Python SDK 0.6.0, under its names: the requests that it sends and the answers that it accepts.

It is not upstream's code. Like the SDK it uses httpx and pydantic. Source: dstack/0.6.7.md §10.4, dstack/guest-api.md §7.
"""

import json
import os
import warnings
from typing import Annotated

import httpx
from pydantic import BeforeValidator, StrictInt, create_model

Hex = Annotated[bytes, BeforeValidator(bytes.fromhex)]
Bundle = create_model("Bundle", vendor=str, format=str, evidence=Hex)
TcbInfo = create_model("TcbInfo", event_log=list, **dict.fromkeys(("mrtd", "rtmr0", "rtmr1", "rtmr2", "rtmr3", "app_compose"), str))
IDENTIFIERS = ("app_id", "instance_id", "compose_hash", "device_id")


class _Client:
    def __init__(self, *, timeout: float = 3):
        transport = httpx.HTTPTransport(uds=os.environ["DSTACK_SIMULATOR_ENDPOINT"])
        self._http = httpx.Client(transport=transport, base_url="http://localhost", timeout=timeout)

    def _post(self, path: str, request: dict, **members):
        """Sends the members of `request` that are set, and parses an answer with `members`."""
        response = self._http.post(path, json={name: value for name, value in request.items() if value is not None})
        if not response.is_success:
            raise RuntimeError(f"HTTP {response.status_code}: {response.json()['error'][:512]}")
        return create_model("Response", **members)(**response.json())

    def _key(self, path: str, request: dict, root_epoch, app_epoch, **members):
        epochs = {"root_epoch": root_epoch, "app_epoch": app_epoch}
        answer = self._post(path, request | epochs, **members, **dict.fromkeys(epochs, (StrictInt, None)))
        if any(asked not in (None, getattr(answer, name)) for name, asked in epochs.items()):
            raise RuntimeError("GetKey returned different epochs than requested")
        return answer


class DstackClient(_Client):
    """The v1 API."""

    def get_key(self, domain: str, algorithm: str, root_epoch=None, app_epoch=None):
        request = {"domain": domain, "algorithm": algorithm}
        return self._key("/v1/GetKey", request, root_epoch, app_epoch, key=Hex, public_key=Hex, signature_chain=list[Hex])

    def issue_cert(self, subject: str = "", alt_names=None, **options):
        usages = {"usage_ra_tls": False, "usage_server_auth": True, "usage_client_auth": False, "with_app_info": False}
        request = {"subject": subject, "alt_names": alt_names} | usages | options
        return self._post("/v1/IssueCert", request, key=str, certificate_chain=list[str])

    def attest(self, report_data: bytes, include_boottime_gpu_evidence: bool = False):
        request = {"report_data": report_data.hex(), "include_boottime_gpu_evidence": include_boottime_gpu_evidence}
        return self._post("/v1/Attest", request, attestation=Hex, boottime_gpu_evidence=(list[Bundle], []))

    def attest_gpu(self, nonce: bytes):
        return self._post("/v1/AttestGpu", {"nonce": nonce.hex()}, bundles=list[Bundle])

    def info(self):
        texts = dict.fromkeys(("app_name", "app_compose", "vm_config", "key_provider_info", "cloud_vendor", "cloud_product"), (str, ""))
        return self._post("/v1/Info", {}, **dict.fromkeys(IDENTIFIERS, Hex), **texts, os_image_hash=(Hex, b""), mr_aggregated=(Hex, b""))

    def version(self):
        return self._post("/v1/Version", {}, version=str, rev=str)


class DstackClientV0(_Client):
    """The API of 0.5. Its other methods are those of the published SDK."""

    def __init__(self, **options):
        warnings.warn("the v0 API is frozen", DeprecationWarning)
        super().__init__(**options)

    def get_key(self, path: str = "", purpose: str = "", algorithm: str = "secp256k1", *, root_epoch=None, app_epoch=None):
        request = {"path": path, "purpose": purpose, "algorithm": algorithm}
        return self._key("/GetKey", request, root_epoch, app_epoch, key=str, signature_chain=list[str])

    def info(self):
        return self._post("/Info", {}, **dict.fromkeys(IDENTIFIERS, str), tcb_info=Annotated[TcbInfo, BeforeValidator(json.loads)])
