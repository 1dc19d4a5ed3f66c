"""How exceptions become ``application/problem+json`` responses on every API route."""

import logging
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
import sqlalchemy.exc
from flask import Blueprint, Flask, abort
from flask.testing import FlaskClient
from werkzeug.exceptions import (
    BadRequest,
    MethodNotAllowed,
    SecurityError,
    TooManyRequests,
    Unauthorized,
)

from fencepost import errors
from fencepost.dashboard.api.errors import (
    InvalidLineError,
    ProblemError,
    TooManyLinesError,
    install_error_handlers,
    problem_from_error,
    to_printable_line,
)
from fencepost.dashboard.db.database import StatementTimeoutError


def wrapped(error: BaseException) -> sqlalchemy.exc.DBAPIError:
    return sqlalchemy.exc.OperationalError("SELECT", {}, error)


TABLE: list[tuple[Exception, int, str]] = [
    (InvalidLineError(3, "body", "no object.", parses=False), 400, "invalid_json"),
    (BadRequest(), 400, "bad_request"),
    (Unauthorized(), 401, "unauthenticated"),
    (errors.NotFoundError("gone"), 404, "not_found"),
    (MethodNotAllowed(["POST", "GET"]), 405, "method_not_allowed"),
    (errors.ConflictError("it is DELIVERED"), 409, "conflict"),
    (errors.IdempotencyConflictError("used"), 409, "idempotency_key_reused"),
    (TooManyLinesError("body", "too many"), 413, "too_large"),
    (ProblemError(415, "no gzip"), 415, "unsupported_media_type"),
    (errors.InvalidInputError("url", "bad"), 422, "invalid"),
    (InvalidLineError(3, "event_type", "bad"), 422, "invalid"),
    (TooManyRequests(retry_after=7), 429, "too_many_requests"),
    (errors.DatabaseUnavailableError("away"), 503, "database_unavailable"),
    (errors.SchemaError("old"), 503, "schema_unknown"),
    (StatementTimeoutError("slow"), 503, "too_slow"),
    (sqlalchemy.exc.TimeoutError(), 503, "database_unavailable"),
    (psycopg.OperationalError("connection refused"), 503, "database_unavailable"),
    (psycopg.InterfaceError("the connection is closed"), 503, "database_unavailable"),
    (psycopg.errors.AdminShutdown(), 503, "database_unavailable"),
    (psycopg.errors.IdleInTransactionSessionTimeout(), 503, "database_unavailable"),
    (wrapped(psycopg.errors.IdleInTransactionSessionTimeout()), 503, "database_unavailable"),
    (psycopg.errors.CannotConnectNow(), 503, "database_unavailable"),
    (psycopg.errors.TooManyConnections(), 503, "database_unavailable"),
    (psycopg.errors.DiskFull(), 503, "database_unavailable"),
    (psycopg.errors.ReadOnlySqlTransaction(), 503, "database_unavailable"),
    (psycopg.errors.QueryCanceled(), 503, "too_slow"),
    (wrapped(psycopg.errors.QueryCanceled()), 503, "too_slow"),
    (wrapped(psycopg.OperationalError("reset")), 503, "database_unavailable"),
    (psycopg.errors.DeadlockDetected(), 503, "busy"),
    (psycopg.errors.SerializationFailure(), 503, "busy"),
    (psycopg.errors.LockNotAvailable(), 503, "busy"),
    (psycopg.errors.UndefinedColumn(), 500, "defect"),
    (psycopg.errors.CheckViolation(), 500, "defect"),
    (ValueError("ours"), 500, "defect"),
]


@pytest.mark.parametrize(("error", "status", "code"), TABLE, ids=lambda value: str(value)[:40])
def test_every_error_has_its_status(error: Exception, status: int, code: str) -> None:
    problem = problem_from_error(error)
    assert (problem.status, problem.code) == (status, code)
    assert ("Retry-After" in problem.headers) == (status in {429, 503})


def test_an_untrusted_host_is_named_as_the_cause() -> None:
    assert "trusted hosts" in problem_from_error(SecurityError()).detail


def test_unexpected_exceptions_message_is_not_exposed() -> None:
    assert "ours" not in problem_from_error(ValueError("ours")).detail


@pytest.fixture(name="client")
def _client() -> Iterator[FlaskClient]:
    """An application whose own handlers would answer in HTML, as the dashboard's do."""
    blueprint = Blueprint("probe", __name__, url_prefix="/api/v1")
    install_error_handlers(blueprint)

    @blueprint.get("/raise/<name>")
    def _raise(name: str) -> str:
        raise RAISED[name]

    @blueprint.get("/abort/<int:code>")
    def _abort(code: int) -> str:
        abort(code)

    app = Flask(__name__)
    for code in (404, 405, 422, 500):
        app.register_error_handler(code, lambda _error: ("<html>", 418))
    app.register_blueprint(blueprint)
    with app.test_client() as client:
        yield client


RAISED: dict[str, Exception] = {
    "input": errors.InvalidInputError("na\u202eme" + "x" * 999, "<b>\x00\u202e\ud800" + "y" * 9999),
    "defect": RuntimeError("the secret"),
    "line": InvalidLineError(7, "payload", "bad"),
}


def problem_of(response: Any, status: int) -> dict[str, Any]:
    assert response.status_code == status
    assert response.content_type == "application/problem+json"
    assert response.json["status"] == status
    assert response.json["type"] == "about:blank"
    assert len(response.json["request_id"]) == 32
    return dict(response.json)


def test_hostile_text_in_an_error_is_sanitised_and_truncated(client: FlaskClient) -> None:
    response = client.get("/api/v1/raise/input")
    problem = problem_of(response, 422)
    assert response.data.isascii()
    assert problem["title"] == "Unprocessable Content"
    assert problem["field"].startswith("na me")
    assert len(problem["field"]) == 100
    assert len(problem["detail"]) == 500
    assert "\0" not in problem["detail"]


def test_batch_error_includes_its_line_and_field(client: FlaskClient) -> None:
    problem = problem_of(client.get("/api/v1/raise/line"), 422)
    assert (problem["line"], problem["field"]) == (7, "payload")


def test_unexpected_exception_is_logged_with_the_responses_request_id(
    client: FlaskClient, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.ERROR):
        response = client.get("/api/v1/raise/defect")
    problem = problem_of(response, 500)
    assert b"secret" not in response.data
    assert f"api.defect request_id={problem['request_id']}" in caplog.text
    assert "RuntimeError: the secret" in caplog.text


@pytest.mark.parametrize("code", [400, 401, 403, 404, 405, 408, 413, 415, 422, 429, 503])
def test_api_errors_bypass_the_html_error_handlers(client: FlaskClient, code: int) -> None:
    problem_of(client.get(f"/api/v1/abort/{code}"), code)


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "/api/v1/nothing", 404),
        ("GET", "/api/nothing", 404),
        ("GET", "/api/v1/abort/x", 404),
        ("POST", "/api/v1/abort/404", 405),
        ("TRACE", "/api/v1/abort/404", 405),
    ],
)
def test_unknown_api_path_or_method_gets_a_problem_response(
    client: FlaskClient, method: str, path: str, status: int
) -> None:
    response = client.open(path, method=method, headers={"X-HTTP-Method-Override": "GET"})
    problem_of(response, status)
    assert ("Allow" in response.headers) == (status == 405)


def test_errors_outside_the_api_use_the_html_error_handlers(client: FlaskClient) -> None:
    assert client.get("/nothing").status_code == 418


def test_printable_unicode_is_left_unchanged() -> None:
    assert to_printable_line("Grüße, 日本 é", 50) == "Grüße, 日本 é"
