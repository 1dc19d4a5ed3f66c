"""``fencepost keys``: listing, generating and rotating encryption keys."""

import json
import re
from collections.abc import Iterator
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.errors import KeyUnavailableError
from fencepost.store.access import idempotency
from fencepost.store.configuration.rewrapping import (
    REWRAPPABLE_DATA_KINDS,
    count_rows_by_key,
    rewrap_in_batches,
)
from support.commands import Commands
from support.factories import refuse, report_worker, subscribe

OLD, NEW = Keyring.generate_key_setting(), Keyring.generate_key_setting()
OLD_ENDPOINT, NEW_ENDPOINT = Keyring.generate_key_setting(), Keyring.generate_key_setting()
BOTH: dict[str, Any] = {"keys": f"{NEW},{OLD}", "endpoint_keys": f"{NEW_ENDPOINT},{OLD_ENDPOINT}"}
PAYLOADS = REWRAPPABLE_DATA_KINDS[0]
BODY = b"b" * 5000


@pytest.fixture
def owner(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


def store_payload(conn: Connection[Any], body: bytes = BODY) -> UUID:
    """Insert a payload that the old key seals."""
    event_id = uuid4()
    key_id, sealed = Keyring.parse(OLD).seal_payload(
        body, event_id=event_id, content_type="text/plain", event_type="a.b"
    )
    conn.execute("INSERT INTO webhook_payloads VALUES (%s, %s, %s)", (event_id, key_id, sealed))
    return event_id


def open_payload(conn: Connection[Any], keys: str, event_id: UUID) -> bytes:
    """Decrypt a stored payload with only these keys."""
    row = conn.execute(
        "SELECT key_id, sealed FROM webhook_payloads WHERE event_id = %s", (event_id,)
    ).fetchone()
    assert row is not None
    ring = Keyring.parse(keys)
    body = ring.unseal_payload(
        row[1], event_id=event_id, content_type="text/plain", event_type="a.b"
    )
    assert row[0] == ring.key_ids[0], "the column names the key that wraps"
    return body


def store_response(conn: Connection[Any], attempt: int) -> UUID:
    """Insert a kept response that the old key seals."""
    delivery_id = uuid4()
    sealed = Keyring.parse(OLD_ENDPOINT).seal_with_context(
        b"{}", context=("response", str(delivery_id), str(attempt))
    )
    conn.execute(
        "INSERT INTO webhook_responses VALUES (%s, %s, %s)", (delivery_id, attempt, sealed)
    )
    return delivery_id


def test_after_rotation_all_data_decrypts_with_only_the_new_keys(
    fencepost: Commands, owner: Connection[Any]
) -> None:
    old, new = Keyring.parse(OLD_ENDPOINT), Keyring.parse(NEW_ENDPOINT)
    id_, secret = subscribe(owner, old, "http://127.0.0.1/x", headers={"X-A": "b"})
    delivery_id = store_response(owner, 3)
    events = {store_payload(owner, body): body for body in (b"", b"x", BODY)}

    printed = json.loads(fencepost.run_quietly("keys", "rotate", "--json", **BOTH).stdout)

    assert printed["wrapped_anew"] == {
        "payloads": 3,
        "endpoint URLs": 1,
        "headers": 1,
        "signing secrets": 1,
        "responses": 1,
    }
    for event_id, body in events.items():
        assert open_payload(owner, NEW, event_id) == body
    row = owner.execute(
        "SELECT s.endpoint_sealed, s.headers_sealed, k.id, k.sealed, r.sealed, s.config_version"
        "  FROM webhook_subscriptions s, webhook_signing_secrets k, webhook_responses r"
    ).fetchone()
    assert row is not None
    url, headers, secret_id, sealed_secret, response, version = row
    assert new.unseal_with_context(url, context=("endpoint", str(id_))) == b"http://127.0.0.1/x"
    assert json.loads(new.unseal_with_context(headers, context=("headers", str(id_)))) == {
        "X-A": "b"
    }
    place = ("signing-secret", str(id_), str(secret_id))
    assert new.unseal_with_context(sealed_secret, context=place).decode() == secret
    assert new.unseal_with_context(response, context=("response", str(delivery_id), "3")) == b"{}"
    assert version == 1, "a rotation must not raise config_version"
    logged = owner.execute(
        "SELECT params FROM webhook_operator_actions WHERE action = 'keys.rotate'"
    ).fetchall()
    assert [row[0]["FENCEPOST_KEYS"] for row in logged] == [NEW.partition(":")[0]]
    again = json.loads(fencepost.run_quietly("keys", "rotate", "--json", **BOTH).stdout)
    assert set(again["wrapped_anew"].values()) == {0}


def test_list_shows_which_data_still_needs_an_old_key(
    fencepost: Commands, owner: Connection[Any]
) -> None:
    store_payload(owner)
    mac = Keyring.parse(OLD).compute_mac("a")
    owner.execute(
        "INSERT INTO webhook_idempotency_keys VALUES ('k', '', gen_random_uuid(), %s)", (mac,)
    )
    old, new = OLD.partition(":")[0], NEW.partition(":")[0]

    def listed(**keys: Any) -> list[tuple[str, str, dict[str, int]]]:
        printed = json.loads(fencepost.run_quietly("keys", "list", "--json", **keys).stdout)
        return [
            (line["key"], line["role"], line["wraps"])
            for line in printed["data"]
            if line["setting"] == "FENCEPOST_KEYS"
        ]

    both = {"payloads": 1, "idempotency keys": 1}
    assert listed(**BOTH) == [(new, "seals", {}), (old, "opens", both)]
    assert listed(keys=NEW) == [(new, "seals", {}), (old, "missing", both)]
    fencepost.run_quietly("keys", "rotate", **BOTH)
    assert listed(**BOTH) == [
        (new, "seals", {"payloads": 1}),
        (old, "opens", {"idempotency keys": 1}),
    ]
    shown = fencepost.run_quietly("keys", "list", **BOTH).stdout
    assert "1 payloads" in shown
    for keys in (OLD, NEW, OLD_ENDPOINT, NEW_ENDPOINT):
        assert keys.partition(":")[2] not in shown


def test_interrupted_rotation_is_completed_by_a_second_run(owner: Connection[Any]) -> None:
    events = [store_payload(owner) for _ in range(5)]
    ring = Keyring.parse(BOTH["keys"])
    killed = rewrap_in_batches(owner, ring, PAYLOADS, batch=2)
    assert next(killed).done == 2
    del killed
    assert count_rows_by_key(owner, PAYLOADS, ring) == {ring.key_ids[0]: 2, ring.key_ids[1]: 3}
    assert [batch.done for batch in rewrap_in_batches(owner, ring, PAYLOADS, batch=2)] == [0, 2, 1]
    assert {open_payload(owner, NEW, event_id) for event_id in events} == {BODY}


def test_rotation_does_not_overwrite_a_concurrently_changed_row(
    owner: Connection[Any], superuser_url: str
) -> None:
    """Another rotation, or a new URL, comes between the reading of a batch and its writing."""
    event_id = store_payload(owner)
    third = Keyring.generate_key_setting()

    class Overtaken(Keyring):
        def rewrap_payload(self, blob: bytes, *, event_id: UUID) -> tuple[str, bytes]:
            with psycopg.connect(superuser_url, autocommit=True) as other:
                ring = Keyring.parse(f"{third},{OLD}")
                assert [batch.done for batch in rewrap_in_batches(other, ring, PAYLOADS)] == [1]
            return super().rewrap_payload(blob, event_id=event_id)

    batches = list(rewrap_in_batches(owner, Overtaken.parse(BOTH["keys"]), PAYLOADS))
    assert [(batch.done, batch.failures) for batch in batches] == [(0, {})]
    assert open_payload(owner, third, event_id) == BODY


def test_a_key_replaces_another_with_the_same_id(
    fencepost: Commands, owner: Connection[Any]
) -> None:
    """Ids can collide, because a first key is commonly called key1."""
    new = f"{OLD.partition(':')[0]}:{NEW.partition(':')[2]}"
    event_id = store_payload(owner)
    both: dict[str, Any] = {"keys": f"{new},{OLD}"}

    def wraps() -> list[str]:
        listed = fencepost.run_quietly("keys", "list", "--json", **both).stdout
        return [line["key"] for line in json.loads(listed)["data"] if line["wraps"]]

    assert wraps() == [f"{OLD.partition(':')[0]} (another)"]
    fencepost.run_quietly("keys", "rotate", **both)
    assert wraps() == [OLD.partition(":")[0]]
    assert open_payload(owner, new, event_id) == BODY


@pytest.mark.parametrize("is_namesake", [True, False])
def test_key_removed_before_rotation_is_reported_as_missing(fencepost, owner, is_namesake):
    store_payload(owner)
    name = OLD.partition(":")[0]
    keys = f"{name}:{NEW.partition(':')[2]}" if is_namesake else NEW
    listed = json.loads(fencepost.run_quietly("keys", "list", "--json", keys=keys).stdout)["data"]
    assert [line["role"] for line in listed if line["wraps"]] == ["missing"]
    assert "FENCEPOST_KEYS" in fencepost.run_quietly("keys", "rotate", status=1, keys=keys).stderr
    found = fencepost.run_quietly("doctor", status=1, keys=keys).stdout
    assert f"recent payloads are sealed with keys that are not set: {name}" in found


def test_rotation_reports_and_skips_rows_it_cannot_decrypt(
    fencepost: Commands, owner: Connection[Any]
) -> None:
    kept, good = store_payload(owner), store_payload(owner)
    owner.execute(
        "UPDATE webhook_payloads SET sealed = overlay(sealed PLACING '\\x00'::bytea FROM 1)"
        " WHERE event_id = %s",
        (kept,),
    )
    failed = fencepost.run_quietly("keys", "rotate", status=1, **BOTH)
    assert "1 times: this ciphertext was changed, moved or cut" in failed.stderr
    assert open_payload(owner, NEW, good) == BODY
    listed = fencepost.run_quietly("keys", "list", "--json", **BOTH).stdout
    assert [line["role"] for line in json.loads(listed)["data"]][2] == "damaged"

    waiting = store_payload(owner)
    failed = fencepost.run_quietly("keys", "rotate", status=1, keys=NEW)
    assert "is not in FENCEPOST_KEYS: put it back" in failed.stderr
    with pytest.raises(KeyUnavailableError):
        open_payload(owner, NEW, waiting)
    assert open_payload(owner, OLD, waiting) == BODY


def test_keys_that_no_worker_has_are_refused_and_named(
    fencepost: Commands, owner: Connection[Any]
) -> None:
    """The command's host has newly generated keys instead of a copy of the workers' keys."""
    report_worker(owner, Keyring.parse(OLD), Keyring.parse(OLD_ENDPOINT))
    add = ("subscription", "add", "shop", "http://127.0.0.1/x")
    for command in (("publish", "a.b", "--data", "{}"), add):
        refused = fencepost.run(*command, status=1)
        assert "give both sides the same keys" in refused.stderr
    told = fencepost.run_quietly("doctor", status=1).stdout
    for setting in ("FENCEPOST_KEYS", "FENCEPOST_ENDPOINT_KEYS"):
        assert f"problem  keys: {setting}: the workers do not have key" in told
    right: dict[str, Any] = {"keys": OLD, "endpoint_keys": OLD_ENDPOINT}
    fencepost.run(*add, **right)
    assert "give both sides" not in fencepost.run_quietly("doctor", status=1, **right).stdout


def test_error_for_a_missing_endpoint_key_names_its_setting(fencepost, owner):
    store_response(owner, 1)
    failed = fencepost.run_quietly("keys", "rotate", status=1, endpoint_keys=NEW_ENDPOINT)
    assert "is not in FENCEPOST_ENDPOINT_KEYS: put it back" in failed.stderr


@pytest.mark.parametrize("setting", ["keys", "endpoint_keys"])
def test_nothing_is_rewrapped_with_a_key_that_a_running_worker_lacks(fencepost, owner, setting):
    event_id = store_payload(owner)
    theirs = BOTH | {setting: BOTH[setting].split(",")[1]}
    report_worker(owner, Keyring.parse(theirs["keys"]), Keyring.parse(theirs["endpoint_keys"]))
    lacks = f"worker w lacks key {BOTH[setting].partition(':')[0]}"
    refused = fencepost.run_quietly("keys", "rotate", status=1, **BOTH).stderr
    assert lacks in refused
    assert f"FENCEPOST_{setting.upper()} " in refused
    assert open_payload(owner, OLD, event_id) == BODY
    assert f"warning  keys: {lacks}" in fencepost.run_quietly("doctor", status=1, **BOTH).stdout
    owner.execute("UPDATE webhook_workers SET state = 'stopped'")
    fencepost.run_quietly("keys", "rotate", **BOTH)
    assert open_payload(owner, NEW, event_id) == BODY


def test_saved_idempotent_api_responses_are_rotated(fencepost, owner):
    keys = [idempotency.Key(tenant, text) for tenant in (None, "acme") for text in ("a", "b")]
    for key in keys:
        idempotency.save_response(owner, Keyring.parse(OLD_ENDPOINT), key, repr(key).encode())
    fencepost.run_quietly("keys", "rotate", **BOTH)
    for key in keys:
        assert (
            idempotency.read_saved_response(owner, Keyring.parse(NEW_ENDPOINT), key)[0]
            == repr(key).encode()
        )


def test_every_encrypted_column_is_rotated(owner):
    not_rewrapped = {"credential_hash", "link_hash", "key_hash", "mac", "payload", "wrapped"}
    columns = owner.execute(
        "SELECT attrelid::regclass::text, attname FROM pg_attribute JOIN pg_class c"
        " ON c.oid = attrelid AND c.relkind = 'r' AND c.relnamespace = 'public'::regnamespace"
        " WHERE atttypid = 'bytea'::regtype"
    ).fetchall()
    rewrapped = {
        re.search(r"UPDATE (\w+) .*?(\w+) = i\.head", kind.write, re.DOTALL).groups()
        for kind in REWRAPPABLE_DATA_KINDS
    }
    assert {column for column in columns if column[1] not in not_rewrapped} == rewrapped


def test_generate_prints_a_valid_new_key_each_time(fencepost: Commands) -> None:
    printed = fencepost.run("keys", "generate").stdout
    assert len(Keyring.parse(printed).key_ids) == 1
    assert fencepost.run("keys", "generate").stdout != printed


def test_rotation_continues_past_a_refused_or_locked_row(owner, superuser_url):
    bad, locked, *others = [store_payload(owner) for _ in range(5)]
    refuse(owner, "UPDATE ON webhook_payloads", f"NEW.event_id = '{bad}'")
    owner.execute("SET lock_timeout = '50ms'")
    with psycopg.connect(superuser_url) as other:
        other.execute("SELECT FROM webhook_payloads WHERE event_id = %s FOR UPDATE", (locked,))
        (batch,) = rewrap_in_batches(owner, Keyring.parse(BOTH["keys"]), PAYLOADS)
    assert (batch.done, batch.failures.total(), batch.failures["not this one"]) == (3, 2, 1)
    assert {open_payload(owner, NEW, event_id) for event_id in others} == {BODY}
