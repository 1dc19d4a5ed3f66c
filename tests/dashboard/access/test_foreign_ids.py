"""Tenant isolation: every route and filter is called with ids that belong to other tenants.

Routes come from the URL map, and filters from what each route declares or is seen to read.
"""

import difflib
import re
from uuid import uuid4

import pytest

from support import factories
from support.caller import KINDS, Caller, populate
from support.leaks import find

pytestmark = pytest.mark.slow

MARK = "foreign"
CLOSED = re.compile(
    r"\w+ .*/(users|keys|workers|metrics|password|end-sessions|mail|practice|holds|sources)\b"
    r"|(?!GET)\w+ .*/tenants|.*/tenants/.*/confirm/|(?!GET /api)\w+ .*/event-types"
)
PLAIN = {
    "state": ["dlq"], "phase": ["parked"], "from": ["-7d"], "to": ["2100-01-01T00:00:00Z"],
    "code": ["404"], "err": ["http_4xx"], "min_attempts": ["1"], "max_attempts": ["9"],
    "min_ms": ["0"], "fenced": ["1"], "discarded": ["0"], "limit": ["25"], "outcome": ["done"],
    "action": ["replay"], "group": ["none"], "tab": ["payload", "audit"],
    "all": ["1"], "attempt": ["1"], "line": ["1"], "show": ["failed"], "short": ["1"],
    "scale": ["compressed"], "unsent": ["1"], "choose": ["dead"], "loaded": ["2020-01-01T00:00Z"],
}  # fmt: skip
"""Filters that take no id, with values that also match the rows of others."""
UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def differences(one, other):
    return [line[:400] for line in difflib.unified_diff(one.split("\n"), other.split("\n"), n=0)]


def populate_others(app, records, own):
    others = [
        populate(app, records, f"{MARK}{n}", tenant) for n, tenant in enumerate((MARK, None, "*"))
    ]
    # The delivery to "*" carries the tenant's own event.
    (shared,) = factories.make_deliveries(records.conn, others[2]["subscription_id"])
    with records.conn.transaction():
        records.conn.execute(
            "ALTER TABLE webhook_deliveries DISABLE TRIGGER webhook_deliveries_legal_values"
        )
        records.conn.execute(
            "UPDATE webhook_deliveries SET event_id = %s WHERE id = %s", (own["event_id"], shared)
        )
        records.conn.execute(
            "ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_deliveries_legal_values"
        )
    others[2]["delivery_id"] = str(shared)
    headers = {"Authorization": f"Bearer {records.token(tenant=MARK)}"}
    page = app.test_client().get("/api/v1/deliveries?limit=1", headers=headers)
    others[0]["cursor"] = page.json["next"]
    return others


def rows_of_others(records):
    """Return every row that the tenant's views hide, by table."""
    found = {}
    for table, key in (
        *((name, "id") for name in ("tenants", "subscriptions", "signing_secrets", "events")),
        *((name, "id") for name in ("deliveries", "replays", "discards", "operator_actions")),
        ("api_tokens", "id"), ("payloads", "event_id"),
        ("references", "event_id"), ("responses", "delivery_id"),
        ("delivery_attempts", "delivery_id"), ("replay_parts", "replay_id"),
    ):  # fmt: skip
        with records.conn.transaction():
            records.conn.execute("SET LOCAL fencepost.tenant = 'acme'")
            found[table] = records.value(
                f"SELECT array_agg(r::text ORDER BY r::text) FROM webhook_{table} r WHERE {key}"
                f" NOT IN (SELECT {key} FROM public_fencepost_tenant.webhook_{table})"
            )
    assert all(found.values())
    return found


@pytest.fixture
def own(app, records):
    factories.stop_time(records.conn, records.value("SELECT fencepost_now()"))
    for name in ("a.b", "ours"):
        factories.describe(records.conn, name)
    ids = populate(app, records, "ours", "acme")
    return ids | {"prefix": ids["delivery_id"][:8]}  # time is frozen, so all ids share it


@pytest.mark.parametrize("by", ["token", "session"])
def test_another_tenants_id_gets_the_same_response_as_an_unknown_id(app, records, own, token, by):
    caller, others = Caller(app, records, by, token), populate_others(app, records, own)
    never = {kind: str(uuid4()) for kind in own}
    never |= {"word": "nothing0", "tenant": "nothing1", "cursor": "A" * 76}
    secrets = {MARK, *(value for other in others for value in other.values())}
    before, tried, wrong = rows_of_others(records), 0, []

    def ask(route, name, value):
        if name.startswith("<"):
            text = caller.ask(route, own | {name[1:-1]: value})
            if text[:3] not in {"403", "404"}:
                wrong.append((route, name, text[:200]))
        else:
            text = caller.ask(route, own, **{name: value})
        text = text.replace(value, "ID").replace(value[-8:], "ID")
        wrong.extend((route, name, each) for each in find(text.encode(), *secrets))
        return text if route.method == "GET" else UUID.sub("ID", text)

    # Reads come first: the tenant's audit log repeats the ids of its denied writes.
    for route in sorted(caller.routes, key=lambda route: route.method != "GET"):
        places = [(f"<{kind}>", kind) for kind in own if f"<{kind}>" in route.path]
        is_usual = route.in_portal == (by == "session")  # the session tries its pages' filters
        filters = sorted(caller.filters(route, own) - PLAIN.keys()) if is_usual else []
        for name, kind in places + [(n, k) for n in filters for k in KINDS.get(n, ["delivery_id"])]:
            expected = ask(route, name, never[kind])
            for value in (other[kind] for other in others if kind in other):
                tried += 1
                if found := differences(expected, ask(route, name, value)):
                    wrong.append((route, name, found))
    print(f"by {by}: {len(caller.routes)} routes, {tried} combinations with a foreign id")
    assert tried > 2 * len(caller.routes)

    is_last = re.compile("DELETE|remove|cancel|erase|discard$").search
    for route in sorted(caller.routes, key=lambda r: bool(is_last(f"{r.method} {r.path}"))):
        status = caller.ask(route, own)[:3]
        if (status == "403") != bool(CLOSED.match(f"{route.method} {route.path}")):
            wrong.append((route, status))
        assert status != "422" or route.method == "GET", route  # a 422 would skip the action
    assert not wrong, "\n".join(map(str, wrong))
    assert rows_of_others(records) == before


@pytest.mark.parametrize("by", ["token", "session"])
def test_tenants_responses_are_unchanged_by_other_tenants_data(app, records, own, token, by):
    caller = Caller(app, records, by, token)
    questions = [
        (route, given)
        for route in caller.routes
        if route.method == "GET"
        if by == "session" or not route.path.endswith("/payload")  # which only the portal has
        for names in [sorted(caller.filters(route, own))]
        for given in (
            {},
            *({name: value} for name in names for value in PLAIN.get(name, ())),
            *({n: own[kind]} for n in names for kind in KINDS.get(n, ()) if kind in own),
        )
    ]
    alone = [caller.ask(route, own, **given) for route, given in questions]
    assert not [asked for asked, text in zip(questions, alone, strict=True) if text[:3] == "404"]
    populate_others(app, records, own)
    wrong = [
        (route, given, found)
        for (route, given), text in zip(questions, alone, strict=True)
        if (found := differences(text, caller.ask(route, own, **given)))
    ]
    print(f"{len(questions)} combinations of route and filter, with and without other tenants")
    assert not wrong, "\n".join(map(str, wrong))
