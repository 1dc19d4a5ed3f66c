"""What the tests of statements have in common."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from psycopg import Connection

from fencepost.store.connections import connect
from fencepost.worker.bulk import BulkReplayStep
from fencepost.worker.loop import ReconnectingDbConnection
from support.moves import acting_as, make_step


@pytest.fixture
def db(superuser: Connection[Any]) -> Iterator[Connection[Any]]:
    """A superuser's transaction that is rolled back; who must commit has a ``db`` of their own."""
    with superuser.transaction(force_rollback=True):
        yield superuser


@pytest.fixture
def dashboards_rights(db: Connection[Any]) -> Iterator[None]:
    """Let the test's own ``db`` do what the dashboard may, and no more."""
    with acting_as(db, "dashboard"):
        yield


@pytest.fixture
def people(db_url: str) -> Iterator[Connection[Any]]:
    """A connection with the rights of the dashboard."""
    with connect(db_url, role="dashboard") as connection:
        yield connection


@pytest.fixture
def replay_step(db_url: str) -> Iterator[BulkReplayStep]:
    """What a worker does for bulk replays: each call makes a batch."""
    link = ReconnectingDbConnection(db_url, name="test replay")
    yield make_step(link)
    link.close()
