"""A worker's v1a signatures are accepted by a public library, and by ours."""

import base64
import json
import subprocess
import sys
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
import standardwebhooks
import svix.webhooks
from standardwebhooks.exceptions import WebhookVerificationError

from fencepost.receiver import MalformedHeaderError, NoMatchError, verify
from fencepost.store.configuration.subscriptions import rotate_signing_secret
from fencepost.subscriptions.signing import derive_public_key, generate_secret
from support.factories import publish
from support.receiver import Receiver
from support.sending import Sending

pytestmark = pytest.mark.slow

OTHER = derive_public_key(generate_secret("ed25519"))
AUTHWEAVE = """
import asyncio, base64, json, sys, time
import authweave_core, authweave_webhooks as lib

key, headers, body = json.load(sys.stdin)
ours = {"environment": "test", "owner": "us", "endpoint": "https://receiver.test/"}
keys = (lib.Ed25519PublicKey(base64.b64decode(key.removeprefix("whpk_"))),)
document = lib.PublicKeyDocument(version="1", not_before=0, retire_after=None, keys=keys, **ours)
verifier = lib.StandardWebhooksVerifier(
    lib.StaticPublicKeyResolver(document),
    replay_store=authweave_core.InMemoryReplayStore(capacity=9, time_source=time.time),
    time_source=lambda: int(time.time()),
    **{f"expected_{name}": value for name, value in ours.items()},
)
try:
    asyncio.run(verifier.verify(headers=headers, body=body.encode()))
    print("accepted")
except lib.WebhookVerificationError:
    print("refused")
"""


@pytest.fixture
def authweave():
    """Return a Python with authweave-webhooks, which is installed on first use."""
    home = Path(sys.prefix) / "authweave"
    python, done = home / "bin/python", home / "installed"
    if not done.exists():
        subprocess.run([sys.executable, "-m", "venv", "--clear", home], check=True)
        subprocess.run([python, "-m", "pip", "install", "authweave-webhooks==8.0.2"], check=True)
        done.touch()
    return python


@pytest.fixture
def sent(records, settings, db_url, endpoint_keyring):
    """A request that was signed during a rotation, with the old and the new public key."""
    sending = Sending(records, partial(settings, db_url), endpoint_keyring)
    with Receiver() as receiver, sending.worker():
        subscription, old = sending.subscribe(receiver.url, signature_scheme="ed25519")
        with sending.db.transaction():
            _, new = rotate_signing_secret(
                sending.db, endpoint_keyring, subscription.id, overlap=timedelta(1), actor="dana"
            )
        publish(sending.db, "invoice.paid")
        return receiver.wait_for(1)[0], old, new


def test_authweave_accepts_the_ed25519_signature(authweave, sent):
    got, old, new = sent

    def verdict(key):
        given = json.dumps([key, dict(got.headers), got.body.decode()]).encode()
        return subprocess.check_output([authweave, "-I", "-c", AUTHWEAVE], input=given).strip()

    assert [verdict(key) for key in (old, new, OTHER)] == [b"accepted", b"accepted", b"refused"]


def test_ed25519_signature_passes_verify_but_not_the_official_libraries(sent):
    got, old, new = sent
    for keys in (old, [OTHER, new], [generate_secret(), new]):
        verify(got.body, got.headers, keys)
    garbled = dict(got.headers) | {"webhook-signature": "v1a,é v1a,AAAA"}
    for body, headers, key in (
        (b"{ }", got.headers, new),
        (got.body, got.headers, OTHER),
        (got.body, garbled, new),
    ):
        with pytest.raises(NoMatchError):
            verify(body, headers, key, scheme="ed25519")
    with pytest.raises(MalformedHeaderError):
        verify(got.body, got.headers, generate_secret())
    with pytest.raises(ValueError, match="public key"):
        verify(got.body, got.headers, new[:-5])
    raw = base64.b64decode(new.removeprefix("whpk_"))
    for library in (standardwebhooks, svix.webhooks):  # docs/reference/signatures.md says so
        with pytest.raises(WebhookVerificationError):
            library.Webhook(raw).verify(got.body, dict(got.headers))
