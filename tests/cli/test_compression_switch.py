"""``fencepost compression`` stores a choice."""

import pytest

from support.commands import Commands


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
