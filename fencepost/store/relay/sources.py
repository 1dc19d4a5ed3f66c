"""Stores sources, and leases each to one worker. Changes need a transaction."""

import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final
from uuid import UUID, uuid4

from psycopg import Connection
from psycopg.conninfo import conninfo_to_dict

from fencepost.encryption.keyring import Keyring
from fencepost.errors import ConflictError, NotFoundError
from fencepost.relay.cursor import Checkpoint
from fencepost.relay.sources import Source, SourceSettings
from fencepost.store.history.audit import require_transaction, write_audit_entry
from fencepost.store.queries import encode_text_array, load_named_statements
from fencepost.store.rows import fetch_all, fetch_one, fetch_value
from fencepost.text import escape_to_one_line

_SQL: Final = load_named_statements("relay/sources.sql")


def list_sources(conn: Connection[Any]) -> Sequence[Source]:
    """Return all sources, sorted by name."""
    return fetch_all(conn, Source, _SQL.list_sources, {"name": None})


def get_source(conn: Connection[Any], name: str) -> Source:
    """Return a source, or raise NotFoundError."""
    escaped_name = escape_to_one_line(name)[:60]
    source = None
    if name.isascii():
        source = fetch_one(conn, Source, _SQL.list_sources, {"name": escaped_name})
    if source is None:
        raise NotFoundError(f"There is no source {escaped_name!r}; see: fencepost source list")
    return source


def read_source_settings(conn: Connection[Any], keyring: Keyring, source: Source) -> SourceSettings:
    """Return a source's settings with its URL. Raises like ``Keyring.unseal_with_context``."""
    sealed = fetch_value(conn, _SQL.read_sealed_url, {"id": source.id}) or b""
    url = decrypt_url(keyring, source.id, sealed)
    return SourceSettings(
        name=source.name, url=url, schema=source.schema, keep_seconds=source.keep_seconds
    )


def url_encryption_context(source_id: object) -> tuple[str, ...]:
    """Return the encryption context of a source's URL."""
    return "source", str(source_id)


def decrypt_url(keyring: Keyring, source_id: UUID, sealed: bytes) -> str:
    """Decrypt a source's URL with the endpoint keys."""
    return keyring.unseal_with_context(sealed, context=url_encryption_context(source_id)).decode()


def host_port_and_database(url: str) -> str:
    """Return a database URL's ``host:port/database``, without its login and options."""
    parts = conninfo_to_dict(url)
    host = parts.get("host") or parts.get("hostaddr") or "localhost"
    database = parts.get("dbname") or parts.get("user") or ""
    return escape_to_one_line(f"{host}:{parts.get('port') or 5432}/{database}")


def add_source(
    conn: Connection[Any], keyring: Keyring, spec: SourceSettings, *, actor: str
) -> Source:
    """Add a source. Raises ConflictError if its name is taken."""
    require_transaction(conn)
    if not conn.execute(_SQL.add_source, _source_column_values(keyring, uuid4(), spec)).rowcount:
        raise ConflictError(
            f"There is already a source {spec.name!r}; change it with: fencepost source edit"
        )
    return _audit_and_return_source(conn, "add", spec, actor)


def update_source(
    conn: Connection[Any], keyring: Keyring, source: Source, spec: SourceSettings, *, actor: str
) -> Source:
    """Replace a source's settings."""
    require_transaction(conn)
    conn.execute(_SQL.update_source, _source_column_values(keyring, source.id, spec))
    return _audit_and_return_source(conn, "update", spec, actor)


def _source_column_values(keyring: Keyring, id_: UUID, spec: SourceSettings) -> dict[str, object]:
    return {
        "id": id_,
        "name": spec.name,
        "url_sealed": keyring.seal_with_context(
            spec.url.encode(), context=url_encryption_context(id_)
        ),
        "address": host_port_and_database(spec.url),
        "schema": spec.schema,
        "keep_seconds": spec.keep_seconds,
    }


def _audit_and_return_source(
    conn: Connection[Any], verb: str, spec: SourceSettings, actor: str
) -> Source:
    source = get_source(conn, spec.name)
    params = {"address": source.address, "schema": spec.schema, "keep_seconds": spec.keep_seconds}
    audit_source_action(conn, actor, verb, source, params=params)
    return source


def audit_source_action(
    conn: Connection[Any],
    actor: str,
    verb: str,
    source: Source,
    *,
    params: dict[str, Any] | None = None,
    affected: int = 1,
) -> None:
    """Add an action on a source to the audit log."""
    action = f"source.{verb}"
    write_audit_entry(
        conn, actor=actor, action=action, target=source.name, params=params, affected=affected
    )


def set_source_paused(conn: Connection[Any], name: str, *, is_paused: bool, actor: str) -> Source:
    """Pause or resume a source. Resuming a failing source makes the workers try it again."""
    require_transaction(conn)
    source = get_source(conn, name)
    if conn.execute(_SQL.set_source_paused, {"id": source.id, "is_paused": is_paused}).rowcount:
        verb = "pause" if is_paused else "resume"
        audit_source_action(conn, actor, verb, source)
    return get_source(conn, name)


def remove_source(conn: Connection[Any], name: str, *, actor: str) -> Source:
    """Remove a source. Raises ConflictError while it has refused rows, which would be lost."""
    require_transaction(conn)
    conn.execute(_SQL.lock_source, {"id": get_source(conn, name).id})
    source = get_source(conn, name)
    if source.refused:
        raise ConflictError(
            f"Source {name} has refused rows ({source.refused:,}), which exist nowhere else;"
            f" retry or discard them first. See: fencepost source refused {name}"
        )
    conn.execute(_SQL.remove_source, {"id": source.id})
    audit_source_action(conn, actor, "remove", source, params={"address": source.address})
    return source


# Leases on sources


class SourceLeaseLostError(Exception):
    """Another worker has taken over the source's lease, or the source was changed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceLease:
    """A worker's right to relay a source, with the status that the last lease holder reported."""

    source_id: UUID
    name: str
    fencing_token: int
    url_sealed: bytes = field(repr=False)
    schema: str
    keep_seconds: int
    problem: str | None
    caught_up_ago: float | None
    caught_up_by_source: float | None
    checkpoint: Sequence[Any] | None
    deletions: Sequence[Any] | None
    shared_ago: float | None

    @property
    def fencing_sql_params(self) -> dict[str, object]:
        """The SQL parameters with which a statement checks that the lease is still held."""
        return {"source_id": self.source_id, "fencing_token": self.fencing_token}


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayStatus:
    """What a relay knows of its source. Times are in seconds, and None is unknown."""

    problem: str | None = None
    backlog: int | None = None
    lag: float | None = None
    read_ago: float | None = None
    caught_up_ago: float | None = None
    caught_up_by_source: float | None = None
    checkpoint: Checkpoint | None = None
    deletions: tuple[str, float] | None = None
    shared_ago: float | None = None
    warnings: Sequence[str] | None = None
    backoff: float = 0  # for how long no worker should try the source's login


def has_unpaused_source(conn: Connection[Any]) -> bool:
    """Return whether there is a source that is not paused."""
    return bool(fetch_value(conn, _SQL.has_unpaused_source))


def take_source_leases(
    conn: Connection[Any],
    *,
    worker_id: str,
    lease: timedelta,
    environment: str | None,
    limit: int,
    passed_over: Collection[UUID] = (),
) -> Sequence[SourceLease]:
    """Lease sources that no worker holds."""
    params = {
        "worker_id": worker_id,
        "lease": lease,
        "environment": environment,
        "passed_over": list(passed_over),
        "limit": limit,
    }
    return fetch_all(conn, SourceLease, _SQL.take_source_leases, params)


def renew_source_leases(
    conn: Connection[Any], reports: Sequence[tuple[SourceLease, RelayStatus]], *, lease: timedelta
) -> dict[UUID, bool]:
    """Store the relays' statuses and renew their leases. A ``lease`` of zero releases them.

    Return, for each source whose lease is not lost, whether it was renewed. A locked one is not.
    """
    figures = [
        {
            "place": place,
            "id": str(each.source_id),
            "token": each.fencing_token,
            "backlog": status.backlog,
            "lag": status.lag,
            "read_ago": status.read_ago,
            "caught_up_ago": status.caught_up_ago,
            "caught_up_by_source": status.caught_up_by_source,
            "checkpoint": status.checkpoint,
            "deletions": status.deletions,
            "shared_ago": status.shared_ago,
            "backoff": 0 if lease else status.backoff,
        }
        for place, (each, status) in enumerate(reports, 1)
    ]
    # Texts go in arrays, where characters that the database's encoding lacks are replaced.
    problems = [status.problem and escape_to_one_line(status.problem) for _, status in reports]
    params = {
        "lease": lease,
        "reports": json.dumps(figures),
        "problems": encode_text_array(problems),
        "warnings": encode_text_array(_as_lines(status.warnings) for _, status in reports),
    }
    return dict(conn.execute(_SQL.renew_source_leases, params).fetchall())


def _as_lines(texts: Sequence[str] | None) -> str | None:
    return None if texts is None else "\n".join(map(escape_to_one_line, texts))
