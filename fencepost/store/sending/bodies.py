"""Stored transformed bodies, filtered-out events, and trying expressions on past events."""

import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import Connection
from psycopg.rows import args_row, scalar_row, tuple_row

from fencepost.encryption import deflate
from fencepost.encryption.keyring import Keyring
from fencepost.errors import KeyUnavailableError, UndecryptableError
from fencepost.events import TENANT_WILDCARD, glob_to_sql_like
from fencepost.expressions import lanes
from fencepost.expressions.sandbox import (
    EvaluationFailed,
    EvaluationJob,
    EvaluationPostponed,
    FilterNotMatched,
    InputEvent,
    TransformedBody,
)
from fencepost.store.history.events import read_stored_refs
from fencepost.store.publishing import compression
from fencepost.store.queries import (
    encode_bigint_array,
    encode_bytea_array,
    encode_text_array,
    encode_uuid_array,
    fetch_all_with_raw_cursor,
    load_named_statements,
)
from fencepost.store.rows import fetch_all
from fencepost.store.sending.leases import ClaimedDelivery
from fencepost.store.sending.refused_rows import write_batch_bisecting
from fencepost.subscriptions import chat
from fencepost.subscriptions.options import SendingOptions

_SQL = load_named_statements("sending/bodies.sql")

DEFAULT_SAMPLE_EVENT_COUNT = 10
MAX_SAMPLE_EVENT_COUNT = 100
TRIAL_RUN_TIMEOUT_SECONDS = 5.0
"""After this many seconds, a trial run of expressions reports the remaining events as not tried."""
SAMPLE_EVENT_SCAN_LIMIT: Final = 5000
"""How many of the newest events are searched for samples to try a filter or transformation on."""


@dataclass(slots=True)
class DeliveryExpressionInput:
    """What a filter or transformation needs to know about a delivery, and any stored body."""

    delivery_id: UUID
    tenant: str | None
    created_at: datetime
    is_for_one: bool  # the event is addressed to one subscription, so no filter applies
    content_type: str
    sealed: bytes | None = field(repr=False)


def read_expression_inputs(
    conn: Connection[Any], delivery_ids: Collection[UUID]
) -> dict[UUID, DeliveryExpressionInput]:
    """Return the DeliveryExpressionInput of each delivery, by delivery id."""
    if not delivery_ids:
        return {}
    rows = fetch_all_with_raw_cursor(
        conn,
        _SQL.read_expression_inputs,
        {"ids": encode_uuid_array(delivery_ids)},
        args_row(DeliveryExpressionInput),
    )
    return {row.delivery_id: row for row in rows}


def store_transformed_bodies(
    conn: Connection[Any],
    keyring: Keyring,
    bodies: Sequence[tuple[ClaimedDelivery, TransformedBody]],
) -> tuple[set[UUID], dict[UUID, psycopg.Error]]:
    """Store transformed bodies. Return the delivery ids that succeeded, and the errors by id.

    A delivery that is in neither result is locked, or has lost its lease.
    """
    if not bodies:
        return set(), {}
    has_large = any(len(body.data) >= deflate.MIN_BYTES for _, body in bodies)
    compress = has_large and bool(compression.read_choice(conn))

    def write_batch(batch: Sequence[tuple[ClaimedDelivery, TransformedBody]]) -> list[UUID]:
        leases = [claimed.lease for claimed, _ in batch]
        params = {
            "ids": encode_uuid_array(lease.delivery_id for lease in leases),
            "workers": encode_text_array(lease.worker_id for lease in leases),
            "tokens": encode_bigint_array(lease.fencing_token for lease in leases),
            "content_types": encode_text_array(body.content_type for _, body in batch),
            "sealed": encode_bytea_array(
                keyring.seal_with_context(
                    body.data, context=("body", str(claimed.lease.delivery_id)), compress=compress
                )
                for claimed, body in batch
            ),
        }
        return fetch_all_with_raw_cursor(conn, _SQL.store_transformed_bodies, params, scalar_row)

    stored, refused = write_batch_bisecting(conn, bodies, write_batch)
    return set(stored), {claimed.lease.delivery_id: error for (claimed, _), error in refused}


def delete_transformed_bodies(conn: Connection[Any], delivery_ids: Collection[UUID]) -> None:
    """Delete the stored bodies of replayed deliveries whose transformation has been removed."""
    conn.execute(_SQL.delete_transformed_bodies, {"ids": encode_uuid_array(delivery_ids)})


def decrypt_transformed_body(keyring: Keyring, delivery_id: UUID, sealed: bytes) -> bytes:
    """Decrypt a transformed body. Raises like ``Keyring.unseal_with_context``."""
    return keyring.unseal_with_context(sealed, context=("body", str(delivery_id)))


def read_transformed_body(
    conn: Connection[Any], keyring: Keyring, delivery_id: UUID
) -> TransformedBody | None:
    """Return a delivery's transformed body, if it has one. The caller logs the access."""
    rows = fetch_all_with_raw_cursor(
        conn, _SQL.read_transformed_body, {"id": delivery_id}, tuple_row
    )
    if not rows:
        return None
    content_type, sealed = rows[0]
    return TransformedBody(content_type, decrypt_transformed_body(keyring, delivery_id, sealed))


@dataclass(frozen=True, slots=True)
class FilterRejection:
    """A subscription whose filter rejected an event, and the filter's condition that was false."""

    subscription_id: UUID
    name: str
    condition: str


def list_filter_rejections(
    conn: Connection[Any], event_id: UUID, *, limit: int = 200
) -> list[FilterRejection]:
    """Return the subscriptions whose filters left an event out."""
    return fetch_all(
        conn, FilterRejection, _SQL.list_filter_rejections, {"id": event_id, "limit": limit}
    )


@dataclass(frozen=True, slots=True)
class ExpressionTrialResult:
    """The result of trying a subscription's filter and transformation on a past event.

    Attributes:
        outcome: ``sent``, ``filtered``, ``filter_failed``, ``transform_failed`` or ``not_tried``.
        message: the condition that was false, or the error.
        body: the result of the transformation, if there is one.
    """

    event_id: UUID
    event_type: str
    created_at: datetime
    outcome: str
    message: str | None = None
    body: TransformedBody | None = None


def try_expressions_on_samples(
    samples: Sequence[InputEvent | ExpressionTrialResult],
    options: SendingOptions,
    *,
    owner: str,
) -> list[ExpressionTrialResult]:
    """Try a filter and a transformation on events from ``read_recent_events_of_types``.

    This needs no database connection.
    """
    trials: list[ExpressionTrialResult] = []
    deadline = time.monotonic() + TRIAL_RUN_TIMEOUT_SECONDS
    for sample in samples:
        if isinstance(sample, ExpressionTrialResult):
            trials.append(sample)
        elif trials and time.monotonic() > deadline:
            event_fields = sample.id, sample.event_type, sample.created_at
            trials.append(
                ExpressionTrialResult(
                    *event_fields, "not_tried", "the events before it took too long"
                )
            )
        else:
            trials.append(try_expressions_on_event(sample, options, owner=owner))
    return trials


def read_recent_events_of_types(
    conn: Connection[Any],
    keyring: Keyring,
    *,
    event_types: Sequence[str],
    tenant: str | None,
    limit: int,
) -> list[InputEvent | ExpressionTrialResult]:
    """Return the newest events of these types. An undecryptable event becomes ``not_tried``."""
    has_tenant = tenant not in (None, TENANT_WILDCARD)
    query = _SQL.read_recent_events_of_types.format(
        tenant_condition="e.tenant = %(tenant)s" if has_tenant else "true",
        no_tenant_condition="e.tenant IS NULL" if tenant is None else "true",
    )
    params = {
        "tenant": tenant,
        "patterns": [glob_to_sql_like(glob) for glob in event_types],
        "searched": SAMPLE_EVENT_SCAN_LIMIT,
        "limit": min(limit, MAX_SAMPLE_EVENT_COUNT),
    }
    samples: list[InputEvent | ExpressionTrialResult] = []
    rows = conn.execute(query, params).fetchall()
    stored_refs = read_stored_refs(conn, [row[0] for row in rows])
    for id_, type_, event_tenant, created_at, content_type, sealed in rows:
        try:
            refs = stored_refs[id_].decrypt(keyring) if id_ in stored_refs else {}
            payload = keyring.unseal_payload(
                sealed, event_id=id_, content_type=content_type, event_type=type_
            )
        except KeyUnavailableError, UndecryptableError:
            samples.append(
                ExpressionTrialResult(
                    id_, type_, created_at, "not_tried", "its payload cannot be decrypted"
                )
            )
        else:
            samples.append(InputEvent(id_, type_, event_tenant, created_at, payload, refs))
    return samples


def try_expressions_on_event(
    input_event: InputEvent,
    options: SendingOptions,
    *,
    owner: str,
) -> ExpressionTrialResult:
    """Apply a filter and a transformation to one event, as a worker would."""
    event_fields = input_event.id, input_event.event_type, input_event.created_at
    jobs = [EvaluationJob("filter", options.filter, input_event, owner)] if options.filter else []
    if options.transform:
        text = chat.resolve_transform_expression(options.transform)
        jobs.append(
            EvaluationJob("transform", text, input_event, owner, options.transform_content_type)
        )
    for job, result in zip(jobs, lanes.shared_scheduler.run_jobs_and_wait(jobs), strict=True):
        match result:
            case FilterNotMatched(condition):
                return ExpressionTrialResult(*event_fields, "filtered", condition)
            case EvaluationFailed(message):
                return ExpressionTrialResult(*event_fields, f"{job.purpose}_failed", message)
            case EvaluationPostponed(reason):
                return ExpressionTrialResult(*event_fields, "not_tried", reason)
            case TransformedBody():
                return ExpressionTrialResult(*event_fields, "sent", body=result)
            case _:
                pass
    return ExpressionTrialResult(*event_fields, "sent")
