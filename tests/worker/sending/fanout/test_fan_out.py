"""Which subscriptions an event matches, and how many events are fanned out in one batch."""

from collections.abc import Iterator
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from fencepost.events import glob_to_sql_like
from fencepost.producer import Producer
from fencepost.publish import publish as publish_sealed
from fencepost.store.connections import force_index_scans
from fencepost.store.sending import fanout
from support.factories import make_subscription
from support.fan_outs import fan_out_and_lease
from support.postgres import rows_read


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


def subscribe(conn: Connection[Any], *globs: str) -> UUID:
    return make_subscription(conn, event_type_patterns=[glob_to_sql_like(glob) for glob in globs])


def publish(conn: Connection[Any], event_type: str, *, only: UUID | None = None) -> None:
    conn.execute(
        "SELECT fencepost_insert_events('n', fencepost_now(), fencepost_uuid7(fencepost_now()), %s,"
        " 'application/json', 2, payload => '{}', subscription => %s)",
        (event_type, only),
    )


def fan_out(conn: Connection[Any], *, maximum: int = 100) -> int:
    """Fan out one batch and return its number of events."""
    with conn.transaction():
        rows = fanout.rows_within_delivery_limit(
            conn, fanout.read_outbox(conn, 200), max_deliveries=maximum
        )
        fanout.fan_out(conn, [(row, None) for row in rows], worker_id="w")
    return len(rows)


def met(conn: Connection[Any]) -> list[UUID]:
    rows = conn.execute("SELECT subscription_id FROM webhook_deliveries ORDER BY 1").fetchall()
    return [row[0] for row in rows]


def test_event_gets_one_delivery_per_matching_subscription(db: Connection[Any]) -> None:
    wanting = [
        subscribe(db, "user.signed_up"),
        subscribe(db, "order.*", "user.signed_up", "user.*"),
        subscribe(db, "*.signed_up"),
        subscribe(db, "*"),
    ]
    subscribe(db, "user.signedXup")
    subscribe(db, "user.signed_u")
    subscribe(db, "order.*")
    removed = subscribe(db, "user.signed_up")
    db.execute(
        "UPDATE webhook_subscriptions SET removed_at = fencepost_now() WHERE id = %s", (removed,)
    )
    publish(db, "user.signed_up")
    fan_out(db)
    assert met(db) == sorted(wanting)


def test_underscore_in_a_type_pattern_is_not_a_wildcard(db: Connection[Any]) -> None:
    subscribe(db, "user.signed_up", "user.a_*")
    publish(db, "user.signedXup")
    publish(db, "user.abc")
    assert fan_out(db) == 2
    assert met(db) == []


def test_subscription_created_after_an_event_gets_no_delivery(db: Connection[Any]) -> None:
    publish(db, "invoice.paid")
    subscribe(db, "invoice.paid")
    subscribe(db, "*")
    fan_out(db)
    assert met(db) == []


def test_internal_events_match_only_patterns_with_their_prefix(db: Connection[Any]) -> None:
    subscribe(db, "*")
    subscribe(db, "*.test")
    wanting = [subscribe(db, "fencepost.test"), subscribe(db, "fencepost.*")]
    chosen = subscribe(db, "invoice.paid")
    publish(db, "fencepost.test", only=chosen)
    fan_out(db)
    assert met(db) == [chosen]
    publish(db, "fencepost.test", only=chosen)
    db.execute("UPDATE webhook_events SET only_subscription_id = NULL")
    fan_out(db)
    assert met(db) == sorted([chosen, *wanting])


def test_batch_size_is_limited_by_its_number_of_deliveries(db: Connection[Any]) -> None:
    for _ in range(4):
        subscribe(db, "popular")
    subscribe(db, "rare")
    for event_type in ("rare", "rare", "popular", "rare", "popular", "nobody"):
        publish(db, event_type)
    # 1 + 1 + 4, then 1 + 4 + 0
    assert [fan_out(db, maximum=6), fan_out(db, maximum=6), fan_out(db, maximum=6)] == [3, 3, 0]
    assert len(met(db)) == 11
    # An event with more deliveries than the limit is fanned out alone.
    publish(db, "popular")
    publish(db, "rare")
    assert [fan_out(db, maximum=2), fan_out(db, maximum=2)] == [1, 1]


def test_a_tenants_events_read_no_subscription_without_a_tenant(db, keyring):
    with db.transaction():
        db.execute(
            "INSERT INTO webhook_subscriptions"
            " (id, name, endpoint_sealed, endpoint_origin, endpoint_masked, event_type_patterns)"
            " SELECT gen_random_uuid(), n, '', 'http://a', 'http://a/', ARRAY[pattern]"
            " FROM generate_series(1, 1500) n, unnest('{%,a.x}'::text[]) pattern"
        )
        wanted = [
            make_subscription(db, tenant="acme", filter="true"),
            make_subscription(db, tenant="*", event_type_patterns=["a.%"]),
            make_subscription(db, tenant="*", event_type_patterns=["a.x"]),
        ]
        make_subscription(db, tenant="*", event_type_patterns=["b.x"])
        for _ in range(2):
            publish_sealed(db, "a.x", {}, tenant="acme", producer=Producer(keyring))
    db.execute("ANALYZE")
    with db.transaction():
        before = rows_read(db, "webhook_subscriptions")
        fan_out_and_lease(db)
        assert rows_read(db, "webhook_subscriptions") - before < 100
    assert met(db) == sorted(wanted * 2)


@pytest.mark.parametrize("statistics", ["none", "stale", "fresh"])
def test_no_event_reads_the_subscriptions_of_other_tenants(db, keyring, statistics):
    force_index_scans(db)

    def publish_and_count_rows_read():
        with db.transaction():
            for tenant in (None, "acme"):
                publish_sealed(db, "a.x", {}, tenant=tenant, producer=Producer(keyring))
            before = rows_read(db, "webhook_subscriptions")
            fan_out_and_lease(db)
            return rows_read(db, "webhook_subscriptions") - before

    wanted = [make_subscription(db, tenant=each) for each in (None, "acme")]
    if statistics == "stale":
        db.execute("ANALYZE webhook_subscriptions")
    for _ in range(2):  # these make the plans
        publish_and_count_rows_read()
    db.execute(
        "INSERT INTO webhook_subscriptions (id, name, endpoint_sealed, endpoint_origin,"
        " endpoint_masked, tenant, event_type_patterns, types_since)"
        " SELECT gen_random_uuid(), n, '', 'http://a', 'http://a/', n, ARRAY[pattern],"
        " now() + interval '1 hour'"
        " FROM generate_series(1, 100) n, unnest('{%,a.x}'::text[]) pattern"
    )
    if statistics == "fresh":
        db.execute("ANALYZE webhook_subscriptions")
    assert publish_and_count_rows_read() < 30
    assert met(db) == sorted(wanted * 3)


def test_events_with_and_without_a_tenant_share_a_batch(db, keyring):
    with db.transaction():
        whose = {make_subscription(db, tenant=each): each for each in (None, "acme", "*")}
        for event_type, tenant in (("a", None), ("a", "acme"), ("b", None), ("c", "acme")):
            publish_sealed(db, event_type, {}, tenant=tenant, producer=Producer(keyring))
        fan_out_and_lease(db)
    made = db.execute("SELECT subscription_id, event_type FROM webhook_deliveries ORDER BY 2")
    types = dict.fromkeys(whose.values(), "")
    for id_, event_type in made:
        types[whose[id_]] += event_type
    assert types == {None: "ab", "acme": "ac", "*": "aabc"}
