"""From a producer's commit to the receiver, by every library that a producer may use."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from uuid import UUID

import psycopg
import pytest

from fencepost.producer import _producer_of_this_process
from support.installation import Fencepost
from support.libraries import LIBRARIES, Library
from support.waiting import eventually


@pytest.fixture
def database_url(fencepost: Fencepost, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A database with a table of the producer's own; this process's settings point at it."""
    for name, value in fencepost.environ.items():
        monkeypatch.setenv(name, value)
    url = fencepost.environ["FENCEPOST_DATABASE_URL"]
    with psycopg.connect(url) as conn:
        conn.execute("CREATE TABLE orders (id text PRIMARY KEY)")
    _producer_of_this_process.cache_clear()
    yield url
    _producer_of_this_process.cache_clear()


@pytest.mark.quick
def test_committed_events_arrive_and_rolled_back_events_do_not(
    fencepost: Fencepost, database_url: str
) -> None:
    receiver = fencepost.start_receiver("receiver", "200")
    fencepost.run("subscription", "add", "orders", receiver.url)
    fencepost.start_worker("a")
    # Use a thread: async libraries need an event loop, and Playwright may run one in this thread.
    with ThreadPoolExecutor(max_workers=1) as pool:
        committed = {
            str(pool.submit(order, library, database_url, name).result()): name
            for name, library in LIBRARIES.items()
        }
        for name, library in LIBRARIES.items():
            given_up = pool.submit(order, library, database_url, f"{name}, given up", gives_up=True)
            assert isinstance(given_up.exception(), InterruptedError)
    eventually(lambda: len(receiver.requests) >= len(LIBRARIES))
    eventually(fencepost.is_settled)
    arrived = {got.header("webhook-id"): got.body.decode() for got in receiver.requests}
    assert arrived == {id_: f'{{"order":"{name}"}}' for id_, name in committed.items()}
    assert len(receiver.requests) == len(LIBRARIES)
    orders = fencepost.rows("SELECT id FROM orders ORDER BY id")
    assert [name for (name,) in orders] == sorted(LIBRARIES)
    states = fencepost.rows("SELECT current_state, count(*) FROM webhook_deliveries GROUP BY 1")
    assert states == [("DELIVERED", len(LIBRARIES))]


def order(library: Library, url: str, name: str, *, gives_up: bool = False) -> UUID:
    """Insert an order and publish its event, in one transaction."""
    with library(url) as transaction:
        transaction.execute(f"INSERT INTO orders VALUES ('{name}')")
        event_id = transaction.publish("order.placed", f'{{"order":"{name}"}}'.encode())
        if gives_up:
            raise InterruptedError
    return event_id
