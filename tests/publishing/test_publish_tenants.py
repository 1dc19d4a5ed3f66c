"""Publishing for a tenant: validation, idempotency keys, isolation and fair fan-out."""

from collections import Counter
from contextlib import nullcontext
from functools import partial
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import psycopg
import pytest
from psycopg.types.json import Jsonb

from fencepost import IdempotencyConflictError, InvalidInputError, publish, testing
from fencepost.producer import NewEvent, Producer
from fencepost.publish import publish_event_batch, publish_test_to_subscription
from fencepost.store.installation.migration import migrate
from fencepost.store.sending import fanout
from fencepost.store.sending.fanout import FAN_OUT_WITHOUT_LEASING, FanOutLeaseLimits
from fencepost.store.sending.refused_rows import read_refused_row_groups
from fencepost.worker.sending.fanout import FanOutStep
from support import invariants
from support.factories import make_subscription, pass_time


@pytest.fixture
def db(superuser):
    with superuser.transaction(force_rollback=True):
        yield superuser


@pytest.fixture
def producer(keyring):
    return Producer(keyring)


@pytest.fixture
def in_python(db, producer):
    return partial(publish, db, "a.b", {}, producer=producer)


@pytest.fixture
def in_sql(db):
    def call(count=1, *, idempotency_key=None, tenant=None, refs=None, subscription=None):
        with db.transaction():
            return db.execute(
                "SELECT webhook_publish_json('a.b', '{}', %s, tenant => %s, refs => %s,"
                " subscription => %s) FROM generate_series(1, %s::int)",
                (idempotency_key, tenant, Jsonb(refs), subscription, count),
            ).fetchone()[0]

    return call


@pytest.fixture
def step(db, keyring):
    """The worker's fan-out, in the test's transaction."""

    def in_savepoint(conn, write):  # a failure must not abort the test's transaction
        with conn.transaction():
            return write(FanOutLeaseLimits(FAN_OUT_WITHOUT_LEASING.room))

    link = Mock(opened=0, borrow=lambda: nullcontext(db))
    return FanOutStep(
        link, keyring=keyring, worker_id="w", on_new=Mock(), idle_wait=Mock(), direct=in_savepoint
    )


def column(db, query, *values):
    return [row[0] for row in db.execute(query, values or None)]


def events_of(db, subscription):
    query = "SELECT event_id FROM webhook_deliveries WHERE subscription_id = %s ORDER BY position"
    return column(db, query, subscription)


BAD_TEXTS = ["é" * 129, *(f"a{char}" for char in "\n\x1f\x7f\x9f\u2028\u202e\u2066")]
BAD_REFS: list[Any] = [
    [],
    "a",
    {"a": 1.5},
    {"a": True},
    {"a": 10**128},
    {"": "1"},
    {"a:b": "1"},
    {"a" * 65: "1"},
]
BAD_REFS += [{"a\n": "1"}, dict.fromkeys("abcdefghijk", "1"), *({"a": text} for text in BAD_TEXTS)]


@pytest.mark.parametrize(
    ("field", "values"), [("tenant", ["*", "", "  ", *BAD_TEXTS]), ("refs", BAD_REFS)]
)
def test_sql_and_python_reject_the_same_tenants_and_references(
    db, in_python, in_sql, field, values
):
    for value in values:
        with pytest.raises(InvalidInputError, match=f"^{field}"):
            in_python(**{field: value})
        with pytest.raises(psycopg.errors.InvalidParameterValue, match=f"^{field}"):
            in_sql(**{field: value})
    assert not column(db, "SELECT id FROM webhook_events")


def test_a_new_tenant_with_a_space_around_its_id_is_refused(db, in_python, in_sql, producer):
    spaces = [each for each in map(chr, range(0x3001)) if each.isspace()]
    for tenant in [text for space in spaces for text in (f"acme{space}", f"{space}acme")]:
        with pytest.raises(InvalidInputError, match=r"^tenant must"):
            in_python(tenant=tenant)
        with pytest.raises(psycopg.errors.InvalidParameterValue, match=r"^tenant must"):
            in_sql(tenant=tenant)
    batch = [NewEvent("a.b", b"{}", tenant=each) for each in ("acme", "acme ")]
    with pytest.raises(InvalidInputError, match="event 2: tenant must not begin or end"):
        publish_event_batch(db, batch, producer=producer)
    assert not column(db, "SELECT id FROM webhook_events")
    for tenant in ("ac me", "à", "Ġ", "†", "ठ"):  # whose UTF-8 ends like that of a space
        in_sql(tenant=tenant)


def test_a_stored_tenant_with_a_space_gets_events_although_it_has_no_row(db, in_python, in_sql):
    db.execute(
        "INSERT INTO webhook_events (id, event_type, content_type, payload_bytes, node, tenant)"
        " VALUES (gen_random_uuid(), 'a.b', 'application/json', 2, 'shop', 'acme ')"
    )
    ids = [in_python(tenant="acme "), in_sql(tenant="acme ")]
    assert column(db, "SELECT event_id FROM webhook_tenant_outbox ORDER BY id") == ids


def test_sql_and_python_accept_the_same_tenants_and_references(db, in_python, in_sql, producer):
    db.execute("INSERT INTO webhook_tenants (id) VALUES (' a '), (%s)", ("\xa0a",))
    db.execute("INSERT INTO webhook_tenants (id) VALUES (%s)", ("\u2027\u202f",))
    for text in ("🧀" * 128, " a ", "NULL", "**", "%_\\'", "\xa0a", "\u2027\u202f", "p0"):
        refs = dict.fromkeys("abcdefghij", text)
        in_python(tenant=text, refs=refs)
        in_sql(tenant=text, refs=refs)
        publish_event_batch(db, [NewEvent("a.b", b"{}", tenant=text, refs=refs)], producer=producer)
        found = testing.published(db, tenant=text, producer=producer)
        assert [(*each, each.tenant, each.refs) for each in found] == [("a.b", {}, text, refs)] * 3


def test_a_tenant_may_come_from_a_column_of_any_collation(db):
    db.execute("""CREATE TEMP TABLE customers AS SELECT 'acme' COLLATE "POSIX" AS id""")
    call = "SELECT webhook_publish_json('a.b', '{}', 'k', tenant => id) FROM customers"
    assert column(db, call) == column(db, call)


def test_idempotency_keys_are_scoped_to_the_tenant(db, in_python, in_sql, producer, step):
    tenants = [None, "acme", "Acme"]
    ids = [in_sql(tenant=tenant, idempotency_key="k") for tenant in tenants]
    assert len(set(ids)) == 3
    step()
    again = [
        NewEvent("a.b", b"{}", idempotency_key="k", tenant=each) for each in (*tenants, "x", "x")
    ]
    *known, new, repeated = publish_event_batch(db, again, producer=producer)
    assert (known, new.duplicate, repeated) == ([(id_, True) for id_ in ids], False, (new.id, True))
    with pytest.raises(IdempotencyConflictError):
        publish(db, "a.b", [], tenant="acme", idempotency_key="k", producer=producer)
    with pytest.raises(IdempotencyConflictError):
        in_python(idempotency_key="k", subscription=make_subscription(db))
    invariants.check(db)


def test_another_tenants_subscription_is_rejected_as_unknown(db, in_python):
    theirs, nobodys = make_subscription(db, tenant="globex"), make_subscription(db)
    refusals = set()
    for tenant, id_ in (("acme", uuid4()), ("acme", theirs), ("acme", nobodys), (None, theirs)):
        with pytest.raises(InvalidInputError, match=r"^subscription") as caught:
            in_python(tenant=tenant, subscription=id_)
        refusals.add(str(caught.value))
    assert len(refusals) == 1
    assert not column(db, "SELECT id FROM webhook_events")


@pytest.mark.parametrize("before", [1, 1000])
def test_event_for_a_removed_tenant_rejects_the_whole_batch(db, in_sql, producer, before):
    db.execute("INSERT INTO webhook_tenants (id, removed_at) VALUES ('gone', now())")
    events = [NewEvent("a.b", b"{}")] * before + [NewEvent("a.b", b"{}", tenant="gone")]
    with pytest.raises(InvalidInputError, match=f"event {before + 1}: tenant"):
        publish_event_batch(db, events, producer=producer)
    with pytest.raises(psycopg.errors.InvalidParameterValue, match=r"^tenant"):
        in_sql(tenant="gone")
    assert not column(db, "SELECT id FROM webhook_events")


def test_tenant_bound_transaction_publishes_only_for_its_tenant(db, in_python, in_sql, producer):
    others = [uuid4(), *(make_subscription(db, tenant=each) for each in ("globex", "*", None))]
    db.execute("SET LOCAL fencepost.tenant = 'acme'")
    in_python()
    in_sql()
    with pytest.raises(InvalidInputError, match=r"^tenant"):
        in_python(tenant="globex")
    for other in others:
        with pytest.raises(psycopg.Error, match=r"^subscription"), db.transaction():
            publish_test_to_subscription(db, other, {}, producer=producer)
    assert column(db, "SELECT tenant FROM webhook_tenant_outbox") == ["acme", "acme"]


def test_a_test_event_has_the_tenant_of_its_subscription(db, producer, step):
    for id_ in [make_subscription(db, tenant=tenant) for tenant in ("acme", "*", None)]:
        event = publish_test_to_subscription(db, id_, {}, producer=producer)
        step()
        assert events_of(db, id_) == [event]
    assert column(db, "SELECT tenant FROM webhook_events ORDER BY 1") == ["acme", None, None]


def test_a_subscription_that_is_given_a_tenant_gets_only_later_events(db, in_sql, step):
    id_ = make_subscription(db)
    earlier = in_sql()
    step()
    in_sql()
    in_sql(tenant="acme")
    db.execute("UPDATE webhook_subscriptions SET tenant = 'acme'")
    in_sql()
    later = in_sql(tenant="acme")
    step()
    assert events_of(db, id_) == [earlier, later]
    assert column(db, "SELECT tenant FROM webhook_deliveries ORDER BY position") == [None, "acme"]
    invariants.check(db)
    in_sql(tenant="acme")
    db.execute("DELETE FROM webhook_tenant_outbox")
    assert [rule.partition(":")[0] for rule in invariants.broken(db)] == ["met"]


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr("fencepost.worker.sending.fanout.MAX_EVENTS_PER_BATCH", 10)
    monkeypatch.setattr(fanout, "MAX_BATCH_DELIVERIES_PER_TENANT", 6)
    monkeypatch.setattr(fanout, "MAX_TENANTS_PER_BATCH", 2)


@pytest.mark.usefixtures("small_batches")
def test_one_tenants_burst_does_not_delay_fan_out_for_other_tenants(db, in_sql, step):
    for tenant in ("a", "a", "a", "b", "c", None):
        make_subscription(db, tenant=tenant)
    first = in_sql(30, tenant="a")
    for tenant in ("c", "b", None):
        in_sql(tenant=tenant)
    in_sql(refs={"order": "1"})
    assert [step(), step()] == [0, 0]
    tenants = column(db, "SELECT tenant FROM webhook_deliveries")
    assert Counter(tenants) == {"a": 12, "b": 1, "c": 1, None: 2}
    assert first in column(db, "SELECT event_id FROM webhook_deliveries")


@pytest.mark.usefixtures("small_batches")
def test_ordered_subscription_for_all_tenants_keeps_publish_order(db, in_sql, step):
    id_ = make_subscription(db, tenant="*", ordered=True)
    events = [in_sql(tenant=tenant) for tenant in ("a", None, *"a" * 7, "b", "a", "a", None, "b")]
    step()
    assert events_of(db, id_) == events[:10]
    step()
    assert events_of(db, id_) == events


def test_event_whose_fan_out_fails_is_set_aside_and_retried(db, in_sql, step):
    id_ = make_subscription(db, tenant="acme")
    bad, good = (in_sql(tenant="acme", refs={"order": "1"}) for _ in range(2))
    db.execute(f"ALTER TABLE webhook_deliveries ADD CONSTRAINT no CHECK (event_id <> '{bad}')")
    step()
    assert (events_of(db, id_), read_refused_row_groups(db)[0].example) == ([good], bad)
    db.execute("ALTER TABLE webhook_deliveries DROP CONSTRAINT no")
    pass_time(db, 10)
    step()
    assert events_of(db, id_) == [bad, good]


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["SQL_ASCII", "LATIN1"])
def test_tenant_id_round_trips_in_non_utf8_databases(server, producer, encoding):
    name, text = f"test_{uuid4().hex}", "ß" * 128
    url = server.url().replace("/fencepost?", f"/{name}?")
    with psycopg.connect(server.superuser_url("postgres"), autocommit=True) as admin:
        admin.execute(
            f"CREATE DATABASE {name} TEMPLATE template0 OWNER fencepost"
            f" ENCODING '{encoding}' LOCALE 'C' LOCALE_PROVIDER libc"
        )
        migrate(url, "public")
        with psycopg.connect(url, options="-c array_nulls=off") as conn:
            publish(conn, "a.b", {}, tenant=text, producer=producer)
            events = [NewEvent("a.b", b"{}", tenant=tenant) for tenant in (text, None)]
            publish_event_batch(conn, events, producer=producer)
            found = testing.published(conn, producer=producer)
            assert [event.tenant for event in found] == [text, text, None]
            if encoding == "LATIN1":
                with pytest.raises(InvalidInputError, match=r"^tenant"):
                    publish(conn, "a.b", {}, tenant="🧀", producer=producer)
        admin.execute(f"DROP DATABASE {name} WITH (FORCE)")
