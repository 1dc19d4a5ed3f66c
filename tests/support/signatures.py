"""Verifies signatures with both the scheme's own library and ours."""

import base64
import hashlib
import hmac
from collections.abc import Callable, Mapping

import standardwebhooks
import stripe
import svix.webhooks
from standardwebhooks.exceptions import WebhookVerificationError

from fencepost.receiver import Custom, RefusedError, verify
from fencepost.subscriptions.signing import signature_format_from_fields
from support.receiver import Received

TOLERANCE = 300
"""The libraries' timestamp tolerance, in seconds."""


def verify_standard(received: Received, secret: str) -> None:
    verify(received.body, received.headers, secret, now=received.at)
    names = ("webhook-id", "webhook-timestamp", "webhook-signature")
    headers = {name: received.header(name) for name in names}
    if is_text(received.body):
        standardwebhooks.Webhook(secret).verify(received.body, headers, json_parse=False)
        svix.webhooks.Webhook(secret).verify(received.body, headers)
        return
    # Both libraries accept only text, so check other bodies against the specification.
    id_, timestamp, signature = headers.values()
    key = base64.b64decode(secret.removeprefix("whsec_"))
    digest = hmac.digest(key, f"{id_}.{timestamp}.".encode() + received.body, "sha256")
    assert f"v1,{base64.b64encode(digest).decode()}" in signature.split(" ")


def verify_stripe(received: Received, secret: str) -> None:
    verify(received.body, received.headers, secret, scheme="stripe", now=received.at)
    value = received.header("Fencepost-Signature")
    if is_text(received.body):
        stripe.WebhookSignature.verify_header(received.body, value, secret, TOLERANCE)
        return
    _verify_hex(value, lambda timestamp: f"{timestamp}.".encode() + received.body, secret)


def verify_prefixed(received: Received, secret: str) -> None:
    verify(received.body, received.headers, secret, scheme="prefixed", now=received.at)
    value = received.header("Fencepost-Signature")
    _verify_hex(value, lambda timestamp: f"t={timestamp}.".encode() + received.body, secret)


def verify_ed25519(received: Received, key: str) -> None:
    """No official library verifies this; test_public_keys.py has one that does."""
    verify(received.body, received.headers, key, scheme="ed25519", now=received.at)


VERIFIERS: Mapping[str, Callable[[Received, str], None]] = {
    "standard": verify_standard,
    "stripe": verify_stripe,
    "prefixed": verify_prefixed,
    "ed25519": verify_ed25519,
}

REFUSALS = (
    AssertionError,
    RefusedError,
    WebhookVerificationError,
    stripe.SignatureVerificationError,
)
"""The exceptions that the verifiers raise."""


def is_text(body: bytes) -> bool:
    try:
        body.decode()
    except UnicodeDecodeError:
        return False
    return True


def _verify_hex(value: str, signed: Callable[[str], bytes], secret: str) -> None:
    parts = [part.split("=", 1) for part in value.split(",")]
    (timestamp,) = [text for name, text in parts if name == "t"]
    digest = hmac.new(secret.encode(), signed(timestamp), hashlib.sha256).hexdigest()
    assert digest in [text for name, text in parts if name == "v1"]


def sign(scheme, *, secrets, header=None, **request):
    """Return the name and value of a scheme's signature header."""
    signature = signature_format_from_fields(
        {"signature_scheme": scheme, "signature_header": header}
    )
    return signature.sign(secrets, **request)[-1]


CUSTOM = (
    Custom("X-Acme-Signature"),
    Custom("Authorization", "sha1", "base64", 'HMAC "$a#{1}\\<b> '),
    Custom("X-Sig", "sha512", "hex", "v0=", "v0:timestamp:body", "X-Time"),
    Custom("X-Sig", "sha256", "base64", "", r"timestamp_ms\nbody", "X-Time"),
    Custom("X-Sig", content='timestamp$"body', timestamp_header="X-Time"),
)


def custom_fields(how):
    """Return the fields of a subscription that signs in this way."""
    return {
        f"signature_{name}": value for name, value in {"scheme": "custom", **how._asdict()}.items()
    }
