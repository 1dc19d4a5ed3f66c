"""The problem document (RFC 9457) that every error under /api is answered with."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Mapping
from dataclasses import dataclass
from dataclasses import field as dataclass_field
from http import HTTPStatus
from types import MappingProxyType
from typing import Final

import psycopg
from flask import Blueprint, Response, make_response, request
from psycopg_pool import PoolTimeout
from sqlalchemy.exc import DBAPIError
from sqlalchemy.exc import TimeoutError as PoolExhaustedError
from werkzeug.exceptions import HTTPException, MethodNotAllowed, default_exceptions

from fencepost.dashboard.database import TooSlowError, as_ours, explained
from fencepost.dashboard.models import db
from fencepost.dashboard.runtime import request_id
from fencepost.errors import (
    ConflictError,
    DatabaseUnavailableError,
    IdempotencyConflictError,
    InvalidInputError,
    KeyUnavailableError,
    NotFoundError,
    OverloadedError,
    SchemaError,
)
from fencepost.events import InvalidJsonError, PayloadTooLargeError

MEDIA_TYPE: Final = "application/problem+json"

_MAX_DETAIL: Final = 500
_MAX_FIELD: Final = 100

# Python 3.11 still has the names of RFC 7231.
_TITLES: Final = {413: "Content Too Large", 422: "Unprocessable Content"}
CODES: Final = {
    400: "bad_request",
    401: "unauthenticated",
    403: "forbidden",
    404: "not_found",
    405: "method_not_allowed",
    408: "request_timeout",
    409: "conflict",
    413: "too_large",
    415: "unsupported_media_type",
    422: "invalid",
    429: "too_many_requests",
    503: "unavailable",
}


@dataclass(frozen=True, slots=True)
class Problem:
    """What went wrong, for the program that called and for its author."""

    status: int
    code: str
    """Stable: what a program branches on."""
    detail: str
    """One sentence for a person, which says what to do."""
    field: str | None = None
    """The field, parameter or header at fault, as the caller wrote it."""
    line: int | None = None
    """Of an NDJSON body, from 1."""
    headers: Mapping[str, str] = dataclass_field(default_factory=lambda: MappingProxyType({}))


class ProblemError(Exception):
    """Raised where a fault of the request is known as the problem that it is."""

    def __init__(
        self,
        status: int,
        detail: str,
        *,
        code: str | None = None,
        field: str | None = None,
        line: int | None = None,
    ) -> None:
        super().__init__(detail)
        self.problem = Problem(status, code or code_of(status), detail, field, line)


def code_of(status: int) -> str:
    """Give the code of a status that says all there is to say."""
    return CODES.get(status, "http_error")


def title_of(status: int) -> str:
    """Give the name of a status."""
    return _TITLES.get(status, HTTPStatus(status).phrase)


def respond(problem: Problem) -> Response:
    """Write a problem as a response."""
    document: dict[str, object] = {
        "type": "about:blank",  # RFC 9457: the title is the status's; ``code`` says more
        "title": title_of(problem.status),
        "status": problem.status,
        "code": problem.code,
        "detail": tame(problem.detail, _MAX_DETAIL),
        "request_id": request_id(),
    }
    if problem.field is not None:
        document["field"] = tame(problem.field, _MAX_FIELD)
    if problem.line is not None:
        document["line"] = problem.line
    # In ASCII: whatever a hostile value brought in leaves as an escape.
    response = Response(json.dumps(document) + "\n", problem.status, mimetype=MEDIA_TYPE)
    response.headers.extend(problem.headers)
    response.headers["Cache-Control"] = "no-store"
    return response


# Controls, and what changes the direction or hides parts of a text.
_UNPRINTABLE = re.compile(r"[\x00-\x1f\x7f-\x9f\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff]+")


def tame(text: str, limit: int) -> str:
    """Make text that may quote the request safe to show: one line, bounded, no tricks."""
    flat = _UNPRINTABLE.sub(" ", text)
    return flat if len(flat) <= limit else flat[: limit - 1] + "…"


# What each error of ours, of Werkzeug and of the database is to the caller: one table.


# The first that fits: subclasses stand before what they are a kind of.
class LineError(InvalidInputError):
    """One line of the batch cannot be accepted, so none is.

    Attributes:
        line: its number, from 1, blank lines counted.
        parses: False when the line is no JSON object at all.
    """

    def __init__(self, line: int, name: str, message: str, *, parses: bool = True) -> None:
        super().__init__(name, f"Line {line}: {message}")
        self.line = line
        self.parses = parses


class TooManyLinesError(InvalidInputError):
    """The batch has more lines than one request may carry; split it."""


_HTTP_DETAILS: Final = {
    400: "The request cannot be understood.",
    401: "Send a valid token: Authorization: Bearer <token>.",
    404: "There is no such resource.",
    405: "This resource does not have this method.",
    408: "The body did not arrive in time.",
    413: "The body is too large.",
    415: "This media type is not accepted here.",
    429: "Too many requests; wait as long as Retry-After says.",
}
_DEFECT: Final = Problem(500, "defect", "This is a defect of Fencepost; its log has more.")
_RETRY_AFTER_SECONDS: Final = 5


_OURS: Final[tuple[tuple[type[Exception], int, str], ...]] = (
    (TooManyLinesError, 413, "too_large"),
    (PayloadTooLargeError, 413, "too_large"),
    (InvalidJsonError, 400, "invalid_json"),
    (InvalidInputError, 422, "invalid"),
    (NotFoundError, 404, "not_found"),
    (IdempotencyConflictError, 409, "idempotency_key_reused"),
    (ConflictError, 409, "conflict"),
    (TooSlowError, 503, "too_slow"),
    (SchemaError, 503, "schema_unknown"),
    (DatabaseUnavailableError, 503, "database_unavailable"),
    (KeyUnavailableError, 503, "key_unavailable"),
    (OverloadedError, 503, "overloaded"),
)


def describe(error: Exception) -> Problem:
    """Say what an error is to the caller; a 500 when it is a defect of ours."""
    if isinstance(error, ProblemError):
        return error.problem
    if isinstance(error, HTTPException):
        return _from_http(error)
    if isinstance(error, LineError) and not error.parses:
        return Problem(400, "invalid_json", str(error), line=error.line)
    if isinstance(error, psycopg.Error | DBAPIError | PoolExhaustedError | PoolTimeout):
        return _from_database(error)
    return _from_ours(error)


def _from_ours(error: Exception) -> Problem:
    for kind, status, code in _OURS:
        if isinstance(error, kind):
            retry = {"Retry-After": str(_RETRY_AFTER_SECONDS)}
            return Problem(
                status,
                code,
                str(error),
                field=error.field if isinstance(error, InvalidInputError) else None,
                line=error.line if isinstance(error, LineError) else None,
                headers=retry if status == HTTPStatus.SERVICE_UNAVAILABLE else {},
            )
    return _DEFECT


def _from_database(error: Exception) -> Problem:
    if isinstance(error, PoolTimeout):
        return _unavailable("database_unavailable", "No database connection came free in time.")
    if (ours := as_ours(error)) is not None:
        return _from_ours(ours)
    cause = error.orig if isinstance(error, DBAPIError) else error
    if isinstance(cause, psycopg.errors.ReadOnlySqlTransaction):
        return _unavailable("database_unavailable", "The database takes no changes right now.")
    if isinstance(cause, psycopg.errors.InvalidParameterValue):
        # The publishing functions refuse what this process let pass: the database was told other
        # limits, by `fencepost migrate`. They quote no values.
        return Problem(422, "invalid", cause.diag.message_primary or "The database refused this.")
    if isinstance(cause, psycopg.OperationalError):
        # Locks, deadlocks, serialization: nothing was changed, and the next try may do.
        return _unavailable("busy", "The database is busy with the same rows; try again.")
    return _DEFECT


def _unavailable(code: str, detail: str) -> Problem:
    return Problem(503, code, detail, headers={"Retry-After": str(_RETRY_AFTER_SECONDS)})


def _from_http(error: HTTPException) -> Problem:
    status = error.code or HTTPStatus.INTERNAL_SERVER_ERROR
    if status == HTTPStatus.INTERNAL_SERVER_ERROR:
        return _DEFECT
    headers: dict[str, str] = {}
    if status == HTTPStatus.UNAUTHORIZED:
        headers["WWW-Authenticate"] = 'Bearer realm="fencepost"'
    if isinstance(error, MethodNotAllowed) and error.valid_methods:
        headers["Allow"] = ", ".join(sorted(error.valid_methods))
    if (seconds := getattr(error, "retry_after", None)) is not None:
        headers["Retry-After"] = str(seconds)
    detail = _HTTP_DETAILS.get(status, "The request failed.")
    if status == HTTPStatus.FORBIDDEN and error.description:  # ours: which role, or which scope
        detail = error.description
    return Problem(status, code_of(status), detail, headers=headers)


# Answer every error under /api with a problem document, and log the defects.

PREFIX: Final = "/api/"

_log = logging.getLogger("fencepost.api")


def install(blueprint: Blueprint) -> None:
    """Answer the errors of the blueprint's routes, and of look-ups under /api that find none."""
    blueprint.register_error_handler(Exception, answer)
    # By code too: an application's handler for a code would come before one for a class.
    for code in default_exceptions:
        blueprint.register_error_handler(code, answer)
    blueprint.before_app_request(_answer_unrouted)


def answer(error: Exception) -> Response:
    """Turn an error into its response; log a defect under the id that the caller is given."""
    if isinstance(error, HTTPException) and (error.code or 0) in range(300, 400):
        return make_response(error.get_response(request.environ))
    problem = describe(explained(error))
    if problem.status == HTTPStatus.INTERNAL_SERVER_ERROR:
        _log.error("api.defect request_id=%s", request_id(), exc_info=error)
    if problem.code == "database_unavailable":
        # SQLAlchemy may not have seen that its connection is dead: psycopg did.
        db.session().invalidate()
    return respond(problem)


def _answer_unrouted() -> Response | None:
    """Answer where no route was found: such an error belongs to no blueprint."""
    error = request.routing_exception
    if error is None or not request.path.startswith(PREFIX):
        return None
    return answer(error)
