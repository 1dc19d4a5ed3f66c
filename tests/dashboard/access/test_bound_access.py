"""Tokens and sessions that are bound to a tenant, and the views that confine them."""

from datetime import timedelta
from uuid import uuid4

import psycopg
import pytest
from flask import url_for
from sqlalchemy import select

from fencepost.dashboard.db import database
from fencepost.dashboard.db.models import Subscription, db
from fencepost.dashboard.live import SseSubscriber, poll_targets_of_streams, signals_for_stream
from fencepost.dashboard.ui import export
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.errors import ConflictError
from fencepost.store.access import identities
from fencepost.store.connections import confine_to_tenant, connect
from fencepost.store.installation.migration import migrate
from fencepost.store.sending import discards, replays
from fencepost.store.statistics import dead_groups
from support import WITHOUT_ROLES, factories
from support.dashboard import Api, portal_client
from support.records import add_minute


@pytest.fixture
def acme(app, records):
    return Api(app.test_client(), {"admin": records.token("admin", tenant="acme")})


@pytest.fixture
def subs(records):
    return {name: records.subscription(name, tenant=name).id for name in ("acme", "globex")}


def remove(records, tenant):
    records.conn.execute("UPDATE webhook_tenants SET removed_at = now() WHERE id = %s", (tenant,))
    identities.end_tenant_access(records.conn, tenant)


def test_any_tenant_id_round_trips_through_a_url(app):
    urls = app.url_map.bind("localhost")
    for tenant in ("a/b", "..", ".", "x/pause", "/a//", "a%2Fb", "*/61", "ü ?#", "a\\b", "pause"):
        with app.test_request_context():
            url = url_for("tenants.show", tenant=tenant)
        with app.test_request_context(url) as context:
            assert urls.match(context.request.path) == ("tenants.show", {"tenant": tenant})


def test_bound_token_creates_tokens_and_subscriptions_only_for_its_tenant(app, acme, records):
    for path, body in (
        ("/tokens", {"name": "new", "role": "viewer"}),
        ("/subscriptions", {"name": "new", "url": "https://hooks.example.test/in"}),
    ):
        for n, given in enumerate(({}, {"tenant": None}, {"tenant": "acme"})):
            made = acme.post(path, json=body | given | {"name": f"new {n}"}, status=201)
            assert made["tenant"] == "acme"
        for tenant in ("globex", "*"):
            assert acme.call("POST", path, json=body | {"tenant": tenant}).status_code in {403, 422}
        assert acme.post(path, json=body | {"tenant": ""}, status=422)["field"] == "tenant"
    assert records.value("SELECT count(*) FROM webhook_api_tokens WHERE tenant IS NULL") == 0
    operator = Api(app.test_client(), {"admin": records.token("admin")})
    listed = operator.get("/tokens?tenant=acme")["data"]
    assert len(listed) == 4
    for one in listed:
        operator.post(f"/tokens/{one['id']}/revoke")
    acme.get("/tokens", status=401)


@pytest.mark.slow
def test_removing_a_tenant_ends_its_tokens_sessions_and_streams(make_app, records):
    guest, program = portal_client(make_app(), records), make_app().test_client()
    program.environ_base["HTTP_AUTHORIZATION"] = f"Bearer {records.token(tenant='acme')}"
    with guest.get("/portal/live") as one, program.get("/live") as other:
        assert guest.get("/portal/live").status_code == 429  # the tenant's share of the streams
        remove(records, "acme")
        assert "event: bye" in one.text
        assert "event: bye" in other.text
    assert (guest.get("/portal/live").status_code, program.get("/dlq").status_code) == (401, 401)
    with pytest.raises(ConflictError):
        records.token(tenant="acme")
    with pytest.raises(ConflictError):
        portal_client(guest.application, records)


def test_stream_signals_cover_only_the_tenants_own_rows(app, records, source, subs, monkeypatch):
    viewers = [
        SseSubscriber(frozenset({"overview", "dlq"}), is_new=False, tenant=name) for name in subs
    ]
    source.poll_changes(poll_targets_of_streams(viewers))
    foreign, _ = records.dead(subs["globex"], 2)
    poll = source.poll_changes(poll_targets_of_streams(viewers))
    assert [signals_for_stream(poll, one) for one in viewers] == [
        {},
        {"overview": {}, "dlq": {"delta": 2}},
    ]

    (own,), joined, guest = records.dead(subs["acme"], 1), [], portal_client(app, records)
    hub = app.extensions["fencepost"].hub
    monkeypatch.setattr(hub, "open_stream", lambda topics, **_: joined.extend(topics))
    guest.get(f"/portal/live?t=delivery:{own},delivery:{foreign},replay:{uuid4()}")
    assert joined == [f"delivery:{own}"]


def test_requests_are_coalesced_only_within_a_tenant(app, records, monkeypatch):
    keys, coalescer = set(), app.extensions["fencepost"].coalescer
    monkeypatch.setattr(coalescer, "run_or_join", lambda key, work: keys.add(key) or work())
    for tenant in ("acme", "acme", "globex", None):
        headers = {"Authorization": f"Bearer {records.token(tenant=tenant)}"}
        assert app.test_client().get("/_f/nav", headers=headers).status_code == 200
    assert len(keys) == 3


def test_tenant_binding_covers_all_transactions_of_that_request_only(make_app, db_url, subs):
    app = make_app(replica_url=db_url)

    def seen():
        return [
            set(db.session.scalars(select(Subscription.id), bind_arguments={"bind": engine}))
            for engine in db.engines.values()
        ]

    with app.test_request_context():
        seen()
        database.bind_request_to_tenant("acme")
        for end in (db.session.commit, db.session.rollback, db.session.remove, db.session.commit):
            assert seen() == [{subs["acme"]}] * 2
            end()
    with app.test_request_context():
        assert seen() == [set(subs.values())] * 2
        db.session.remove()
        db.engines[database.REPLICA_BIND_NAME].dispose()


def test_every_batch_of_a_csv_export_is_confined_to_the_tenant(app, records, subs, monkeypatch):
    monkeypatch.setattr(export, "EXPORT_BATCH_ROWS", 1)
    records.dead(subs["globex"], 2)
    own = records.dead(subs["acme"], 3)
    headers = {"Authorization": f"Bearer {records.token('admin', tenant='acme')}"}
    lines = app.test_client().get("/dlq/export.csv", headers=headers).text.splitlines()[1:]
    assert {line.split(",")[0] for line in lines} == set(map(str, own))


def test_tenant_cannot_see_history_from_before_it_owned_a_subscription(records):
    sub = records.subscription().id
    records.dead(sub, 1)
    add_minute(records, sub, records.value("SELECT fencepost_now()") - timedelta(minutes=1), dead=1)
    with records.conn.transaction():
        dead_groups.recount_dead_letters(records.conn)
        records.conn.execute("UPDATE webhook_subscriptions SET tenant = 'acme'")
        confine_to_tenant(records.conn, "acme")
        assert records.value("SELECT id FROM webhook_subscriptions") == sub
        for name in ("deliveries", "events", "rollups", "dead_groups", "operator_actions"):
            assert records.value(f"SELECT count(*) FROM webhook_{name}") == 0, name


def test_erasure_gets_409_while_an_all_tenants_delivery_is_pending(acme, records):
    records.subscription(tenant="*")
    event = records.value("SELECT webhook_publish('a.b', '{}', tenant => 'acme')")
    with records.conn.transaction():
        factories.fan_out(records.conn)
    acme.post(f"/events/{event}/erase", status=409)
    records.send(records.value("SELECT id FROM webhook_deliveries"), 200)
    acme.post(f"/events/{event}/erase")
    assert records.value("SELECT count(*) FROM webhook_payloads") == 0


def test_a_tenant_reads_its_own_reasons_and_not_an_operators(acme, records, subs):
    (own,), by = records.dead(subs["acme"], 1), {"actor": "dana", "reason": "globex was down"}
    with records.conn.transaction():
        replays.start_replay(
            records.conn, replays.draft_replay(records.conn, DeliveryFilter(), **by).id, **by
        )
    records.requeue()
    acme.post(f"/deliveries/{own}/discard", json={"reason": "out of date"})
    timeline = str(acme.get(f"/deliveries/{own}/timeline"))
    assert "out of date" in timeline
    assert "globex" not in timeline
    assert acme.get("/replays")["data"] == []


def test_tenants_bulk_actions_change_only_its_own_deliveries(acme, records, subs):
    records.dead(subs["globex"], 1)
    old = records.subscription().id
    records.dead(old, 1)
    records.conn.execute("UPDATE webhook_subscriptions SET tenant = 'acme' WHERE id = %s", (old,))
    own = records.dead(old, 1)
    for path, column in (("/replays", "replay_id"), ("/discards", "discarded_at")):
        draft = acme.post(
            path, json={"filter": {"state": ["dlq", "retried"]}, "reason": "why"}, status=201
        )
        acme.post(f"{path}/{draft['id']}/start")
        records.requeue()
        with records.conn.transaction():
            while found := discards.lock_running_discard(records.conn):
                discards.run_discard_batch(records.conn, found)
        moved = f"SELECT array_agg(id) FROM webhook_deliveries WHERE {column} IS NOT NULL"
        assert records.value(moved) == own


def test_tenant_views_reject_inserts_for_another_tenant(records, subs):
    (foreign,) = records.deliveries(subs["globex"])
    for statement in (
        f"signing_secrets VALUES (gen_random_uuid(), '{subs['globex']}', '')",
        f"delivery_attempts (delivery_id, seq, state) VALUES ('{foreign}', 9, 'REPLAYED')",
        (
            "api_tokens (id, name, credential_hash, role, tenant)"
            " VALUES (gen_random_uuid(), 'n', '', 'admin', 'globex')"
        ),
    ):
        with records.conn.transaction(force_rollback=True):
            confine_to_tenant(records.conn, "acme")
            with pytest.raises(psycopg.errors.WithCheckOptionViolation):
                records.conn.execute(f"INSERT INTO webhook_{statement}")


def test_a_tenants_query_of_whatever_has_no_view_fails(records):
    in_schema = (
        "SELECT relname FROM pg_class"
        " WHERE relkind IN ('r', 'p', 'v', 'S') AND relnamespace = %s::regnamespace"
    )
    tables, views = (
        {name for (name,) in records.conn.execute(in_schema, [schema])}
        for schema in ("public", "public_fencepost_tenant")
    )
    assert {"webhook_users", "webhook_sources"} <= tables - views
    for name in tables - views:
        with records.conn.transaction(force_rollback=True):
            confine_to_tenant(records.conn, "acme")
            with pytest.raises(
                (psycopg.errors.InsufficientPrivilege, psycopg.errors.WrongObjectType)
            ):
                records.conn.execute(f"SELECT FROM {name}")


@pytest.mark.slow
def test_schema_with_a_63_character_name_has_its_own_tenant_views(db_url, subs):
    schema = "s" * 63
    migrate(db_url, schema, may_lack_roles=WITHOUT_ROLES)
    for name, expected in ((schema, []), ("public", [(subs["acme"],)])):
        with connect(db_url, role="dashboard", schema=name) as conn, conn.transaction():
            confine_to_tenant(conn, "acme", schema=name)
            assert conn.execute("SELECT id FROM webhook_subscriptions").fetchall() == expected
