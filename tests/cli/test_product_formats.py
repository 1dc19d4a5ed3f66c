"""Requests in the webhook formats of thirteen products match what those products send."""

import base64
import hmac
import time
from types import SimpleNamespace

import pytest

from support.formats import FORMATS, SECRET, import_endpoint, sending
from support.receiver import Receiver

pytestmark = pytest.mark.slow

BODY = '{"b": 1.0,  "a": "é"}'.encode()
HOOK_ID = "5c0b3f5e-8f0a-4d53-9d55-6f0f4f6d1a11"
SITE = "https://shop.example"


def mac(content=BODY, algorithm="sha256", secret=SECRET):
    return hmac.digest(secret.encode(), content, algorithm)


def gitea(it):
    """Only JSON hooks: in its form mode, Gitea signs the JSON inside the body that it sends."""
    senders = ("Gitea", "Gogs", "GitHub")
    return {
        "X-Gitea-Signature": mac().hex(),
        "X-Gogs-Signature": mac().hex(),
        "X-Hub-Signature": f"sha1={mac(algorithm='sha1').hex()}",
        "X-Hub-Signature-256": f"sha256={mac().hex()}",
        **{f"X-{name}-Delivery": it.delivery for name in senders},
        **{f"X-{name}-Event": "The Label" for name in senders},
        **{f"X-{name}-Event-Type": "the_type" for name in senders},
    }


def saleor(_):
    twice = {"Signature": mac().hex(), "Event": "the_type", "Domain": "shop.example"}
    return {
        **{f"{x}Saleor-{name}": value for name, value in twice.items() for x in ("", "X-")},
        "Saleor-Api-Url": f"{SITE}/graphql/",
    }


EXPECTED = {
    "Cal.com": lambda _: {
        "X-Cal-Signature-256": mac().hex(),
        "X-Cal-Webhook-Version": "2021-10-20",
    },
    "Chatwoot": lambda it: {
        "X-Chatwoot-Signature": "sha256=" + mac(f"{it.time}.".encode() + BODY).hex(),
        "X-Chatwoot-Timestamp": it.time,
        "X-Chatwoot-Delivery": it.delivery,
    },
    "Discourse": lambda _: {
        "X-Discourse-Event-Signature": f"sha256={mac().hex()}",
        "X-Discourse-Instance": SITE,
        "X-Discourse-Event-Id": "4711",
        "X-Discourse-Event-Type": "The Label",
        "X-Discourse-Event": "the_type",
    },
    "django-webhook": lambda it: {
        "Django-Webhook-Signature-v1": mac(f"{it.time}:".encode() + BODY).hex(),
        "Django-Webhook-Request-Timestamp": it.time,
        "Django-Webhook-UUID": HOOK_ID,
    },
    "Ghost": lambda it: {
        "X-Ghost-Signature": f"sha256={mac(BODY + it.ms.encode()).hex()}, t={it.ms}",
        "Content-Version": "v5.0",
    },
    "Gitea": gitea,
    "GitLab": lambda it: {
        "X-Gitlab-Token": SECRET,
        "X-Gitlab-Event": "The Label",
        "X-Gitlab-Instance": SITE,
        "X-Gitlab-Event-UUID": it.event,
        "X-Gitlab-Webhook-UUID": it.delivery,
        "Idempotency-Key": it.delivery,
    },
    "Lago": lambda it: {
        "X-Lago-Signature": base64.b64encode(mac()).decode(),
        "X-Lago-Signature-Algorithm": "hmac",
        "X-Lago-Unique-Key": it.delivery,
    },
    "laravel-webhook-server": lambda it: {"Signature": mac().hex(), "Timestamp": it.time},
    "Mastodon": lambda _: {"X-Hub-Signature": f"sha256={mac().hex()}"},
    "NetBox": lambda _: {"X-Hook-Signature": mac(algorithm="sha512").hex()},
    "Saleor": saleor,
    "Sentry": lambda it: {
        "Sentry-Hook-Signature": mac().hex(),
        "Sentry-Hook-Resource": "The Label",
        "Sentry-Hook-Timestamp": it.time,
        "Request-ID": it.delivery.replace("-", ""),
    },
}
COLUMNS = {
    "django-webhook": {"headers": f'{{"Django-Webhook-UUID": "{HOOK_ID}"}}'},
    "NetBox": {"http_method": "put"},
}
USUAL = ("host", "accept", "content-length", "content-type", "user-agent", "webhook-", "fencepost-")


def test_documented_formats_are_the_thirteen_tested_products():
    assert list(FORMATS) == list(EXPECTED)


@pytest.mark.parametrize("product", EXPECTED)
def test_a_request_has_the_products_headers_and_no_others(
    product, fencepost, settings, db_url, records, tmp_path
):
    with Receiver() as receiver:
        import_endpoint(fencepost, product, receiver.url, tmp_path, **COLUMNS.get(product, {}))
        with sending(fencepost, settings, db_url, "the_type", "The Label", BODY.decode()) as event:
            (got,) = receiver.wait_for(1)
    sent_at = got.header("webhook-timestamp")
    delivery = records.value("SELECT id::text FROM webhook_deliveries")
    it = SimpleNamespace(event=event, delivery=delivery, time=sent_at, ms=f"{sent_at}000")
    theirs = {name: value for name, value in got.headers if not name.lower().startswith(USUAL)}
    assert theirs == EXPECTED[product](it)
    assert abs(int(sent_at) - time.time()) < 300
    assert (got.method, got.body) == ("PUT" if product == "NetBox" else "POST", BODY)
