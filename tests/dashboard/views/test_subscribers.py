"""Who subscribes to each event type."""

import re

import pytest

from fencepost.dashboard.views import event_types
from support.factories import describe

pytestmark = pytest.mark.slow


def read_counts(client):
    cells = r'data-main[^>]*>([^<]+)</a>.*?data-testid="subscribers">\s*<[^>]*>(\d+)'
    found = re.findall(cells, client.get("/event-types").text, re.DOTALL)
    return {name: int(count) for name, count in found}


def read_names(client, path):
    return re.findall(r'href="/subscriptions/[^"]+">([^<]+)', client.get(path).text)


def test_subscribers_are_those_that_match_and_may_get_the_type(viewer, records):
    records.conn.execute(
        "INSERT INTO webhook_event_types (name, feature, internal) VALUES"
        " ('invoice.paid', NULL, false), ('invoice_paid', NULL, false),"
        " ('invoice.audited', 'audit', false), ('ledger.closed', NULL, true)"
    )
    records.subscription("all of acme", tenant="acme")
    records.subscription("twice", tenant="globex", event_types=["invoice.*", "invoice.paid"])
    records.subscription("exact", tenant="globex", event_types=["invoice_paid"])
    records.subscription("warehouse", tenant="*")
    records.subscription("pager", event_types=["fencepost.*"])
    records.subscription("gone", tenant="acme")
    records.conn.execute("UPDATE webhook_subscriptions SET removed_at = now() WHERE name = 'gone'")
    records.conn.execute("UPDATE webhook_tenants SET features = '{audit}' WHERE id = 'globex'")
    expected = {
        "invoice.paid": ["warehouse", "all of acme", "twice"],
        "invoice_paid": ["warehouse", "all of acme", "exact"],
        "invoice.audited": ["warehouse", "twice"],
        "ledger.closed": ["warehouse"],
    }
    assert {name: read_names(viewer, f"/event-types/{name}") for name in expected} == expected
    assert read_counts(viewer) == {name: len(each) for name, each in expected.items()}


def test_subscribers_are_paged_and_hidden_from_a_bound_token(app, viewer, records, monkeypatch):
    monkeypatch.setattr(event_types, "_SUBSCRIBERS_PER_PAGE", 2)
    describe(records.conn, "a")
    for name in "xyz":
        records.subscription(name, tenant=name)
    for page, names in (("1", "xy"), ("2", "z"), ("9" * 30, "z"), ("-1", "xy"), ("no", "xy")):
        assert read_names(viewer, f"/event-types/a?page={page}") == list(names)
    bound = {"Authorization": f"Bearer {records.token('admin', tenant='x')}"}
    for path in ("/event-types", "/event-types/a"):
        assert app.test_client().get(path, headers=bound).status_code == 403
