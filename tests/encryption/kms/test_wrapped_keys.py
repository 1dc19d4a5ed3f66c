"""All processes load the same KMS-wrapped keys, and do not need KMS afterwards."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from fencepost.encryption.kms import KmsClient, KmsKeyCache
from fencepost.errors import KeyUnavailableError
from fencepost.producer import Producer
from fencepost.publish import apublish, publish
from fencepost.store.configuration.keys import DatabaseKeyStore
from support.kms import AwsKms

PLACE = ("endpoint", "1")


class Clock:
    """Stands still until a test moves it."""

    now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def program(db_url: str, settings: Any, clock: Clock) -> Callable[..., KmsKeyCache]:
    """Return the keys of a newly started process: ``program("alias/one")``."""

    def start(*kms_keys: str, purpose: Any = "payloads", role: Any = "worker") -> KmsKeyCache:
        key_store = DatabaseKeyStore(settings(db_url), role)
        return KmsKeyCache(kms_keys, purpose, kms=KmsClient(), key_store=key_store, clock=clock)

    return start


def test_processes_that_start_concurrently_share_one_sealing_key(
    program: Callable[..., KmsKeyCache], kms: AwsKms, db: Connection[Any]
) -> None:
    roles = ["worker", "dashboard", "worker", "dashboard"]
    programs = [program("alias/one", role=role) for role in roles]
    with ThreadPoolExecutor(len(programs)) as pool:
        ids = set(pool.map(KmsKeyCache.sealing_key_id, programs))
    assert len(ids) == 1
    (id_,) = ids
    assert len({one.get_key(id_) for one in programs}) == 1
    assert db.execute("SELECT id, purpose FROM webhook_wrapped_keys").fetchall() == [
        (id_, "payloads")
    ]
    asked = kms.asked.total()
    for one in programs * 100:
        one.sealing_key_id()
        one.get_key(id_)
    assert kms.asked.total() == asked, "a cached key must not cause a KMS call"


def test_a_key_cannot_be_unwrapped_for_another_purpose(
    program: Callable[..., KmsKeyCache], db: Connection[Any]
) -> None:
    id_ = program("alias/one").sealing_key_id()
    db.execute("UPDATE webhook_wrapped_keys SET purpose = 'endpoints'")
    with pytest.raises(KeyUnavailableError, match="key in the database is invalid"):
        program("alias/one", purpose="endpoints").get_key(id_)


def test_cached_keys_keep_working_during_a_kms_outage(
    program: Callable[..., KmsKeyCache], kms: AwsKms, clock: Clock
) -> None:
    early = program("alias/one")
    id_ = early.sealing_key_id()
    kms.stop()
    clock.now += 301
    late = program("alias/one")
    with pytest.raises(KeyUnavailableError, match="AWS KMS is unavailable"):
        late.sealing_key_id()
    assert early.sealing_key_id() == id_
    assert early.load_error is None, "there was no new key to unwrap"

    kms.start()
    with pytest.raises(KeyUnavailableError):
        late.sealing_key_id()  # backs off, so that not every request waits for KMS
    clock.now += 11
    assert late.sealing_key_id() == id_
    assert late.load_error is None


def test_a_key_that_the_database_has_lost_is_put_back(
    program: Callable[..., KmsKeyCache], clock: Clock, db: Connection[Any]
) -> None:
    """A failover to a standby can lose the row of a key that is still sealing payloads."""
    sealing = program("alias/one")
    id_ = sealing.sealing_key_id()
    db.execute("DELETE FROM webhook_wrapped_keys")
    other = program("alias/one").sealing_key_id()
    clock.now += 301
    assert sealing.sealing_key_id() == id_
    assert program("alias/one").get_key(other) == sealing.get_key(other)


def test_other_processes_load_a_rotated_key_for_unsealing_and_sealing(
    program: Callable[..., KmsKeyCache], clock: Clock
) -> None:
    rotates, opens, seals = (program("alias/one") for _ in range(3))
    old = rotates.sealing_key_id()
    assert {opens.sealing_key_id(), seals.sealing_key_id()} == {old}
    new = rotates.rotate_sealing_key()
    assert new not in {old, *opens.loaded_key_ids}
    assert rotates.sealing_key_id() == new
    assert opens.get_key(new) == rotates.get_key(new)
    assert opens.get_key(old) == rotates.get_key(old)
    clock.now += 301
    assert seals.sealing_key_id() == new
    assert program("alias/one").get_key(old) == rotates.get_key(old)


def test_the_first_listed_kms_key_seals_and_every_listed_key_unwraps(
    program: Callable[..., KmsKeyCache],
) -> None:
    before = program("alias/one")
    old = before.sealing_key_id()
    between = program("alias/one", "alias/two")
    assert between.sealing_key_id() == old
    after = program("alias/two", "alias/one")
    new = after.sealing_key_id()
    assert new != old
    assert after.get_key(old) == before.get_key(old)
    assert between.get_key(new) == after.get_key(new)
    assert between.sealing_key_id() == old, "the first key in its own setting must seal"
    with pytest.raises(KeyUnavailableError, match="kms:Decrypt on it"):
        before.get_key(new)


def test_a_key_that_kms_refuses_to_open_is_not_replaced(
    program: Callable[..., KmsKeyCache], db: Connection[Any]
) -> None:
    """Sealing with a new key would hide that the first key is lost."""
    program("alias/one").sealing_key_id()
    db.execute("UPDATE webhook_wrapped_keys SET id = 'another'")
    with pytest.raises(KeyUnavailableError, match="InvalidCiphertextException"):
        program("alias/one").sealing_key_id()
    assert db.execute("SELECT id FROM webhook_wrapped_keys").fetchall() == [("another",)]


def test_a_producer_reads_its_keys_on_the_callers_connection(
    program: Callable[..., KmsKeyCache], kms: AwsKms, db_url: str, settings: Any
) -> None:
    chosen = settings(db_url, keys="aws-kms:alias/one")
    producer = Producer.of(chosen)
    with psycopg.connect(db_url) as conn:
        conn.execute("SET ROLE fencepost_producer")
        with pytest.raises(KeyUnavailableError, match="start a worker, which makes one"):
            publish(conn, "a.b", b"{}", producer=producer)
        conn.execute("SELECT 1")  # the transaction can go on

        worker = program("alias/one")
        program("alias/one", purpose="endpoints").sealing_key_id()
        key_id = worker.sealing_key_id()
        kms.asked.clear()
        producer = Producer.of(chosen)
        event = publish(conn, "a.b", b"{}", producer=producer)
        publish(conn, "a.b", b"{}", producer=producer)
        assert kms.asked == {"Decrypt": 1}, "only the payload key is unwrapped, and only once"
        conn.execute("RESET ROLE")
        sealed = conn.execute(
            "SELECT key_id, sealed FROM webhook_payloads WHERE event_id = %s", (event,)
        ).fetchone()
    assert sealed is not None
    assert sealed[0] == key_id
    ring = chosen.keyring(DatabaseKeyStore(chosen, "worker"))
    about = {"event_id": event, "content_type": "application/json", "event_type": "a.b"}
    assert ring.unseal_payload(sealed[1], **about) == b"{}"


def test_an_async_producer_publishes_with_a_kms_wrapped_key(
    program: Callable[..., KmsKeyCache], db_url: str, settings: Any
) -> None:
    program("alias/one").sealing_key_id()

    async def main() -> UUID:
        producer = Producer.of(settings(db_url, keys="aws-kms:alias/one"))
        async with await psycopg.AsyncConnection.connect(db_url) as conn:
            return await apublish(conn, "a.b", b"{}", producer=producer)

    assert asyncio.run(main())


def test_the_producer_role_cannot_read_endpoint_keys(
    program: Callable[..., KmsKeyCache], db_url: str
) -> None:
    program("alias/one", purpose="endpoints").sealing_key_id()
    with psycopg.connect(db_url) as conn:
        conn.execute("SET ROLE fencepost_producer")
        assert conn.execute("SELECT * FROM webhook_payload_keys()").fetchall() == []
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            conn.execute("SELECT * FROM webhook_wrapped_keys")
