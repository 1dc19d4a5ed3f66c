"""Fencepost in a database that belongs to an application and its administrator."""

import shutil
import tempfile
import uuid
from contextlib import ExitStack
from pathlib import Path

import pytest

from fencepost.local.postgres import EmbeddedServer
from support.host_app import Guest, as_login, run, tool
from support.receiver import Receiver
from support.servers import CONFIGURATION


@pytest.fixture
def guest(environ, settings):
    with Receiver() as receiver:
        yield Guest(environ, settings, receiver)


@pytest.fixture
def url(guest, db_url):
    """Production, with invoices and a subscription."""
    guest.move_in(db_url)
    return db_url


@pytest.fixture
def empty_url(fresh_database):
    with fresh_database("template0") as url:
        yield url


@pytest.fixture
def restore(tmp_path):
    """Dump a database, and restore it with pg_restore's flags."""

    def copy(source, target, *flags):
        dump = tmp_path / "dump"
        tool("pg_dump", "-Fc", "-Z0", "--no-sync", "-f", dump, source)
        tool("pg_restore", "--exit-on-error", *flags, "-d", target, dump)

    return copy


@pytest.fixture
def login(superuser_url):
    """The name and URL of a login that has no rights."""
    name = f"login_{uuid.uuid4().hex}"
    run(superuser_url, f"CREATE ROLE {name} LOGIN")
    yield name, as_login(superuser_url, name)
    run(superuser_url, f"DROP OWNED BY {name} CASCADE; DROP ROLE {name}")


@pytest.fixture
def folder():
    """A folder that PostgreSQL's user can enter."""
    made = Path(tempfile.mkdtemp(prefix="fencepost-test-"))
    made.chmod(0o711)
    yield made
    shutil.rmtree(made)


@pytest.fixture
def start_server(folder):
    """Start a server in a home of this name. A new one knows nothing of Fencepost's roles."""
    with ExitStack() as stack:

        def start(name, bin_dir=None, **configuration):
            server = EmbeddedServer(
                folder / name, bin_dir, configuration=CONFIGURATION | configuration
            )
            return stack.enter_context(server)

        yield start
