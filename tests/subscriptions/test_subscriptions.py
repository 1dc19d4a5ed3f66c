"""Subscriptions in the store: adding, changing, pausing, removing, secrets and test events."""

import json
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest
from psycopg import Connection
from psycopg.rows import dict_row

from fencepost.encryption.keyring import Keyring
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError, NotInTransactionError
from fencepost.models import Subscription
from fencepost.producer import Producer
from fencepost.shapes.convert import subscription_json
from fencepost.store.configuration import subscriptions
from fencepost.store.history import events
from fencepost.store.history.audit import list_actions
from fencepost.store.publishing.publish import publish_test_event
from fencepost.store.sending.fanout import fan_out, read_outbox
from fencepost.store.sending.leases import SealedEndpoint, read_endpoints_by_subscription
from fencepost.subscriptions.credentials import CREDENTIAL_MASK
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.spec import parse_subscription_change, parse_subscription_spec
from support.factories import make_subscription, pass_time
from support.transitions import acting_as

ACTOR = "user dana"
URL = "https://example.com/hooks/9f8e7d6c5b4a39281706?token=very-secret"


@pytest.fixture
def db(superuser: Connection[Any]) -> Iterator[Connection[Any]]:
    with superuser.transaction(force_rollback=True), acting_as(superuser, "dashboard"):
        yield superuser


@pytest.fixture
def add(db: Connection[Any], endpoint_keyring: Keyring) -> Callable[..., tuple[Subscription, str]]:
    def make(**fields: object) -> tuple[Subscription, str]:
        spec = parse_subscription_spec(
            {"name": "orders", "url": URL, **fields}, EndpointEgressRules()
        )
        return subscriptions.add_subscription(db, endpoint_keyring, spec, actor=ACTOR)

    return make


def sealed(db: Connection[Any], subscription_id: UUID) -> SealedEndpoint:
    """Return the subscription's sealed endpoint, as a worker reads it."""
    return read_endpoints_by_subscription(db, [subscription_id])[subscription_id]


def valid_secrets(db: Connection[Any], keyring: Keyring, subscription_id: UUID) -> list[str]:
    found = sealed(db, subscription_id)
    return [
        keyring.unseal_with_context(
            blob, context=("signing-secret", str(subscription_id), str(secret_id))
        ).decode()
        for secret_id, blob in zip(found.secret_ids, found.secrets_sealed, strict=True)
    ]


def everything_stored(db: Connection[Any]) -> str:
    """Return all rows of subscriptions, signing secrets and the audit log, as text."""
    texts = [
        db.execute(f"SELECT t::text FROM {table} t").fetchall()
        for table in (
            "webhook_subscriptions",
            "webhook_signing_secrets",
            "webhook_operator_actions",
        )
    ]
    return json.dumps(texts)


def test_url_headers_and_secret_are_encrypted_and_bound_to_their_row(
    db: Connection[Any], add: Callable[..., Any], endpoint_keyring: Keyring
) -> None:
    found, secret = add(headers={"X-Token": "also-secret"})
    assert secret.startswith("whsec_")
    stored = sealed(db, found.id)
    opened = endpoint_keyring.unseal_with_context(
        stored.endpoint_sealed, context=("endpoint", str(found.id))
    )
    assert opened.decode() == URL
    assert stored.headers_sealed is not None
    headers = endpoint_keyring.unseal_with_context(
        stored.headers_sealed, context=("headers", str(found.id))
    )
    assert json.loads(headers) == {"X-Token": "also-secret"}
    assert valid_secrets(db, endpoint_keyring, found.id) == [secret]
    assert found.endpoint_origin == "https://example.com"
    assert found.endpoint_masked == "https://example.com/hooks/***?***"
    assert found.header_names == ("X-Token",)
    text = everything_stored(db)
    for part in ("very-secret", "also-secret", "9f8e7d6c5b4a", secret.removeprefix("whsec_")):
        assert part not in text


def test_every_field_is_stored_and_read_back(db: Connection[Any], add: Callable[..., Any]) -> None:
    found, _ = add(
        event_types=["invoice.*", "crm_deal.won"],
        signature_scheme="stripe",
        signature_header="X-Sig",
        max_attempts=3,
        backoff_base_seconds=0.5,
        backoff_cap_seconds=8,
        retry_statuses=[404],
        no_retry_statuses=[501, 503],
        secret="a-secret-that-was-brought-along",
    )
    assert subscriptions.get_subscription(db, found.id) == found
    assert found.event_types == ("invoice.*", "crm_deal.won")
    assert (found.signature_scheme, found.signature_header) == ("stripe", "X-Sig")
    assert (found.max_attempts, found.backoff_base_seconds, found.backoff_cap_seconds) == (
        3,
        0.5,
        8.0,
    )
    assert (found.retry_statuses, found.no_retry_statuses) == ((404,), (501, 503))
    assert (found.state, found.paused_reason, found.removed_at) == ("active", None, None)
    patterns = db.execute("SELECT event_type_patterns FROM webhook_subscriptions").fetchall()
    assert patterns == [(["invoice.%", r"crm\_deal.won"],)]
    preset, _ = add(retry_preset="standard-webhooks")
    assert (preset.max_attempts, preset.retry_preset) == (10, "standard-webhooks")


def patch(
    db: Connection[Any], keyring: Keyring, subscription_id: UUID, **fields: object
) -> Subscription:
    current = subscriptions.lock_subscription(db, subscription_id)
    change = parse_subscription_change(fields, current, EndpointEgressRules())
    return subscriptions.update_subscription(db, keyring, current.id, change, actor=ACTOR)


def test_change_keeps_the_omitted_fields(
    db: Connection[Any], add: Callable[..., Any], endpoint_keyring: Keyring
) -> None:
    found, secret = add(headers={"X-A": "1"}, event_types=["a.*"])
    before = sealed(db, found.id)
    changed = patch(db, endpoint_keyring, found.id, name="crm", max_attempts=2)
    assert (changed.name, changed.max_attempts) == ("crm", 2)
    assert (changed.event_types, changed.header_names) == (("a.*",), ("X-A",))
    after = sealed(db, found.id)
    assert after.endpoint_sealed == before.endpoint_sealed
    assert after.headers_sealed == before.headers_sealed
    assert after.config_version == before.config_version + 1
    assert valid_secrets(db, endpoint_keyring, found.id) == [secret]
    assert list_actions(db).rows[0].params == {
        "name": "crm", "max_attempts": 2, "retry_preset": None, "backoff_cap_seconds": 3600,
    }  # fmt: skip


def test_url_and_headers_are_replaced_as_a_whole(
    db: Connection[Any], add: Callable[..., Any], endpoint_keyring: Keyring
) -> None:
    found, _ = add(headers={"X-A": "1", "X-B": "2"})
    changed = patch(
        db, endpoint_keyring, found.id, url="https://example.org/x", headers={"X-C": "3"}
    )
    assert (changed.endpoint_masked, changed.header_names) == ("https://example.org/***", ("X-C",))
    stored = sealed(db, found.id)
    opened = endpoint_keyring.unseal_with_context(
        stored.endpoint_sealed, context=("endpoint", str(found.id))
    )
    assert opened == b"https://example.org/x"
    cleared = patch(db, endpoint_keyring, found.id, headers={})
    assert cleared.header_names == ()
    assert sealed(db, found.id).headers_sealed is None


def test_a_header_that_comes_back_masked_keeps_its_value(
    db: Connection[Any], add: Callable[..., Any], endpoint_keyring: Keyring
) -> None:
    found, _ = add(headers={"X-Token": "hunter2", "X-Old": "1"})
    shown = dict(subscription_json(found)["headers"])
    del shown["X-Old"]
    shown["X-Team"] = "billing"
    changed = patch(db, endpoint_keyring, found.id, headers=shown)
    assert changed.header_names == ("X-Token", "X-Team")
    stored = sealed(db, found.id).headers_sealed or b""
    opened = endpoint_keyring.unseal_with_context(stored, context=("headers", str(found.id)))
    assert json.loads(opened) == {"X-Token": "hunter2", "X-Team": "billing"}


def test_kept_headers_count_towards_the_limit(
    db: Connection[Any], add: Callable[..., Any], endpoint_keyring: Keyring
) -> None:
    found, _ = add(headers={"X-Token": "x" * 4000})
    with pytest.raises(InvalidInputError, match="together longer"):
        patch(
            db,
            endpoint_keyring,
            found.id,
            headers={"X-Token": CREDENTIAL_MASK, "X-Team": "y" * 100},
        )


def test_changing_to_a_scheme_that_the_secret_does_not_fit_is_rejected(
    db: Connection[Any], add: Callable[..., Any], endpoint_keyring: Keyring
) -> None:
    found, _ = add(signature_scheme="stripe", secret="a-secret-that-was-brought-along")
    with pytest.raises(InvalidInputError) as caught:
        patch(db, endpoint_keyring, found.id, signature_scheme="standard")
    assert caught.value.field == "signature_scheme"
    subscriptions.rotate_signing_secret(db, endpoint_keyring, found.id, actor=ACTOR)
    subscriptions.revoke_old_secrets(db, found.id, actor=ACTOR)
    changed = patch(db, endpoint_keyring, found.id, signature_scheme="standard")
    assert changed.signature_scheme == "standard"


def test_a_paused_subscription_says_why_until_it_is_resumed(
    db: Connection[Any], add: Callable[..., Any]
) -> None:
    found, _ = add()
    paused = subscriptions.pause_subscription(db, found.id, reason="maintenance", actor=ACTOR)
    assert (paused.state, paused.paused_reason) == ("paused", "maintenance")
    again = subscriptions.pause_subscription(db, found.id, reason="another", actor=ACTOR)
    assert again == paused
    resumed = subscriptions.resume_subscription(db, found.id, actor=ACTOR)
    assert (resumed.state, resumed.paused_reason) == ("active", None)
    assert subscriptions.resume_subscription(db, found.id, actor=ACTOR) == resumed
    times = db.execute("SELECT resumed_at >= paused_at FROM webhook_subscriptions").fetchall()
    assert times == [(True,)]
    done = [action.action for action in list_actions(db).rows]
    assert done == ["subscription.resume", "subscription.pause", "subscription.add"]


def test_default_pause_reason_names_the_actor(db: Connection[Any], add: Callable[..., Any]) -> None:
    found, _ = add()
    paused = subscriptions.pause_subscription(db, found.id, actor=ACTOR)
    assert paused.paused_reason == "paused by user dana"


def test_removed_subscription_is_not_found_unless_explicitly_included(
    db: Connection[Any], add: Callable[..., Any], endpoint_keyring: Keyring
) -> None:
    found, _ = add()
    removed = subscriptions.remove_subscription(db, found.id, actor=ACTOR)
    assert removed.removed_at is not None
    assert sealed(db, found.id).is_removed
    assert subscriptions.get_subscription(db, found.id, with_removed=True) == removed
    acts: list[Callable[[], object]] = [
        lambda: subscriptions.get_subscription(db, found.id),
        lambda: subscriptions.get_subscription_by_id_or_name(db, found.name),
        lambda: subscriptions.pause_subscription(db, found.id, actor=ACTOR),
        lambda: subscriptions.resume_subscription(db, found.id, actor=ACTOR),
        lambda: subscriptions.remove_subscription(db, found.id, actor=ACTOR),
        lambda: subscriptions.rotate_signing_secret(db, endpoint_keyring, found.id, actor=ACTOR),
        lambda: subscriptions.revoke_old_secrets(db, found.id, actor=ACTOR),
        lambda: patch(db, endpoint_keyring, found.id, name="x"),
    ]
    for act in acts:
        with pytest.raises(NotFoundError):
            act()
    assert subscriptions.list_subscriptions(db).rows == []
    assert subscriptions.list_subscriptions(db, with_removed=True).rows == [removed]


def test_subscription_is_found_by_id_or_unique_name(
    db: Connection[Any], add: Callable[..., Any]
) -> None:
    found, _ = add(name="crm")
    assert subscriptions.get_subscription_by_id_or_name(db, str(found.id)) == found
    assert subscriptions.get_subscription_by_id_or_name(db, " crm ") == found
    for text in ("CRM", "", "a\0b", "\udce9", "x" * 500, str(uuid4())):
        with pytest.raises(NotFoundError):
            subscriptions.get_subscription_by_id_or_name(db, text)
    add(name="crm")
    with pytest.raises(ConflictError, match=r"\(no tenant\), .*\. Give the id of one\.$"):
        subscriptions.get_subscription_by_id_or_name(db, "crm")


def test_subscriptions_are_listed_newest_first(
    db: Connection[Any], add: Callable[..., Any]
) -> None:
    made = [add(name=f"s{n}")[0] for n in range(3)]
    page = subscriptions.list_subscriptions(db, limit=2)
    assert page.rows == [made[2], made[1]]
    rest = subscriptions.list_subscriptions(db, limit=2, after=page.next)
    assert rest.rows == [made[0]]
    assert rest.next is None


# Signing secrets


def test_rotation_keeps_the_old_secret_signing_for_the_overlap(
    db: Connection[Any], add: Callable[..., Any], endpoint_keyring: Keyring
) -> None:
    found, first = add()
    version = sealed(db, found.id).config_version
    _, second = subscriptions.rotate_signing_secret(db, endpoint_keyring, found.id, actor=ACTOR)
    assert valid_secrets(db, endpoint_keyring, found.id) == [second, first]
    assert sealed(db, found.id).config_version == version + 1
    db.execute("RESET ROLE")
    pass_time(db, 24 * 3600 - 60)
    assert len(valid_secrets(db, endpoint_keyring, found.id)) == 2
    pass_time(db, 24 * 3600 + 60)
    assert valid_secrets(db, endpoint_keyring, found.id) == [second]


def test_at_most_three_secrets_are_valid(
    db: Connection[Any], add: Callable[..., Any], endpoint_keyring: Keyring
) -> None:
    found, first = add()
    made = [first]
    for _ in range(4):
        made.insert(
            0, subscriptions.rotate_signing_secret(db, endpoint_keyring, found.id, actor=ACTOR)[1]
        )
        assert valid_secrets(db, endpoint_keyring, found.id) == made[:3]


def test_second_rotation_does_not_extend_an_earlier_overlap(
    db: Connection[Any], add: Callable[..., Any], endpoint_keyring: Keyring
) -> None:
    found, first = add()
    rotate = subscriptions.rotate_signing_secret
    rotate(db, endpoint_keyring, found.id, overlap=timedelta(minutes=5), actor=ACTOR)
    rotate(db, endpoint_keyring, found.id, actor=ACTOR)
    db.execute("RESET ROLE")
    pass_time(db, 600)
    now = valid_secrets(db, endpoint_keyring, found.id)
    assert len(now) == 2
    assert first not in now


def test_revoking_expires_old_secrets_and_keeps_the_current_secret(
    db: Connection[Any], add: Callable[..., Any], endpoint_keyring: Keyring
) -> None:
    found, _ = add()
    assert subscriptions.revoke_old_secrets(db, found.id, actor=ACTOR) == 0
    subscriptions.rotate_signing_secret(db, endpoint_keyring, found.id, actor=ACTOR)
    _, last = subscriptions.rotate_signing_secret(db, endpoint_keyring, found.id, actor=ACTOR)
    assert subscriptions.revoke_old_secrets(db, found.id, actor=ACTOR) == 2
    assert valid_secrets(db, endpoint_keyring, found.id) == [last]


def test_rotation_without_overlap_expires_the_old_secret_immediately(
    db: Connection[Any], add: Callable[..., Any], endpoint_keyring: Keyring
) -> None:
    found, _ = add()
    _, new = subscriptions.rotate_signing_secret(
        db, endpoint_keyring, found.id, overlap=timedelta(0), actor=ACTOR
    )
    assert valid_secrets(db, endpoint_keyring, found.id) == [new]


@pytest.mark.parametrize("overlap", [timedelta(seconds=-1), timedelta(days=31)])
def test_negative_or_too_long_overlap_is_rejected(
    db: Connection[Any],
    add: Callable[..., Any],
    endpoint_keyring: Keyring,
    overlap: timedelta,
) -> None:
    found, _ = add()
    with pytest.raises(InvalidInputError) as caught:
        subscriptions.rotate_signing_secret(
            db, endpoint_keyring, found.id, overlap=overlap, actor=ACTOR
        )
    assert caught.value.field == "overlap_seconds"


def test_concurrent_rotations_leave_one_current_secret(
    superuser_url: str, endpoint_keyring: Keyring
) -> None:
    with psycopg.connect(superuser_url) as one, psycopg.connect(superuser_url) as other:
        sub = make_subscription(one)
        one.commit()
        subscriptions.rotate_signing_secret(one, endpoint_keyring, sub, actor=ACTOR)
        other.execute("SET lock_timeout = '50ms'")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            subscriptions.rotate_signing_secret(other, endpoint_keyring, sub, actor=ACTOR)
        other.rollback()
        one.commit()
        subscriptions.rotate_signing_secret(other, endpoint_keyring, sub, actor=ACTOR)
        other.commit()
        current = one.execute(
            "SELECT count(*) FILTER (WHERE expires_at IS NULL), count(*)"
            "  FROM webhook_signing_secrets"
        ).fetchone()
        assert current == (1, 2)


# Test events


def test_test_event_is_fanned_out_only_to_its_subscription(
    db: Connection[Any], add: Callable[..., Any], keyring: Keyring
) -> None:
    found, _ = add(event_types=["nothing.else"])
    add(name="another", event_types=["*"])
    producer = Producer(keyring)
    event_id = publish_test_event(db, found.id, producer=producer, actor=ACTOR)
    event = events.get_event(db, event_id)
    assert (event.event_type, event.only_subscription_id) == ("fencepost.test", found.id)
    assert not event.is_fanned_out
    payload = json.loads(events.read_decrypted_payload(db, keyring, event_id))
    assert payload["subscription"] == {"id": str(found.id), "name": "orders"}
    with acting_as(db, "worker"):
        rows = read_outbox(db, 10)
        assert fan_out(db, [(row, None) for row in rows], worker_id="w-1").deliveries == 1
    assert events.get_event(db, event_id).is_fanned_out
    with db.cursor(row_factory=dict_row) as cur:
        (made,) = cur.execute("SELECT * FROM webhook_deliveries").fetchall()
    assert (made["subscription_id"], made["event_id"]) == (found.id, event_id)


def test_test_event_for_an_unknown_subscription_raises_not_found(
    db: Connection[Any], keyring: Keyring
) -> None:
    with pytest.raises(NotFoundError):
        publish_test_event(db, uuid4(), producer=Producer(keyring), actor=ACTOR)


def test_a_change_needs_a_transaction(db_url: str, endpoint_keyring: Keyring) -> None:
    spec = parse_subscription_spec(
        {"name": "a", "url": "https://example.com/"}, EndpointEgressRules()
    )
    with psycopg.connect(db_url, autocommit=True) as conn:
        with pytest.raises(NotInTransactionError):
            subscriptions.add_subscription(conn, endpoint_keyring, spec, actor=ACTOR)
        with pytest.raises(NotInTransactionError):
            subscriptions.remove_subscription(conn, uuid4(), actor=ACTOR)


# Payloads


def test_payload_is_read_from_the_outbox_until_it_is_erased(
    db: Connection[Any], keyring: Keyring
) -> None:
    body = b'{"b":1,  "a":1.10}\n'
    with acting_as(db, "producer"):
        row = db.execute("SELECT webhook_publish('a.b', %s)", (body,)).fetchone()
    assert row is not None
    with pytest.raises(NotFoundError):
        events.get_event(db, uuid4())
    assert events.read_decrypted_payload(db, keyring, row[0]) == body
    assert events.get_event(db, row[0]).payload_bytes == len(body)
    db.execute("RESET ROLE")
    db.execute("UPDATE webhook_tenant_outbox SET payload = NULL")
    with pytest.raises(NotFoundError, match="erased"):
        events.read_decrypted_payload(db, keyring, row[0])
