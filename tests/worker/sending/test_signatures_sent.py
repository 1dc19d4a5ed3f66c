"""The signatures that a worker sends verify with each valid secret."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import psycopg
import pytest
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.receiver import NoMatchError, TooOldError, verify
from fencepost.store.configuration.subscriptions import revoke_old_secrets, rotate_signing_secret
from fencepost.worker.worker import Worker
from support.factories import pass_time, subscribe
from support.receiver import Answer, Received, Receiver
from support.signatures import VERIFIERS
from support.waiting import eventually
from support.workers import WorkerThread

BODIES = (b'{"b":1,  "a":1.10}\n', '"é"'.encode(), b"", bytes(range(256)))


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as connection:
        yield connection


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["standard", "stripe", "prefixed", "ed25519"])
def test_signatures_verify_throughout_two_secret_rotations(
    db: Connection[Any], db_url: str, settings: Any, endpoint_keyring: Keyring, scheme: Any
) -> None:
    sent = 0

    def send(receiver: Receiver) -> list[Received]:
        nonlocal sent
        for body in BODIES:
            db.execute("SELECT webhook_publish('invoice.paid', %s, 'text/plain')", (body,))
        sent += len(BODIES)
        return receiver.wait_for(sent)[-len(BODIES) :]

    def rotate(overlap: timedelta) -> str:
        with db.transaction():
            return rotate_signing_secret(db, endpoint_keyring, id_, overlap=overlap, actor="dana")[
                1
            ]

    with Receiver() as receiver, WorkerThread(Worker(settings(db_url))):
        id_, first = subscribe(db, endpoint_keyring, receiver.url, signature_scheme=scheme)
        with_one = send(receiver)
        second = rotate(timedelta(hours=1))
        third = rotate(timedelta(hours=1))
        with_three = send(receiver)
        with db.transaction():
            revoke_old_secrets(db, id_, actor="dana")
        with_last = send(receiver)

    for requests, good, bad in (
        (with_one, [first], [second, third]),
        (with_three, [first, second, third], []),
        (with_last, [third], [first, second]),
    ):
        assert sorted(got.body for got in requests) == sorted(BODIES)
        for got in requests:
            verify(got.body, got.headers, [first, third], scheme=scheme)  # by the clock
            for secret in good:
                VERIFIERS[scheme](got, secret)
            if bad:
                with pytest.raises(NoMatchError):
                    verify(got.body, got.headers, bad, scheme=scheme)
            with pytest.raises(TooOldError):
                verify(got.body, got.headers, good, scheme=scheme, now=got.at + 306)


@pytest.mark.slow
def test_a_retry_is_signed_with_its_own_time(db, db_url, settings, endpoint_keyring):
    with (
        Receiver(Answer(503, {"Retry-After": "600"})) as receiver,
        WorkerThread(Worker(settings(db_url))),
    ):
        subscribe(db, endpoint_keyring, receiver.url)
        db.execute("SELECT webhook_publish('invoice.paid', '{}')")
        retried = "SELECT FROM webhook_deliveries WHERE current_state = 'RETRIED'"
        eventually(lambda: db.execute(retried).rowcount)
        pass_time(db, 600)
        first, second = (int(got.header("webhook-timestamp")) for got in receiver.wait_for(2))
    assert second - first >= 600
