"""``docs/guides/relay.md``, typed as it stands, with a server for each database."""

import os
import re
import subprocess
import sys
import textwrap
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest

from fencepost.local.postgres import EmbeddedServer, packaged_bin_dir
from fencepost.store.installation.migration import migrate
from support.commands import Commands, Terminal, steps
from support.factories import subscribe
from support.manual import guide
from support.programs import Program
from support.receiver import Receiver
from support.relay import Application, Publishing
from support.waiting import eventually

pytestmark = pytest.mark.slow

GUIDE = guide("relay")
OWN_OBJECTS = """
CREATE TYPE mood AS ENUM ('paid');
CREATE TABLE "Invoice Items" (id serial PRIMARY KEY, mood mood);
CREATE FUNCTION items() RETURNS SETOF "Invoice Items" LANGUAGE sql AS 'TABLE "Invoice Items"';
"""
PATH = os.pathsep.join([str(Path(sys.executable).parent), str(packaged_bin_dir()), os.defpath])


@pytest.fixture
def servers(place, request):
    """The application's server, and another for Fencepost. Both databases are empty."""
    with ExitStack() as stack:
        homes = (place / f"{request.node.name[-8:]}-{name}" for name in ("old", "new"))
        yield [
            stack.enter_context(EmbeddedServer(at, configuration={"fsync": "off"})) for at in homes
        ]


def test_a_source_is_added_and_its_row_arrives(servers, environ, tmp_path):
    theirs, ours = servers
    migrate(ours.url())
    source_url = theirs.url().replace("//fencepost@", "//outbox_relay:secret@")
    page = re.sub(r"postgresql://outbox_relay:[^']+", source_url, GUIDE)
    settings = environ(ours.url(), tenant_allow_networks="127.0.0.0/8")
    shell = settings | {"PATH": PATH, "APP_URL": theirs.superuser_url()}
    with (
        Receiver() as receiver,
        Program(settings, tmp_path / "worker.log", name="a"),
        Terminal(tmp_path, shell, name="reader") as terminal,
    ):
        terminal.type(f"fencepost subscription add shop {receiver.url} --tenant acme")
        for commands, shown in steps(page):
            terminal.follow(commands, shown)
        assert receiver.wait_for(1)[0].body == b'{"invoice": 7}'


@pytest.mark.parametrize("schema", ["public", "webhooks"])
def test_moving_from_one_database_to_two_loses_no_event_under_load(
    servers, environ, endpoint_keyring, fresh_database, tmp_path, schema
):
    def wait_for_more():
        receiver.wait_for(len(receiver.requests) + 50, timeout=60)

    old, new = servers
    migrate(old.url(), schema)
    on_old, on_new = (environ(server.url(), schema=schema) for server in servers)
    (block,) = re.findall(r"^    ```console\n(.*?)^    ```", GUIDE, re.DOTALL | re.MULTILINE)
    copying = re.sub(r"(?m)^\$ ", "", textwrap.dedent(block))
    shell = on_old | {"PATH": PATH, "OLD": old.url(), "NEW": new.url()}
    with (
        Receiver() as receiver,
        Application(old.url()) as app,
        Terminal(tmp_path, shell, name="reader") as terminal,
    ):
        app.conn.execute(OWN_OBJECTS)
        with psycopg.connect(old.superuser_url(), options=f"-c search_path={schema}") as conn:
            subscribe(conn, endpoint_keyring, receiver.url)
        worker = Program(on_old, tmp_path / "old.log", name="old")
        by_function = Publishing(old.url(), f"SELECT {schema}.webhook_publish('a.b', '{{}}')")
        with worker, by_function:
            wait_for_more()
            terminal.type(f"fencepost source add billing '{old.url()}'")
            with Publishing(old.url()) as by_insert:
                wait_for_more()
                by_function.stop()
                terminal.type("fencepost source pause billing")
                worker.process.terminate()
                worker.wait()
                terminal.type(copying)
                with Program(on_new, tmp_path / "new.log", name="new"):
                    terminal.type("fencepost uninstall --yes --force")
                    wait_for_more()
                    by_insert.stop()
                    published = {*by_function.ids, *by_insert.ids}
                    eventually(lambda: len(_ids_at(receiver)) >= len(published), within=60)
        assert _ids_at(receiver) == published
        assert app.count("relayed_at IS NULL") == 0
    with psycopg.connect(new.superuser_url()) as conn:
        events = conn.execute(f"SELECT id::text FROM {schema}.webhook_events")
        assert {id_ for (id_,) in events} == published
    Commands(environ, new.url()).run("verify", schema=schema)
    with fresh_database("template0") as url:
        migrate(url, schema)
        assert _objects(new.url()) == _objects(url)


def _ids_at(receiver):
    return {request.header("webhook-id") for request in receiver.requests}


def _objects(url):
    """Return the kind and name of everything that a dump has."""
    command = [packaged_bin_dir() / "pg_dump", "--schema-only", "--no-acl", url]
    dump = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    return set(re.findall(r"^-- Name: (.*); Type: (.*?);", dump, re.MULTILINE))
