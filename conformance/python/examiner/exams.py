"""The exams that every node must pass.

Expected values come from the attested pin, from a native client, and from `first`, which is the first node's answer to a boot.
Source: dstack/0.6.7.md §1 and §4 to §8.
"""

import dataclasses
import json
import subprocess
import tempfile
import time
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidTag

from formats import (APP_ID, EVIDENCE, USAGE, app_key_digest, binding, extension, from_pem, is_ca, is_signed_by, issue, new_key, open_env,
                     seal_env, sealed_env_digest, signer, spki)
from guests import Guest, Guest054, Guest067, Guest0516
from world import APP, COMPOSE, IDENTITY, NATIVE_KEYS, ROOT, Node, Reply, require, setting

APP_KEYS = ("env_crypt_key", "k256_key", "sealed_env_key")
HOST = "guest.example"
VARIABLES = {"SECRET": 'pä"ss'}


def boot_of_067(node: Node, first: dict) -> None:
    """0.6.7 boots without a pin, and gets a certificate"""
    life(Guest067(), node, first)


def pinned_boot_of_067(node: Node, first: dict) -> None:
    """0.6.7 does the same with `key_provider_id`"""
    life(Guest067(key_provider_id=spki(ROOT)), node, first)


def boots_of_05(node: Node, first: dict) -> None:
    """0.5.16 and 0.5.4 get the same keys, and certificates"""
    life(Guest0516(), node, first)
    life(Guest054(), node, first)


def name_without_evidence(node: Node, first: dict) -> None:
    """under the name without evidence, 0.5.16 boots and measures no `mr-kms`"""
    guest = Guest0516()
    life(guest, dataclasses.replace(node, server_name=node.server_name or setting("HOST_WITHOUT_EVIDENCE")), first)
    require("mr-kms" not in guest.machine.quote(bytes(64))["event_log"], "the guest's RTMR3 depends on the node")


def life(guest: Guest, node: Node, first: dict) -> None:
    check_keys(guest.boot(node), first)
    key = new_key()
    chain = [from_pem(text) for text in guest.call(node, "SignCert", guest.certificate_request(key, HOST)).message()["certificate_chain"]]
    require(len(chain) == 3 and chain[2] == guest.root == ROOT, "the chain is not leaf, app CA and root")
    leaf, app_ca, _ = chain
    require(spki(leaf) == spki(key), "the leaf is for another key")
    require((extension(leaf, APP_ID), extension(leaf, USAGE)) == (APP, b"app:custom"), "the leaf names another app or usage")
    require(Guest.attested(guest, leaf), "the leaf lacks the guest's evidence")
    require(x509.SubjectAlternativeName([x509.DNSName(HOST)]) in [found.value for found in leaf.extensions], "the leaf has other names")
    for subject, issuer in ((leaf, app_ca), (app_ca, ROOT)):
        require(is_ca(issuer) and subject.issuer == issuer.subject and is_signed_by(subject, spki(issuer)), "the chain is broken")


def check_keys(keys: dict, first: dict) -> None:
    require((keys.get("root_epoch"), keys.get("app_epoch")) == (0, 0), "the answer does not state the epochs 0 and 0")
    secrets = {bytes.fromhex(keys.get(name, "")) for name in ("disk_crypt_key", *APP_KEYS)}
    require([len(secret) for secret in secrets] == [32] * 4, "the answer does not have four different keys of 32 bytes")
    digest = app_key_digest(APP, keys["app_epoch"], bytes.fromhex(keys["k256_key"]))
    require(signer(digest, keys["k256_signature"]) == IDENTITY, "the cluster's identity did not sign the app key")
    require(all(keys[name] == NATIVE_KEYS[name] for name in APP_KEYS), "a native client has other keys")
    require(keys["disk_crypt_key"] == first["disk_crypt_key"], "the disk key of the instance changed")


def instances(node: Node, first: dict) -> None:
    """another instance gets another disk key"""
    keys = Guest067(instance=b"\x23" * 20).boot(node)
    require(keys["disk_crypt_key"] != first["disk_crypt_key"], "two instances have the same disk key")
    check_keys(keys, keys)


def epochs(node: Node, first: dict) -> None:
    """epoch 0 is served on request, and later epochs are refused"""
    for guest in (Guest067(), Guest0516()):
        guest.app_keys(node)
        check_keys(guest.app_keys(node, (0, 0)), first)
        for asked, text in {
            (1, None): "root epoch 1 is not active; the current one is 0",
            (2**32 - 1, 0): "root epoch 4294967295 is not active; the current one is 0",
            (None, 1): "requested app epoch is not active",
            (0, 2**32 - 1): "requested app epoch is not active",
            # These would be 0 after a truncation.
            (2**32, 0): "",
            (0, 2**32): "",
        }.items():
            check_refusal(guest.call(node, "GetAppKey", guest.key_request(asked)), text)
    check_refusal(node.call("GetSealedEnvPubKey", {"app_id": APP.hex(), "app_epoch": 1}), "requested app epoch is not active")


def sealed_env(node: Node, first: dict) -> None:
    """an environment sealed to the published key opens with the guest's key"""
    for request in ({}, {"app_epoch": None}, {"app_epoch": 0}):
        answer = node.call("GetSealedEnvPubKey", {"app_id": APP.hex(), **request}, anchor=ROOT).message()
        public, pair = bytes.fromhex(answer["public_key"]), (answer["root_epoch"], answer["app_epoch"])
        require(pair == (first["root_epoch"], first["app_epoch"]), "the sealed env key is of other epochs")
        require(-60 <= time.time() - answer["timestamp"] <= 300, "the signature of the sealed env key is not fresh")
        check_opens(seal_env(VARIABLES, public, pair), first)
        digest = sealed_env_digest(APP, pair, public, answer["timestamp"])
        require(signer(digest, answer["signature"]) == IDENTITY, "the cluster's identity did not sign the sealed env key")


def sealing_tool(first: dict) -> None:
    """the file that `dstack env seal` writes opens with the guest's key"""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "app-compose.json").write_text(json.dumps(json.loads(COMPOSE) | {"allowed_envs": list(VARIABLES)}))
        Path(folder, "env").write_text(json.dumps(VARIABLES))
        command = [setting("DSTACK"), "env", "seal", APP.hex(), "--genesis", setting("GENESIS"), "--env-file", "env"]
        subprocess.check_output(command, cwd=folder)
        check_opens(json.loads(Path(folder, ".sealed-env").read_text()), first)


def check_opens(file: dict, keys: dict) -> None:
    try:
        opened = open_env(file, bytes.fromhex(keys["sealed_env_key"]))
    except InvalidTag:
        opened = None
    require(opened == VARIABLES, "the guest cannot open the sealed environment")


def meta(node: Node, first: dict) -> None:
    """`GetMeta` names both roots and has the members of 0.6.7"""
    answer = node.call("GetMeta", {}, anchor=ROOT).message()
    require((answer["ca_cert"], answer["k256_pubkey"]) == (first["ca_cert"], IDENTITY), "GetMeta names other roots")
    require({"os_image_verification", "auth_api_info"} <= answer.keys(), "GetMeta lacks a member of 0.6.7")


def read_only(node: Node, first: dict) -> None:
    """`ReadOnly` serves its three methods and no others"""
    listener = dataclasses.replace(node, url=node.readonly_url)
    meta(listener, first)
    sealed_env(listener, first)
    published = [one.call("GetAppEnvEncryptPubKey", {"app_id": APP.hex()}).message()["public_key"] for one in (node, listener)]
    require(published[0] == published[1], "the listeners publish different env keys")
    for method in ("GetAppKey", "SignCert", "GetTempCaCert", "GetKmsKey"):
        check_refusal(listener.call(method, {}), f"Service not found: {method}")


def refusals(node: Node, first: dict) -> None:
    """missing or stolen evidence, another compose file and unusable tickets are refused"""
    guest = Guest067()
    request = guest.key_request((None, None))
    check_refusal(node.call("GetAppKey", request), "No attestation provided")
    stolen = issue(new_key(), "thief", None, {EVIDENCE: guest.machine.evidence(binding(new_key()))})
    check_refusal(node.call("GetAppKey", request, stolen), "invalid quote")
    check_refusal(Guest067(compose=COMPOSE + b" ").call(node, "GetAppKey", request), "App not allowed: Authorization denied: ")
    for ticket, text in {
        "t" * 31: "launch ticket must be 32 to 1024 bytes, got 31",
        "t" * 1025: "launch ticket must be 32 to 1024 bytes, got 1025",
        "t" * 32 + "\n": "launch ticket has surrounding whitespace",
        # The app's policy asks no webhook, and a ticket must never be dropped silently.
        "t" * 32: "TICKET_UNCHECKED",
    }.items():
        for method, valid in (("GetAppKey", request), ("SignCert", guest.certificate_request(new_key(), HOST))):
            check_refusal(guest.call(node, method, valid | {"launch_ticket": ticket}), text)


def check_refusal(reply: Reply, text: str) -> None:
    require(400 <= reply.status < 500 and list(reply.body) == ["error"], f"expected a refusal ({text}), got status {reply.status}")
    require(text in reply.body["error"], f"expected the reason `{text}`, got `{reply.body['error']}`")


EXAMS = (boot_of_067, pinned_boot_of_067, boots_of_05, name_without_evidence, instances, epochs, sealed_env, meta, read_only, refusals)
