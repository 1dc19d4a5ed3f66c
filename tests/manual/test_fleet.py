"""The commands of docs/guides/fleet.md, typed into a shell."""

import os
import signal

import pytest

from fencepost.store import fleet
from support.commands import Terminal, steps
from support.manual import guide
from support.postgres import halt
from support.programs import Program
from support.receiver import Receiver
from support.waiting import eventually

pytestmark = pytest.mark.slow


def test_the_commands_lead_from_one_node_to_three_and_back_to_two(
    server_env, servers, environ, tmp_path
):
    a, b, c = servers.start("a", wal_level=None), servers.start("b"), servers.start("c")
    for node in (b, c):
        node.rows("CREATE DATABASE app")
    urls = {
        "A": a.superuser_url,
        "B": b.server.superuser_url("app"),
        "C": c.server.superuser_url("app"),
    }
    urls["COPIER"] = a.superuser_url.replace("postgres@", "fencepost_copier@")
    programs = [
        server_env,
        a.value("SELECT setting FROM pg_config WHERE name = 'BINDIR'"),
    ]
    shell = environ() | urls | {"PATH": os.pathsep.join([*map(str, programs), os.environ["PATH"]])}
    (addresses, _), *typed = steps(guide("fleet").partition("## Citus")[0])
    assert all(f"{name}=postgresql://" in addresses for name in urls)

    with (
        Receiver() as receiver,
        Program(environ(a.url), tmp_path / "a.log", name="a"),
        Terminal(tmp_path, shell, name="fleet") as terminal,
    ):
        a.records.subscription(url=receiver.url, tenant="acme")
        a.publish(tenant="acme")
        for commands, shown in typed:
            terminal.follow(commands, shown)
            if "ALTER SYSTEM" in commands:
                a.close()
                halt(a.server, signal.SIGINT)
                a.start()
        terminal.type('psql "$B" -Atc "SELECT count(*) || \' events\' FROM webhook_events"')
        assert terminal.shows("2 events")
        eventually(lambda: len({each.header("webhook-id") for each in receiver.wait_for(2)}) == 2)
    assert "fencepost_copier" in b.value("SELECT subconninfo FROM pg_subscription")
    assert [node.name for node in fleet.read_fleet(a.records.conn)] == ["a", "b"]
