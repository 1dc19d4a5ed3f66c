"""``fencepost compression``, beside the release that cannot read compressed payloads."""

import psycopg
import pytest

from fencepost.store.connections import connect
from fencepost.store.publishing import compression
from fencepost.worker.worker import Worker
from support.commands import Commands, findings
from support.payloads import invoice, is_compressed
from support.programs import Program, as_if_upgraded, of_release
from support.receiver import Receiver
from support.waiting import eventually
from support.workers import WorkerThread

OLD_HEARTBEAT = (
    "INSERT INTO webhook_workers (worker_id, node, version, transport, concurrency, revision)"
    " VALUES ('old', 'n', '0.5.0', 'native', 1, '0103') ON CONFLICT DO NOTHING"
)


@pytest.fixture
def commands(environ, db_url):
    return Commands(environ, db_url)


def test_compression_on_needs_old_workers_gone_and_then_blocks_them(commands, db_url):
    assert commands.json("compression", "show") == {"on": True}
    as_if_upgraded(db_url)
    with connect(db_url, role="owner") as owner:
        owner.execute(OLD_HEARTBEAT)
        assert "payloads: old." in commands.run("compression", "on", status=1).stderr
        assert compression.admits_old_programs(owner)
        owner.execute("UPDATE webhook_workers SET beat_at = beat_at - interval '61 seconds'")
        for word in ("on", "off"):
            commands.run("compression", word)
            assert commands.run("compression", "show").stdout == f"Compression is {word}.\n"
            with pytest.raises(psycopg.errors.CannotConnectNow):
                owner.execute(OLD_HEARTBEAT)
        log = owner.execute("SELECT action, outcome = 'refused' FROM webhook_operator_actions")
        assert sorted(log) == [
            ("compression.off", False),
            ("compression.on", False),
            ("compression.on", True),
        ]


@pytest.mark.slow
def test_doctor_suggests_compression_until_it_is_set(commands, db_url):
    as_if_upgraded(db_url)
    commands.run("migrate")
    assert "fencepost compression on" in "".join(findings(commands))
    assert "0.5.0" not in commands.run("compression", "off").stdout
    assert "fencepost compression on" not in "".join(findings(commands))


@pytest.mark.slow
def test_an_old_worker_refuses_to_start_and_nothing_is_lost(
    commands, records, environ, settings, db_url, tmp_path
):
    with Receiver() as receiver:
        records.subscription(url=receiver.url)
        commands.run("publish", "a.b", "--data", invoice().decode())
        assert is_compressed(records.conn, records.value("SELECT id FROM webhook_events"))
        commands.run("compression", "off")
        with Program(of_release("0.5.0", environ(db_url)), tmp_path / "old", name="old") as old:
            assert old.wait() != 0
        assert "upgrade Fencepost" in old.log.read_text()
        with WorkerThread(Worker(settings(db_url), name="new")):
            assert eventually(lambda: receiver.requests)[0].body == invoice()
