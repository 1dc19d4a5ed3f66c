"""Turn every error under /api into an RFC 9457 problem document."""

import json
import logging
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from dataclasses import field as dataclass_field
from http import HTTPStatus
from types import MappingProxyType
from typing import Final

import psycopg
from flask import Blueprint, Response, make_response, request
from sqlalchemy.exc import DBAPIError
from sqlalchemy.exc import TimeoutError as PoolExhaustedError
from werkzeug.exceptions import HTTPException, MethodNotAllowed, SecurityError, default_exceptions

from fencepost import errors
from fencepost import operations as ops
from fencepost.dashboard.access import disclosure
from fencepost.dashboard.db.database import (
    StatementTimeoutError,
    explain_missing_migration,
    translate_db_error,
)
from fencepost.dashboard.db.models import db
from fencepost.dashboard.runtime import request_id
from fencepost.events import InvalidJsonError, PayloadTooLargeError
from fencepost.ndjson import InvalidLineError, LineTooLongError, TooManyLinesError

_log = logging.getLogger("fencepost.api")


API_PATH_PREFIX: Final = "/api/"
PROBLEM_MEDIA_TYPE: Final = "application/problem+json"

_MAX_PROBLEM_DETAIL_CHARS: Final = 500
_MAX_FIELD_NAME_CHARS: Final = 100
# Matches control, bidirectional and zero-width characters.
_UNPRINTABLE_PATTERN = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff]+"
)
_RETRY_AFTER_503_SECONDS: Final = 5

ERROR_CODES_BY_STATUS: Final = {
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
_DEFAULT_DETAIL_BY_STATUS: Final = {
    400: "The request cannot be understood.",
    401: "Send a valid token: Authorization: Bearer <token>.",
    404: "There is no such resource.",
    405: "This resource does not support this method.",
    408: "The body did not arrive in time.",
    413: "The body is too large.",
    415: "This media type is not accepted here.",
}


@dataclass(frozen=True, slots=True)
class Problem:
    """An error response. ``shapes.Problem`` describes the fields."""

    status: int
    code: str
    detail: str
    field: str | None = None
    line: int | None = None
    headers: Mapping[str, str] = dataclass_field(default_factory=lambda: MappingProxyType({}))


class ProblemError(Exception):
    """Aborts a request with a specific problem document."""

    def __init__(
        self,
        status: int,
        detail: str,
        *,
        code: str | None = None,
        field: str | None = None,
    ) -> None:
        super().__init__(detail)
        self.problem = Problem(status, code or error_code_for_status(status), detail, field)


def error_code_for_status(status: int) -> str:
    """Return the default error code for an HTTP status."""
    return ERROR_CODES_BY_STATUS.get(status, "http_error")


def problem_response(problem: Problem) -> Response:
    """Build the response for a problem."""
    document: dict[str, object] = {
        "type": "about:blank",  # with this type, RFC 9457 wants the reason phrase as the title
        "title": HTTPStatus(problem.status).phrase,
        "status": problem.status,
        "code": problem.code,
        "detail": to_printable_line(problem.detail, _MAX_PROBLEM_DETAIL_CHARS),
        "request_id": request_id(),
    }
    if problem.field is not None:
        document["field"] = to_printable_line(problem.field, _MAX_FIELD_NAME_CHARS)
    if problem.line is not None:
        document["line"] = problem.line
    # json.dumps escapes non-ASCII characters, including any quoted from hostile input.
    response = Response(json.dumps(document) + "\n", problem.status, mimetype=PROBLEM_MEDIA_TYPE)
    response.headers.extend(problem.headers)
    response.headers["Cache-Control"] = "no-store"
    return response


def to_printable_line(text: str, limit: int) -> str:
    """Reduce text that may quote the request to one printable line of limited length."""
    flat = _UNPRINTABLE_PATTERN.sub(" ", text)
    return flat if len(flat) <= limit else flat[: limit - 1] + "…"


_INTERNAL_ERROR_PROBLEM: Final = Problem(500, "defect", "Internal error. See the server log.")

# The first matching exception class wins, so subclasses come before their bases.
_STATUS_BY_ERROR: Final[tuple[tuple[type[Exception], int, str], ...]] = (
    (TooManyLinesError, 413, "too_large"),
    (LineTooLongError, 413, "too_large"),
    (PayloadTooLargeError, 413, "too_large"),
    (InvalidJsonError, 400, "invalid_json"),
    (errors.PayloadMismatchError, 422, "schema_mismatch"),
    (errors.InvalidInputError, 422, "invalid"),
    (errors.ForbiddenError, 403, error_code_for_status(403)),
    (errors.RateLimitedError, 429, error_code_for_status(429)),
    (errors.NotFoundError, 404, "not_found"),
    (errors.IdempotencyConflictError, 409, "idempotency_key_reused"),
    (errors.ConflictError, 409, "conflict"),
    (StatementTimeoutError, 503, "too_slow"),
    (errors.SchemaError, 503, "schema_unknown"),
    (errors.DatabaseUnavailableError, 503, "database_unavailable"),
    (errors.KeyUnavailableError, 503, "key_unavailable"),
    (errors.OverloadedError, 503, "overloaded"),
)


def problem_from_error(error: Exception) -> Problem:
    """Map an exception to a problem. Unexpected exceptions become a 500."""
    if isinstance(error, ProblemError):
        return error.problem
    if isinstance(error, HTTPException):
        return _problem_from_http_error(error)
    if isinstance(error, ops.publishing.RefusedLineError):
        problem = problem_from_error(error.error)
        return replace(
            problem, detail=error.message_with_line_number(problem.detail), line=error.line
        )
    if isinstance(error, InvalidLineError) and not error.parses:
        return Problem(400, "invalid_json", str(error), line=error.line)
    if isinstance(error, psycopg.Error | DBAPIError | PoolExhaustedError):
        return _problem_from_db_error(error)
    return _problem_from_fencepost_error(error)


def _problem_from_fencepost_error(error: Exception) -> Problem:
    for kind, status, code in _STATUS_BY_ERROR:
        if isinstance(error, kind):
            retry_after = (
                _RETRY_AFTER_503_SECONDS if status == HTTPStatus.SERVICE_UNAVAILABLE else None
            )
            if isinstance(error, errors.RateLimitedError):
                retry_after = error.retry_after
            return Problem(
                status,
                code,
                disclosure.disclosable_error_message(error),
                field=error.field if isinstance(error, errors.InvalidInputError) else None,
                line=error.line if isinstance(error, InvalidLineError) else None,
                headers={} if retry_after is None else {"Retry-After": str(retry_after)},
            )
    return _INTERNAL_ERROR_PROBLEM


def _problem_from_db_error(error: Exception) -> Problem:
    if (translated := translate_db_error(error)) is not None:
        return _problem_from_fencepost_error(translated)
    cause = error.orig if isinstance(error, DBAPIError) else error
    if isinstance(cause, psycopg.errors.ReadOnlySqlTransaction):
        return _service_unavailable_problem(
            "database_unavailable", "The database is currently read-only."
        )
    if isinstance(cause, psycopg.errors.InvalidParameterValue):
        # An SQL publish function refused the event, as `fencepost migrate` gave it stricter limits
        # than this process has. Its error messages quote no values, so they are safe to return.
        return Problem(422, "invalid", cause.diag.message_primary or "The database refused this.")
    if isinstance(cause, psycopg.OperationalError):
        # Lock timeout, deadlock or serialization failure: nothing changed and a retry may succeed.
        return _service_unavailable_problem(
            "busy", "The database is busy with the same rows; try again."
        )
    return _INTERNAL_ERROR_PROBLEM


def _service_unavailable_problem(code: str, detail: str) -> Problem:
    return Problem(503, code, detail, headers={"Retry-After": str(_RETRY_AFTER_503_SECONDS)})


def _problem_from_http_error(error: HTTPException) -> Problem:
    status = error.code or HTTPStatus.INTERNAL_SERVER_ERROR
    if status == HTTPStatus.INTERNAL_SERVER_ERROR:
        return _INTERNAL_ERROR_PROBLEM
    headers: dict[str, str] = {}
    if status == HTTPStatus.UNAUTHORIZED:
        headers["WWW-Authenticate"] = 'Bearer realm="webhooks"'
    if isinstance(error, MethodNotAllowed) and error.valid_methods:
        headers["Allow"] = ", ".join(sorted(error.valid_methods))
    if (seconds := getattr(error, "retry_after", None)) is not None:
        headers["Retry-After"] = str(seconds)
    detail = _DEFAULT_DETAIL_BY_STATUS.get(status, "The request failed.")
    if status in {HTTPStatus.FORBIDDEN, HTTPStatus.TOO_MANY_REQUESTS} and error.description:
        detail = error.description  # it names the missing role or scope, or the exceeded limit
    if isinstance(error, SecurityError):
        detail = disclosure.UNTRUSTED_HOST_MESSAGE
    return Problem(status, error_code_for_status(status), detail, headers=headers)


def install_error_handlers(blueprint: Blueprint) -> None:
    """Handle errors from the blueprint's routes and from unknown paths under /api."""
    blueprint.register_error_handler(Exception, response_for_exception)
    # Register each status code too: Flask prefers the application's handler for a status code to a
    # blueprint's handler for an exception class.
    for code in default_exceptions:
        blueprint.register_error_handler(code, response_for_exception)
    blueprint.before_app_request(_handle_routing_error)


def response_for_exception(error: Exception) -> Response:
    """Build the response for an exception, and log unexpected ones with the request id."""
    if isinstance(error, HTTPException) and (error.code or 0) in range(300, 400):
        return make_response(error.get_response(request.environ))
    problem = problem_from_error(explain_missing_migration(error))
    if problem.status == HTTPStatus.INTERNAL_SERVER_ERROR:
        _log.error("api.defect request_id=%s", request_id(), exc_info=error)
    if problem.code == "database_unavailable":
        # Discard the dead connection: SQLAlchemy misses the failure if psycopg was used directly.
        db.session().invalidate()
    return problem_response(problem)


def _handle_routing_error() -> Response | None:
    """Handle routing errors, which Flask does not assign to any blueprint."""
    error = request.routing_exception
    if error is None or not request.path.startswith(API_PATH_PREFIX):
        return None
    return response_for_exception(error)
