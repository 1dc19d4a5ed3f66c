"""Triggers and constraints reject illegal changes to deliveries and trails, even by a superuser."""

from collections.abc import Iterator
from contextlib import nullcontext
from itertools import product
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest
from psycopg import Connection
from psycopg.types.json import Jsonb

from fencepost.deliveries.states import FINISHED, UNDER_LEASE, WAITING, Fact, State, legal_moves
from fencepost.store import schema

DELIVERY = """
INSERT INTO webhook_deliveries
       (id, event_id, subscription_id, event_type, current_state, seq, next_attempt_at)
VALUES (fencepost_uuid7(fencepost_now()), gen_random_uuid(), gen_random_uuid(), 'invoice.paid',
        'ENCRYPTED', 2, fencepost_now())
RETURNING id
"""
# The legal transitions that lead a new delivery to each state.
WAYS = {
    State.RECEIVED: (),
    State.ENCRYPTED: (),
    State.LEASED: (State.LEASED,),
    State.ATTEMPTED: (State.LEASED, State.ATTEMPTED),
    State.RETRIED: (State.LEASED, State.RETRIED),
    State.DELIVERED: (State.LEASED, State.ATTEMPTED, State.DELIVERED),
    State.DLQ: (State.LEASED, State.DLQ),
}


@pytest.fixture
def owner(superuser: Connection[Any]) -> Iterator[Connection[Any]]:
    """A superuser's connection, in a transaction that is rolled back."""
    with superuser.transaction(force_rollback=True):
        yield superuser


def _put(conn: Connection[Any], state: State) -> UUID:
    """Make a delivery and bring it to ``state``."""
    if state is State.RECEIVED:
        sql = DELIVERY.replace("'ENCRYPTED', 2, fencepost_now()", "'RECEIVED', 1, NULL")
        row = conn.execute(sql).fetchone()
    else:
        row = conn.execute(DELIVERY).fetchone()
    assert row is not None
    at: State = State.ENCRYPTED if state is not State.RECEIVED else state
    for to in WAYS[state]:
        _move(conn, row[0], at, to, legal_moves()[at, to])
        at = to
    return UUID(str(row[0]))


def _move(conn: Connection[Any], id_: UUID, at: State, to: State, rows: int) -> None:
    """Change the state and everything that goes with it, as a correct statement would."""
    conn.execute(
        """
        UPDATE webhook_deliveries
           SET current_state = %(to)s, seq = seq + %(rows)s,
               fencing_token = fencing_token + %(token)s,
               attempt_count = attempt_count + %(attempt)s,
               worker_id = CASE WHEN %(held)s THEN coalesce(worker_id, 'w') END,
               lease_expires_at = CASE WHEN %(held)s THEN fencepost_now() END,
               next_attempt_at = CASE WHEN %(unfinished)s THEN fencepost_now() END,
               dead_at = CASE WHEN %(dead)s THEN fencepost_now() END,
               dead_reason = CASE WHEN %(dead)s THEN 'test' END
         WHERE id = %(id)s
        """,
        {
            "id": id_,
            "to": to,
            "rows": rows,
            "token": int(to is State.LEASED and at is not State.LEASED),
            "attempt": int(to is State.ATTEMPTED and at is not State.ATTEMPTED),
            "held": to in UNDER_LEASE,
            "unfinished": to in WAITING | UNDER_LEASE,
            "dead": to is State.DLQ,
        },
    )


@pytest.mark.parametrize(("at", "to"), list(product(State, State)))
def test_database_accepts_exactly_the_declared_transitions(
    owner: Connection[Any], at: State, to: State
) -> None:
    id_ = _put(owner, at)
    rows = legal_moves().get((at, to))
    if rows is not None:
        _move(owner, id_, at, to, rows)
        return
    for step in (1, 2):
        with (
            pytest.raises(psycopg.errors.CheckViolation, match="illegal move"),
            owner.transaction(),
        ):
            _move(owner, id_, at, to, step)


@pytest.mark.parametrize(
    ("state", "change"),
    [
        (State.ENCRYPTED, "fencing_token = fencing_token + 1"),
        (State.LEASED, "fencing_token = fencing_token + 1"),
        (State.LEASED, "fencing_token = fencing_token - 1"),
        (State.RETRIED, "attempt_count = attempt_count + 1"),
        (State.ATTEMPTED, "attempt_count = attempt_count - 1"),
        (State.LEASED, "worker_id = 'another'"),
        (State.LEASED, "seq = seq + 1"),
        (State.LEASED, "seq = seq - 1"),
        (State.DELIVERED, "seq = seq + 2"),
        (State.ENCRYPTED, "id = gen_random_uuid()"),
        (State.ENCRYPTED, "event_id = gen_random_uuid()"),
        (State.ENCRYPTED, "subscription_id = gen_random_uuid()"),
        (State.ENCRYPTED, "event_type = 'another'"),
        (State.ENCRYPTED, "created_at = created_at - interval '1 s'"),
    ],
)
def test_counters_and_ids_cannot_change_without_a_transition(
    owner: Connection[Any], state: State, change: str
) -> None:
    id_ = _put(owner, state)
    with pytest.raises(psycopg.errors.CheckViolation, match="illegal move"):
        owner.execute(f"UPDATE webhook_deliveries SET {change} WHERE id = %s", (id_,))


@pytest.mark.parametrize(
    ("state", "change", "constraint"),
    [
        (State.LEASED, "lease_expires_at = NULL", "held_has_lease"),
        (State.ENCRYPTED, "lease_expires_at = fencepost_now()", "held_has_lease"),
        (State.ENCRYPTED, "next_attempt_at = NULL", "unfinished_has_due"),
        (State.DLQ, "dead_reason = NULL", "dead_says_why"),
        (State.ENCRYPTED, "budget_start = 1", "budget_in_count"),
        (State.ENCRYPTED, "discarded_at = fencepost_now()", "discarded_is_dead"),
        (State.ENCRYPTED, "lane = 3", "lane_known"),
    ],
)
def test_columns_inconsistent_with_the_state_are_rejected(
    owner: Connection[Any], state: State, change: str, constraint: str
) -> None:
    id_ = _put(owner, state)
    with pytest.raises(psycopg.errors.CheckViolation) as caught:
        owner.execute(f"UPDATE webhook_deliveries SET {change} WHERE id = %s", (id_,))
    assert caught.value.diag.constraint_name == constraint


def test_a_refunded_attempt_is_not_charged_again(owner: Connection[Any]) -> None:
    id_ = _put(owner, State.DELIVERED)
    owner.execute("UPDATE webhook_deliveries SET budget_start = 1 WHERE id = %s", (id_,))
    with pytest.raises(psycopg.errors.CheckViolation, match="illegal move"):
        owner.execute("UPDATE webhook_deliveries SET budget_start = 0 WHERE id = %s", (id_,))


def test_lease_renewal_needs_no_transition(owner: Connection[Any]) -> None:
    id_ = _put(owner, State.ATTEMPTED)
    owner.execute(
        "UPDATE webhook_deliveries SET lease_expires_at = fencepost_now() WHERE id = %s", (id_,)
    )


@pytest.mark.parametrize("state", sorted(set(State) - {State.RECEIVED, State.ENCRYPTED}))
def test_delivery_cannot_be_inserted_in_a_later_state(owner: Connection[Any], state: State) -> None:
    sql = DELIVERY.replace("'ENCRYPTED'", f"'{state}'")
    with pytest.raises(psycopg.errors.CheckViolation, match="cannot begin"):
        owner.execute(sql)


@pytest.mark.parametrize("other", [{}, {"seq": 2}, {"fencing_token": 0}, {"fencing_token": 2}])
def test_delivery_can_be_inserted_as_leased_only_with_its_first_lease(owner, other) -> None:
    ids = {"id": str(uuid4()), "event_id": str(uuid4())}
    lease = {"current_state": "LEASED", "worker_id": "w", "lease_expires_at": "infinity"}
    changed = Jsonb(ids | lease | {"seq": 3, "fencing_token": 1} | other)
    with pytest.raises(psycopg.errors.CheckViolation) if other else nullcontext():
        owner.execute(
            "INSERT INTO webhook_deliveries SELECT (jsonb_populate_record(d, %s)).*"
            "  FROM webhook_deliveries d WHERE id = %s",
            (changed, _put(owner, State.ENCRYPTED)),
        )


@pytest.mark.parametrize(
    "column", ["attempt_count", "fencing_token", "budget_start", "expiries", "seq"]
)
def test_delivery_cannot_be_inserted_with_advanced_counters(
    owner: Connection[Any], column: str
) -> None:
    changed = Jsonb({"id": str(uuid4()), column: 3})
    with pytest.raises(psycopg.errors.CheckViolation, match="cannot begin"):
        owner.execute(
            "INSERT INTO webhook_deliveries SELECT (jsonb_populate_record(d, %s)).*"
            "  FROM webhook_deliveries d WHERE id = %s",
            (changed, _put(owner, State.ENCRYPTED)),
        )


@pytest.mark.parametrize("state", sorted(set(State) - FINISHED))
def test_a_delivery_that_is_not_finished_is_not_deleted(
    owner: Connection[Any], state: State
) -> None:
    id_ = _put(owner, state)
    with pytest.raises(psycopg.errors.CheckViolation, match="only a finished one"):
        owner.execute("DELETE FROM webhook_deliveries WHERE id = %s", (id_,))


def _trail_row(conn: Connection[Any]) -> UUID:
    id_ = _put(conn, State.DELIVERED)
    conn.execute(
        "INSERT INTO webhook_delivery_attempts (delivery_id, seq, state)"
        " VALUES (%s, 1, 'RECEIVED')",
        (id_,),
    )
    return id_


@pytest.mark.parametrize("replica", [False, True])
@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE {table} SET state = 'DELIVERED' WHERE delivery_id = %s",
        "UPDATE {table} SET delivery_id = gen_random_uuid() WHERE delivery_id = %s",
        "DELETE FROM {table} WHERE delivery_id = %s",
        (
            "INSERT INTO {table} (delivery_id, seq, state) VALUES (%s, 1, 'DLQ')"
            " ON CONFLICT (delivery_id, seq) DO UPDATE SET state = excluded.state"
        ),
    ],
)
def test_a_trail_row_is_never_changed(
    owner: Connection[Any], statement: str, *, replica: bool
) -> None:
    id_ = _trail_row(owner)
    if replica:
        owner.execute("SET LOCAL session_replication_role = replica")
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="append-only"):
        owner.execute(statement.format(table="webhook_delivery_attempts"), (id_,))


def test_a_trail_with_rows_is_not_truncated(owner: Connection[Any]) -> None:
    _trail_row(owner)
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="append-only"):
        owner.execute("TRUNCATE webhook_delivery_attempts")


def test_duplicate_trail_seq_is_rejected(owner: Connection[Any]) -> None:
    id_ = _trail_row(owner)
    with pytest.raises(psycopg.errors.UniqueViolation):
        owner.execute(
            "INSERT INTO webhook_delivery_attempts (delivery_id, seq, state)"
            " VALUES (%s, 1, 'RECEIVED')",
            (id_,),
        )


def test_guards_cannot_be_switched_off_by_a_replication_role(owner: Connection[Any]) -> None:
    rows = owner.execute(
        "SELECT tgrelid::regclass::text, tgname, tgenabled FROM pg_trigger"
        " WHERE NOT tgisinternal AND tgrelid::regclass::text LIKE 'webhook_deliver%'"
    ).fetchall()
    assert len(rows) >= 5
    assert [row for row in rows if row[2] not in ("A", b"A")] == []


@pytest.mark.parametrize(
    ("name", "guard", "expected"),
    [
        ("moves", "webhook_deliveries_legal_move", schema.legal_transition_strings()),
        ("all", "state_known", State),
        ("trail", "trail_state_known", {*State, *Fact}),
        ("held", "held_has_lease", UNDER_LEASE),
        ("unfinished", "unfinished_has_due", WAITING | UNDER_LEASE),
    ],
)
def test_state_lists_in_the_database_match_those_in_python(owner, name, guard, expected):
    ((listed,),) = owner.execute("SELECT webhook_states(%s)", [name])
    assert sorted(listed) == sorted(expected)
    ((definition,),) = owner.execute(
        "SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE tgname = %(guard)s"
        " UNION SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conname = %(guard)s",
        {"guard": guard},
    )
    assert f"webhook_states('{name}'::text)" in definition


ROLES = ("fencepost_worker", "fencepost_dashboard", "fencepost_producer")


@pytest.mark.parametrize("role", ROLES)
def test_no_role_may_update_delete_or_truncate_the_trail(owner: Connection[Any], role: str) -> None:
    may = "SELECT has_table_privilege(%s, 'webhook_delivery_attempts', 'UPDATE, DELETE, TRUNCATE')"
    assert owner.execute(may, (role,)).fetchone() == (False,)


def test_producer_role_has_no_table_privileges(owner: Connection[Any]) -> None:
    rows = owner.execute(
        "SELECT relname FROM pg_class WHERE relname LIKE 'webhook%%' AND relkind IN ('r', 'p')"
        " AND has_table_privilege('fencepost_producer', oid, 'SELECT, INSERT, UPDATE, DELETE')"
    ).fetchall()
    assert rows == []


@pytest.mark.parametrize("table", ["webhook_replays", "webhook_discards"])
def test_tenant_is_added_to_the_filter_of_its_bulk_action(superuser, table):
    row = superuser.execute(
        f"INSERT INTO {table} (id, tenant, filter, snapshot, matched, eligible, created_by,"
        " expires_at) VALUES (gen_random_uuid(), 'acme', '{}', pg_current_snapshot(), 1, 1, 'dana',"
        " now()) RETURNING filter"
    ).fetchone()
    assert row == ({"tenant": ["acme"]},)


@pytest.mark.parametrize(("internal", "feature"), [(False, None), (True, None), (False, "beta")])
def test_internal_and_feature_types_are_recorded_as_once_private(superuser, internal, feature):
    insert = "INSERT INTO webhook_event_types (name, internal, feature) VALUES ('a', %s, %s)"
    superuser.execute(insert, (internal, feature))
    noted = superuser.execute("SELECT FROM webhook_once_private_types").rowcount
    assert noted == bool(internal or feature)


@pytest.mark.parametrize(("sub", "minutes"), [(0, 1), (0, 60), (1, 1)])
def test_only_a_minute_rollup_of_totals_rewinds_the_half_hour_sums(superuser, sub, minutes):
    superuser.execute("UPDATE webhook_rollup_progress SET halves_upto = now()")
    superuser.execute(
        "INSERT INTO webhook_rollups (subscription_id, starts_at, minutes, received, attempts,"
        " ended, retries, delivered, first_delivered, failed, lease_expiries, dead, replayed,"
        " discarded, fenced, cells, counts)"
        " VALUES (%s, 'epoch', %s, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, '{}', '{}')",
        (UUID(int=sub), minutes),
    )
    query = "SELECT halves_upto = 'epoch' FROM webhook_rollup_progress"
    assert superuser.execute(query).fetchone() == ((sub, minutes) == (0, 1),)
