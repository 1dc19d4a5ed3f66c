"""Publish events, singly or in NDJSON batches, and read or erase them."""

from __future__ import annotations

import base64
import binascii
import codecs
import io
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn, cast
from urllib.parse import unquote_to_bytes
from uuid import UUID

from flask import g, request
from werkzeug.datastructures import MultiDict

from fencepost import events as payloads
from fencepost import operations as ops
from fencepost import shapes
from fencepost.dashboard import repeats
from fencepost.dashboard.api.errors import (
    LineError,
    PartlyPublishedError,
    ProblemError,
    TooManyLinesError,
    describe,
)
from fencepost.dashboard.api.requests import accepts, carries, read_body, takes
from fencepost.dashboard.api.responses import Accepted, Listed, as_page, read_positions
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import Actor, own_tenant, requires
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db import fleet
from fencepost.dashboard.db.database import connection, transaction
from fencepost.dashboard.runtime import runtime
from fencepost.dashboard.ui.names import locate_event
from fencepost.deliveries.filters import DeliveryFilter, parse_id
from fencepost.errors import (
    IdempotencyConflictError,
    InvalidInputError,
    KeyUnavailableError,
    NotFoundError,
    UndecryptableError,
)
from fencepost.publish import NewEvent, Published, publish_sealed_many
from fencepost.shapes import convert
from fencepost.store import bodies, deliveries, events
from fencepost.store.event_log import EventFilter
from fencepost.store.fleet import Node
from fencepost.store.lists import pin
from fencepost.subscriptions.conventions import USUAL

NDJSON: Final = frozenset({"application/x-ndjson", "application/ndjson", "application/jsonl"})
_FORMS: Final = frozenset({"application/x-www-form-urlencoded", "multipart/form-data"})
_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}(/|$)", re.IGNORECASE)
_EVENT_PREFIX: Final = re.compile(r"event (\d+): ")
"""The prefix with which ``publish_sealed_many`` identifies an invalid event in a batch."""
_TIMEOUT: Final = "15s"
"""Statement timeout. A batch may wait for earlier ones that use the same idempotency keys."""
MAX_LINES: Final = 1000
_OTHER_FIELDS_BYTES: Final = 32_768
FIELDS: Final = frozenset(
    {"event_type", "payload", "payload_base64", "content_type", "idempotency_key"}
    | {"tenant", "refs", "subscription"}
)
_SPACE = re.compile(r"[ \t\r\n]*")
_BLANK = re.compile(rb"[ \t\r\n]*")


@blueprint.get("/events")
@requires("viewer")
@takes(shapes.EventQuery)
def list_events() -> Listed[shapes.LoggedEvent]:
    """List events, newest first, also those that went to no subscription.

    A token with scopes needs `events` and `deliveries`.
    """
    given = {name: request.args.getlist(name) for name in ("tenant", "q", "from", "to")}
    for name in (name for name, values in given.items() if values[1:]):
        raise InvalidInputError(name, f"{name} is given more than once")
    asked = DeliveryFilter.from_params(given)
    cursor_scope = f"events {asked.fingerprint()}"
    window, times = read_positions(cursor_scope), pin(connection(), asked)
    bounds = cast("tuple[datetime | None, datetime | None]", (times.since, times.until))
    page = ops.event_log.list_page(
        ctx,
        EventFilter(next(iter(asked.tenant), None), asked.q, *bounds),
        limit=window.limit,
        after=window.after,
        before=window.before,
    )
    return as_page(page, convert.logged_event_json, scope=cursor_scope)


@blueprint.get("/events/<event_id>")
@requires("viewer")
def read_event(event_id: str) -> shapes.Event:
    """Get an event. ``deliveries`` is null until it has been fanned out.

    ``refs`` is empty if they cannot be decrypted.
    """
    id_ = locate_event(event_id)
    with transaction() as conn:
        event = events.get_event(conn, id_)
        rows = deliveries.list_of_event(conn, id_) if event.is_fanned_out else []
        refs = None
        with suppress(KeyUnavailableError, UndecryptableError):
            refs = events.read_refs(conn, runtime().keyring, id_)
        finding = events.read_finding(conn, id_)
        filtered = bodies.list_filtered(conn, id_)
    return convert.event_json(event, rows, refs=refs, schema_finding=finding, filtered=filtered)


@blueprint.post("/events/<event_id>/erase")
@requires("admin")
@accepts(shapes.Reason)
def erase_event(event_id: str, body: dict[str, Any]) -> shapes.Event:
    """Permanently delete an event's payload, references and responses. Timelines are kept."""
    id_ = locate_event(event_id)
    with ctx.acting("event.erase", id_, asked=body) as (conn, actor):
        event = events.erase_event(conn, id_, actor=actor, reason=body.get("reason"))
        rows = deliveries.list_of_event(conn, id_)
        finding = events.read_finding(conn, id_)
        filtered = bodies.list_filtered(conn, id_)
    return convert.event_json(event, rows, schema_finding=finding, filtered=filtered)


@blueprint.post("/events/<type:event_type>")
@requires("operator")
@takes(shapes.PublishQuery)
@carries(
    {payloads.JSON: Any, "*/*": shapes.Opaque},
    headers={"Idempotency-Key": shapes.IdempotencyKey, payloads.HEADER: shapes.TraceParent},
)
def publish_event(event_type: str) -> Accepted[shapes.Published]:
    """Publish one event. The body is its payload, byte for byte.

    ``Content-Type`` defaults to ``application/json``. JSON sent with a form content type, as by
    ``curl -d``, is also treated as ``application/json``. ``Idempotency-Key`` makes retries safe,
    and ``traceparent`` is propagated to deliveries. The 202 is sent after the commit. A payload
    that its type's schema refuses gets a 422 with the code ``schema_mismatch``.
    """
    refuse_own_deliveries()
    producer = runtime().producer()
    check_type_in_path(event_type)
    content_type, key, address = _content_type(), repeats.read_key(), _address_in_query()
    body = read_body(producer.max_payload_bytes)
    if not body:
        raise ProblemError(400, "The body is empty; send the payload in it.", code="empty_body")
    content_type = type_of_payload(content_type, body)
    event = NewEvent(event_type, body, content_type, key, *address)

    def publish(homes: ops.publishing.Homes) -> Published:
        with fleet.on(homes[event.tenant]), transaction(timeout=_TIMEOUT) as conn:
            return publish_sealed_many(
                conn, [event], traceparent=_traceparent(), producer=producer
            )[0]

    return _as_json(ops.publishing.at_homes(ctx, [event.tenant], publish)), 202


@blueprint.post("/events")
@requires("operator")
@takes(shapes.PublishQuery)
@carries(dict.fromkeys(sorted(NDJSON), shapes.Batch), headers={payloads.HEADER: shapes.TraceParent})
def publish_batch() -> Accepted[shapes.PublishedBatch]:
    """Publish up to 1,000 events atomically, one JSON object per line.

    The parameters apply to every line. A line that names another tenant or subscription is refused.

    In a fleet, all nodes write their lines before any commits, so a refused line or a node that is
    away leaves nothing published. If a node fails between the commits, the error has the code
    ``partly_published``, and ``lines`` lists those that may be missing.
    """
    refuse_own_deliveries()
    if request.mimetype not in NDJSON:
        message = (
            "Send a batch as application/x-ndjson, one object a line and not a JSON array;"
            " a single event goes to /events/<type>."
        )
        raise ProblemError(415, message, field="Content-Type")
    if "Idempotency-Key" in request.headers:
        message = "A batch has no key of its own: give each line its idempotency_key."
        raise InvalidInputError("Idempotency-Key", message)
    address = _address_in_query()
    settings = runtime().settings
    entries = read_entries(read_body(settings.max_batch_bytes), settings.max_payload_bytes)
    if not entries:
        raise ProblemError(400, "The body is empty; send one event a line.", code="empty_body")
    events = [_event_of(entry, address) for entry in entries]
    published = ops.publishing.at_homes(
        ctx, {each.tenant for each in events}, partial(_publish_all, entries, events)
    )
    return {"events": [_as_json(each) for each in published]}, 202


def _publish_all(
    entries: Sequence[Entry], events: Sequence[NewEvent], homes: ops.publishing.Homes
) -> list[Published]:
    """Publish in one transaction on each node. They are nested, so that all write first."""
    committed: dict[int, Published] = {}

    def write(nodes: Sequence[Node | None]) -> None:
        places = [at for at, event in enumerate(events) if homes[event.tenant] == nodes[0]]
        try:
            with fleet.on(nodes[0]), transaction(timeout=_TIMEOUT) as conn:
                part, producer = [events[at] for at in places], runtime().producer()
                done = publish_sealed_many(
                    conn, part, traceparent=_traceparent(), producer=producer
                )
                if nodes[1:]:
                    write(nodes[1:])
        except (InvalidInputError, IdempotencyConflictError) as error:
            raise _at_line([entries[at] for at in places], error) from None
        committed.update(zip(places, done, strict=True))

    try:
        # In the order in which pages take connections, since nothing would notice a deadlock.
        write(sorted(set(homes.values()), key=lambda n: (not n.is_owner, n.name) if n else ()))
    except Exception as error:
        if not committed:
            raise
        missing = [entry.line for at, entry in enumerate(entries) if at not in committed]
        may_repeat = all(events[at].idempotency_key for at in committed)
        raise PartlyPublishedError(missing, may_repeat=may_repeat) from error
    return [committed[at] for at in range(len(events))]


def check_type_in_path(event_type: str) -> None:
    """Raise InvalidInputError unless the rest of a path is an event type."""
    payloads.check_event_type(event_type)
    if _ID.match(event_type):  # a mistyped action on an event must not publish one
        raise InvalidInputError("event_type", "this is an event's id, not an event type")


def type_of_payload(content_type: str, body: bytes) -> str:
    """Return the content type to publish with. ``curl -d`` labels JSON as a form."""
    is_form = content_type.partition(";")[0].strip().lower() in _FORMS
    return payloads.JSON if is_form and payloads.looks_like_json(body) else content_type


class Address(NamedTuple):
    """Whom an event is for, and what it can be found by."""

    tenant: str | None = None
    refs: Mapping[str, str] | None = None
    subscription: UUID | None = None


def _read_address(tenant: object, refs: object, subscription: object) -> Address:
    return Address(
        None if tenant is None else payloads.check_tenant(tenant),
        None if refs is None else payloads.check_refs(refs),
        None if subscription is None else payloads.check_subscription(subscription),
    )


def _address_in_query() -> Address:
    return address_in(request.query_string, request.args, g.actor)


def address_in(query: bytes, args: MultiDict[str, str], actor: Actor) -> Address:
    """Read the address from a query string, which ``args`` holds in parsed form."""
    for pair in query.split(b"&"):
        try:
            unquote_to_bytes(pair).decode()
        except UnicodeDecodeError:  # Werkzeug would keep the escape, and so name another tenant
            name = pair.partition(b"=")[0].decode(errors="replace")
            raise InvalidInputError(name, f"{name} must be percent-encoded UTF-8") from None
    refs = payloads.parse_refs(args.getlist("ref"))
    tenant, _, subscription = _read_address(args.get("tenant"), None, args.get("subscription"))
    return Address(own_tenant(tenant, actor), refs, subscription)


def _event_of(entry: Entry, batch: Address) -> NewEvent:
    """Complete a line with the parameters of its batch."""
    line = entry.address
    tenant = own_tenant(line.tenant or batch.tenant)
    subscription = line.subscription or batch.subscription
    if batch.tenant not in {None, tenant}:
        raise LineError(entry.line, "tenant", "this is not the tenant of the batch.")
    if batch.subscription not in {None, subscription}:
        raise LineError(entry.line, "subscription", "this is not the subscription of the batch.")
    address = Address(tenant, {**(batch.refs or {}), **(line.refs or {})}, subscription)
    try:
        return NewEvent(
            entry.event_type, entry.payload, entry.content_type, entry.idempotency_key, *address
        )
    except InvalidInputError as error:
        raise LineError(entry.line, error.field, str(error)) from None


def _at_line(entries: Sequence[Entry], error: Exception) -> ProblemError:
    """Replace the event's index in an error with its line number, which counts blank lines."""
    prefix, problem = _EVENT_PREFIX.match(str(error)), describe(error)
    entry = entries[int(prefix[1]) - 1] if prefix else entries[0]
    detail = problem.detail[prefix.end() :] if prefix else problem.detail
    return ProblemError(
        problem.status,
        f"Line {entry.line}: {detail}",
        code=problem.code,
        field=problem.field,
        line=entry.line,
    )


def _content_type() -> str:
    """Return the payload's content type, or fail with 415 if it is not accepted."""
    value = request.headers.get("Content-Type", payloads.JSON)
    try:
        payloads.check_content_type(value)
    except InvalidInputError as error:
        raise ProblemError(415, str(error), field="Content-Type") from None
    return value


def _traceparent() -> str | None:
    """Return the ``traceparent`` header. The standard requires ignoring an invalid one."""
    value = request.headers.get(payloads.HEADER, "")
    return value if payloads.is_traceparent(value) else None


def _as_json(published: Published) -> shapes.Published:
    return {"id": str(published.id), "duplicate": published.duplicate}


def refuse_own_deliveries() -> None:
    """Reject requests from this installation's own workers, which would loop forever.

    The status is 403, so the delivery is dead-lettered without retries.
    """
    names = (runtime().settings.conventions.headers.delivery, USUAL.headers.delivery)
    header = next((name for name in names if name in request.headers), names[0])
    delivery_id = parse_id(request.headers.get(header, ""))
    if delivery_id is None:
        return

    def has_it() -> bool:
        with suppress(NotFoundError):
            return bool(deliveries.get_delivery(connection(), delivery_id))
        return False

    if not any(fleet.each(has_it)):
        return  # another installation is allowed to publish here
    message = "This delivery came from this Fencepost itself. Publishing it would loop forever."
    raise ProblemError(403, message, code="loop", field=header)


# NDJSON parsing that preserves each payload's exact bytes


@dataclass(frozen=True, slots=True)
class Entry:
    """One parsed line of a batch. Only its structure has been validated."""

    line: int
    event_type: str
    content_type: str
    payload: bytes = field(repr=False)
    """The source bytes of ``payload``, or the decoded ``payload_base64``."""
    idempotency_key: str | None = None
    address: Address = field(default=Address(), repr=False)


@dataclass(frozen=True, slots=True)
class Member:
    """A JSON object member's value and its offsets in the text."""

    value: object
    start: int
    end: int


def read_entries(body: bytes, max_payload_bytes: int = 262_144) -> list[Entry]:
    """Parse a batch, or raise ``LineError``, ``TooManyLinesError`` or a 413 for a long line.

    Lines end with LF or CRLF, which is optional on the last one. Blank lines are skipped, but count
    as lines unless they are trailing. A leading byte order mark is ignored.
    """
    entries: list[Entry] = []
    body = body.removeprefix(codecs.BOM_UTF8)
    longest = 3 * max_payload_bytes + _OTHER_FIELDS_BYTES  # base64, even with escaped slashes
    for number, line in enumerate(io.BytesIO(body.rstrip()), start=1):
        if number > MAX_LINES:
            message = f"A batch has at most {MAX_LINES} lines; split it into several."
            raise TooManyLinesError("body", message)
        if _BLANK.fullmatch(line):
            continue
        # Parsed JSON takes up to 35 times the memory of its text. An array is refused unparsed.
        if len(line) > longest and not line.lstrip().startswith(b"["):
            message = (
                f"Line {number}: it has {len(line)} bytes, and the limit for a payload is"
                f" {max_payload_bytes}."
            )
            raise ProblemError(413, message, field="payload", line=number)
        entries.append(_entry(number, line))
    return entries


def _entry(number: int, line: bytes) -> Entry:
    if line.lstrip().startswith(b"["):
        message = "this is a JSON array; send one object a line, as `jq -c '.[]'` prints them."
        raise LineError(number, "body", message, parses=False)
    if line.startswith(codecs.BOM_UTF8):
        message = "only the first line may begin with a byte order mark."
        raise LineError(number, "body", message, parses=False)
    if line.strip() == b"{":
        message = "each object must be on one line, as `jq -c .` prints it."
        raise LineError(number, "body", message, parses=False)
    try:
        text = line.decode("utf-8")
        members = scan_object(text)
    except UnicodeDecodeError:
        raise LineError(number, "body", "this is not UTF-8.", parses=False) from None
    except RecursionError:
        raise LineError(number, "body", "this is nested too deeply.", parses=False) from None
    except json.JSONDecodeError as error:
        message = f"{error.msg} at character {error.pos + 1}."
        raise LineError(number, "body", message, parses=False) from None
    except DuplicateKeyError as error:
        raise LineError(number, error.key, "this field appears twice.") from None
    if unknown := sorted(members.keys() - FIELDS):
        raise LineError(number, unknown[0], "there is no such field.")
    values = {name: member.value for name, member in members.items()}
    try:
        address = _read_address(*map(values.get, Address._fields))
    except InvalidInputError as error:
        raise LineError(number, error.field, str(error)) from None
    return Entry(
        line=number,
        event_type=_text(number, members, "event_type"),
        content_type=_text(number, members, "content_type", default=payloads.JSON),
        payload=_payload(number, members, text),
        idempotency_key=_key(number, members),
        address=address,
    )


def _payload(number: int, members: Mapping[str, Member], text: str) -> bytes:
    member, encoded = members.get("payload"), members.get("payload_base64")
    if (member is None) == (encoded is None):
        message = "give either payload or payload_base64."
        raise LineError(number, "payload", message)
    if member is not None:
        # Strict decoding loses nothing, so encoding the slice again gives its source bytes.
        return text[member.start : member.end].encode("utf-8")
    try:
        return base64.b64decode(_text(number, members, "payload_base64"), validate=True)
    except (binascii.Error, ValueError):
        message = "this is not base64 (the standard alphabet, padded)."
        raise LineError(number, "payload_base64", message) from None


def _text(number: int, members: Mapping[str, Member], name: str, default: str | None = None) -> str:
    if name not in members:
        if default is None:
            raise LineError(number, name, "this field is missing.")
        return default
    value = members[name].value
    if not isinstance(value, str):
        raise LineError(number, name, "this must be a string.")
    return value


def _key(number: int, members: Mapping[str, Member]) -> str | None:
    member = members.get("idempotency_key")
    if member is None or member.value is None:
        return None
    return _text(number, members, "idempotency_key")


class DuplicateKeyError(Exception):
    """A JSON object has a duplicate key."""

    def __init__(self, key: str) -> None:
        super().__init__(key)
        self.key = key


def scan_object(text: str) -> dict[str, Member]:
    """Parse exactly one JSON object and return its members with their offsets.

    ``json`` parses the keys and values; only the punctuation between them is handled here. Raises
    ``JSONDecodeError``, ``DuplicateKeyError`` or, for deep nesting, ``RecursionError``.
    """
    members: dict[str, Member] = {}
    for key, member in _walk(text):
        if key in members:
            raise DuplicateKeyError(key)
        members[key] = member
    return members


def _walk(text: str) -> Iterator[tuple[str, Member]]:
    at = _expect(text, _skip(text, 0), "{", "Expected an object")
    if text[at : at + 1] == "}":
        at += 1
    else:
        while True:
            if text[at : at + 1] != '"':
                raise json.JSONDecodeError("Expected a name in double quotes", text, at)
            key, at = _DECODER.raw_decode(text, at)
            start = _expect(text, _skip(text, at), ":", "Expected a colon")
            value, end = _value(text, start)
            yield key, Member(value, start, end)
            at = _skip(text, end)
            if text[at : at + 1] == "}":
                at += 1
                break
            at = _expect(text, at, ",", "Expected a comma or the end of the object")
    at = _skip(text, at)
    if at != len(text):
        raise json.JSONDecodeError("Expected the end of the line", text, at)


def _skip(text: str, at: int) -> int:
    space = _SPACE.match(text, at)
    return space.end() if space else at


def _expect(text: str, at: int, mark: str, message: str) -> int:
    """Skip ``mark`` and any whitespace after it."""
    if text[at : at + 1] != mark:
        raise json.JSONDecodeError(message, text, at)
    return _skip(text, at + 1)


def _value(text: str, at: int) -> tuple[object, int]:
    try:
        return _DECODER.raw_decode(text, at)
    except _ConstantError:
        message = "NaN and Infinity are not JSON, in the value"
        raise json.JSONDecodeError(message, text, at) from None


class _ConstantError(Exception):
    """NaN or Infinity, which Python accepts but RFC 8259 does not."""


def _refuse_constant(_name: str) -> NoReturn:
    raise _ConstantError


# Numeric values are never used. Not converting them makes even 5,000 digits cheap and safe.
_DECODER: Final = json.JSONDecoder(
    parse_constant=_refuse_constant, parse_int=lambda _digits: 0, parse_float=lambda _digits: 0.0
)
