"""Rows that only earlier releases stored get today's form, and keep their meaning."""

import psycopg
import pytest
from alembic import command

from fencepost.store.connections import confine_to_tenant
from fencepost.store.installation import environment
from fencepost.store.installation.migration import migrate
from fencepost.store.publishing import compression
from fencepost.worker.worker import Worker
from support.dumps import Dump, Tunnel
from support.host_app import run
from support.programs import PREVIOUS, migrate_as, of_release
from support.waiting import eventually
from support.workers import WorkerThread

pytestmark = pytest.mark.slow


@pytest.fixture
def api(make_app):
    """``api(release, url, token)`` is a client of the API, with one of a dump's tokens."""

    def make(release, url, token):
        record = Dump(release).record
        client = make_app(url, **record["settings"]).test_client()
        client.environ_base["HTTP_AUTHORIZATION"] = f"Bearer {record['tokens'][token]['token']}"
        return client

    return make


def test_a_token_of_0_3_0_that_could_make_portal_links_gets_that_scope(restored, api):
    migrate(url := restored("0.3.0"))
    scopes = run(url, "SELECT jsonb_object_agg(name, scopes) FROM webhook_api_tokens")[0]
    assert scopes["tenants"] == ["tenants", "portal-links"]
    assert scopes["reader"] == ["deliveries"]
    assert not scopes["admin"]
    link = api("0.3.0", url, "tenants").post("/api/v1/tenants/acme/portal-link", json={})
    assert link.json["url"]


def confirm_and_start(url, settings):
    with psycopg.connect(url) as conn:
        environment.accept_environment(conn, settings.environment, is_only=False)
    return WorkerThread(Worker(settings))


def test_replays_of_0_3_0_send_no_more_than_was_confirmed(restored, api, settings):
    """Those whose period has an end would select more today, and so are cancelled."""
    dump = Dump("0.3.0")
    migrate(url := restored(dump.name))
    states = run(url, "SELECT jsonb_object_agg(reason, state) FROM webhook_replays")[0]
    assert states["draft with an end"] == states["paused with an end"] == "CANCELLED"
    assert (states["draft"], states["paused"]) == ("DRAFT", "PAUSED")

    (paused,) = run(url, "SELECT id FROM webhook_replays WHERE reason = 'paused'")
    assert api(dump.name, url, "admin").post(f"/api/v1/replays/{paused}/resume").status_code == 200
    expected = dump.deliveries("waiting")
    events = dump.record["events"]
    expected.update(
        pair for pair in dump.deliveries("dead") if events[pair[0]]["type"] == "orders.sent"
    )
    with Tunnel() as tunnel, confirm_and_start(url, settings(url, **dump.settings(tunnel))):
        eventually(lambda: dump.arrived(tunnel) >= expected)
        eventually(
            lambda: run(url, "SELECT finished_at FROM webhook_replays WHERE id = %s", paused)[0]
        )
    assert dump.arrived(tunnel) == expected


def test_a_test_that_0_5_0_kept_retrying_gets_one_last_attempt(restored, settings):
    dump = Dump("0.5.0")
    url = restored(dump.name)
    waiting = "SELECT event_id::text FROM webhook_deliveries WHERE next_attempt_at IS NOT NULL"
    (test,) = run(url, f"{waiting} AND event_type = 'fencepost.test'")
    migrate(url)
    with Tunnel(503) as tunnel, confirm_and_start(url, settings(url, **dump.settings(tunnel))):
        eventually(lambda: test not in run(url, f"{waiting} OR worker_id IS NOT NULL"))
    assert [each.header("webhook-id") for each in tunnel.requests].count(test) == 1


@pytest.mark.parametrize(("release", "is_on"), [("0.5.0", False), ("0.6.0", True)])
def test_an_upgrade_turns_compression_neither_on_nor_off(restored, release, is_on):
    migrate(url := restored(release))
    with psycopg.connect(url) as conn:
        assert compression.read_choice(conn) is is_on


def accepts(url, name):
    with psycopg.connect(url) as conn:
        return name in environment.record_environment_if_accepted(conn, name)


def test_a_database_of_0_4_0_keeps_the_environments_that_used_it_and_takes_no_other(
    restored, environ, tmp_path
):
    url = restored("0.4.0")
    old = of_release(PREVIOUS, environ(url, **Dump("0.4.0").record["settings"]))
    migrate_as(old, tmp_path / "log")
    for name in ("eu", "us"):
        assert name in run(url, "SELECT webhook_join_environment(%s)", name)[0]
    migrate(url)
    assert [accepts(url, name) for name in ("staging", "eu", "us")] == [False, True, True]


def test_a_database_of_0_4_0_may_be_a_copy_and_takes_no_name_by_itself(restored):
    migrate(url := restored("0.4.0"))
    assert not accepts(url, "eu")


def test_the_migration_keeps_what_other_roles_were_granted(restored):
    rights = (
        "SELECT unnest(proacl)::text FROM pg_proc"
        " WHERE proname = 'webhook_publish' AND prosecdef ORDER BY 1"
    )
    with psycopg.connect(url := restored("0.2.0"), autocommit=True) as conn:
        conn.execute("GRANT ALL ON FUNCTION webhook_publish TO pg_monitor WITH GRANT OPTION")
        before = run(url, rights)
        conn.execute("PREPARE earlier AS SELECT webhook_publish('a.b', '{}')")
        conn.execute("EXECUTE earlier")
        migrate(url)
        assert run(url, rights) == before
        conn.execute("EXECUTE earlier")


def test_token_failures_get_their_name_and_a_drafted_replay_still_selects_them(
    restored, api, monkeypatch
):
    url = restored(PREVIOUS)
    fail_for_token = """
        UPDATE webhook_deliveries SET last_error = 'http_5xx', last_status = NULL
         WHERE id = (SELECT id FROM webhook_deliveries
                      WHERE dead_at IS NOT NULL AND last_status IS NOT NULL ORDER BY id LIMIT 1)
        RETURNING id::text
    """
    set_client = "UPDATE webhook_subscriptions SET oauth2 = %s, oauth2_sealed = %s WHERE id = %s"
    old_filter = '{"state": ["dlq"], "err": ["http_5xx"], "code": ["none"]}'
    run(url, "UPDATE webhook_replays SET filter = %s WHERE finished_at IS NULL", old_filter)
    (before,) = run(url, fail_for_token)
    with monkeypatch.context() as patch:
        upgrade = command.upgrade
        patch.setattr(command, "upgrade", lambda config, _: upgrade(config, "0148"))
        migrate(url)
    (meanwhile,) = run(url, fail_for_token)
    (sub,) = run(url, "SELECT subscription_id FROM webhook_deliveries WHERE id = %s", meanwhile)
    run(url, set_client, "{}", b"", sub)
    migrate(url)
    run(url, set_client, None, None, sub)

    stored = run(url, "SELECT filter FROM webhook_replays WHERE finished_at IS NULL")[0]
    for query in ({"err": "token_unavailable"}, stored):
        found = api(PREVIOUS, url, "admin").get("/api/v1/deliveries", query_string=query).json
        assert {row["id"] for row in found["data"]} == {before, meanwhile}


@pytest.mark.parametrize(
    ("told", "shown"), [("unpaid", "unpaid"), ("earlier", "paused by an operator")]
)
def test_a_tenant_sees_no_reason_for_its_pause_that_was_hidden(restored, told, shown):
    url = restored(PREVIOUS)
    run(url, "UPDATE webhook_tenants SET paused_reason = 'unpaid', told_reason = %s", told)
    migrate(url)
    with psycopg.connect(url) as conn:
        confine_to_tenant(conn, "acme")
        assert conn.execute("SELECT paused_reason FROM webhook_tenants").fetchall() == [(shown,)]


def test_events_that_wait_in_clear_name_the_fan_out_as_their_sealer(restored):
    url = restored(PREVIOUS)
    run(url, "UPDATE webhook_publish_settings SET compress = false")
    run(url, "SELECT webhook_publish_json('a.b', '{}') FROM generate_series(1, 450)")
    unmarked = "SELECT id FROM webhook_events WHERE sealed_by IS NULL ORDER BY id"
    waiting = run(url, unmarked)
    assert len(waiting) >= 450
    migrate(url)
    run(url, "SELECT webhook_publish_json('a.b', '{}')")
    assert run(url, unmarked) == []
    sealers = "SELECT DISTINCT sealed_by FROM webhook_events WHERE id = ANY (%s)"
    assert run(url, sealers, waiting) == ["fan-out"]
