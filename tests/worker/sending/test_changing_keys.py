"""Keys go missing and are replaced, and secrets change, while deliveries wait: none is lost."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.receiver import Custom, verify
from fencepost.store.configuration.rewrapping import REWRAPPABLE_DATA_KINDS, rewrap_in_batches
from fencepost.store.configuration.subscriptions import revoke_old_secrets, rotate_signing_secret
from fencepost.store.sending.settlements import read_missing_encryption_keys
from fencepost.subscriptions.signing import SIGNATURE_SCHEMES
from fencepost.worker.worker import Worker
from support.factories import pass_time, subscribe, trail
from support.receiver import Receiver, in_turn
from support.signatures import REFUSALS, VERIFIERS
from support.waiting import eventually
from support.workers import WorkerThread

pytestmark = pytest.mark.slow

OLD, NEW = Keyring.generate_key_setting(), Keyring.generate_key_setting()
OLD_ENDPOINT, NEW_ENDPOINT = Keyring.generate_key_setting(), Keyring.generate_key_setting()
FIRST = {"keys": OLD, "endpoint_keys": OLD_ENDPOINT}
LAST = {"keys": NEW, "endpoint_keys": NEW_ENDPOINT}
BOTH = {name: f"{LAST[name]},{FIRST[name]}" for name in FIRST}


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as connection:
        yield connection


def publish(db: Connection[Any], keys: str) -> None:
    """Publish an event, sealed by a producer with these keys."""
    row = db.execute("SELECT fencepost_uuid7(fencepost_now())").fetchone()
    assert row is not None
    key_id, sealed = Keyring.parse(keys).seal_payload(
        b"{}", event_id=row[0], content_type="text/plain", event_type="a.b"
    )
    db.execute(
        "SELECT webhook_publish_sealed(%s, 'a.b', 'text/plain', NULL, 2, %s, %s, NULL, 'n')",
        (row[0], key_id, sealed),
    )


def delivery(db: Connection[Any]) -> tuple[UUID, str, int] | None:
    """Return the id, state and attempt count of the only delivery."""
    found = db.execute("SELECT id, current_state, attempt_count FROM webhook_deliveries")
    return found.fetchone()


@pytest.mark.parametrize("missing", ["keys", "endpoint_keys"])
def test_without_its_key_a_delivery_waits_and_uses_no_attempt(
    db: Connection[Any], db_url: str, settings: Any, missing: str
) -> None:
    with Receiver() as receiver:
        subscribe(db, Keyring.parse(OLD_ENDPOINT), receiver.url)
        publish(db, OLD)
        lacking = FIRST | {missing: LAST[missing]}
        with WorkerThread(Worker(settings(db_url, **lacking))):
            eventually(lambda: (delivery(db) or ("", "", 0))[1] == "RETRIED")
        found = delivery(db)
        assert found is not None
        assert found[2] == 0
        assert trail(db, found[0]) == ["RECEIVED", "ENCRYPTED", "LEASED", "RELEASED", "RETRIED"]
        assert receiver.requests == []
        (waiting,) = read_missing_encryption_keys(db)
        assert waiting.count == 1
        assert FIRST[missing].partition(":")[0] in waiting.why

        db.execute("UPDATE webhook_deliveries SET next_attempt_at = fencepost_now()")
        with WorkerThread(Worker(settings(db_url, **lacking | {missing: BOTH[missing]}))):
            receiver.wait_for(1)
            eventually(lambda: (delivery(db) or ("", "", 0))[1:] == ("DELIVERED", 1))
        assert read_missing_encryption_keys(db) == []


def test_retry_is_sent_with_only_the_new_keys_after_a_rewrap(
    db: Connection[Any], db_url: str, settings: Any
) -> None:
    rings = {f"FENCEPOST_{name.upper()}": Keyring.parse(text) for name, text in BOTH.items()}
    with Receiver(in_turn(503, 200)) as receiver:
        _, secret = subscribe(
            db,
            Keyring.parse(OLD_ENDPOINT),
            receiver.url,
            backoff_base_seconds=600,
            backoff_cap_seconds=600,
        )
        publish(db, OLD)
        with WorkerThread(Worker(settings(db_url, **BOTH))):
            receiver.wait_for(1)
            eventually(lambda: (delivery(db) or ("", "", 0))[1] == "RETRIED")
            done = {
                kind.name: sum(
                    batch.done for batch in rewrap_in_batches(db, rings[kind.setting], kind)
                )
                for kind in REWRAPPABLE_DATA_KINDS
            }
        assert (done["payloads"], done["endpoint URLs"], done["signing secrets"]) == (1, 1, 1)
        db.execute("UPDATE webhook_deliveries SET next_attempt_at = fencepost_now()")
        with WorkerThread(Worker(settings(db_url, **LAST))):
            _, retried = receiver.wait_for(2)
            verify(retried.body, retried.headers, secret)
            eventually(lambda: (delivery(db) or ("", "", 0))[1:] == ("DELIVERED", 2))


@pytest.mark.parametrize("scheme", SIGNATURE_SCHEMES)
@pytest.mark.parametrize("meanwhile", ["nothing", "revoked", "overlap over"])
def test_retry_is_signed_with_the_secrets_valid_when_it_is_sent(
    db: Connection[Any], db_url: str, settings: Any, scheme: Any, meanwhile: str
) -> None:
    """In the overlap all secrets sign (the oldest, if only one fits); afterwards the newest."""
    ring = Keyring.parse(OLD_ENDPOINT)
    named = Custom("X-Sign") if scheme == "custom" else scheme
    verify_as_receivers = VERIFIERS.get(scheme) or (
        lambda request, secret: verify(request.body, request.headers, secret, scheme=named)
    )
    with Receiver(in_turn(503, 200)) as receiver, WorkerThread(Worker(settings(db_url, **FIRST))):
        id_, first = subscribe(
            db, ring, receiver.url, signature_scheme=scheme,
            signature_header="X-Sign" if scheme == "custom" else None,
            backoff_base_seconds=600, backoff_cap_seconds=600,
        )  # fmt: skip
        publish(db, OLD)
        receiver.wait_for(1)
        eventually(lambda: (delivery(db) or ("", "", 0))[1] == "RETRIED")
        secrets = [first]
        for _ in range(2):
            with db.transaction():
                secrets.append(
                    rotate_signing_secret(
                        db, ring, id_, overlap=timedelta(seconds=200), actor="dana"
                    )[1]
                )
        if meanwhile == "revoked":
            with db.transaction():
                assert revoke_old_secrets(db, id_, actor="dana") == 2
        elif meanwhile == "overlap over":
            pass_time(db, 201)  # within what receivers tolerate
        db.execute("UPDATE webhook_deliveries SET next_attempt_at = fencepost_now()")
        before, retried = receiver.wait_for(2)

    verify_as_receivers(before, first)
    in_overlap = secrets[:1] if scheme in {"github", "shopify", "custom"} else secrets
    for secret in secrets:
        if secret in (in_overlap if meanwhile == "nothing" else secrets[2:]):
            verify_as_receivers(retried, secret)
        else:
            with pytest.raises(REFUSALS):
                verify_as_receivers(retried, secret)
