"""A fleet compresses on all of its nodes or on none."""

from contextlib import closing

import psycopg
import pytest

from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.fleet.moves import TenantMover
from fencepost.store.history.events import read_decrypted_payload
from fencepost.store.publishing import compression
from support.commands import Commands, findings
from support.payloads import invoice, is_compressed
from support.postgres import pooling
from support.programs import as_if_upgraded


def states(fleet):
    """Return each node's choice, and whether it admits old programs."""
    conns = [node.records.conn for node in fleet]
    return {(compression.read_choice(c), compression.admits_old_programs(c)) for c in conns}


def test_compression_switches_on_all_nodes_and_survives_a_tenant_move(servers, environ, keyring):
    as_if_upgraded(servers.start("a").url)
    fleet = servers.join("b")
    commands = Commands(environ, fleet.a.url)
    for node in fleet:
        node.records.beat(f"old-{node.name}")
        node.rows("UPDATE webhook_workers SET revision = '0103', beat_at = now() + '1 hour'")
    assert "payloads: old-a, old-b." in commands.run("compression", "on", status=1).stderr
    assert states(fleet) == {(None, True)}

    for node in fleet:
        node.rows("DELETE FROM webhook_workers")
    Commands(environ, fleet.b.url).run("compression", "on")
    assert states(fleet) == {(True, False)}
    fleet.tenant("acme", "a")
    with (conn := fleet.a.records.conn).transaction():
        id_ = publish(conn, "a.b", invoice(), tenant="acme", producer=Producer(keyring))
    with closing(TenantMover(fleet.a.url, in_schema="public", actor="test")) as mover:
        list(mover.move_tenant("acme", "b"))
    assert is_compressed(fleet.b.records.conn, id_)
    assert read_decrypted_payload(fleet.b.records.conn, keyring, id_) == invoice()

    as_if_upgraded(fleet.b.url)
    assert "on for only one" in "".join(findings(commands))
    commands.run("compression", "off")
    fleet.join("b")
    assert states(fleet) == {(False, False)}

    fleet.b.crash()
    assert "node b" in commands.run("compression", "on", status=1).stderr
    assert compression.read_choice(fleet.a.records.conn) is False


@pytest.mark.programs
def test_suggested_sql_for_a_pooled_node_works_and_spares_the_migrator(servers, environ):
    owner = servers.start("a")
    node = servers.start("b")
    with pooling(node.url, connections=5) as pooler:
        Commands(environ, owner.superuser_url).run(
            "node", "join", "b", node.superuser_url, "--address", pooler.url("fencepost")
        )
        error = Commands(environ, owner.url).run("compression", "off", status=1).stderr
        advice = error.partition("administrator: ")[2].partition("; and let")[0]
        for each in servers:
            each.rows(advice)
        url = owner.url.replace("//fencepost@", "//webhooks_admin@")
        Commands(environ, url).run("compression", "off")
    assert states(servers) == {(False, False)}
    with psycopg.connect(node.url) as conn:
        assert conn.execute("SELECT current_user").fetchone() == ("fencepost",)
