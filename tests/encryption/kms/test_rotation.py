"""Rotating KMS-wrapped keys, and switching between them and local keys."""

import json
from collections.abc import Callable
from typing import Any
from uuid import uuid4

import pytest
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.store.configuration.keys import DatabaseKeyStore
from fencepost.store.configuration.rewrapping import REWRAPPABLE_DATA_KINDS, rewrap_in_batches
from fencepost.store.history.deliveries import search_exact_or_prefix
from fencepost.store.history.events import index_refs_for_search, read_decrypted_refs
from support.commands import Commands
from support.factories import subscribe
from support.kms import AwsKms

ONE: dict[str, Any] = {"keys": "aws-kms:alias/one", "endpoint_keys": "aws-kms:alias/one"}
TWO = {"keys": "aws-kms:alias/two", "endpoint_keys": "aws-kms:alias/two"}
LOCAL, OTHER_LOCAL = (
    {"keys": Keyring.generate_key_setting(), "endpoint_keys": Keyring.generate_key_setting()}
    for _ in range(2)
)
BODY = b'{"a":1}'
URL = "http://127.0.0.1/hook"

Open = Callable[[dict[str, str]], tuple[Keyring, Keyring]]


@pytest.fixture
def fencepost(environ: Any, db_url: str) -> Commands:
    return Commands(environ, db_url)


@pytest.fixture
def start(settings: Any, db_url: str) -> Open:
    """Return both keyrings of a process started with these settings."""

    def make(keys: dict[str, str]) -> tuple[Keyring, Keyring]:
        chosen = settings(db_url, **keys)
        key_store = DatabaseKeyStore(chosen, "worker")
        return chosen.keyring(key_store), chosen.endpoint_keyring(key_store)

    return make


def store_payloads(db: Connection[Any], ring: Keyring, count: int) -> None:
    for event in (uuid4() for _ in range(count)):
        sealed = ring.seal_payload(BODY, event_id=event, content_type="a/b", event_type="a.b")
        db.execute("INSERT INTO webhook_payloads VALUES (%s, %s, %s)", (event, *sealed))


def open_payloads(db: Connection[Any], ring: Keyring) -> set[str]:
    """Open every payload and return the ids of the keys that wrap them."""
    rows = db.execute("SELECT event_id, sealed, key_id FROM webhook_payloads").fetchall()
    for event, sealed, _ in rows:
        about: dict[str, Any] = {"event_id": event, "content_type": "a/b", "event_type": "a.b"}
        assert ring.unseal_payload(sealed, **about) == BODY
    return {row[2] for row in rows}


def rotate(fencepost: Commands, keys: dict[str, Any]) -> dict[str, int]:
    printed = fencepost.run_quietly("keys", "rotate", "--json", **keys).stdout
    done: dict[str, int] = json.loads(printed)["wrapped_anew"]
    return done


def test_each_rotation_rewraps_all_payloads_with_a_new_key(
    fencepost: Commands, db: Connection[Any], start: Open
) -> None:
    running, _ = start(ONE)
    store_payloads(db, running, 3)
    seen = open_payloads(db, running)
    present = seen
    for _ in range(2):
        assert rotate(fencepost, ONE)["payloads"] == 3
        present = open_payloads(db, running)  # a running process loads the new key
        assert len(present) == 1
        assert not present & seen
        seen |= present
    store_payloads(db, running, 1)
    assert open_payloads(db, start(ONE)[0]) == present


def test_an_interrupted_rotation_resumes_without_making_another_key(
    fencepost: Commands, db: Connection[Any], start: Open
) -> None:
    ring, _ = start(ONE)
    store_payloads(db, ring, 5)
    (old,) = open_payloads(db, ring)
    assert ring.wrapped is not None
    new = ring.wrapped.rotate_sealing_key()
    assert (
        next(rewrap_in_batches(db, ring, REWRAPPABLE_DATA_KINDS[0], batch=2)).done == 2
    )  # the rotation is interrupted after one batch
    assert open_payloads(db, start(ONE)[0]) == {old, new}
    assert rotate(fencepost, ONE)["payloads"] == 3
    assert open_payloads(db, start(ONE)[0]) == {new}


def test_rotation_switches_from_local_keys_to_kms_and_back(
    fencepost: Commands, db: Connection[Any], start: Open
) -> None:
    store_payloads(db, start(LOCAL)[0], 2)
    id_, _ = subscribe(db, start(LOCAL)[1], URL)
    for before, after in ((LOCAL, ONE), (ONE, TWO), (TWO, OTHER_LOCAL)):
        both = {name: f"{after[name]},{before[name]}" for name in after}
        done = rotate(fencepost, both)
        assert (done["payloads"], done["endpoint URLs"], done["signing secrets"]) == (2, 1, 1)
        keyring, endpoint_keyring = start(after)  # without the old key
        assert open_payloads(db, keyring) == {keyring.sealing_key_id}
        row = db.execute("SELECT endpoint_sealed FROM webhook_subscriptions").fetchone()
        assert row is not None
        assert (
            endpoint_keyring.unseal_with_context(row[0], context=("endpoint", str(id_))).decode()
            == URL
        )


def test_keys_list_shows_a_key_as_missing_when_kms_denies_access(
    fencepost: Commands, db: Connection[Any], start: Open, kms: AwsKms
) -> None:
    ring, endpoint_ring = start(ONE)
    store_payloads(db, ring, 1)
    assert endpoint_ring.can_seal

    def listed() -> tuple[list[tuple[str, dict[str, int]]], str]:
        told = fencepost.run_quietly("keys", "list", "--json", **ONE)
        lines = [
            line for line in json.loads(told.stdout)["data"] if line["key"] == ring.sealing_key_id
        ]
        return [(line["role"], line["wraps"]) for line in lines], told.stderr

    assert listed() == ([("seals", {"payloads": 1})], "")
    kms.fault = "AccessDeniedException"
    lines, said = listed()
    assert lines == [("missing", {"payloads": 1})]
    assert "FENCEPOST_KEYS: " in said
    assert "allow this process's role kms:Decrypt on it" in said


@pytest.mark.parametrize(("old", "new"), [(LOCAL, OTHER_LOCAL), (LOCAL, ONE), (ONE, TWO)])
def test_references_are_found_after_the_old_key_is_retired(fencepost, db, start, old, new):
    ((event,),) = db.execute("""SELECT webhook_publish('a.b', '{}', refs => '{"order": "4711"}')""")
    db.execute("DELETE FROM webhook_tenant_outbox")  # so that only its hashes find it
    index_refs_for_search(db, start(old)[0], [event])
    both = {name: f"{new[name]},{old[name]}" for name in new}
    done = json.loads(fencepost.run("keys", "rotate", "--json", **both).stdout)["wrapped_anew"]
    assert (done["references"], done["reference hash keys"]) == (1, 1)
    ring, _ = start(new)
    assert read_decrypted_refs(db, ring, event) == {"order": "4711"}
    assert [hit.id for hit in search_exact_or_prefix(db, "order:4711", keyring=ring).hits] == [
        str(event)
    ]
