"""A worker keeps one copy of a large payload, and only so many bytes of them."""

import selectors
import socket
import threading
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest

from fencepost.producer import Producer
from fencepost.publish import publish
from support.factories import subscribe
from support.programs import Program
from support.site import open_site
from support.waiting import eventually

SIZE = 100_000
BUDGET = 9 * SIZE + 1000


@pytest.fixture
def site(superuser_url, settings, keyring, endpoint_keyring):
    with open_site(superuser_url, settings, keyring, endpoint_keyring) as make:
        yield make


def large(n=0):
    return {"n": n, "text": "x" * (SIZE - 20)}


def test_the_deliveries_of_an_event_share_one_copy(site):
    site = site(max_bytes_in_flight=BUDGET)
    site.subscribe("big", "big", 40)
    site.publish("big", "big", large())
    site.claim_until_idle()
    assert len(site.sent) == 40
    assert len({id(request.body) for request in site.sent}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_sealed", [True, False])
@pytest.mark.parametrize("tenant", [None, "big"])
def test_large_payloads_wait_for_their_share_and_others_do_not(site, tenant, is_sealed):
    site = site(max_bytes_in_flight=BUDGET)
    for n in range(12):
        site.subscribe(f"big{n}", tenant)
        site.publish(f"big{n}", tenant, large(n), is_sealed=is_sealed)
    site.claim_until_idle()
    assert len(site.sent) == 6
    site.publish("small", "small", large())
    site.subscribe("little", tenant)
    site.publish("little", tenant)
    site.claim_until_idle()
    assert (site.count()["small"], site.count()["little"]) == (1, 1)
    site.answer()
    site.claim_until_idle()
    site.answer()
    assert site.states() == {("DELIVERED", 1): 14}


def test_a_payload_above_the_budget_goes_alone(site):
    site = site(max_bytes_in_flight=SIZE // 2)
    for n in range(2):
        site.publish("small", "small", large(n))
    for sent in (1, 2):
        site.claim_until_idle()
        assert len(site.sent) == sent
        site.answer()


@pytest.mark.parametrize("meanwhile", ["paused", "erased", "stopped"])
def test_pause_erasure_or_drain_stops_a_delivery_that_waits_for_memory(site, meanwhile):
    site = site(max_bytes_in_flight=SIZE // 2)
    for n in range(2):
        site.publish("small", "small", large(n))
    if meanwhile == "paused":
        site.db.execute("UPDATE webhook_tenants SET paused_reason = 'unpaid'")
    elif meanwhile == "erased":
        site.db.execute("DELETE FROM webhook_payloads")
    else:
        site.worker.begin_to_drain()
    site.answer()
    if meanwhile != "stopped":
        site.claim_until_idle()
        site.answer()
    assert len(site.sent) == 1
    assert site.states() == {
        ("DELIVERED", 1): 1,
        ("DLQ" if meanwhile == "erased" else "RETRIED", 0): 1,
    }


@contextmanager
def silent_receiver():
    """Yield the URL of a receiver that reads all and never answers, and the bytes it has read."""
    read, is_over = [0], threading.Event()
    with (
        socket.create_server(("127.0.0.1", 0), backlog=2000) as server,
        selectors.DefaultSelector() as ready,
    ):
        ready.register(server, selectors.EVENT_READ)

        def serve():
            while not is_over.is_set():
                for key, _ in ready.select(0.05):
                    if key.fileobj is server:
                        ready.register(server.accept()[0], selectors.EVENT_READ)
                    elif data := key.fileobj.recv(2**20):
                        read[0] += len(data)
                    else:
                        ready.unregister(key.fileobj).fileobj.close()

        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.getsockname()[1]}", read
        finally:
            is_over.set()
            thread.join()
            for key in ready.get_map().values():
                key.fileobj.close()


def megabytes(pid, name):
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.split(f"{name}:")[1].split()[0]) * 1024 / 1e6


@pytest.mark.slow
@pytest.mark.parametrize(
    ("events", "endpoints", "via", "least_sent"),
    [(1, 1000, "Python", 999), (190, 1, "Python", 60), (190, 1, "SQL", 60)],
)
def test_256_kib_to_slow_endpoints_add_at_most_50_mb(
    superuser_url, environ, keyring, endpoint_keyring, tmp_path, events, endpoints, via, least_sent
):
    payload, producer = b'"%s"' % (b"x" * (256 * 1024 - 2)), Producer(keyring=keyring)
    # Slots are rationed once a quarter of them hang, which a slow machine notices before the end.
    given = environ(superuser_url, transport="native", deadline_seconds=120, concurrency=4096)
    with (
        psycopg.connect(superuser_url, autocommit=True) as db,
        silent_receiver() as (url, read),
        Program(given, tmp_path / "log", name="w") as worker,
    ):
        with db.transaction():
            subscribe(db, endpoint_keyring, url, event_type_patterns=["first"])
            for n in range(events * endpoints):
                subscribe(db, endpoint_keyring, url, event_type_patterns=[f"e{n % events}"])
            publish(db, "first", {}, producer=producer)
        eventually(lambda: read[0])
        before = megabytes(worker.pid, "VmRSS")
        with db.transaction():
            for n in range(events):
                if via == "SQL":
                    db.execute("SELECT webhook_publish(%s, %s)", (f"e{n}", payload))
                else:
                    publish(db, f"e{n}", payload, producer=producer)
        query = "SELECT count(worker_id), sum(attempt_count) - 1 FROM webhook_deliveries"

        def is_all_sent():
            leased, sent = db.execute(query).fetchone()
            is_full = leased >= min(1000, 1 + events * endpoints) and sent >= least_sent
            return is_full and read[0] > sent * len(payload)

        eventually(is_all_sent, within=100)
        added = megabytes(worker.pid, "VmHWM") - before
        print(f"{added:.0f} MB")
        assert added <= 50
