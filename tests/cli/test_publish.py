"""``fencepost publish`` and ``fencepost migrate``."""

from functools import partial
from pathlib import Path
from uuid import UUID

import psycopg
import pytest
from click.testing import CliRunner

from fencepost.cli.root import cli
from fencepost.encryption.keyring import Keyring
from fencepost.store.schema_version import head_revision
from support.commands import Commands


def payload_of(db_url: str, keyring: Keyring, event_id: str) -> bytes:
    with psycopg.connect(db_url) as conn:
        conn.execute("SET ROLE fencepost_owner")
        found = conn.execute(
            "SELECT p.sealed, e.content_type, e.event_type FROM webhook_payloads p"
            " JOIN webhook_events e ON e.id = p.event_id WHERE e.id = %s",
            (event_id,),
        ).fetchone()
    assert found is not None
    sealed, content_type, event_type = found
    return keyring.unseal_payload(
        sealed, event_id=UUID(event_id), content_type=content_type, event_type=event_type
    )


def test_the_payload_is_published_byte_for_byte(
    fencepost: Commands, db_url: str, keyring: Keyring
) -> None:
    data = '{"b":1,  "a":1.10, "é": "\\u00e9"}\n'
    printed = fencepost.run("publish", "invoice.paid", "--data", data).stdout
    assert payload_of(db_url, keyring, printed.strip()) == data.encode()


def test_binary_payload_is_published_from_a_file_or_stdin(
    fencepost: Commands, db_url: str, keyring: Keyring, tmp_path: Path
) -> None:
    data = bytes(range(256))
    (tmp_path / "dump").write_bytes(data)
    octets = ("--content-type", "application/octet-stream")
    by_file = fencepost.run("publish", "dump.made", "--data", f"@{tmp_path}/dump", *octets)
    by_pipe = fencepost.run("publish", "dump.made", "--data", "-", *octets, stdin=data)
    for result in (by_file, by_pipe):
        assert payload_of(db_url, keyring, result.stdout.strip()) == data


def test_repeated_idempotency_key_returns_the_first_event(fencepost: Commands) -> None:
    keyed = ("publish", "invoice.paid", "--data", "{}", "--idempotency-key", "k1")
    first = fencepost.json(*keyed)
    again = fencepost.json(*keyed)
    assert (first["duplicate"], again["duplicate"]) == (False, True)
    assert first["id"] == again["id"]
    other = fencepost.run(*keyed[:3], "[]", *keyed[4:], status=1)
    assert "idempotency key" in other.stderr


@pytest.mark.parametrize(
    ("args", "says"),
    [
        (("in voice", "--data", "{}"), "an event type must be"),
        (("fencepost.test", "--data", "{}"), "are reserved"),
        (("invoice.paid", "--data", "{"), "not JSON"),
        (("invoice.paid", "--data", "@/nowhere"), "cannot read /nowhere: No such file"),
        (("invoice.paid",), "--data"),
        (("invoice.paid", "--data", "{}", "--content-type", "json"), "content type"),
    ],
)
def test_invalid_publish_arguments_are_usage_errors(
    fencepost: Commands, args: tuple[str, ...], says: str
) -> None:
    assert says in fencepost.run("publish", *args, status=2).stderr


def test_migrating_again_is_harmless(fencepost: Commands) -> None:
    assert fencepost.run("migrate").stdout == f"The schema public is at {head_revision()}.\n"


def test_unreachable_database_is_a_one_line_error(fencepost: Commands) -> None:
    away = Commands(fencepost.environ, "postgresql://nobody@127.0.0.1:9/none")
    assert "cannot be reached" in away.run("publish", "a.b", "--data", "{}", status=1).stderr
    assert "cannot be reached" in away.run("migrate", status=1).stderr


def test_missing_database_suggests_fencepost_up(fencepost: Commands) -> None:
    none = Commands(fencepost.environ, None)
    assert "fencepost up" in none.run("publish", "a.b", "--data", "{}", status=1).stderr


def test_unmigrated_database_suggests_fencepost_migrate(
    fencepost: Commands, superuser_url: str
) -> None:
    with psycopg.connect(superuser_url) as conn:
        conn.execute("CREATE SCHEMA empty")
        conn.execute("GRANT USAGE ON SCHEMA empty TO PUBLIC")
    result = fencepost.run("publish", "a.b", "--data", "{}", status=1, schema="empty")
    assert "fencepost migrate" in result.stderr


def test_each_invalid_setting_gets_its_own_error_line() -> None:
    result = CliRunner().invoke(
        cli, ["migrate"], env={"FENCEPOST_SCHEMA": "A", "FENCEPOST_BIND": "nowhere"}
    )
    assert result.exit_code == 2
    assert [line.split(":")[:2] for line in result.stderr.splitlines()] == [
        ["fencepost", " FENCEPOST_SCHEMA"],
        ["fencepost", " FENCEPOST_BIND"],
    ]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_json_file_saved_on_windows_is_read(fencepost, db_url, keyring, tmp_path, encoding):
    (tmp_path / "ok.json").write_bytes('["é"]\r\n'.encode(encoding))
    printed = fencepost.run("publish", "orders/create", "--data", f"@{tmp_path}/ok.json").stdout
    assert payload_of(db_url, keyring, printed.strip()) == '["é"]\r\n'.encode()


def test_file_name_as_data_suggests_the_missing_at_sign(fencepost, tmp_path):
    (tmp_path / "ok.json").write_text("{}")
    refused = fencepost.run("publish", "a.b", "--data", f"{tmp_path}/ok.json", status=2)
    assert f"--data @{tmp_path}/ok.json" in refused.stderr


def test_ndjson_input_is_published_atomically(fencepost, records):
    lines = [
        f'{{"event_type": "a", "payload": {n}, "idempotency_key": "k{n}"}}' for n in range(1500)
    ]
    publish = partial(fencepost.run, "publish", "--ndjson", "-", "--tenant", "acme")
    for last, cause, status in (
        ('{"event_type": "a b", "payload": 1}', "Line 1502: an event type", 2),
        ('{"event_type": "a", "payload": 1, "idempotency_key": "k0"}', "Line 1502: ", 1),
        ('{"event_type": "a", "payload": 1, "tenant": "b"}', "Line 1502: this is not the", 2),
        ("[1]", "Line 1502: this is a JSON array", 2),
    ):
        assert cause in publish(stdin="\n".join([*lines, "", last]), status=status).stderr
    assert records.value("SELECT count(*) FROM webhook_events") == 0
    ids = publish(stdin="\r\n".join(lines).encode("utf-16")).stdout
    assert publish(stdin="\n".join(lines)).stdout == ids
    assert records.value("SELECT count(*) FROM webhook_events WHERE tenant = 'acme'") == 1500
    assert "each line has its own" in publish("a", status=2).stderr


def test_ndjson_warns_of_a_tenant_that_looks_like_another(fencepost):
    line = '{"event_type": "a", "payload": 1, "tenant": "v\\u200bshop"}'
    assert "only looks like 'vshop'" in fencepost.run("publish", "--ndjson", "-", stdin=line).stderr
