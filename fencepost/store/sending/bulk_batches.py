"""Running one batch of a bulk action, without the deliveries that are locked or refused."""

from collections.abc import Mapping
from dataclasses import fields
from typing import Any, Final, LiteralString, cast

import psycopg
from psycopg import Connection, sql
from psycopg.rows import scalar_row, tuple_row

from fencepost.errors import ConflictError
from fencepost.models import BulkAction
from fencepost.store.queries import load_named_statements
from fencepost.store.sending import bulk, refused_rows

_SQL = load_named_statements("sending/bulk_batches.sql")

MAX_REFUSALS_PER_ACTION: Final = 10_000
"""The most deliveries that a bulk action skips after database errors, before the action fails."""


def unchanged_since_draft_sql(kind: type[BulkAction]) -> sql.Composed:
    """Return the SQL condition that a delivery has not changed state since the draft was made.

    The statement that embeds it must have the parameter ``replay_id`` or ``discard_id``.
    """
    return sql.SQL(_SQL.is_unchanged_since_draft).format(
        table=bulk.action_table_identifier(kind), id=sql.Placeholder(f"{kind.thing}_id")
    )


def run_batch_skipping_refused[ActionT: BulkAction](
    conn: Connection[Any],
    action: ActionT,
    statement: LiteralString,
    params: Mapping[str, object],
    *,
    select_sql: sql.Composable,
    update_sql: sql.Composable,
) -> ActionT:
    """Run a statement that returns the updated action, as ``run_statement_skipping_refused`` does.

    Raises:
        ConflictError: the action is no longer running.
    """
    rows = run_statement_skipping_refused(
        conn, action, statement, params, select_sql=select_sql, update_sql=update_sql
    )
    if rows is None:
        return action
    if not rows:
        raise ConflictError(f"{bulk.action_kind_and_id(action)} is not running any more.")
    names = (each.name for each in fields(action))
    return type(action)(**dict(zip(names, rows[0], strict=True)))


def run_statement_skipping_refused(
    conn: Connection[Any],
    action: BulkAction,
    statement: LiteralString,
    params: Mapping[str, object],
    *,
    select_sql: sql.Composable,
    update_sql: sql.Composable,
) -> list[tuple[Any, ...]] | None:
    """Return the rows of a locked action's batch, or None if it had to set deliveries aside.

    A delivery that the database refuses counts as skipped. A locked one is retried once it is free.
    The two keyword arguments are the parts of ``statement`` that select and update the deliveries.

    Raises:
        psycopg.Error: the batch failed, and no delivery is to blame.
    """
    query = sql.SQL(statement).format(
        columns=bulk.action_columns_sql(type(action), "r"),
        picked_ctes=select_sql,
        transition_ctes=update_sql,
    )
    try:
        with conn.transaction(), conn.cursor(row_factory=tuple_row) as cur:
            return cur.execute(query, params).fetchall()
    except psycopg.errors.QueryCanceled:
        raise
    except psycopg.Error as error:
        if refused_rows.is_server_or_network_error(conn, error):
            raise
        if not _skip_locked_or_refused_rows(conn, action, params, select_sql, update_sql):
            raise
    return None


def _skip_locked_or_refused_rows(
    conn: Connection[Any],
    action: BulkAction,
    params: Mapping[str, object],
    select_sql: sql.Composable,
    update_sql: sql.Composable,
) -> bool:
    """Record the locked and refused deliveries of a batch, and return whether there are any."""
    trial = sql.SQL(_SQL.try_transitions).format(transition_ctes=update_sql)
    with conn.transaction(force_rollback=True), conn.cursor(row_factory=scalar_row) as cur:
        skipped_count = (
            cur.execute(_SQL.count_refused_rows_of_action, {"id": action.id}).fetchone() or 0
        )
        if skipped_count >= MAX_REFUSALS_PER_ACTION:
            return False
        refused_rows.set_short_lock_timeout(conn)
        ids = cur.execute(
            sql.SQL(_SQL.read_picked_delivery_ids).format(picked_ctes=select_sql), params
        ).fetchall()
        unlocked_ids = cur.execute(_SQL.try_lock_deliveries, {"ids": ids}).fetchall()
        _, failed = refused_rows.write_batch_bisecting(
            conn,
            unlocked_ids,
            lambda part: cur.execute(trial, {**params, "ids": list(part)}).fetchall(),
        )
    locked_ids = list(set(ids) - set(unlocked_ids))
    errors = {id_: error for id_, error in failed if not refused_rows.is_transient_error(error)}
    errors |= dict.fromkeys(locked_ids, psycopg.Error("locked by another session"))
    refused_rows.record_database_refusals(
        conn, cast("refused_rows.WriteStepName", action.thing), errors
    )
    conn.execute(
        _SQL.skip_rows_in_action,
        {"id": action.id, "step": action.thing, "ids": list(errors), "locked": locked_ids},
    )
    return bool(errors)


def mark_action_failed(conn: Connection[Any], action: BulkAction, failure: str) -> None:
    """Mark a running bulk action as FAILED."""
    query = sql.SQL(_SQL.mark_action_failed).format(
        table=bulk.action_table_identifier(type(action))
    )
    conn.execute(query, {"id": action.id, "failure": failure})
