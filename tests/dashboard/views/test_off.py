"""Turning a subscription off, and sending or discarding the backlog when a pause ends."""

import re
from functools import partial

import pytest

from fencepost import operations
from fencepost.events import glob_to_sql_like
from fencepost.operations import pauses
from fencepost.store.health import diagnoses, notices
from fencepost.store.sending import discards, fanout
from fencepost.worker.worker import Worker
from support.commands import Commands
from support.dashboard import Api, portal_client
from support.receiver import Receiver, in_turn
from support.transitions import alerted, make_failing, track
from support.waiting import eventually
from support.workers import WorkerThread

STATES = "SELECT current_state, count(*) FROM webhook_deliveries GROUP BY 1"


@pytest.fixture
def api(app, records):
    return Api(app.test_client(), {"admin": records.token("admin")})


@pytest.fixture
def fencepost(environ, db_url):
    return Commands(environ, db_url)


def publish(records, tenant="acme", *, fans_out=True, to=None):
    query = "SELECT webhook_publish('a_b.c', '{}', tenant => %s, subscription => %s)"
    id_ = records.value(query, tenant, to)
    with records.conn.transaction():
        rows = fanout.read_outbox(records.conn, 100) if fans_out else []
        sealed = fanout.NewlySealedPayload("k", b"sealed", None)
        fanout.fan_out(records.conn, [(row, sealed) for row in rows], worker_id="w")
    return id_


def states(records):
    return dict(records.conn.execute(STATES))


@pytest.mark.parametrize("tenant", ["acme", "*", None])
def test_off_subscription_gets_no_deliveries_and_the_event_log_shows_why(
    api, records, fencepost, tenant
):
    of = None if tenant is None else "acme"
    sub = api.subscribe(tenant=tenant, event_types=["a_b.*"])["id"]
    path = f"/subscriptions/{sub}"
    before = publish(records, of, fans_out=False)
    assert api.post(f"{path}/pause", json={"off": True})["state"] == "off"
    api.patch(path, json={"name": "an edit keeps it off"})
    missed = [publish(records, of), publish(records, of, to=sub)]
    assert api.post(f"{path}/resume")["state"] == "active"
    after = publish(records, of)
    events = records.conn.execute("SELECT event_id FROM webhook_deliveries ORDER BY created_at")
    assert [id_ for (id_,) in events] == [before, after]
    routings = {event["id"]: event["routing"] for event in api.get("/events")["data"]}
    assert [routings[str(id_)] for id_ in missed] == ["turned_off"] * 2
    assert api.post(f"{path}/backfill", json={"since": "-1h"}, status=201)["eligible"] >= 1
    fencepost.run("verify")


def test_resuming_an_off_subscription_prints_a_working_backfill_command(
    api, records, fencepost, admin
):
    sub = api.subscribe(tenant="acme")["id"]
    publish(records)
    api.post(f"/subscriptions/{sub}/pause", json={"off": True})
    publish(records)
    assert "It has been off since" in admin.get(f"/subscriptions/{sub}/confirm/resume").text
    command = fencepost.run("subscription", "resume", sub).stderr.partition(": fencepost ")[2]
    assert fencepost.json(*command.split(), "--dry-run")["eligible"] == 1


def test_turning_off_is_idempotent_and_not_counted_as_a_pause(api, records):
    pause = f"/subscriptions/{api.subscribe()['id']}/pause"
    first = api.post(pause, json={"off": True, "reason": "first"})
    assert api.post(pause, json={"off": True, "reason": "second"}) == first
    assert diagnoses.count_total_and_paused(records.conn).paused == 0


def test_plain_sql_resume_turns_an_off_subscription_on(api, records):
    sub = api.subscribe(tenant="acme", event_types=["a_b.*"])["id"]
    api.post(f"/subscriptions/{sub}/pause", json={"off": True})
    records.conn.execute("UPDATE webhook_subscriptions SET state = 'active', paused_reason = NULL")
    publish(records)
    assert states(records) == {"ENCRYPTED": 1}


def test_sql_and_python_convert_globs_to_the_same_like_patterns(records):
    globs = ["*", "a_b.*", "a**b", "x:y/z-*"]
    assert records.value("SELECT fencepost_patterns(%s)", globs) == list(
        map(glob_to_sql_like, globs)
    )


@pytest.mark.slow
@pytest.mark.parametrize(("is_chosen", "state"), [(True, "off"), (False, "paused")])
def test_410_turns_a_subscription_off_only_with_off_when_gone(
    fencepost, records, settings, db_url, is_chosen, state
):
    with Receiver(in_turn(410)) as receiver, WorkerThread(Worker(settings(db_url))):
        fencepost.run("subscription", "add", "a", receiver.url, off_when_gone=int(is_chosen))
        fencepost.run("publish", "a.b", "--data", "{}")
        eventually(lambda: fencepost.json("subscription", "show", "a")["state"] == state)
        fencepost.run("publish", "a.b", "--data", "{}")
        eventually(lambda: not records.value("SELECT count(*) FROM webhook_tenant_outbox"))
    assert states(records) == {"DLQ": 1} | ({} if is_chosen else {"ENCRYPTED": 1})


def test_turning_off_ends_the_incident_and_sends_a_notice_but_no_alert(
    api, records, viewer, fencepost
):
    sub = records.subscription(tenant="acme").id
    incident = make_failing(records, sub)
    api.post(f"/subscriptions/{sub}/pause", json={"off": True})
    track(records.conn)
    ended = api.get(f"/incidents/{incident}")
    assert (ended["stage"], ended["ended_by"]) == ("paused", "off")
    assert alerted(records.conn) == []
    with records.conn.transaction():
        assert [(one.kind, one.reason) for one in notices.claim_due_notices(records.conn)] == [
            ("paused", "off")
        ]
    assert "off" in fencepost.run("subscription", "list").stdout.split()
    assert 'data-testid="off"' in viewer.get(f"/subscriptions/{sub}").text


def test_importing_a_subscription_as_off_sends_no_notice(fencepost, records):
    def imported(active):
        table = f"tenant,url,secret,events,active\nacme,https://a.example/,aHVzaA==,*,{active}\n"
        file = fencepost.run("import", "csv", "-", "-o-", "--disabled-as-off", stdin=table).stdout
        fencepost.run("apply", "-f", "-", stdin=file)
        fencepost.run("apply", "-f", "-", "--exit-code", stdin=file)
        with records.conn.transaction():
            reasons = {one.reason for one in notices.claim_due_notices(records.conn)}
        assert reasons <= {"withdrawn"}  # which only takes back mail that has not left
        return fencepost.json("subscription", "list")["data"][0]["state"]

    assert [imported(each) for each in "ftf"] == ["off", "active", "off"]


@pytest.fixture
def paused(api, records):
    """A paused subscription of acme with three deliveries, one of them a retry."""
    sub = records.subscription(tenant="acme").id
    records.send(records.deliveries(sub, 3)[0], 503)
    records.deliveries(records.subscription(tenant="globex").id)
    api.post(f"/subscriptions/{sub}/pause")
    return sub


@pytest.fixture
def _worker_discards(records, monkeypatch):
    """Run a worker's batch whenever a request polls a discard's progress."""
    find = operations.bulk.get_action

    def work_and_find(*args):
        with records.conn.transaction():
            if running := discards.lock_running_discard(records.conn):
                discards.run_discard_batch(records.conn, running)
        return find(*args)

    monkeypatch.setattr(operations.bulk, "get_action", work_and_find)


@pytest.mark.usefixtures("_worker_discards")
@pytest.mark.parametrize(
    ("choice", "left"),
    [("send", {"ENCRYPTED": 3, "RETRIED": 1}), ("discard", {"ENCRYPTED": 1, "DLQ": 3})],
)
@pytest.mark.parametrize("by", ["api", "customer's token", "portal", "command"])
def test_resume_shows_the_backlog_and_sends_or_discards_it_as_chosen(
    app, api, records, fencepost, paused, by, choice, left
):
    path = f"/subscriptions/{paused}"
    if by == "portal":
        portal = portal_client(app, records)
        assert "3 events wait, the oldest for" in portal.get(f"/portal{path}/confirm/resume").text
        assert portal.post(f"/portal{path}/resume", data={"waiting": choice}).status_code == 303
    elif by == "command":
        said = fencepost.run("subscription", "resume", paused, "--waiting", choice).stderr
        assert "3 events wait, the oldest for" in said
    else:
        theirs = Api(app.test_client(), {"admin": records.token("customer", tenant="acme")})
        caller = api if by == "api" else theirs
        assert caller.get(path)["waiting"]["count"] == 3
        caller.post(f"{path}/resume", json={"waiting": choice})
    assert (api.get(path)["state"], states(records)) == ("active", left)


def test_tenant_resume_can_discard_the_backlog(api, records, paused):
    api.post(f"/subscriptions/{paused}/resume")
    assert api.post("/tenants/acme/pause")["waiting"]["count"] == 3
    assert api.post("/tenants/acme/resume", json={"waiting": "discard"})["state"] == "active"
    assert states(records) == {"ENCRYPTED": 1, "DLQ": 3}


def test_repeated_resume_does_not_discard_newer_deliveries(api, records, paused):
    resume = partial(api.post, f"/subscriptions/{paused}/resume", json={"waiting": "discard"})
    resume()
    records.deliveries(paused)
    resume()
    assert states(records) == {"ENCRYPTED": 2, "DLQ": 3}


def test_subscription_stays_paused_until_its_backlog_is_discarded(api, paused, monkeypatch):
    hasty = partial(pauses.resume_subscription, patience=0)
    monkeypatch.setattr(pauses, "resume_subscription", hasty)
    api.post(f"/subscriptions/{paused}/resume", json={"waiting": "discard"}, status=409)
    assert api.get(f"/subscriptions/{paused}")["state"] == "paused"


@pytest.mark.slow
def test_a_failed_test_of_an_endpoint_that_is_off_is_shown_as_a_failure(
    app, api, records, fencepost, admin, settings, db_url
):
    customer = portal_client(app, records)
    with Receiver(in_turn(503, 200)) as receiver:
        sub = api.subscribe(tenant="acme", url=receiver.url)["id"]
        api.post(f"/subscriptions/{sub}/pause", json={"off": True})
        for client, home in ((admin, ""), (customer, "/portal")):
            assert f"{sub}/confirm/test" in client.get(f"{home}/subscriptions/{sub}").text
        with WorkerThread(Worker(settings(db_url))):
            result = customer.post(f"/portal/subscriptions/{sub}/test").location
            eventually(lambda: states(records) == {"DLQ": 1})
            id_ = records.value("SELECT id FROM webhook_deliveries")
            assert 'data-outcome="failed"' in customer.get(result).text
            for client, home in ((admin, ""), (customer, "/portal")):
                page = client.get(f"{home}/deliveries/{id_}").text
                badge = page.partition('data-testid="delivery-state"')[2][:600]
                assert "Failed" in badge
                assert "operator discarded" not in page
                assert re.search(f"{id_}(/confirm)?/replay", page)
                assert f"{id_}/confirm/discard" not in page
            assert fencepost.json("dlq", "list")["data"] == []
            customer.post(f"/portal/deliveries/{id_}/replay")
            eventually(lambda: states(records) == {"DELIVERED": 1})
    assert len(receiver.requests) == 2
    assert api.get(f"/subscriptions/{sub}")["state"] == "off"
    fencepost.run("verify")
