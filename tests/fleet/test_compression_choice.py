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

FORGET_CHOICE = "UPDATE webhook_publish_settings SET compress = NULL"


def choices(fleet):
    return {compression.read_choice(node.records.conn) for node in fleet}


def test_compression_switches_on_all_nodes_and_survives_a_tenant_move(servers, environ, keyring):
    servers.start("a").rows(FORGET_CHOICE)
    fleet = servers.join("b")
    commands = Commands(environ, fleet.a.url)
    assert choices(fleet) == {None}

    Commands(environ, fleet.b.url).run("compression", "on")
    assert choices(fleet) == {True}
    fleet.tenant("acme", "a")
    with (conn := fleet.a.records.conn).transaction():
        id_ = publish(conn, "a.b", invoice(), tenant="acme", producer=Producer(keyring))
    with closing(TenantMover(fleet.a.url, in_schema="public", actor="test")) as mover:
        list(mover.move_tenant("acme", "b"))
    assert is_compressed(fleet.b.records.conn, id_)
    assert read_decrypted_payload(fleet.b.records.conn, keyring, id_) == invoice()

    fleet.b.rows(FORGET_CHOICE)
    assert "on for only one" in "".join(findings(commands))
    commands.run("compression", "off")
    fleet.join("b")
    assert choices(fleet) == {False}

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
    assert choices(servers) == {False}
    with psycopg.connect(node.url) as conn:
        assert conn.execute("SELECT current_user").fetchone() == ("fencepost",)
