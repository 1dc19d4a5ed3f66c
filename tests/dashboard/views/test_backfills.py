"""Backfills, replays of what failed since a time, and a tenant's hourly limit on both."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from urllib.parse import parse_qs, urlsplit

import psycopg
import pytest

from fencepost.models import Replay
from fencepost.store.configuration import tenants
from fencepost.store.history import deliveries, events, retention
from fencepost.store.history.verify import verify_database
from fencepost.store.rows import read_database_time
from fencepost.store.sending import backfills, bulk, replays
from support import factories, transitions
from support.commands import Commands
from support.dashboard import Api, assert_nothing_internal, portal_client

pytestmark = pytest.mark.slow


def publish(records, kind="a.b", tenant="acme", *, to=None, count=1, waits=False):
    query = "SELECT webhook_publish(%s, '{}', tenant => %s, subscription => %s)"
    ids = [records.value(query, kind, tenant, to) for _ in range(count)]
    if not waits:
        factories.fan_out(records.conn)
    return ids


def start(records, sub, since="-7d"):
    conn = records.conn
    with conn.transaction(), transitions.acting_as(conn, "dashboard"):
        draft = backfills.draft_backfill(
            conn, sub, bulk.parse_past_time(conn, "since", since), actor="t"
        )
        return replays.start_replay(conn, draft.id, actor="t", reason="late")


def batch(conn, replay, limit=None):
    with conn.transaction(), transitions.acting_as(conn, "worker"):
        return transitions.take_turn(conn, replay.id, limit)


def backfilled(records):
    query = "SELECT event_id FROM webhook_deliveries WHERE lane = 1 ORDER BY next_attempt_at"
    return [id_ for (id_,) in records.conn.execute(query)]


def start_choice(client, url, count):
    """Start what the dialog at ``url`` has ticked, and return the next page's URL."""
    choice = urlsplit(url)
    form = parse_qs(choice.query) | {"confirm": count}
    return client.post(f"{choice.path}/start", data=form).location


def page(answer, status=200):
    assert answer.status_code == status, answer.text
    assert_nothing_internal(answer.text)
    return answer.text


def test_customers_backfill_sends_a_new_endpoint_exactly_its_missed_events(app, records):
    archive = records.subscription("archive", tenant="*").id
    publish(records)
    factories.pass_time(records.conn, 7200)
    *missed, erased = publish(records, count=4)
    for kind, tenant in (("c.d", "acme"), ("a.b", "globex"), ("a.b", None)):
        publish(records, kind, tenant)
    publish(records, to=archive)
    with records.conn.transaction():
        events.erase_event(records.conn, erased, actor="t")
    sub = records.subscription(tenant="acme", event_types=["a.*"]).id
    publish(records)
    publish(records, waits=True)
    client, form = portal_client(app, records), f"/portal/replays/new?sub={sub}&choose=unsent"
    page(client.get(form))
    for wrong in ("soon", "2999-01-01T00:00"):
        assert "fault-from" in page(client.post(form, data={"since": wrong}), 422)
    assert client.get(f"/portal/replays/new?sub={archive}").status_code == 404
    assert portal_client(app, records, read_only=True).post(form).status_code == 403

    url = client.post(form, data={"since": "-1h"}).location
    page(client.get(url))
    assert not backfilled(records)
    url = start_choice(client, url, 3)
    page(client.get(f"{url}/confirm/cancel"))
    records.requeue()
    assert backfilled(records) == missed
    assert 'replay-in-flight">3<' in page(client.get(url))
    assert url in page(client.get("/portal/replays"))
    sent = records.value("SELECT id FROM webhook_deliveries WHERE lane = 1 LIMIT 1")
    assert "had missed this event" in page(client.get(f"/portal/deliveries/{sent}"))
    again = client.post(form, data={"since": "-1h"}, follow_redirects=True)
    assert "replay-start" not in page(again)
    assert not verify_database(records.conn).rows


@pytest.mark.parametrize("tenant", [None, "*"])
def test_concurrent_backfills_and_a_rollback_create_no_duplicates(
    records, monkeypatch, tenant, superuser_url
):
    monkeypatch.setattr(backfills, "BACKFILL_EVENTS_PER_BATCH", 3)
    plain, owned = publish(records, tenant=None, count=7), publish(records)
    sub = records.subscription(tenant=tenant).id
    both = start(records, sub), start(records, sub)
    assert records.value("SELECT bool_and(state = 'RUNNING') FROM webhook_replays")
    with records.conn.transaction(force_rollback=True):
        batch(records.conn, both[0])

    def finish(replay):
        with psycopg.connect(superuser_url, autocommit=True) as conn:
            while replay.remaining:
                replay = batch(conn, replay, 2)
        return replay.requeued

    expected = plain + owned if tenant else plain
    with ThreadPoolExecutor() as pool:
        assert sum(pool.map(finish, both)) == len(expected)
    assert sorted(backfilled(records)) == sorted(expected)
    assert not verify_database(records.conn).rows


def test_an_ordered_subscription_gets_missed_and_waiting_events_in_order(records, viewer):
    published = publish(records, tenant=None, count=3)
    sub = records.subscription(ordered=True, event_types=["a.b"]).id
    for kind in ("a.b", "c.d", "c.d", "a.b"):
        published += publish(records, kind, None)
    records.conn.execute("UPDATE webhook_subscriptions SET event_types = '{*}'")
    backfill = batch(records.conn, start(records, sub))
    for event in published:
        batch(records.conn, backfill)
        transitions.deliver(
            records.conn,
            [each.id for each in deliveries.list_event_deliveries(records.conn, event)],
        )
    records.requeue()
    assert bulk.get_bulk_action(records.conn, Replay, backfill.id).delivered == 5
    (first,) = deliveries.list_event_deliveries(records.conn, published[0])
    row = deliveries.read_trail(records.conn, first.id)[0]
    assert (row.detail["backfill"], row.created_at) == (str(backfill.id), first.created_at)
    assert f"Created by backfill {backfill.id}" in viewer.get(f"/deliveries/{first.id}").text


def test_backfill_is_safe_with_concurrent_erasure_retention_and_removal(records, superuser_url):
    conn = records.conn
    erased, kept = publish(records, tenant=None, count=2)
    publish(records)
    own, every = (start(records, records.subscription(tenant=each).id) for each in ("acme", "*"))
    with conn.transaction():
        tenants.remove_tenant(conn, "acme", actor="t")
    assert batch(conn, own).skipped == 1
    with psycopg.connect(superuser_url) as other:
        events.erase_event(other, erased, actor="t")
        assert batch(conn, every) == every
        other.commit()
        factories.pass_time(conn, 2 * 86_400)
        with conn.transaction():
            assert batch(conn, every).skipped == 2
            assert retention.delete_expired_events(other, keep=timedelta(days=1)).is_over
    assert backfilled(records) == [kept]
    assert records.value("SELECT array_agg(id) FROM webhook_events") == [kept]


def test_replay_since_a_time_selects_by_last_failure_and_includes_retries(app, records):
    old, dead, retried, fine = records.deliveries(records.subscription(tenant="acme").id, 4)
    (foreign,) = records.deliveries(records.subscription(tenant="globex").id)
    records.send(old, 404)
    factories.pass_time(records.conn, 7200)
    for id_, status in ((dead, 404), (retried, 503), (fine, 200), (foreign, 404)):
        records.send(id_, status)
    client = portal_client(app, records)
    page(client.get("/portal/replays"))
    page(client.get("/portal/replays/new"))
    since = (read_database_time(records.conn) - timedelta(hours=1)).isoformat()
    form = {"since": since, "choose": ["dead", "retrying"]}
    url = client.post("/portal/replays/new", data=form).location
    assert 'name="reason"' not in page(client.get(url))
    assert start_choice(client, url, 2).endswith("/replays")
    records.requeue()
    replayed = records.value("SELECT array_agg(id) FROM webhook_deliveries WHERE replay_id NOTNULL")
    assert set(replayed) == {dead, retried}


def test_the_portal_takes_no_filter_that_would_replay_a_cancelled_delivery(app, records):
    (cancelled,) = records.dead(records.subscription(tenant="acme").id, 1)
    records.discard(cancelled)
    client, form = portal_client(app, records), {"all": 1, "discarded": 1, "since": "-1h"}
    page(client.post("/portal/replays", data=form), 404)
    draft = client.post("/portal/replays/new?state=x", data=form, follow_redirects=True)
    assert "replay-start" not in page(draft)


@pytest.mark.parametrize("things", ["replays", "discards"])
def test_a_tenant_reads_no_operators_name_reason_or_database_error(app, records, things):
    records.dead(records.subscription(tenant="acme").id, 1)
    bound, unbound = (
        Api(app.test_client(), {"admin": records.token("admin", tenant=each)})
        for each in ("acme", None)
    )
    own, taken = (
        f"/{things}/{bound.post(f'/{things}', json={'filter': {}}, status=201)['id']}" for _ in "12"
    )
    started = bound.post(f"{own}/start", json={"reason": "fixed"})
    for each in (started, bound.get(own)):
        assert (each["started_by"], each["reason"]) == (each["created_by"], "fixed")
    unbound.post(f"{taken}/start", json={"reason": "globex owes"})
    records.conn.execute(f"UPDATE webhook_{things} SET failure = 'globex broke it'")
    assert bound.post(f"{taken}/cancel")["started_by"] == "an operator"
    assert "globex" not in str([bound.get(taken), bound.get(f"/{things}")])
    assert str(unbound.get(taken)).count("globex") == 2


def test_backfill_command_counts_on_dry_run_and_starts_with_yes(records, environ, db_url):
    publish(records, count=2)
    records.subscription("late", tenant="acme")
    fencepost, command = Commands(environ, db_url), ("subscription", "backfill", "late")
    assert fencepost.json(*command, "--from", "1970-01-01", "--dry-run")["eligible"] == 2
    assert not records.value("SELECT count(*) FROM webhook_replays")
    assert fencepost.json(*command, "--from", "-1d", "--yes")["state"] == "RUNNING"


def test_replays_and_backfills_share_a_tenants_hourly_limit(make_app, records):
    app = make_app(tenant_replays_per_hour=2)
    publish(records)
    sub = records.subscription(tenant="acme").id
    dead = records.deliveries(sub, 5)
    for id_ in dead:
        records.send(id_, 404)
    now = read_database_time(records.conn)
    factories.stop_time(records.conn, now)
    bound, unbound = records.token("operator", tenant="acme"), records.token("admin")

    def post(path, token=bound, **body):
        headers = {"Authorization": f"Bearer {token}"}
        return app.test_client().post(f"/api/v1/{path}", json=body, headers=headers)

    first, second = (
        post(f"subscriptions/{sub}/backfill", since="-1d", reason="late").json["id"] for _ in "12"
    )
    assert post(f"replays/{first}/start").status_code == 200
    with ThreadPoolExecutor() as pool:
        answers = list(pool.map(post, (f"deliveries/{id_}/replay" for id_ in dead[:4])))
    assert sorted(each.status_code for each in answers) == [200, 429, 429, 429]
    assert records.value("SELECT count(dead_at) FROM webhook_deliveries") == 4
    assert post(f"replays/{first}/start").status_code == 200
    assert post(f"deliveries/{dead[4]}/replay", unbound).status_code == 200

    factories.stop_time(records.conn, now + timedelta(minutes=10))
    in_portal = portal_client(app, records).post(f"/portal/replays/{second}/start")
    for refused in (in_portal, post(f"replays/{second}/start")):
        assert (refused.status_code, refused.headers["Retry-After"]) == (429, "3000")
        assert "50 min" in refused.text
    factories.stop_time(records.conn, now + timedelta(hours=1))
    waiting = records.value("SELECT id FROM webhook_deliveries WHERE dead_at NOTNULL LIMIT 1")
    assert post(f"deliveries/{waiting}/replay").status_code == 200
