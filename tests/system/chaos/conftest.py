"""Fixtures for tests that kill, freeze or starve real processes."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psycopg
import pytest
from psycopg import Connection
from psycopg_pool import ConnectionPool

from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import EmbeddedServer
from fencepost.producer import Producer
from fencepost.store.installation.migration import migrate
from support.invariants import Payments, Shop
from support.postgres import Standby, following
from support.programs import Program


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if "chaos" in item.path.parts:
            item.add_marker(pytest.mark.chaos)


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def start(db_url: str, environ: Any, tmp_path: Path) -> Iterator[Callable[..., Program]]:
    """Start a worker: ``start("a", lease_seconds=2)``, with a fault: ``moment=``, ``action=``."""
    with ExitStack() as stack:

        def begin(
            name: str, *, moment: str | None = None, action: str | None = None, **chosen: object
        ) -> Program:
            log = tmp_path / f"{name}.log"
            more = {} if action is None else {"action": action}
            program = Program(environ(db_url, **chosen), log, name=name, moment=moment, **more)
            return stack.enter_context(program)

        yield begin


@pytest.fixture
def payments(receivers_url: str) -> Iterator[Payments]:
    """Pooled: with a connection per request, a receiver misses its deadline on a busy machine."""
    with ConnectionPool(receivers_url, min_size=1, max_size=4) as pool:
        yield Payments(pool)


@pytest.fixture
def shop(
    db: Connection[Any], payments: Payments, endpoint_keyring: Keyring, keyring: Keyring
) -> Shop:
    """Publishes orders, starts receivers that record payments, and compares the two."""
    # Only sealed events are leased directly. `make chaos` takes that path, and CI the other.
    producer = Producer(keyring=keyring) if "TEST_SEALED" in os.environ else None
    return Shop(db, payments, endpoint_keyring, producer)


@pytest.fixture
def servers():
    """A folder that the user postgres can reach. Every start of pytest locks it out of tmp_path."""
    with TemporaryDirectory(prefix="fencepost-servers-") as folder:
        yield Path(folder)


@pytest.fixture
def durable(servers: Path) -> Iterator[EmbeddedServer]:
    """A server of its own, with fsync on."""
    with EmbeddedServer(servers / "durable") as server:
        migrate(server.url(), "public")
        yield server


@pytest.fixture
def standby(durable: EmbeddedServer, servers: Path) -> Iterator[Standby]:
    """A standby that follows ``durable``."""
    with following(durable, servers / "second") as server:
        yield server
