"""Keeps the rows that a relay has refused, until somebody retries or discards them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import class_row

from fencepost.deliveries.filters import Page, Position
from fencepost.encryption.keyring import Keyring
from fencepost.errors import ConflictError, KeyUnavailableError, NotFoundError, UndecryptableError
from fencepost.relay import rows
from fencepost.relay.rows import Code, Refusal, RefusedError, Row
from fencepost.relay.sources import Source
from fencepost.store.history.audit import need_transaction
from fencepost.store.lists import fetch_page, fetch_value
from fencepost.store.queries import bigints, byteas, floats, load, texts, uuids
from fencepost.store.relay.outbox import BATCH_BYTES, BATCH_ROWS
from fencepost.store.relay.sources import Lease, LeaseLostError, log_source
from fencepost.text import one_line

_SQL: Final = load("relay/refusals.sql")

TENANT_REMOVED: Final = "its tenant was removed"


# The relay's part


def record(
    conn: Connection[Any],
    lease: Lease,
    refused: Sequence[tuple[Row, RefusedError]],
    *,
    keyring: Keyring,
    codec: str,
    now: float,
) -> None:
    """Store refused rows, or raise LeaseLostError. ``now`` is on the clock of ``Row.published``."""

    def seal(row: Row, code: Code) -> bytes | None:
        is_kept = not row.is_left and code is not Code.TENANT_REMOVED
        return rows.seal_refused(row, keyring) if is_kept else None

    params = lease.key | {
        "ids": uuids(row.event_id for row, _ in refused),
        "tenants": texts(rows.valid_tenant(row, codec) for row, _ in refused),
        "event_types": texts(rows.valid_type(row) for row, _ in refused),
        "codes": texts(error.code for _, error in refused),
        "reasons": texts(one_line(str(error)) for _, error in refused),
        "sealed": byteas(seal(row, error.code) for row, error in refused),
        "left_row_ids": bigints(row.id if row.is_left else None for row, _ in refused),
        "ages": floats(max(0.0, now - row.published) for row, _ in refused),
    }
    if not fetch_value(conn, _SQL.record, params):
        raise LeaseLostError


def read_retrying(conn: Connection[Any], lease: Lease, keyring: Keyring, now: float) -> list[Row]:
    """Return the oldest rows to retry. A row that cannot be decrypted is refused again."""
    params = lease.key | {"limit": BATCH_ROWS, "max_bytes": BATCH_BYTES}
    opened = []
    for id_, sealed, age in conn.execute(_SQL.list_retrying, params, binary=True).fetchall():
        try:
            opened.append(rows.open_refused(sealed, keyring, event_id=id_, published=now - age))
        except (KeyUnavailableError, UndecryptableError) as error:
            is_missing = isinstance(error, KeyUnavailableError)
            code = Code.KEY_MISSING if is_missing else Code.UNDECRYPTABLE
            conn.execute(_SQL.give_up_retry, {"id": id_, "code": code.value, "reason": str(error)})
    return opened


class Left(NamedTuple):
    """An oversized row that was left in its source, and is now to be retried or deleted there."""

    id: UUID
    row_id: int
    is_retrying: bool


def list_left(conn: Connection[Any], lease: Lease) -> list[Left]:
    """Return the oversized rows left in the source that are now to be retried or discarded."""
    return [Left(*row) for row in conn.execute(_SQL.list_left, lease.key)]


def forget_left(conn: Connection[Any], ids: Collection[UUID]) -> None:
    """Record that these discarded, oversized rows have been deleted from their source."""
    conn.execute(_SQL.forget_left, {"ids": uuids(ids)})


def forget_retried(conn: Connection[Any], ids: Collection[UUID]) -> None:
    """Delete the refusals whose retry has succeeded."""
    conn.execute(_SQL.forget_retried, {"ids": uuids(ids)})


def retry_keyless(conn: Connection[Any], lease: Lease) -> None:
    """Retry the rows whose encryption key was missing, since the lease's new holder may have it."""
    conn.execute(_SQL.retry_keyless, lease.key)


def erase_removed(conn: Connection[Any]) -> None:
    """Discard the rows of removed tenants, with their content."""
    conn.execute(_SQL.erase, {"reason": TENANT_REMOVED})


def forget_discarded(conn: Connection[Any], *, keep: timedelta) -> None:
    """Delete a batch of the records of rows that were discarded more than ``keep`` ago."""
    conn.execute(_SQL.forget_discarded, {"keep": keep})


# An operator's part


@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """Selects some of a source's refused rows, or all of them if no field is set."""

    ids: list[UUID] | None = None
    code: str | None = None
    until: datetime | None = None  # only rows refused by then, so that none is discarded unseen


def list_refusals(
    conn: Connection[Any],
    source: Source,
    *,
    limit: int,
    code: str | None = None,
    after: Position | None = None,
    before: Position | None = None,
) -> Page[Refusal]:
    """List a source's refused rows, newest first."""
    return fetch_page(
        conn,
        sql.SQL(_SQL.list_refusals),
        {"source_id": source.id, "code": code},
        row_factory=class_row(Refusal),
        position=lambda refusal: Position(refusal.id),
        limit=limit,
        after=after,
        before=before,
    )


def explain(conn: Connection[Any], event_id: UUID) -> str | None:
    """Explain why an event does not exist, if the relay refused its row. Otherwise return None."""
    found = conn.execute(_SQL.find, {"id": event_id}).fetchone()
    if found is None:
        return None
    source, reason, is_discarded = found
    fate = "refused and discarded" if is_discarded else "refused"
    return f"Its row in source {source} was {fate}: {reason}."


def retry(conn: Connection[Any], source: Source, choice: Choice, *, actor: str) -> int:
    """Have the relay try rows again, and return their number."""
    return _decide(conn, source, choice, "retry", actor)


def discard(conn: Connection[Any], source: Source, choice: Choice, *, actor: str) -> int:
    """Delete the content of rows for good, and return their number."""
    return _decide(conn, source, choice, "discard", actor)


def _decide(conn: Connection[Any], source: Source, choice: Choice, verb: str, actor: str) -> int:
    need_transaction(conn)
    statement = getattr(_SQL, verb).format(chosen=_SQL.chosen)
    count = conn.execute(statement, {"source_id": source.id, **asdict(choice)}).rowcount
    if choice.ids is not None and count < len(set(choice.ids)):
        raise NotFoundError(f"Source {source.name} has no such refused row; nothing was changed.")
    params = {"code": choice.code, "rows": [str(id_) for id_ in choice.ids or ()]}
    given = {name: value for name, value in params.items() if value}
    log_source(conn, actor, verb, source, params=given, affected=count)
    return count


def reveal(
    conn: Connection[Any], keyring: Keyring, source: Source, id_: UUID, *, actor: str
) -> Row:
    """Return a refused row as it was written, and log the access. Raises like ``Keyring.open``."""
    need_transaction(conn)
    found = conn.execute(_SQL.read_sealed, {"id": id_, "source_id": source.id}).fetchone()
    if found is None:
        raise NotFoundError(f"Source {source.name} has no refused row {id_}.")
    sealed, reason = found
    if sealed is None:
        raise ConflictError(reason)
    row = rows.open_refused(sealed, keyring, event_id=id_)
    log_source(conn, actor, "reveal", source, params={"rows": [str(id_)]})
    return row
