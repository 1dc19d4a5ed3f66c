"""``fencepost source``, and sources in ``apply``, ``export`` and ``doctor``."""

import json

import pytest
import yaml

from support.commands import findings, make_healthy
from support.factories import pass_time
from support.relay import Application, Relaying


@pytest.fixture
def app(fresh_database):
    with fresh_database("template0") as url, Application(url) as application:
        yield application


@pytest.fixture
def ours(db_url, keyring, endpoint_keyring):
    with Relaying(db_url, keyring, endpoint_keyring) as relaying:
        yield relaying


def listed(fencepost):
    return {source["name"]: source for source in fencepost.json("source", "list")["data"]}


def test_the_printed_sql_makes_a_table_that_can_be_added(fencepost, fresh_database):
    with fresh_database("template0") as url, Application(url, create=False) as app:
        refusal = fencepost.run("source", "add", "billing", url, status=1).stderr
        assert "has no table" in refusal
        assert listed(fencepost) == {}
        app.conn.execute(fencepost.run("source", "sql").stdout)
        fencepost.run("source", "add", "billing", url)
    assert listed(fencepost)["billing"]["state"] == "unread"


def test_the_url_can_come_from_a_file_and_is_never_shown(fencepost, records, tmp_path):
    url = f"postgresql://relay:hunter2@/billing?host={tmp_path}"
    (tmp_path / "url").write_bytes(f"\ufeff{url}\r\n".encode())
    add = ("source", "add", "billing", "--url-file", tmp_path / "url")
    shown = [
        fencepost.run(*add, status=1).output,
        fencepost.run(*add, "--no-check").output,
        fencepost.run("source", "list").output,
        fencepost.run("export").output,
        records.value("SELECT s::text || encode(url_sealed, 'escape') FROM webhook_sources s"),
        records.value("SELECT string_agg(a::text, '') FROM webhook_operator_actions a"),
    ]
    assert "hunter2" not in "".join(shown)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("Billing", "postgresql://db/a"), "name must be"),
        (("billing", "mysql://relay:hunter2@db/a"), "url must be a URL"),
        (("billing", "postgresql://db/a", "--schema", 'a"b'), "schema must be"),
        (("billing",), "give the URL"),
    ],
)
def test_bad_input_is_explained(fencepost, arguments, said):
    result = fencepost.run("source", "add", *arguments, "--no-check", status=2, one_line=False)
    assert said in result.stderr
    assert "hunter2" not in result.stderr


def test_a_source_keeps_relayed_rows_for_an_hour(fencepost, app, ours, records):
    fencepost.run("source", "add", "billing", app.url)
    relay, id_ = ours.relay(), app.insert()
    ours.tidy(relay)
    pass_time(records.conn, 3500)
    ours.report(relay)
    ours.tidy(relay)
    assert (ours.event_ids(), app.count("relayed_at IS NOT NULL")) == ([id_], 1)
    pass_time(records.conn, 3601)
    ours.tidy(relay)
    assert (ours.event_ids(), app.count()) == ([id_], 0)


def test_keeping_no_rows_takes_an_explicit_value_that_is_exported(fencepost, app):
    fencepost.run("source", "add", "billing", app.url, "--keep-seconds", 0)
    fencepost.run("source", "edit", "billing", "--schema", "public")
    assert yaml.safe_load(fencepost.run("export").stdout)["sources"][0]["keep_seconds"] == 0


def test_a_source_is_edited_paused_resumed_and_removed(fencepost, app):
    fencepost.run("source", "add", "billing", app.url)
    assert "already" in fencepost.run("source", "add", "billing", app.url, status=1).stderr
    fencepost.run("source", "edit", "billing", "--keep-seconds", 600)
    fencepost.run("source", "pause", "billing")
    source = listed(fencepost)["billing"]
    assert (source["keep_seconds"], source["state"]) == (600, "paused")
    fencepost.run("source", "resume", "billing")
    fencepost.run("source", "remove", "billing", status=2, one_line=False)
    fencepost.run("source", "remove", "billing", "--yes")
    assert "no source" in fencepost.run("source", "pause", "billing", status=1).stderr


def test_refused_rows_are_listed_read_retried_and_discarded(fencepost, app, ours, records):
    ours.add(app.url)
    broken = app.insert("{é", tenant="acme", refs={"order": 7})
    app.insert(event_type="a b")
    relay = ours.relay()
    ours.drain(relay)
    ours.report(relay)
    make_healthy(records.conn)
    assert any("source billing: refused rows: 2" in line for line in findings(fencepost))
    assert "invalid_json" in fencepost.run("source", "refused", "billing").stdout
    assert json.loads(fencepost.run("source", "reveal", "billing", broken).stdout) == {
        "event_type": "invoice.paid", "tenant": "acme", "payload": "{é", "refs": {"order": 7},
    }  # fmt: skip
    assert "was refused: " in fencepost.run("search", broken).stderr
    fencepost.run("source", "discard", "billing", "--yes", status=2, one_line=False)
    fencepost.run("source", "discard", "billing", "--code", "invalid", "--yes")
    fencepost.run("source", "retry", "billing", "--all")
    (row,) = fencepost.json("source", "refused", "billing")["data"]
    assert (row["id"], row["is_retrying"]) == (str(broken), True)


def test_doctor_names_a_failing_source(fencepost, app, ours, records):
    ours.add(app.url, schema="elsewhere")
    relay = ours.relay()
    relay()
    ours.report(relay)
    make_healthy(records.conn)
    (line,) = [line for line in findings(fencepost) if "source billing" in line]
    assert line.startswith("problem  source billing: it has no table elsewhere.fencepost_outbox")


def test_doctor_warns_of_a_login_that_only_the_open_connection_outlives(fencepost, ours, records):
    ours.add("postgresql://relay@127.0.0.1:1/billing")
    records.conn.execute(
        "UPDATE webhook_sources SET worker_id = 'w-1', backlog = 0,"
        " read_at = now() + interval '1 h', lease_expires_at = now() + interval '1 h'"
    )
    (line,) = [line for line in findings(fencepost) if " billing: " in line]
    assert line.startswith("warning  outbox billing: its relay's connection still works")


def test_doctor_names_a_table_that_was_added_twice(fencepost, app, ours, records):
    for name in ("billing", "twin"):
        ours.add(app.url, name)
    make_healthy(records.conn)
    assert any("twin: it has the same table as source billing" in f for f in findings(fencepost))


def test_backlog_of_an_unread_source_is_shown_as_unknown(fencepost, ours, records):
    ours.add("postgresql://db/billing")
    records.conn.execute("UPDATE webhook_sources SET backlog = 0, read_at = now() - interval '1 h'")
    assert "unknown" in fencepost.run("source", "list").stdout


def test_apply_adds_changes_and_prunes_sources(fencepost, app, ours, tmp_path):
    def apply(sources, *options, **expected):
        file = yaml.safe_dump({"sources": sources})
        return fencepost.run("apply", "-f", "-", *options, stdin=file, **expected).output

    (tmp_path / "url").write_text(app.url)
    entry = {"name": "billing", "url": {"file": str(tmp_path / "url")}}
    assert "+ source billing" in apply([entry])
    assert "1 unchanged" in apply([entry])
    exported = yaml.safe_load(fencepost.run("export").stdout)["sources"]
    changed = apply([exported[0] | {"keep_seconds": 60, "paused": False}])
    assert "keep_seconds: 3600 -> 60" in changed
    id_ = app.insert()
    ours.drain(ours.relay())
    assert ours.event_ids() == [id_]
    problems = apply([{"name": "A", "keep_seconds": -1}], status=2, one_line=False)
    assert all(word in problems for word in ("name must", "url is missing", "keep_seconds must"))
    assert "- source billing" in apply([], "--prune")
    assert listed(fencepost) == {}


def test_a_detached_copy_has_no_source(fencepost, app):
    fencepost.run("source", "add", "billing", app.url)
    fencepost.run("environment", "detach", "--yes", "--force", environment="staging")
    assert listed(fencepost) == {}
