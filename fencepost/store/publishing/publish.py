"""Publishing: the settings that the SQL functions enforce, batched HTTP calls, and test events."""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple, cast
from uuid import UUID
from weakref import WeakSet

from psycopg import Connection, OperationalError
from psycopg.errors import error_from_result
from psycopg.pq import ExecStatus, Format
from psycopg.pq.abc import PGresult

from fencepost.catalogue import written_json
from fencepost.errors import InvalidInputError, SchemaError
from fencepost.events import TEST_EVENT_TYPE, check_event_type, require_str_argument
from fencepost.producer import NewEvent, Producer, SealedEvent
from fencepost.publish import publish_test_to_subscription as publish_to_one
from fencepost.store.configuration.event_types import get_event_types_by_name
from fencepost.store.configuration.subscriptions import lock_subscription
from fencepost.store.history.audit import log_single_object_action
from fencepost.store.queries import (
    encode_bigint_array,
    encode_bytea_array,
    encode_text_array,
    encode_uuid_array,
    load_named_statements,
    to_raw_cursor_args,
)
from fencepost.subscriptions.conventions import DEFAULT_CONVENTIONS, InstallationConventions
from fencepost.traces import Trace

_SQL = load_named_statements("publishing/publish.sql")
_CONNS_WITH_PREPARED_PUBLISH: Final[WeakSet[Connection[Any]]] = WeakSet()


def require_publish_settings(conn: Connection[Any]) -> None:
    """Raise SchemaError if the row of settings is missing."""
    if not conn.execute(_SQL.require_publish_settings).rowcount:
        raise SchemaError("Rows are missing, as after a schema-only dump; run `fencepost migrate`.")


class HttpPublishRequest(NamedTuple):
    """An HTTP request to publish an event. Its token could publish when it was last checked."""

    token_id: UUID
    event: NewEvent
    trace: Trace | None = None


def publish_http_batch(
    conn: Connection[Any],
    batch: Sequence[tuple[HttpPublishRequest, SealedEvent]],
    *,
    revision: str,
    stamp: bytes,
    node: str,
) -> tuple[bytes, list[int]]:
    """Publish in one statement. Return the current stamp and the published events' 1-based indexes.

    The stamp is the version of the keys and event schemas. If ``stamp`` is stale, or the schema
    does not serve ``revision``, nothing is published. See the SQL function
    ``webhook_publish_calls``. No event may be addressed to one subscription.
    """
    params = {
        "revision": revision.encode(),
        "stamp": stamp,
        "node": node.encode(),
        "token_ids": encode_uuid_array([call.token_id for call, _ in batch]),
        "event_ids": encode_uuid_array([sealed.id for _, sealed in batch]),
        "event_types": encode_text_array([call.event.event_type for call, _ in batch]),
        "content_types": encode_text_array([call.event.content_type for call, _ in batch]),
        "idempotency_keys": encode_text_array([call.event.idempotency_key for call, _ in batch]),
        "sizes": encode_bigint_array([len(call.event.payload) for call, _ in batch]),
        "key_ids": encode_text_array([sealed.key_id for _, sealed in batch]),
        "payloads": encode_bytea_array([sealed.sealed for _, sealed in batch]),
        "macs": encode_bytea_array([sealed.mac for _, sealed in batch]),
        "tenants": encode_text_array([call.event.tenant for call, _ in batch]),
        "refs": encode_bytea_array([sealed.refs for _, sealed in batch]),
        "traceparents": encode_text_array(
            [call.trace.as_lines() if call.trace else None for call, _ in batch]
        ),
    }
    result = _execute_via_libpq(conn, params)
    published_indexes = (result.get_value(0, 1) or b"").split()
    return result.get_value(0, 0) or b"", list(map(int, published_indexes))


def _execute_via_libpq(conn: Connection[Any], params: Mapping[str, object]) -> PGresult:
    """Run the statement straight in libpq, because its values are already in wire format."""
    statement, values = cast(
        "tuple[bytes, list[bytes]]", to_raw_cursor_args(_SQL.publish_api_calls, params)
    )
    binary = [Format.BINARY] * len(values)
    if conn.prepare_threshold is None:  # behind a pooler, statements are not prepared
        result = conn.pgconn.exec_params(statement, values, param_formats=binary)
    else:
        if conn not in _CONNS_WITH_PREPARED_PUBLISH:
            _raise_on_libpq_error(conn.pgconn.prepare(b"publish_calls", statement))
            _CONNS_WITH_PREPARED_PUBLISH.add(conn)
        result = conn.pgconn.exec_prepared(b"publish_calls", values, param_formats=binary)
    _raise_on_libpq_error(result)
    return result


def _raise_on_libpq_error(result: PGresult) -> None:
    if result.status != ExecStatus.FATAL_ERROR:
        return
    error = error_from_result(result)
    if error.sqlstate:
        raise error
    # An error without a SQLSTATE comes from libpq, not the server, such as a lost connection.
    raise OperationalError(str(error))


def publish_test_event(
    conn: Connection[Any],
    subscription_id: UUID,
    *,
    producer: Producer,
    actor: str,
    event_type: str | None = None,
    conventions: InstallationConventions = DEFAULT_CONVENTIONS,
) -> UUID:
    """Publish a test event to one subscription and return the event id.

    The event ignores the subscription's event types, and whether it is paused or off. Needs a
    transaction, and raises NotFoundError for an unknown or removed subscription.

    ``event_type`` must be in the catalogue. Its example, stored or generated, is the payload.
    """
    subscription = lock_subscription(conn, subscription_id, is_test=True)
    customer_test_type = conventions.white_label_event_type(TEST_EVENT_TYPE)
    is_default_type = event_type == TEST_EVENT_TYPE or (
        event_type == customer_test_type and not get_event_types_by_name(conn, [customer_test_type])
    )
    if is_default_type:
        event_type = None
    example: object = None
    if event_type is not None:
        example = _read_example_payload(conn, event_type, subscription.tenant)
    notice = {
        "type": event_type or customer_test_type,
        "message": "This is a test. Nothing happened that you need to act on.",
        "subscription": {"id": str(subscription.id), "name": subscription.name},
    }
    payload: object = notice
    if example is not None:
        payload = written_json.dumps(example, ensure_ascii=False, separators=(",", ":")).encode()
    event_id = publish_to_one(
        conn, subscription_id, payload, producer=producer, event_type=event_type
    )
    log_single_object_action(
        conn, actor, "subscription.test", subscription.id, {"event_id": str(event_id)}
    )
    return event_id


def _read_example_payload(conn: Connection[Any], event_type: str, tenant: str | None) -> object:
    require_str_argument("event_type", event_type)
    check_event_type(event_type)
    entries = get_event_types_by_name(conn, [event_type])
    if not entries:
        raise InvalidInputError("event_type", f"the catalogue has no event type {event_type}")
    if conn.execute(
        _SQL.is_event_type_closed_to_tenant, {"tenant": tenant, "type": event_type}
    ).fetchone():
        raise InvalidInputError("event_type", f"{event_type} is not open to tenant {tenant!r}")
    return entries[0].stored_or_generated_example
