"""A whole worker, in this process, from a producer's commit to the receiver and back."""

import hashlib
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Self
from uuid import UUID

import psycopg
import pytest
import standardwebhooks
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.errors import KeyUnavailableError, SchemaError
from fencepost.events import matches_idempotency_fingerprint
from fencepost.producer import NewEvent, Producer
from fencepost.publish import publish_event_batch
from fencepost.store.sending.leases import reclaim_expired_leases
from fencepost.worker.worker import Worker
from support.factories import subscribe, trail
from support.receiver import Answer, Receiver, in_turn
from support.transports import OK, Peer, PeerServer
from support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as connection:
        yield connection


class Running:
    """Runs a worker in a thread, and stops and joins it on exit."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self.stop = threading.Event()
        self.status: int | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)

    def _run(self) -> None:
        self.status = self.worker.run(self.stop)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop.set()
        self._thread.join(60)
        assert not self._thread.is_alive()


@pytest.fixture
def run(db_url: str, settings: Any) -> Any:
    def start(**chosen: object) -> Running:
        return Running(Worker(settings(db_url, **chosen)))

    return start


both_transports = pytest.mark.parametrize("transport", ["requests", "native"])


def publish(
    db: Connection[Any],
    body: bytes = b'{"n": 1}',
    kind: str = "invoice.paid",
    content_type: str = "application/json",
) -> UUID:
    row = db.execute("SELECT webhook_publish(%s, %s, %s)", (kind, body, content_type)).fetchone()
    assert row is not None
    return UUID(str(row[0]))


def delivery_of(db: Connection[Any], event_id: UUID) -> tuple[UUID, str, int] | None:
    return db.execute(
        "SELECT id, current_state, attempt_count FROM webhook_deliveries WHERE event_id = %s",
        (event_id,),
    ).fetchone()


def settled(db: Connection[Any], event_id: UUID, state: str) -> tuple[UUID, str, int]:
    """Wait until the event's only delivery is in ``state``."""

    def found() -> tuple[UUID, str, int] | None:
        row = delivery_of(db, event_id)
        return row if row is not None and row[1] == state else None

    row = eventually(found)
    assert row is not None
    return row


@both_transports
def test_event_is_delivered_signed_and_recorded_in_the_trail(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring, transport: str
) -> None:
    with Receiver() as receiver, run(transport=transport):
        _, secret = subscribe(
            db, endpoint_keyring, receiver.url + "/hook", headers={"X-Team": "billing"}
        )
        event_id = publish(db, b'{"b":1,  "a":1.10}\n')
        id_, _, attempts = settled(db, event_id, "DELIVERED")
    (got,) = receiver.requests
    assert attempts == 1
    assert (got.method, got.target) == ("POST", "/hook")
    assert got.body == b'{"b":1,  "a":1.10}\n'
    assert got.header("webhook-id") == str(event_id)
    assert got.header("content-type") == "application/json"
    assert got.header("user-agent").startswith("Fencepost/")
    assert got.header("fencepost-delivery") == str(id_)
    assert got.header("fencepost-attempt") == got.header("fencepost-token") == "1"
    assert got.header("fencepost-event-type") == "invoice.paid"
    assert got.header("x-team") == "billing"
    standardwebhooks.Webhook(secret).verify(got.body, dict(got.headers))
    assert trail(db, id_) == ["RECEIVED", "ENCRYPTED", "LEASED", "ATTEMPTED", "DELIVERED"]
    assert db.execute("SELECT count(*) FROM webhook_tenant_outbox").fetchone() == (0,)


def test_heartbeat_reports_attempt_rate_and_p95_latency(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring
) -> None:
    with Receiver() as receiver, run(lease_seconds=1):
        subscribe(db, endpoint_keyring, receiver.url)
        settled(db, publish(db), "DELIVERED")

        def told() -> tuple[float, float] | None:
            return db.execute(
                "SELECT attempts_per_minute, p95_ms FROM webhook_workers WHERE p95_ms IS NOT NULL"
            ).fetchone()

        found = eventually(told)
    assert found is not None
    # One attempt, in less than a minute, with an immediate response.
    assert found[0] > 1
    assert 0 <= found[1] < 10_000


def test_a_roll_back_publishes_nothing(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring
) -> None:
    with Receiver() as receiver, run():
        subscribe(db, endpoint_keyring, receiver.url)
        with db.transaction(force_rollback=True):
            ghost = publish(db)
        event_id = publish(db)
        settled(db, event_id, "DELIVERED")
        assert delivery_of(db, ghost) is None
    assert [got.header("webhook-id") for got in receiver.requests] == [str(event_id)]


@both_transports
def test_delivery_is_retried_after_503s_until_it_succeeds(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring, transport: str
) -> None:
    with Receiver(in_turn(503, 503, 200)) as receiver, run(transport=transport):
        subscribe(db, endpoint_keyring, receiver.url)
        id_, _, attempts = settled(db, publish(db), "DELIVERED")
    assert attempts == len(receiver.requests) == 3
    assert len({got.header("webhook-id") for got in receiver.requests}) == 1
    assert [got.header("fencepost-attempt") for got in receiver.requests] == ["1", "2", "3"]
    assert trail(db, id_) == [
        *("RECEIVED", "ENCRYPTED"),
        *(("LEASED", "ATTEMPTED", "FAILED", "RETRIED") * 2),
        *("LEASED", "ATTEMPTED", "DELIVERED"),
    ]


def test_delivery_is_dead_lettered_after_exactly_max_attempts(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring
) -> None:
    with Receiver(500) as receiver, run():
        subscribe(db, endpoint_keyring, receiver.url, max_attempts=3)
        id_, _, attempts = settled(db, publish(db), "DLQ")
    assert attempts == len(receiver.requests) == 3
    assert trail(db, id_)[-2:] == ["FAILED", "DLQ"]


@pytest.mark.bad_input(109, 110)
def test_422_dead_letters_the_delivery_and_410_pauses_the_subscription(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring
) -> None:
    with Receiver(422) as well, Receiver(410) as gone, run():
        subscribe(db, endpoint_keyring, well.url)
        settled(db, publish(db), "DLQ")
        sub, _ = subscribe(
            db, endpoint_keyring, gone.url, event_types=["x"], event_type_patterns=["x"]
        )
        publish(db, kind="x")
        eventually(
            lambda: db.execute(
                "SELECT 1 FROM webhook_subscriptions WHERE id = %s AND state = 'paused'", (sub,)
            ).fetchone()
        )
    assert len(gone.requests) == 1


def test_retry_after_is_the_minimum_delay(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring
) -> None:
    with Receiver(Answer(503, {"Retry-After": "120"})) as receiver, run():
        subscribe(db, endpoint_keyring, receiver.url)
        id_, _, _ = settled(db, publish(db), "RETRIED")
    row = db.execute(
        "SELECT (detail ->> 'delay_ms')::int, detail ->> 'reason' FROM webhook_delivery_attempts"
        " WHERE delivery_id = %s AND state = 'RETRIED'",
        (id_,),
    ).fetchone()
    assert row == (120_000, "retry_after")


def test_event_is_delivered_to_every_matching_subscription(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring
) -> None:
    with Receiver() as receiver, run():
        for name, pattern in (("all", "%"), ("invoices", "invoice.%"), ("orders", "order.%")):
            subscribe(db, endpoint_keyring, f"{receiver.url}/{name}", event_type_patterns=[pattern])
        event_id = publish(db)
        receiver.wait_for(2)
        eventually(
            lambda: (
                db.execute(
                    "SELECT count(*) = 2 AND bool_and(current_state = 'DELIVERED')"
                    " FROM webhook_deliveries WHERE event_id = %s",
                    (event_id,),
                ).fetchone()
                == (True,)
            )
        )
    assert sorted(got.target for got in receiver.requests) == ["/all", "/invoices"]


@pytest.mark.parametrize("corruption", ["flip", "cut", "move"])
def test_corrupted_ciphertext_is_dead_lettered_without_a_request(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring, corruption: str
) -> None:
    with Receiver() as receiver:
        sub, _ = subscribe(db, endpoint_keyring, receiver.url, state="paused", paused_reason="x")
        with run():
            first, second = publish(db), publish(db)
            eventually(
                lambda: (
                    db.execute(  # an alert that it is paused is an event as well
                        "SELECT count(*) FROM webhook_payloads WHERE event_id = ANY (%s)",
                        ([first, second],),
                    ).fetchone()
                    == (2,)
                )
            )
            statement = {
                "flip": "UPDATE webhook_payloads SET sealed = set_byte(sealed, length(sealed) - 1,"
                " get_byte(sealed, length(sealed) - 1) # 1) WHERE event_id = %(first)s",
                "cut": "UPDATE webhook_payloads SET sealed = substring(sealed FROM 1 FOR"
                " length(sealed) - 1) WHERE event_id = %(first)s",
                "move": "UPDATE webhook_payloads p SET sealed = o.sealed FROM webhook_payloads o"
                " WHERE p.event_id = %(first)s AND o.event_id = %(second)s",
            }[corruption]
            db.execute(statement, {"first": first, "second": second})
            db.execute(
                "UPDATE webhook_subscriptions SET state = 'active', paused_reason = NULL"
                " WHERE id = %s",
                (sub,),
            )
            id_, _, attempts = settled(db, first, "DLQ")
            settled(db, second, "DELIVERED")
    assert attempts == 0
    assert [got.header("webhook-id") for got in receiver.requests] == [str(second)]
    row = db.execute(
        "SELECT dead_reason, last_error FROM webhook_deliveries WHERE id = %s", (id_,)
    ).fetchone()
    assert row == ("payload_undecryptable", "payload_undecryptable")
    assert trail(db, id_)[-3:] == ["LEASED", "FAILED", "DLQ"]


@pytest.mark.parametrize("key_id", ["key1", None])
def test_delivery_is_released_without_its_key_and_sent_once_it_is_back(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring, key_id: str | None
) -> None:
    ours, other = (
        made if key_id is None else f"{key_id}:{made.partition(':')[2]}"
        for made in (Keyring.generate_key_setting(), Keyring.generate_key_setting())
    )
    with Receiver() as receiver:
        subscribe(db, endpoint_keyring, receiver.url)
        with run(keys=other):
            event_id = publish(db)
            id_, _, _ = settled(db, event_id, "DELIVERED")
        lost = publish_sealed_with(db, other)
        with run(keys=ours):
            id_, _, attempts = settled(db, lost, "RETRIED")
            assert attempts == 0
            assert trail(db, id_)[-2:] == ["RELEASED", "RETRIED"]
            producer = Producer(Keyring.parse(other))
            with db.transaction(), pytest.raises(KeyUnavailableError):
                publish_event_batch(db, [NewEvent("a.b", b"{}")], producer=producer)
        db.execute("UPDATE webhook_deliveries SET next_attempt_at = now() WHERE id = %s", (id_,))
        with run(keys=f"{ours},{other}"):
            settled(db, lost, "DELIVERED")
    assert len(receiver.requests) == 2


def publish_sealed_with(db: Connection[Any], keys: str) -> UUID:
    """Publish an event that is sealed with the given keys."""
    event_id = UUID(
        str(db.execute("SELECT fencepost_uuid7(fencepost_now())").fetchone()[0])  # type: ignore[index]
    )
    key_id, sealed = Keyring.parse(keys).seal_payload(
        b"{}", event_id=event_id, content_type="application/json", event_type="invoice.paid"
    )
    db.execute(
        "SELECT webhook_publish_sealed(%s, 'invoice.paid', 'application/json', NULL, 2, %s, %s,"
        " NULL, 'here')",
        (event_id, key_id, sealed),
    )
    return event_id


def test_removing_a_subscription_dead_letters_its_waiting_deliveries(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring
) -> None:
    with Receiver() as receiver, run():
        sub, _ = subscribe(db, endpoint_keyring, receiver.url, state="paused", paused_reason="x")
        event_id = publish(db)
        settled(db, event_id, "ENCRYPTED")
        db.execute("UPDATE webhook_subscriptions SET removed_at = now() WHERE id = %s", (sub,))
        id_, _, _ = settled(db, event_id, "DLQ")
    assert receiver.requests == []
    row = db.execute("SELECT dead_reason FROM webhook_deliveries WHERE id = %s", (id_,)).fetchone()
    assert row == ("subscription_removed",)


def test_the_preset_of_a_subscription_decides_what_is_retried(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring
) -> None:
    with Receiver(422) as receiver, run():
        subscribe(
            db, endpoint_keyring, receiver.url, retry_preset="standard-webhooks", max_attempts=10
        )
        settled(db, publish(db), "RETRIED")


@pytest.mark.bad_input(64, 66)
@pytest.mark.parametrize(
    ("url", "headers", "reason"),
    [
        ("ftp://127.0.0.1:{port}/", None, "invalid_url"),
        (None, {"Host": "127.0.0.1"}, "invalid_header"),
        (None, {"X-Name": "a\r\nX-Evil: 1"}, "invalid_header"),
    ],
)
def test_invalid_stored_url_or_header_is_rejected_before_sending(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring,
    url: str | None, headers: dict[str, str] | None, reason: str,
) -> None:  # fmt: skip
    with Receiver() as receiver, run():
        chosen = (url or receiver.url).format(port=receiver.port)
        subscribe(db, endpoint_keyring, chosen, headers=headers)
        id_, _, attempts = settled(db, publish(db), "DLQ")
    assert (attempts, receiver.connections) == (0, 0)
    row = db.execute("SELECT dead_reason FROM webhook_deliveries WHERE id = %s", (id_,)).fetchone()
    assert row == (reason,)


def test_stored_url_that_the_settings_forbid_waits_without_a_request(db, run, endpoint_keyring):
    with Receiver(address="127.0.0.2") as forbidden, run(allow_networks="127.0.0.1"):
        subscribe(db, endpoint_keyring, forbidden.url)
        _, _, attempts = settled(db, publish(db), "RETRIED")
    assert (attempts, forbidden.connections) == (0, 0)


@both_transports
def test_drain_finishes_requests_in_flight_and_starts_no_more(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring, transport: str
) -> None:
    with Receiver(Answer(hold=True)) as receiver:
        subscribe(db, endpoint_keyring, receiver.url)
        with run(transport=transport) as running:
            event_id = publish(db)
            receiver.wait_for(1)
            running.stop.set()
            eventually(lambda: "claim" not in {thread.name for thread in threading.enumerate()})
            late = publish(db)
            receiver.release()
            settled(db, event_id, "DELIVERED")
        assert running.status == 0
    assert len(receiver.requests) == 1
    assert delivery_of(db, late) is None or delivery_of(db, late)[1] in ("ENCRYPTED", "RETRIED")  # type: ignore[index]


def test_worker_that_a_later_migration_shuts_out_drains_and_says_to_upgrade(
    db, db_url, settings, endpoint_keyring
):
    stop = threading.Event()
    worker = Worker(settings(db_url, lease_seconds=3))
    with Receiver(Answer(hold=True)) as receiver, ThreadPoolExecutor(1) as thread:
        subscribe(db, endpoint_keyring, receiver.url)
        running = thread.submit(worker.run, stop)
        try:
            event_id = publish(db)
            receiver.wait_for(1)
            db.execute(
                "UPDATE fencepost_schema_version SET version_num = '9999', serves_from = '9999'"
            )
            state = "SELECT state FROM webhook_workers"
            eventually(lambda: db.execute(state).fetchone() == ("draining",))
            eventually(lambda: "fanout" not in {thread.name for thread in threading.enumerate()})
            late = publish(db)
            receiver.release()
            with pytest.raises(SchemaError, match="upgrade Fencepost"):
                running.result(60)
        finally:
            stop.set()
    assert delivery_of(db, event_id)[1:] == ("DELIVERED", 1)
    assert (delivery_of(db, late), len(receiver.requests)) == (None, 1)
    assert db.execute(state).fetchone() == ("stopped",)


@both_transports
def test_a_request_is_cut_off_when_its_lease_is_lost(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring, transport: str
) -> None:
    """Another worker may be sending the delivery by now, and the receiver would act on both."""
    hung_up: list[int] = []

    def play(peer: Peer) -> None:
        while peer.read_request():
            if peer.number > 1:
                peer.send(OK)
        hung_up.append(peer.number)

    with PeerServer(play) as server, run(transport=transport, lease_seconds=1, deadline_seconds=60):
        subscribe(db, endpoint_keyring, server.url)
        event_id = publish(db)
        eventually(lambda: server.requests)
        with db.transaction():
            db.execute("UPDATE webhook_deliveries SET lease_expires_at = fencepost_now()")
            assert reclaim_expired_leases(db, worker_id="another")
        eventually(lambda: hung_up == [1])
        settled(db, event_id, "DELIVERED")
    told = db.execute("SELECT fencing_token, would_write FROM webhook_fenced_writes").fetchall()
    assert told == [(1, "heartbeat")]


@both_transports
def test_stored_responses_are_encrypted(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring, transport: str
) -> None:
    body = b"why not \x00\xff" + bytes(range(256)) * 40
    with Receiver(Answer(500, {"X-Why": "nul"}, body)) as receiver, run(transport=transport):
        subscribe(db, endpoint_keyring, receiver.url, max_attempts=1)
        id_, _, _ = settled(db, publish(db), "DLQ")
    row = db.execute(
        "SELECT attempt, sealed FROM webhook_responses WHERE delivery_id = %s", (id_,)
    ).fetchone()
    assert row is not None
    assert b"why not" not in row[1]
    opened = endpoint_keyring.unseal_with_context(
        row[1], context=("response", str(id_), str(row[0]))
    )
    assert b'"status": 500' in opened


@pytest.mark.bad_input(19)
@both_transports
def test_bytes_arrive_as_they_were_published(
    db: Connection[Any], run: Any, endpoint_keyring: Keyring, transport: str
) -> None:
    bodies = [
        b'{"b":1,  "a":1.10}\n', b'{"e":"\\u00e9 \xc3\xa9 \\/"}', b"9007199254740993",
        b'{"a":1,"a":2}', b"[]",
    ]  # fmt: skip
    types = dict.fromkeys(bodies, "application/json")
    types |= dict.fromkeys([bytes(range(256)), b""], "application/octet-stream")
    with Receiver() as receiver, run(transport=transport):
        subscribe(db, endpoint_keyring, receiver.url)
        events = {
            str(publish(db, body, content_type=type_)): hashlib.sha256(body).hexdigest()
            for body, type_ in types.items()
        }
        receiver.wait_for(len(types))
    assert {
        got.header("webhook-id"): hashlib.sha256(got.body).hexdigest() for got in receiver.requests
    } == events


def test_event_published_by_sql_gets_an_idempotency_fingerprint(
    db: Connection[Any], run: Any, keyring: Keyring
) -> None:
    with run():
        db.execute("SELECT webhook_publish('a.b', '{}', 'application/json', 'key-1')")
        row = eventually(
            lambda: db.execute(
                "SELECT mac FROM webhook_idempotency_keys WHERE mac IS NOT NULL"
            ).fetchone()
        )
    assert row is not None
    event = {"event_type": "a.b", "content_type": "application/json"}
    assert matches_idempotency_fingerprint(keyring, row[0], payload=b"{}", **event)
    assert not matches_idempotency_fingerprint(keyring, row[0], payload=b"[]", **event)
