"""Where tenants meet other features: names, drafts, erasure and large backlogs."""

import psycopg
import pytest

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.store.connections import confine_to_tenant
from fencepost.store.history import events
from fencepost.store.sending import discards
from fencepost.store.statistics import backlog
from support.commands import Commands
from support.factories import make_deliveries, make_subscription
from support.postgres import Explained


@pytest.fixture
def fencepost(environ, db_url):
    return Commands(environ, db_url)


def test_tenant_option_selects_among_subscriptions_that_share_a_name(fencepost):
    add = ("subscription", "add", "shop", "http://127.0.0.1:8999/", "--tenant")
    acme, globex = (fencepost.json(*add, tenant)["id"] for tenant in ("acme", "globex"))
    options = ("--subscription", "shop", "--tenant", "globex")
    assert fencepost.json("stats", *options)["subscription_id"] == globex
    fencepost.run("dlq", "list", *options)
    fencepost.run("dlq", "list", *options, "--tenant", "acme", status=1)
    remove = ("subscription", "remove", "--yes")
    fencepost.run(*remove, "shop", status=1)
    fencepost.run(*remove, acme, "--tenant", "globex", status=1)
    fencepost.run(*remove, "shop", "--tenant", "globex")
    fencepost.run(*remove, "shop", "--tenant", "", status=2)
    assert fencepost.json("subscription", "show", "shop")["id"] == acme


def test_repeated_tenant_option_is_a_usage_error(fencepost):
    for command in (
        "publish invoice.paid --data {}",
        "subscription add shop http://127.0.0.1:8999/",
        "token add ci --role admin",
    ):
        refusal = fencepost.run(*command.split(), "--tenant", "a", "--tenant", "b", status=2)
        assert "--tenant" in refusal.stderr
    assert fencepost.json("tenant", "list")["data"] == []


def test_draft_stores_no_plaintext_reference_even_if_none_is_indexed(records, keyring):
    records.dead(records.subscription().id, 1)
    scope = DeliveryFilter(
        q="order:4711", ref_hash=events.hash_ref(records.conn, keyring, "order:4711")
    )
    with records.conn.transaction(force_rollback=True):
        draft = discards.draft_discard(records.conn, scope, actor="test")
        assert "order:4711" not in records.value(
            "SELECT json_agg(a)::text FROM webhook_operator_actions a"
        )
    assert (draft.matched, "q" in draft.filter) == (0, False)


def test_an_erasure_by_version_0_2_is_complete_or_refused(owner):
    ((id_,),) = owner.execute("""SELECT webhook_publish('a', '{}', refs => '{"order": "1"}')""")
    erase = "UPDATE webhook_events SET erased_at = now() WHERE id = %s"
    assert owner.execute(erase, (id_,)).rowcount == 0
    owner.execute("DELETE FROM webhook_tenant_outbox WHERE event_id = %s", (id_,))
    assert owner.execute(erase, (id_,)).rowcount == 1
    assert not owner.execute("SELECT FROM webhook_references WHERE event_id = %s", (id_,)).rowcount


def test_tenants_backlog_count_stops_reading_at_its_cap(superuser_url, monkeypatch):
    monkeypatch.setattr(backlog, "MAX_ROWS_COUNTED", 10)
    monkeypatch.setattr("fencepost.store.history.deliveries.QUICK_COUNT_CAP", 5)
    monkeypatch.setattr("fencepost.store.history.deliveries.MAX_ROWS_COUNTED", 10)
    with psycopg.connect(superuser_url) as conn:
        subs = [make_subscription(conn, tenant=tenant) for tenant in ("acme", "globex")]
        for sub in subs:
            make_deliveries(conn, sub, 1500)
        conn.execute("ANALYZE webhook_deliveries")
        explained = Explained(conn, subs)
        confine_to_tenant(conn, "acme")
        assert backlog.read_backlog(conn, tenant="acme").waiting == 11
        assert backlog.read_subscription_backlogs(conn, subs, tenant="acme")[subs[0]].waiting == 11
    read = (
        node["Actual Rows"] + node.get("Rows Removed by Filter", 0) for node in explained.nodes()
    )
    assert max(read) < 100
