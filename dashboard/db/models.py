"""Read-only ORM models. All writes use the named SQL in ``fencepost.store``."""

from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from typing import Any
from uuid import UUID

from flask_sqlalchemy import SQLAlchemy
from flask_sqlalchemy.session import Session
from sqlalchemy import (
    BindParameter,
    ColumnElement,
    CompoundSelect,
    DateTime,
    Select,
    SQLColumnExpression,
    Text,
    Uuid,
    any_,
    bindparam,
    cast,
    func,
    literal,
    select,
)
from sqlalchemy.dialects.postgresql import ARRAY, JSONB
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, registry

from fencepost import models
from fencepost.deliveries.states import UNDER_LEASE, WAITING, State
from fencepost.models import MAX_ROWS_COUNTED
from fencepost.store.queries import encode_uuid_array


class OrmModelBase(DeclarativeBase):
    """Maps Python types to PostgreSQL's, with timezone-aware timestamps."""

    # A class-level type_annotation_map would not work: Flask-SQLAlchemy derives its own base.
    registry = registry(
        type_annotation_map={
            datetime: DateTime(timezone=True),
            list[str]: ARRAY(Text),
        }
    )


class _OrmSession(Session):
    def close(self) -> None:
        """Release the connections, ignoring errors: a dead connection has nothing to roll back."""
        with suppress(SQLAlchemyError):
            super().close()


db = SQLAlchemy(model_class=OrmModelBase, session_options={"class_": _OrmSession})


def equals_any_id(column: SQLColumnExpression[UUID], ids: Iterable[UUID]) -> ColumnElement[bool]:
    """Build ``column = ANY(ids)``. ``in_`` binds a parameter per id, and is ten times slower."""
    return column == any_(cast(literal(encode_uuid_array(ids)), ARRAY(Uuid)))


def count_rows(query: Select[Any] | CompoundSelect[Any]) -> int:
    """Count a query's rows, stopping just above ``MAX_ROWS_COUNTED``."""
    capped = query.limit(MAX_ROWS_COUNTED + 1).subquery()
    return db.session.scalar(select(func.count()).select_from(capped)) or 0


class Tenant(OrmModelBase):
    """A customer that has a subscription, a token or a setting."""

    __tablename__ = "webhook_tenants"

    id: Mapped[str] = mapped_column(primary_key=True)
    name: Mapped[str | None]
    paused_reason: Mapped[str | None]
    removed_at: Mapped[datetime | None]


class Subscription(OrmModelBase):
    """A subscription, without its secret columns."""

    __tablename__ = "webhook_subscriptions"

    id: Mapped[UUID] = mapped_column(primary_key=True)
    name: Mapped[str]
    tenant: Mapped[str | None]
    endpoint_origin: Mapped[str]
    endpoint_masked: Mapped[str]
    event_types: Mapped[list[str]]
    state: Mapped[str]
    paused_reason: Mapped[str | None]
    paused_at: Mapped[datetime | None]
    certificate_expires_at: Mapped[datetime | None]
    # SQLAlchemy reserves the plain name.
    metadata_: Mapped[dict[str, str]] = mapped_column("metadata", JSONB, deferred=True)
    removed_at: Mapped[datetime | None]
    created_at: Mapped[datetime]


class Event(OrmModelBase):
    """What a producer published, without its payload."""

    __tablename__ = "webhook_events"

    id: Mapped[UUID] = mapped_column(primary_key=True)
    event_type: Mapped[str]
    content_type: Mapped[str]
    payload_bytes: Mapped[int]
    idempotency_key: Mapped[str | None]
    node: Mapped[str]
    sealed_by: Mapped[str | None]
    erased_at: Mapped[datetime | None]
    created_at: Mapped[datetime]


class Delivery(OrmModelBase):
    """One event on its way to one subscription."""

    __tablename__ = "webhook_deliveries"

    id: Mapped[UUID] = mapped_column(primary_key=True)
    event_id: Mapped[UUID]
    subscription_id: Mapped[UUID]
    tenant: Mapped[str | None]
    event_type: Mapped[str]
    current_state: Mapped[str]
    seq: Mapped[int]
    attempt_count: Mapped[int]
    max_attempts: Mapped[int]
    budget_start: Mapped[int]
    next_attempt_at: Mapped[datetime | None]
    worker_id: Mapped[str | None]
    fencing_token: Mapped[int]
    lease_expires_at: Mapped[datetime | None]
    last_status: Mapped[int | None]
    last_error: Mapped[str | None]
    dead_reason: Mapped[str | None]
    dead_at: Mapped[datetime | None]
    discarded_at: Mapped[datetime | None]
    replay_id: Mapped[UUID | None]
    created_at: Mapped[datetime]
    updated_at: Mapped[datetime]

    is_test = models.Delivery.is_test
    is_failed_test = models.Delivery.is_failed_test


def delivery_state_in(*states: State) -> ColumnElement[bool]:
    """Build a condition on a delivery's state that the planner can use.

    The state is not indexed, so this adds what it implies for indexed columns. States are inlined
    because bind parameters would hide their selectivity.
    """
    constants: BindParameter[str] = bindparam(
        None, [str(each) for each in states], expanding=True, literal_execute=True
    )
    condition: ColumnElement[bool] = Delivery.current_state.in_(constants)
    if WAITING.issuperset(states):
        condition &= Delivery.worker_id.is_(None) & Delivery.next_attempt_at.is_not(None)
    elif UNDER_LEASE.issuperset(states):
        condition &= Delivery.worker_id.is_not(None)
    elif states == (State.DLQ,):
        condition &= Delivery.dead_at.is_not(None)
    return condition


class FencedWrite(OrmModelBase):
    """A late write that fencing refused."""

    __tablename__ = "webhook_fenced_writes"

    id: Mapped[int] = mapped_column(primary_key=True)
    delivery_id: Mapped[UUID]
    worker_id: Mapped[str]
    fencing_token: Mapped[int]
    would_write: Mapped[str]
    noted_at: Mapped[datetime]


class Replay(OrmModelBase):
    """A bulk replay or its draft."""

    __tablename__ = "webhook_replays"

    id: Mapped[UUID] = mapped_column(primary_key=True)
    state: Mapped[str]
    reason: Mapped[str | None]
    rate_per_second: Mapped[float | None]
    matched: Mapped[int]
    eligible: Mapped[int]
    requeued: Mapped[int]
    skipped: Mapped[int]
    delivered: Mapped[int]
    failed: Mapped[int]
    passed_on: Mapped[int]
    sending: Mapped[int]
    paused_parts: Mapped[int]
    waits_for: Mapped[str | None]
    seconds_left: Mapped[float | None]
    paused_reason: Mapped[str | None]
    failure: Mapped[str | None]
    created_by: Mapped[str]
    created_at: Mapped[datetime]
    expires_at: Mapped[datetime]
    started_at: Mapped[datetime | None]
    finished_at: Mapped[datetime | None]
