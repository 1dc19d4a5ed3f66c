"""No page or API call holds a connection while it waits for AWS KMS."""

import threading

import pytest

from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db as models
from fencepost.encryption import kms as wrapping
from fencepost.encryption.kms import KmsClient
from fencepost.store.configuration.keys import DatabaseKeyStore
from fencepost.store.configuration.subscriptions import add_subscription
from fencepost.subscriptions.spec import parse_subscription_spec
from support.dashboard import Api

NEW = {"name": "shop", "url": "http://127.0.0.1:9009/path"}


class Site:
    """A dashboard with keys in KMS. ``held`` has its busy connections at each call to KMS."""

    def __init__(self, settings, records, monkeypatch, tenant):
        self.settings, self.records, self.tenant, self.held = settings, records, tenant, []
        self.answering = threading.Event()
        self.answering.set()
        app, call = create_app(settings), KmsClient._call_api  # noqa: SLF001
        with app.app_context():
            self.engine = models.engine
        self.api = Api(app.test_client(), {"admin": records.token("admin", tenant=tenant)})

        def noting(*args, **options):
            self.held.append(self.engine.pool.checkedout())
            assert self.answering.wait(30)
            return call(*args, **options)

        monkeypatch.setattr(KmsClient, "_call_api", noting)

    def add_under_new_key(self):
        """Rotate the key and add a subscription as another process would. Return its path."""
        ring = self.settings.endpoint_keyring(DatabaseKeyStore(self.settings, "owner"))
        ring.wrapped.rotate_sealing_key()
        spec = parse_subscription_spec(
            NEW | {"tenant": self.tenant}, self.settings.endpoint_url_rules
        )
        with self.records.conn.transaction():
            added, _ = add_subscription(self.records.conn, ring, spec, actor="test")
        self.held.clear()
        return f"/subscriptions/{added.id}"


@pytest.fixture(params=[None, "acme"])
def site(request, settings, db_url, records, monkeypatch):
    keys = {"keys": "aws-kms:alias/one", "endpoint_keys": "aws-kms:alias/two"}
    found = Site(settings(db_url, **keys), records, monkeypatch, request.param)
    yield found
    found.answering.set()
    found.engine.dispose()


def test_the_first_key_and_a_rotated_one_are_fetched_outside_transactions(site):
    site.api.post("/subscriptions", json=NEW | {"name": "first"}, status=201)
    assert set(site.held) == {0}
    path = site.add_under_new_key()
    assert site.api.post(f"{path}/reveal-secret")["secret"]
    assert site.held == [0]


def test_after_a_kms_failure_requests_do_not_block_and_the_fetch_is_retried(site, kms, monkeypatch):
    monkeypatch.setattr(wrapping, "_FAILURE_BACKOFF_SECONDS", 0)
    site.api.get("/deliveries")
    path = site.add_under_new_key()
    kms.fault = "KMSInternalException"
    site.api.post(f"{path}/reveal-secret", status=409)
    assert set(site.held) == {0}
    kms.restore()
    site.answering.clear()
    with monkeypatch.context() as patch:
        patch.setattr(wrapping, "_PREFETCH_RETRY_TIMEOUT_SECONDS", 0)
        site.api.get("/deliveries")
        site.api.post(f"{path}/reveal-secret", status=409)
    site.answering.set()
    monkeypatch.setattr(wrapping, "_PREFETCH_RETRY_TIMEOUT_SECONDS", 30)
    assert site.api.post(f"{path}/reveal-secret")["secret"]


def test_a_refused_key_is_fetched_again_only_after_a_request_needs_it(site, kms, monkeypatch):
    monkeypatch.setattr(wrapping, "_FAILURE_BACKOFF_SECONDS", 0)
    monkeypatch.setattr(wrapping, "_PREFETCH_RETRY_TIMEOUT_SECONDS", 30)
    site.api.get("/deliveries")
    path = site.add_under_new_key()
    kms.fault = "DisabledException"
    site.api.get("/deliveries")
    kms.restore()
    site.api.get("/deliveries")
    site.api.post(f"{path}/reveal-secret", status=409)
    assert not kms.asked
    assert site.api.post(f"{path}/reveal-secret")["secret"]
