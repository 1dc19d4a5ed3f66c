"""Fixtures for API tests: the whole application, on one database for each module.

Cloning a database for every test would take longer than the tests. So each test uses its own
event types, and counts only its own rows.
"""

import os
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Protocol

import pytest
from flask import Flask
from psycopg import Connection

from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db
from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import EmbeddedServer
from fencepost.settings import Settings
from fencepost.store.access import identities
from fencepost.store.connections import connect
from fencepost.store.sending import fanout
from support import leftovers
from support.dashboard import Api, Role, start, stop
from support.ports import free_port
from support.records import Records


@pytest.fixture(scope="module")
def database(fresh_database) -> Iterator[str]:
    """A migrated database, empty at the module's first test."""
    with fresh_database() as url:
        yield url


@pytest.fixture(scope="module")
def environment(database: str, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment variables for a dashboard on this database."""
    home: Path = tmp_path_factory.mktemp("home")
    return {
        "FENCEPOST_DATABASE_URL": database,
        "FENCEPOST_HOME": str(home),
        "FENCEPOST_KEYS": Keyring.generate_key_setting(),
        "FENCEPOST_ENDPOINT_KEYS": Keyring.generate_key_setting(),
        "FENCEPOST_SECRET_KEY": "signs the cookies and cursors of tests",
        "FENCEPOST_ALLOW_HTTP": "1",
        "FENCEPOST_ALLOW_NETWORKS": "127.0.0.0/8",
        "FENCEPOST_TENANT_ALLOW_NETWORKS": "127.0.0.0/8",
        "FENCEPOST_NODE_NAME": "node-of-tests",
    }


@pytest.fixture(scope="module")
def api_settings(environment: dict[str, str]) -> Settings:
    return Settings.load(environment)


@pytest.fixture(scope="module")
def app(api_settings: Settings) -> Iterator[Flask]:
    """The Flask application. Its connections are closed afterwards."""
    app = create_app(api_settings)
    yield app
    with app.app_context():
        db.engine.dispose()


@pytest.fixture(scope="module")
def owner(database: str) -> Iterator[Connection[Any]]:
    """An autocommit connection with the owner role."""
    with connect(database, role="owner") as conn:
        yield conn


@pytest.fixture(scope="module")
def worker_connection(database: str) -> Iterator[Connection[Any]]:
    """A connection with the worker role."""
    with connect(database, role="worker") as conn:
        yield conn


@pytest.fixture(scope="module")
def role_tokens(database: str) -> Mapping[Role, str]:
    """The text of a token of each role."""
    made: dict[Role, str] = {}
    roles: tuple[Role, ...] = ("viewer", "operator", "admin")
    with connect(database, role="dashboard") as conn, conn.transaction():
        for role in roles:
            made[role] = identities.create_token(conn, f"the {role}", role=role, actor="test")[1]
    return made


@pytest.fixture(scope="module")
def api(app: Flask, role_tokens: Mapping[Role, str]) -> Api:
    return Api(app.test_client(), role_tokens)


class MakeSite(Protocol):
    """Puts the API behind its real server."""

    def __call__(self, *program: str) -> str:
        """Return the server's URL. ``program`` replaces the dashboard's entry point."""


@pytest.fixture(scope="module")
def make_site(
    environment: dict[str, str], tmp_path_factory: pytest.TempPathFactory, request
) -> Iterator[MakeSite]:
    started: list[subprocess.Popen[bytes]] = []
    log = tmp_path_factory.mktemp("sites") / "log"

    def make(*program: str) -> str:
        address = f"127.0.0.1:{free_port()}"
        environ = {**os.environ, **environment, "FENCEPOST_BIND": address}
        with leftovers.owned_by(request.node):
            started.append(
                start(environ, log, f"http://{address}", program or ("-m", "fencepost.dashboard"))
            )
        return f"http://{address}"

    yield make
    for process in started:
        stop(process)
    if started:
        assert "defect" not in log.read_text()


@pytest.fixture(scope="module")
def site(make_site: MakeSite) -> str:
    """The address of the same API behind its real server."""
    return make_site()


@pytest.fixture(scope="module")
def records(server: EmbeddedServer, database: str, api_settings: Settings) -> Iterator[Records]:
    """Creates deliveries and makes a worker's transitions, in the module's database."""
    name = database.partition("?")[0].rpartition("/")[2]
    rings = api_settings.endpoint_keyring(), api_settings.keyring()
    with closing(Records(server.superuser_url(name), *rings)) as found:
        yield found


@pytest.fixture(scope="module")
def fan_out(worker_connection: Connection[Any]) -> Callable[[], int]:
    """A function that fans out the outbox once, and returns the number of new deliveries."""

    def run() -> int:
        with worker_connection.transaction():
            rows = fanout.read_outbox(worker_connection, 1000)
            assert all(row.payload is None for row in rows), "a payload was not sealed"
            sealed_already = [(row, None) for row in rows]
            return fanout.fan_out(worker_connection, sealed_already, worker_id="fan-out").deliveries

    return run


@pytest.fixture
def count_events(owner: Connection[Any]) -> Callable[[], int]:
    """A function that counts all events."""

    def count() -> int:
        row = owner.execute("SELECT count(*) FROM webhook_events").fetchone()
        assert row is not None
        return int(row[0])

    return count
