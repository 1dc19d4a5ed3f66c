"""Bodies, fields and parameters: read strictly, refused by name, never a 500."""

import io
import socket
from collections.abc import Iterator
from typing import Annotated, Any, TypedDict

import pytest
from flask import Blueprint, Flask, jsonify
from flask.testing import FlaskClient
from msgspec import Meta

from fencepost.dashboard.api import requests
from fencepost.dashboard.api.errors import install_error_handlers
from fencepost.dashboard.api.requests import (
    accepts_json_body,
    accepts_query_parameters,
    check_request_query_string,
    parse_json_object,
    read_pagination_parameters,
)
from fencepost.shapes import Window

LIMIT = 10


class Order(TypedDict, total=False):
    reason: Annotated[str, Meta(max_length=20)]
    count: Annotated[int, Meta(ge=0, le=9)]
    rate: float | None
    filter: dict[str, Any]


class Name(TypedDict):
    name: str


class Query(Window, total=False):
    state: str | list[str]


@pytest.fixture(name="client")
def _client() -> Iterator[FlaskClient]:
    blueprint = Blueprint("probe", __name__, url_prefix="/api/v1")
    install_error_handlers(blueprint)
    blueprint.before_request(check_request_query_string)

    @blueprint.post("/raw")
    def _raw() -> bytes:
        return requests.read_body(LIMIT)

    @blueprint.post("/fields")
    @accepts_json_body(Order)
    def _fields(body: dict[str, Any]) -> Any:
        return jsonify(body)

    @blueprint.post("/required/<int:number>")
    @accepts_json_body(Name)
    def _required(number: int, body: dict[str, Any]) -> Any:
        return jsonify([number, body])

    @blueprint.get("/list")
    @accepts_query_parameters(Query)
    def _list() -> Any:
        window = read_pagination_parameters()
        return jsonify([window.limit, window.after, window.before])

    app = Flask(__name__)
    app.register_blueprint(blueprint)
    with app.test_client() as client:
        yield client


def document(response: Any) -> dict[str, Any]:
    """Return the response's problem document."""
    assert response.content_type == "application/problem+json"
    return dict(response.json)


def post_stream(client: FlaskClient, stream: io.IOBase, **environ: Any) -> Any:
    """Post a raw WSGI input stream, whose declared length may differ from its real one."""
    given = {"wsgi.input": stream, "wsgi.input_terminated": True} | environ
    return client.post("/api/v1/raw", environ_overrides=given)


def chunked(client: FlaskClient, body: bytes) -> Any:
    return post_stream(client, io.BytesIO(body), HTTP_TRANSFER_ENCODING="chunked")


@pytest.mark.parametrize("size", [0, 1, LIMIT])
def test_a_body_within_the_limit_is_read_whole(client: FlaskClient, size: int) -> None:
    body = bytes(range(size))
    assert client.post("/api/v1/raw", data=body).data == body
    assert chunked(client, body).data == body


class Untouchable(io.RawIOBase):
    """A stream that must not be read."""

    def readable(self) -> bool:
        return True

    def readinto(self, _buffer: Any) -> int:
        pytest.fail("the body was read")


def test_content_length_over_the_limit_is_a_413_without_reading(client: FlaskClient) -> None:
    response = post_stream(client, Untouchable(), CONTENT_LENGTH=str(LIMIT + 1))
    assert (response.status_code, document(response)["code"]) == (413, "too_large")


def test_a_chunked_body_over_the_limit_is_refused_while_reading(client: FlaskClient) -> None:
    assert chunked(client, b"x" * (LIMIT + 1)).status_code == 413
    assert chunked(client, b"x" * 200_000).status_code == 413


def test_truncated_body_is_a_400(client: FlaskClient) -> None:
    response = post_stream(client, io.BytesIO(b"abc"), CONTENT_LENGTH="9")
    assert (response.status_code, document(response)["code"]) == (400, "broken_body")


class Silent(io.RawIOBase):
    """A stream whose client went silent: its socket's time ran out."""

    def readable(self) -> bool:
        return True

    def readinto(self, _buffer: Any) -> int:
        raise TimeoutError


class Listening(socket.socket):
    """An unopened stand-in for the client socket that records its timeouts."""

    def __init__(self) -> None:
        self.limits: list[float | None] = []

    def settimeout(self, seconds: float | None) -> None:
        self.limits.append(seconds)


def test_idle_client_times_out_with_408(client: FlaskClient) -> None:
    connection = Listening()
    environ = {"CONTENT_LENGTH": "9", "gunicorn.socket": connection}
    response = post_stream(client, Silent(), **environ)
    assert (response.status_code, document(response)["code"]) == (408, "request_timeout")
    assert connection.limits == [requests.BODY_IDLE_TIMEOUT_SECONDS, None]


def test_slow_body_times_out_with_408(client: FlaskClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "BODY_READ_TIMEOUT_SECONDS", -1)
    assert client.post("/api/v1/raw", data=b"x").status_code == 408


@pytest.mark.parametrize("encoding", ["gzip", "deflate", "br", "identity, gzip", "GZIP"])
def test_compressed_bodies_are_refused(client: FlaskClient, encoding: str) -> None:
    response = client.post("/api/v1/raw", data=b"x", headers={"Content-Encoding": encoding})
    assert (response.status_code, document(response)["field"]) == (415, "Content-Encoding")
    assert client.post("/api/v1/raw", data=b"x", headers={"Content-Encoding": "identity"}).data


JSON = {"Content-Type": "application/json"}


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"{}",
        b' {"reason": "it is repaired", "count": 3, "rate": null, "filter": {"state": ["dlq"]}} ',
        '{"reason": "日本 é"}'.encode(),
        b'{"rate": 1.5}',
        b'{"rate": 2}',
        b'{"count": 3.0}',
    ],
)
def test_a_body_of_known_fields_is_read(client: FlaskClient, body: bytes) -> None:
    response = client.post("/api/v1/fields", data=body, headers=JSON)
    assert response.status_code == 200
    assert response.json == parse_json_object(body or b"{}")


@pytest.mark.parametrize(
    ("body", "field"),
    [
        (b'{"resaon": "x"}', "resaon"),
        (b'{"reason": 1}', "reason"),
        (b'{"reason": null}', "reason"),
        (b'{"reason": "' + b"x" * 21 + b'"}', "reason"),
        (b'{"reason": "\\u0000"}', "reason"),
        (b'{"reason": "\\ud800"}', "reason"),
        (b'{"reason": "a", "reason": "b"}', "reason"),
        (b'{"\\ud800": 1}', "?"),
        (b'{"count": "3"}', "count"),
        (b'{"count": 3.1}', "count"),
        (b'{"count": true}', "count"),
        (b'{"count": -1}', "count"),
        (b'{"count": 10}', "count"),
        (b'{"rate": "fast"}', "rate"),
        (b'{"rate": false}', "rate"),
        (b'{"filter": []}', "filter"),
        (b'{"filter": {"q": "\\u0000"}}', "filter"),
        (b'{"filter": {"\\udc00": "x"}}', "filter"),
        (b'{"filter": {"a": 1, "a": 2}}', "a"),
    ],
)
def test_a_bad_field_is_named(client: FlaskClient, body: bytes, field: str) -> None:
    response = client.post("/api/v1/fields", data=body, headers=JSON)
    assert (response.status_code, document(response)["field"]) == (422, field)


@pytest.mark.parametrize(
    "body",
    [
        b"{",
        b"[]",
        b"null",
        b"7",
        b'"x"',
        b"{} {}",
        b'{"count": NaN}',
        b'{"count": 1e400}',
        b'{"count": ' + b"9" * 5000 + b"}",
        b'{"filter": ' + b"[" * 60_000,
        b'{"reason": "\xff"}',
        "{}".encode("utf-16"),
        b"{'count': 1}",
        b'{"reason": "\x01"}',
    ],
)
def test_body_that_is_not_a_valid_json_object_is_a_400(client: FlaskClient, body: bytes) -> None:
    response = client.post("/api/v1/fields", data=body, headers=JSON)
    assert (response.status_code, document(response)["code"]) == (400, "invalid_json")


@pytest.mark.parametrize(
    "content_type",
    [None, "text/plain", "application/json; charset=utf-16", "application/x-www-form-urlencoded"],
)
def test_another_media_type_is_refused(client: FlaskClient, content_type: str | None) -> None:
    response = client.post("/api/v1/fields", data=b"{}", content_type=content_type)
    assert (response.status_code, document(response)["field"]) == (415, "Content-Type")
    utf8 = "application/json; charset=UTF-8"
    assert client.post("/api/v1/fields", data=b"{}", content_type=utf8).status_code == 200


def test_a_byte_order_mark_before_an_object_is_ignored(client):
    body = '{"name": "x"}'.encode("utf-8-sig")
    assert client.post("/api/v1/required/1", data=body, headers=JSON).json == [1, {"name": "x"}]


def test_a_required_field_must_be_there(client: FlaskClient) -> None:
    assert document(client.post("/api/v1/required/1", data=b"{}", headers=JSON))["field"] == "name"
    assert client.post("/api/v1/required/1", data=b"", headers=JSON).status_code == 400
    response = client.post("/api/v1/required/1", json={"name": "x"})
    assert response.json == [1, {"name": "x"}]


@pytest.mark.parametrize(
    ("query", "answer"),
    [
        ("", [50, None, None]),
        ("limit=1", [1, None, None]),
        ("limit=100&after=abc", [100, "abc", None]),
        ("before=abc&state=a&state=b", [50, None, "abc"]),
    ],
)
def test_pagination_parameters_are_parsed(
    client: FlaskClient, query: str, answer: list[Any]
) -> None:
    assert client.get(f"/api/v1/list?{query}").json == answer


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("limit=0", "limit"),
        ("limit=-1", "limit"),
        ("limit=101", "limit"),
        ("limit=1000000", "limit"),
        ("limit=1e9", "limit"),
        ("limit=abc", "limit"),
        ("limit=", "limit"),
        ("limit=+5", "limit"),
        ("limit=%D9%A3", "limit"),
        ("limit=5&limit=6", "limit"),
        ("page=2", "page"),
        ("state[]=a", "state[]"),
        ("sort=id;drop", "sort"),
        ("state=%00", "state"),
        ("after=", "after"),
        ("after=" + "x" * 2000, "after"),
        ("after=a&before=b", "before"),
    ],
)
def test_a_bad_parameter_is_named(client: FlaskClient, query: str, field: str) -> None:
    response = client.get(f"/api/v1/list?{query}")
    assert (response.status_code, document(response)["field"]) == (422, field)


def test_route_without_parameters_rejects_a_query_string(client: FlaskClient) -> None:
    assert document(client.post("/api/v1/raw?x=1", data=b""))["field"] == "x"
