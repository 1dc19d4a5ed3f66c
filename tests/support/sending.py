"""Creates validated subscriptions, and runs a real worker that trusts the test's CA."""

import ssl
from unittest.mock import patch

import trustme

from fencepost.store.configuration.subscriptions import add_subscription, update_subscription
from fencepost.subscriptions.spec import parse_subscription_change, parse_subscription_spec
from fencepost.worker import transport
from fencepost.worker.worker import Worker
from support.transports import TRANSPORTS, server_context
from support.waiting import eventually
from support.workers import WorkerThread


def pem(leaf: trustme.LeafCert) -> tuple[str, str]:
    chain = b"".join(one.bytes() for one in leaf.cert_chain_pems)
    return chain.decode(), leaf.private_key_pem.bytes().decode()


def demanding(authority: trustme.CA) -> ssl.SSLContext:
    """Return the context of a server that accepts only this authority's clients."""
    context = server_context(authority.issue_cert("127.0.0.1"))
    authority.configure_trust(context)
    context.verify_mode = ssl.CERT_REQUIRED
    return context


class Sending:
    def __init__(self, records, settings, endpoint_keyring):
        self.db, self._settings, self._keyring = records.conn, settings, endpoint_keyring
        self._rules = settings().endpoint_url_rules

    def subscribe(self, url, **fields):
        """Return a subscription and its secret. It has five attempts, at most a second apart."""
        quick = {"max_attempts": 5, "backoff_base_seconds": 1, "backoff_cap_seconds": 1}
        spec = parse_subscription_spec(
            {"name": "orders", "url": url, **quick, **fields}, self._rules
        )
        with self.db.transaction():
            return add_subscription(self.db, self._keyring, spec, actor="dana")

    def change(self, subscription, **fields):
        change = parse_subscription_change(fields, subscription, self._rules)
        with self.db.transaction():
            return update_subscription(
                self.db, self._keyring, subscription.id, change, actor="dana"
            )

    def worker(self, trust=None, **chosen):
        settings = self._settings(**chosen)
        kind = TRANSPORTS[settings.transport]
        set_up = kind._make_http_client_factory  # noqa: SLF001 - no setting names an authority

        def trusting(self):
            self.trust = trust
            return set_up(self)

        with patch.object(kind, "_make_http_client_factory", trusting):
            return WorkerThread(Worker(settings, transport=transport.make_transport(settings)))

    def rows(self, state, count=1):
        """Wait for this many trail rows of a state. Return their statuses and messages."""
        query = (
            "SELECT http_status_code, error_message FROM webhook_delivery_attempts"
            " WHERE state = %s ORDER BY created_at"
        )
        eventually(lambda: len(self.db.execute(query, (state,)).fetchall()) >= count)
        return self.db.execute(query, (state,)).fetchall()

    def attempts_used(self):
        query = "SELECT sum(attempt_count - budget_start) FROM webhook_deliveries"
        return self.db.execute(query).fetchone()[0]
