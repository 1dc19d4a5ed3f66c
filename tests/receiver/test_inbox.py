"""``Inbox`` lets a receiver process each event once, with any library and concurrent requests."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import psycopg
import pytest
import sqlalchemy
from django.db import connection as django_connection  # type: ignore[import-untyped]
from sqlalchemy.orm import Session

from fencepost import NotInTransactionError
from fencepost.receiver import Inbox, MalformedHeaderError, MissingHeaderError
from support import libraries
from support.waiting import eventually

EVENT = "0193b6f2-7c1e-7000-8000-00000000b0c5"  # no test verifies a request with this id


def request(event: str = EVENT) -> dict[str, str]:
    """The headers of a request that matter here."""
    return {"Webhook-Id": event}


@pytest.fixture
def url(receivers_url: str) -> str:
    """A database of the receiver's own, with its inbox and a table of effects."""
    with psycopg.connect(receivers_url) as conn:
        conn.execute(Inbox.ddl)
        conn.execute("CREATE TABLE effects (what text)")
    return receivers_url


@pytest.fixture(params=sorted(libraries.LIBRARIES.keys() - {"sql"}))
def library(request: pytest.FixtureRequest) -> libraries.Library:
    return libraries.LIBRARIES[request.param]


def rows(url: str, statement: str) -> list[tuple[Any, ...]]:
    with psycopg.connect(url) as conn:
        return conn.execute(statement.encode()).fetchall()


def act(transaction: libraries.Transaction, headers: dict[str, str]) -> bool:
    """Handle a request as a receiver does. Return whether it was the first for its event."""
    is_first = transaction.once(headers)
    if is_first:
        transaction.execute("INSERT INTO effects VALUES ('paid')")
    return is_first


def test_duplicate_request_is_counted_but_not_processed(
    url: str, library: libraries.Library
) -> None:
    with library(url) as transaction:
        assert act(transaction, request())
        assert rows(url, "SELECT FROM webhook_inbox") == []
    for _ in range(2):
        with library(url) as transaction:
            assert not act(transaction, request())
    assert rows(url, "SELECT what FROM effects") == [("paid",)]
    assert rows(
        url,
        "SELECT endpoint, webhook_id, requests, last_at > first_at FROM webhook_inbox",
    ) == [("", EVENT, 3, True)]


def test_event_is_processed_again_after_a_rollback(url: str, library: libraries.Library) -> None:
    def fail() -> None:
        with library(url) as transaction:
            act(transaction, request())
            raise InterruptedError

    with pytest.raises(InterruptedError):
        fail()
    assert rows(url, "SELECT FROM webhook_inbox") == []
    with library(url) as transaction:
        assert act(transaction, request())
    assert rows(url, "SELECT what FROM effects") == [("paid",)]


def test_duplicate_is_detected_regardless_of_its_fencing_token(url: str) -> None:
    """Tokens fall after a restore, and a worker that lost the delivery has a lower one, too."""
    with libraries.through_psycopg(url) as transaction:
        asked = [act(transaction, request() | {"Fencepost-Token": each}) for each in "7619"]
    assert asked == [True, False, False, False]
    assert rows(url, "SELECT what FROM effects") == [("paid",)]


def test_deduplication_is_per_endpoint(url: str, library: libraries.Library) -> None:
    with library(url) as transaction:
        assert transaction.once(request(), endpoint="billing")
        assert transaction.once(request(), endpoint="stock")
        assert not transaction.once(request(), endpoint="stock")


@pytest.mark.parametrize("value", ["", "a.b", "x" * 256, "\x00"])
def test_missing_or_malformed_webhook_id_is_rejected_before_any_query(value: str) -> None:
    with pytest.raises(MalformedHeaderError, match="webhook-id"):
        Inbox(None).once({"webhook-id": value})
    with pytest.raises(MissingHeaderError, match="webhook-id"):
        Inbox(None).once({})


def test_without_a_transaction_nothing_is_recorded(url: str) -> None:
    with psycopg.connect(url, autocommit=True) as conn, pytest.raises(NotInTransactionError):
        Inbox(conn).once(request())
    with libraries.django_at(url), pytest.raises(NotInTransactionError, match="atomic"):
        Inbox(django_connection).once(request())
    with pytest.raises(TypeError, match="expected a psycopg"):
        Inbox(None).once(request())
    assert rows(url, "SELECT FROM webhook_inbox") == []


# Concurrent requests


def waiters(url: str) -> int:
    """Count the requests that wait for another transaction."""
    ((count,),) = rows(
        url,
        "SELECT count(*) FROM pg_stat_activity"
        " WHERE datname = current_database() AND wait_event_type = 'Lock'",
    )
    return int(count)


def come_meanwhile(
    url: str, pool: ThreadPoolExecutor, library: libraries.Library, headers: dict[str, str]
) -> Future[bool]:
    """Start a concurrent request, and return once it is blocked on a lock."""

    def answer() -> bool:
        with library(url) as transaction:
            return act(transaction, headers)

    before = waiters(url)
    coming = pool.submit(answer)
    eventually(lambda: coming.done() or waiters(url) > before)
    assert not coming.done()
    return coming


def test_a_second_request_waits_for_the_first_to_commit(
    url: str, library: libraries.Library
) -> None:
    with ThreadPoolExecutor(1) as pool:
        with library(url) as transaction:
            assert act(transaction, request())
            second = come_meanwhile(url, pool, libraries.through_psycopg, request())
        assert second.result(30) is False
    assert rows(url, "SELECT what FROM effects") == [("paid",)]


def test_a_second_request_acts_when_the_first_rolls_back(
    url: str, library: libraries.Library
) -> None:
    meanwhile: list[Future[bool]] = []

    def fail() -> None:
        with library(url) as transaction:
            assert act(transaction, request())
            meanwhile.append(come_meanwhile(url, pool, libraries.through_psycopg, request()))
            raise InterruptedError

    with ThreadPoolExecutor(1) as pool:
        with pytest.raises(InterruptedError):
            fail()
        (second,) = meanwhile
        assert second.result(30) is True
    assert rows(url, "SELECT what FROM effects") == [("paid",)]
    assert rows(url, "SELECT requests FROM webhook_inbox") == [(1,)]


def test_concurrent_duplicate_under_repeatable_read_fails_to_serialize(url: str) -> None:
    def come(isolation: psycopg.IsolationLevel) -> bool:
        with psycopg.connect(url) as conn:
            conn.isolation_level = isolation
            conn.execute("SELECT")  # takes the snapshot
            barrier.wait(30)
            return Inbox(conn).once(request())

    barrier = threading.Barrier(2)
    with ThreadPoolExecutor(1) as pool:
        with libraries.through_psycopg(url) as transaction:
            assert act(transaction, request())
            second = pool.submit(come, psycopg.IsolationLevel.REPEATABLE_READ)
            barrier.wait(30)
        with pytest.raises(psycopg.errors.SerializationFailure):
            second.result(30)
    with libraries.through_psycopg(url) as transaction:
        assert not act(transaction, request())


def test_only_one_of_many_concurrent_duplicates_is_processed(
    url: str, library: libraries.Library
) -> None:
    start = threading.Barrier(6)

    def come(_: int) -> bool:
        start.wait(30)
        with libraries.through_session(url) as transaction:
            return act(transaction, request())

    def here() -> bool:
        start.wait(30)
        with library(url) as transaction:
            return act(transaction, request())

    with ThreadPoolExecutor(5) as pool:
        others = pool.map(come, range(5))
        mine = here()
        assert [mine, *others].count(True) == 1
    assert rows(url, "SELECT what FROM effects") == [("paid",)]
    assert rows(url, "SELECT requests FROM webhook_inbox") == [(6,)]


# The inbox table


def in_django(url: str, statement: str) -> None:
    with libraries.through_django(url) as transaction:
        transaction.execute(statement)


def in_sqlalchemy(url: str, statement: str) -> None:
    with libraries.through_session(url) as transaction:
        transaction.execute(statement)


def in_psycopg(url: str, statement: str) -> None:
    with libraries.through_psycopg(url) as transaction:
        transaction.execute(statement)


def in_sqlalchemy_on_asyncpg(url: str, statement: str) -> None:
    with libraries.through_async_session(url, "asyncpg") as transaction:
        transaction.execute(statement)


@pytest.mark.parametrize(
    "execute", [in_django, in_psycopg, in_sqlalchemy, in_sqlalchemy_on_asyncpg]
)
def test_inbox_ddl_is_idempotent_in_every_library(
    receivers_url: str, execute: Callable[[str, str], None]
) -> None:
    for _ in range(2):
        execute(receivers_url, Inbox.ddl)
    assert rows(receivers_url, "SELECT FROM webhook_inbox") == []
    assert rows(
        receivers_url,
        "SELECT indexname FROM pg_indexes WHERE tablename = 'webhook_inbox' ORDER BY 1",
    ) == [("webhook_inbox_last_at",), ("webhook_inbox_pkey",)]


def test_purge_deletes_rows_whose_last_request_is_old(url: str) -> None:
    month = timedelta(days=30)
    with psycopg.connect(url) as conn:
        for number in range(5):
            Inbox(conn, endpoint=f"endpoint-{number % 2}").once({"webhook-id": f"old-{number}"})
        conn.execute("UPDATE webhook_inbox SET last_at = last_at - interval '31 days'")
        Inbox(conn).once({"webhook-id": "new"})
        Inbox(conn, endpoint="endpoint-0").once({"webhook-id": "old-0"})
        assert [Inbox(conn).purge(month, limit=3) for _ in range(3)] == [3, 1, 0]
    kept = rows(url, "SELECT webhook_id FROM webhook_inbox ORDER BY 1")
    assert kept == [("new",), ("old-0",)]
    engine = sqlalchemy.create_engine(libraries.engine_url(url))
    with Session(engine) as session:
        assert Inbox(session).purge(timedelta(0)) == 2
        session.commit()
    engine.dispose()
    with libraries.through_django(url):
        assert Inbox(django_connection).purge(timedelta(0)) == 0
    assert rows(url, "SELECT FROM webhook_inbox") == []


def test_purge_skips_a_row_locked_by_a_concurrent_request(url: str) -> None:
    with psycopg.connect(url) as conn:
        Inbox(conn).once(request())
        conn.execute("UPDATE webhook_inbox SET last_at = last_at - interval '31 days'")
    with psycopg.connect(url) as conn, psycopg.connect(url) as other:
        assert not Inbox(conn).once(request())
        assert Inbox(other).purge(timedelta(days=30)) == 0
