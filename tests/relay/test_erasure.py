"""Removing a tenant or erasing an event also deletes its rows in the sources."""

import json
import re
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest

from fencepost import testing
from fencepost.producer import Producer
from fencepost.store.relay import erasures
from fencepost.worker.relay import reader
from support.commands import Commands
from support.factories import pass_time
from support.relay import Application

DROP_TIME_ZONE = "ALTER TABLE fencepost_outbox ALTER published_at TYPE timestamp(3)"


@pytest.fixture
def fencepost(environ, ours):
    return Commands(environ, ours.url)


@pytest.fixture
def relay(app, ours):
    ours.add(app.url, keep_seconds=600)
    return ours.relay()


def progress(fencepost, tenant="acme"):
    shown = fencepost.json("tenant", "show", tenant)
    return shown["state"], shown["awaited_sources"]


def remove(fencepost, tenant="acme"):
    fencepost.run("tenant", "add", tenant)
    fencepost.run("tenant", "remove", tenant, "--yes")


def ids_in(app):
    return {id_ for (id_,) in app.conn.execute("SELECT event_id FROM fencepost_outbox")}


def test_tenant_removal_finishes_only_after_its_source_rows_are_deleted(
    app, ours, relay, fencepost, monkeypatch
):
    monkeypatch.setattr(reader, "MAX_SOURCE_ROW_READ_BYTES", 0)
    monkeypatch.setattr(erasures, "ROWS_PER_STEP", 3)
    monkeypatch.setattr(erasures, "MAX_BATCH_ROWS", 2)

    def insert():
        for payload in ("{}", "{", "{}", json.dumps("x" * 400_000)):
            app.insert(payload, tenant="acme")
        return {app.insert(tenant="globex"), app.insert()}

    others = insert()
    ours.drain(relay)
    ours.fan_out()
    others |= insert()
    remove(fencepost)
    assert progress(fencepost) == ("removing", ["billing"])
    assert "billing" in fencepost.run("tenant", "show", "acme").stdout
    ours.clock.skipped += 3
    relay()
    assert progress(fencepost) == ("removing", ["billing"])
    ours.tidy(relay)
    assert (ids_in(app), ours.refused()) == (others, [])
    assert progress(fencepost) == ("removed", [])


def test_tenant_removal_waits_for_a_paused_source_until_that_is_removed(
    app, ours, relay, fencepost, fresh_database, records
):
    def prune():
        with ours.db.borrow() as conn:
            erasures.prune(conn, keep=timedelta())

    with fresh_database("template0") as url, Application(url):
        ours.add(url, "shop")
    fencepost.run("source", "pause", "shop")
    app.insert(tenant="acme")
    assert "create it" in fencepost.run("tenant", "remove", "acme", "--yes", status=1).stderr
    remove(fencepost)
    ours.drain(relay)
    prune()
    assert (app.count(), progress(fencepost)) == (0, ("removing", ["shop"]))
    fencepost.run("source", "remove", "shop", "--yes")
    assert progress(fencepost) == ("removed", [])
    prune()
    assert records.value("SELECT count(*) FROM webhook_source_erasures") == 0


def test_a_tenant_that_is_created_again_keeps_its_new_rows(
    app, ours, relay, fencepost, monkeypatch
):
    app.insert(tenant="acme")
    ours.drain(relay)
    remove(fencepost)
    fencepost.run("tenant", "add", "acme")
    kept = app.insert(tenant="acme")
    with monkeypatch.context() as patch:
        patch.setattr(erasures, "list_queued", lambda *_: [])
        ours.drain(relay)
    waiting = app.insert(tenant="acme")
    ours.tidy(relay)
    assert ids_in(app) == {kept, waiting}


def test_tenant_id_outside_the_sources_encoding_does_not_block_erasure(ours, fencepost, records):
    name = f"latin_{uuid4().hex}"
    owner = ours.conn.info.user
    records.conn.execute(
        f"CREATE DATABASE {name} OWNER {owner} TEMPLATE template0 ENCODING LATIN1 LOCALE 'C'"
    )
    try:
        with Application(ours.url.replace(f"/{ours.conn.info.dbname}", f"/{name}")) as app:
            ours.add(app.url, keep_seconds=600)
            app.insert(tenant="é")
            other = app.insert(tenant="?")
            ours.drain(relay := ours.relay())
            remove(fencepost, "é")
            remove(fencepost, "株")
            ours.tidy(relay)
            assert (ids_in(app), progress(fencepost, "株")) == ({other}, ("removed", []))
    finally:
        records.conn.execute(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.mark.parametrize("kind", ["plain", "derived id", "repeated key", "not marked yet"])
def test_erased_events_row_is_deleted_and_not_relayed_after_a_restore(
    app, ours, relay, fencepost, records, kind
):
    if kind == "repeated key":
        for _ in range(2):
            app.insert(idempotency_key="k")
    else:
        app.insert(**{"event_id": uuid4()} if kind == "derived id" else {})
    other = app.insert(tenant="globex", idempotency_key="k")
    app.conn.execute("UPDATE fencepost_outbox SET published_at = now()")
    app.conn.execute("CREATE TABLE backup AS SELECT * FROM fencepost_outbox WHERE tenant IS NULL")
    ours.drain(relay)
    (id_,) = set(ours.event_ids()) - {other}
    ours.fan_out()
    if kind == "not marked yet":
        app.conn.execute("UPDATE fencepost_outbox SET relayed_at = NULL")
    assert "billing" in fencepost.run("event", "erase", id_, "--yes").stderr
    ours.tidy(relay)
    assert ids_in(app) == {other}
    app.conn.execute("INSERT INTO fencepost_outbox TABLE backup")
    ours.tidy(relay)
    assert (ours.event_ids(), ours.refused(), app.count("relayed_at IS NULL")) == ([], [], 0)
    assert records.value("SELECT array_agg(event_id) FROM webhook_payloads") == [other]


def test_the_source_is_not_scanned_once_all_is_erased(ours, relay, fencepost, monkeypatch):
    remove(fencepost)
    ours.drain(relay)
    monkeypatch.setattr(erasures, "find_rows", lambda *_, **__: pytest.fail("it scans"))
    ours.tidy(relay)


def test_a_removed_tenants_later_rows_are_not_kept(app, ours, relay, fencepost):
    remove(fencepost)
    ours.drain(relay)
    app.insert(tenant="acme")
    other = app.insert(tenant="globex")
    ours.drain(relay)
    assert ids_in(app) == {other}


@pytest.mark.parametrize("has_time", [True, False])
def test_possibly_old_row_is_refused_after_its_tenant_is_recreated(
    app, ours, relay, fencepost, has_time
):
    if not has_time:
        app.conn.execute(DROP_TIME_ZONE)
    with psycopg.connect(app.url) as late:
        app.insert(tenant="acme", on=late, published_at="yesterday")
        remove(fencepost)
        fencepost.run("tenant", "add", "acme")
        if has_time:
            ours.drain(relay)
    ours.drain(relay)
    new = app.insert(tenant="acme")
    ours.drain(relay)
    assert (ours.event_ids(), len(ours.refused())) == ([new], 1)


def test_a_restored_row_without_a_time_does_not_store_erased_content(
    app, ours, relay, fencepost, records
):
    app.conn.execute(DROP_TIME_ZONE)
    id_ = app.insert(refs={"user": "7"})
    ours.drain(relay)
    ours.fan_out()
    fencepost.run("event", "erase", id_, "--yes")
    ours.tidy(relay)
    pass_time(records.conn, 60)
    app.insert(refs={"user": "7"}, event_id=id_)
    ours.drain(relay)
    assert (ours.event_ids(), ours.refused()) == ([], [])


def test_erasure_keeps_other_rows_that_share_the_event_id(app, ours, relay, fencepost):
    id_ = app.insert("1")
    app.insert("2", event_id=id_)
    ours.drain(relay)
    ours.fan_out()
    app.insert("3")
    app.insert("4", event_id=id_)
    fencepost.run("event", "erase", id_, "--yes")
    ours.tidy(relay)
    assert [ours.payload(each) for each in ours.event_ids()] == [b"3", b"4"]
    assert (app.count("payload = '1'"), app.count()) == (0, 3)


def test_erasure_is_queued_once_and_only_for_relayed_data(app, ours, relay, records):
    app.insert(tenant="acme")
    ours.drain(relay)
    records.conn.execute("SELECT webhook_publish('a.b', '{}'::bytea)")
    ours.fan_out()
    records.conn.execute("INSERT INTO webhook_tenants (id) VALUES ('acme') ON CONFLICT DO NOTHING")
    for time, queued in (("NULL", 0), ("now()", 2), ("now()", 2)):
        records.conn.execute(f"UPDATE webhook_events SET erased_at = {time}")
        records.conn.execute(f"UPDATE webhook_tenants SET removed_at = {time}")
        assert len(records.conn.execute("TABLE webhook_source_erasures").fetchall()) == queued


def test_tenant_removal_waits_while_a_trigger_blocks_the_delete(app, ours, relay, fencepost):
    app.conn.execute(
        "CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';"
        "CREATE TRIGGER keep BEFORE DELETE ON fencepost_outbox FOR EACH ROW EXECUTE FUNCTION keep()"
    )
    app.insert(tenant="acme")
    remove(fencepost)
    ours.drain(relay)
    assert progress(fencepost) == ("removing", ["billing"])
    app.conn.execute("DROP TRIGGER keep ON fencepost_outbox")
    ours.tidy(relay)
    assert (app.count(), progress(fencepost)) == (0, ("removed", []))


def test_erasing_a_direct_event_deletes_a_kept_row_that_repeats_it(
    app, ours, relay, fencepost, records
):
    id_ = records.value(
        "SELECT webhook_publish('invoice.paid', '{}'::bytea, idempotency_key => 'k')"
    )
    ours.fan_out()
    app.insert(idempotency_key="k")
    ours.drain(relay)
    records.conn.execute("UPDATE webhook_publish_settings SET require_sealed = true")
    fencepost.run("event", "erase", id_, "--yes")
    ours.tidy(relay)
    assert (app.count(), ours.refused()) == (0, [])


@pytest.mark.parametrize("is_scanned", [True, False], ids=["by the scan", "as a new row"])
def test_a_waiting_row_is_erased_durably(app, ours, relay, fencepost, monkeypatch, is_scanned):
    app.conn.execute(
        "CREATE TABLE commits (setting text);"
        "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
        " INSERT INTO public.commits VALUES (current_setting('synchronous_commit'));"
        " RETURN NULL; END $$;"
        "CREATE TRIGGER note AFTER DELETE ON fencepost_outbox FOR EACH ROW EXECUTE FUNCTION note()"
    )
    if not is_scanned:
        monkeypatch.setattr(erasures, "list_queued", lambda *_: [])
    app.insert(tenant="acme")
    remove(fencepost)
    ours.tidy(relay)
    assert app.conn.execute("TABLE commits").fetchall() == [("local",)]


def test_further_columns_are_ignored_whatever_their_names(app, ours, relay, fencepost, keyring):
    statements = "".join(path.read_text() for path in Path(erasures.__file__).parent.glob("*.sql"))
    names = set(re.findall(r"[a-z_]+", re.sub(r"--.*", "", statements)))
    names -= {"ctid", "tableoid", "xmin", "xmax"}
    additions = ", ".join(f'ADD IF NOT EXISTS "{name}" point' for name in names)
    app.conn.execute(f"ALTER TABLE fencepost_outbox {additions}")
    ids = [app.insert(tenant=tenant) for tenant in ("acme", "globex")]
    assert len(testing.published(app.conn, producer=Producer(keyring, to_outbox=True))) == 2
    ours.tidy(relay)
    assert ours.event_ids() == ids
    remove(fencepost)
    ours.tidy(relay)
    assert ids_in(app) == {ids[1]}
    assert relay.current_status().problem is None
