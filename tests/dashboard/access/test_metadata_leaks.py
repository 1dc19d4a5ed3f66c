"""A tenant cannot learn the installation's names or volume, or shadow a subscription's name."""

import base64
import re
import zlib
from contextlib import suppress

import pytest

from fencepost.errors import ConflictError
from fencepost.store.configuration.subscriptions import get_subscription_by_id_or_name
from support.caller import Caller, populate
from support.dashboard import Api
from support.leaks import STEM, find, mark

COUNTER = 987_654_300


def decoded(text):
    """Return a text with everything in it that can be read as base64, also if compressed."""
    found = [text.encode()]
    for word in re.findall(r"[\w-]{16,}", text, re.ASCII):
        with suppress(ValueError, zlib.error):
            found.append(base64.urlsafe_b64decode(f"{word}=="))
            found.append(zlib.decompress(found[-1]))
    return b"\n".join(found)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("by", "role"), [("token", "admin"), ("token", "customer"), ("session", "")]
)
def test_no_route_shows_a_tenant_the_environment_node_or_a_sequence_value(
    make_app, records, token, by, role
):
    app = make_app(environment=mark("environment"), node_name=mark("node"))
    sequences = "SELECT setval(oid, %s) FROM pg_class WHERE relkind = 'S'"
    records.conn.execute(sequences, (COUNTER,))
    ids = populate(app, records, "ours", "acme") | {"prefix": "ours"}
    caller = Caller(app, records, by, token, role=role)
    for route in caller.routes:
        if route.method == "GET":
            given = {"limit": "1"} if route.path == "/api/v1/audit" else {}
            text = decoded(caller.ask(route, ids, **given))
            assert not find(text, STEM, str(COUNTER // 100)), route


def test_a_tenants_cursors_work_but_cannot_be_read(app, records):
    populate(app, records, "ours", "acme")
    for tenant in (None, "acme"):
        api = Api(app.test_client(), {"admin": records.token("admin", tenant=tenant)})
        cursor = api.post("/listen/poll", json={})["cursor"]
        assert (b'"upto"' in decoded(cursor)) == (tenant is None)
        api.post("/listen/poll", json={"cursor": cursor})
        after = api.get("/audit?limit=1")["next"]
        assert api.get(f"/audit?after={after}")["data"] == api.get("/audit")["data"][1:]
        api.get(f"/audit?after={after[1:]}", status=422)


@pytest.mark.slow
def test_tenants_stream_neither_sends_nor_accepts_an_event_id(app, records):
    now = records.value("SELECT pg_current_xact_id()::text")
    for tenant in (None, "acme"):
        headers = {"Authorization": f"Bearer {records.token(tenant=tenant)}", "Last-Event-ID": now}
        with app.test_client().get("/live?t=overview", headers=headers) as stream:
            first = next(part for part in stream.iter_encoded() if part.startswith(b"event:"))
        assert (first == b"event: resync\ndata: {}\n\n") == (tenant is not None)


@pytest.mark.parametrize("own", [None, "*"])
def test_subscription_name_lookup_prefers_the_operators_subscription(records, own):
    theirs = [records.subscription("crm", tenant=tenant) for tenant in ("acme", "globex")]
    with pytest.raises(ConflictError):
        get_subscription_by_id_or_name(records.conn, "crm")
    ours = records.subscription("crm", tenant=own)
    assert get_subscription_by_id_or_name(records.conn, "crm") == ours
    assert get_subscription_by_id_or_name(records.conn, "crm", "acme") == theirs[0]
