"""``fencepost compression`` stores a choice, which an upgraded installation may lack."""

import pytest

from fencepost.store.connections import connect
from support.commands import Commands, findings


@pytest.fixture
def commands(environ, db_url):
    return Commands(environ, db_url)


def test_new_installation_compresses_and_each_switch_is_audited(commands, records):
    assert commands.json("compression", "show") == {"on": True}
    for word in ("off", "on"):
        commands.run("compression", word)
        assert commands.run("compression", "show").stdout == f"Compression is {word}.\n"
    log = records.conn.execute("SELECT action, outcome FROM webhook_operator_actions")
    assert sorted(log) == [("compression.off", "done"), ("compression.on", "done")]


@pytest.mark.slow
def test_doctor_suggests_compression_until_it_is_set(commands, db_url):
    with connect(db_url, role="owner") as owner:
        owner.execute("UPDATE webhook_publish_settings SET compress = NULL")
    commands.run("migrate")
    assert "fencepost compression on" in "".join(findings(commands))
    commands.run("compression", "off")
    assert "fencepost compression on" not in "".join(findings(commands))
