"""Bad input to the publishing routes gets a clear 4xx response and creates no event.

The numbers are those of ``bad_inputs``.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest
from psycopg import Connection

from support.dashboard import Api

JSON = "application/json"
ROUTE = "/events/invoice.paid"


@dataclass(frozen=True)
class Bad:
    """One request and its refusal."""

    row: int
    what: str
    status: int
    code: str
    body: bytes = b"{}"
    path: str = ROUTE
    method: str = "POST"
    content_type: str | None = JSON
    headers: dict[str, str] = field(default_factory=dict)
    names: str | None = None
    authorization: str | None = None

    def __str__(self) -> str:
        return f"{self.row}: {self.what}"


def bad_json(row: int, what: str, body: bytes) -> Bad:
    return Bad(row, what, 400, "invalid_json", body, names="payload")


def bad_type(what: str, quoted: str) -> Bad:
    return Bad(21, what, 422, "invalid", path=f"/events/{quoted}", names="event_type")


def bad_key(what: str, key: str) -> Bad:
    return Bad(22, what, 422, "invalid", headers={"Idempotency-Key": key}, names="Idempotency-Key")


def bad_token(what: str, header: str) -> Bad:
    return Bad(27, what, 401, "unauthenticated", authorization=header)


CASES = [
    Bad(1, "an empty body", 400, "empty_body", b""),
    Bad(1, "an empty opaque body", 400, "empty_body", b"", content_type="text/plain"),
    Bad(2, "one byte too many", 413, "too_large", b'"' + b"x" * 262_143 + b'"'),
    Bad(
        6, "gzip", 415, "unsupported_media_type",
        headers={"Content-Encoding": "gzip"}, names="Content-Encoding",
    ),
    *(
        Bad(7, text, 415, "unsupported_media_type", content_type=text, names="Content-Type")
        for text in ("application/json; charset=utf-16", "json", "text/", "a/b; c", "a/b,c/d")
    ),
    *(
        bad_json(8, str(body), body)
        for body in (b"{", b"[1,]", b"{} {}", b"{'a':1}", b'"\x01"', b" ", b"nul", b"01", b"{a:1}")
    ),
    bad_json(9, "NaN", b'{"a":NaN}'),
    bad_json(9, "Infinity", b"[Infinity]"),
    bad_json(9, "-Infinity", b"-Infinity"),
    bad_json(12, "too deep", b"[" * 100_000),
    bad_json(12, "just too deep", b"[" * 65 + b"]" * 65),
    bad_json(16, "invalid UTF-8", b'"\xff"'),
    bad_json(16, "overlong UTF-8", b'"\xc0\x80"'),
    bad_json(16, "a surrogate in UTF-8", b'"\xed\xa0\x80"'),
    bad_json(17, "a byte order mark", b"\xef\xbb\xbf{}"),
    bad_json(18, "UTF-16", '{"a":1}'.encode("utf-16")),
    bad_json(18, "UTF-16 without a mark", '{"a":1}'.encode("utf-16-le")),
    bad_json(18, "UTF-32", "{}".encode("utf-32-be")),
    bad_type("300 characters", "x" * 300),
    bad_type("129 characters", "x" * 129),
    bad_type("two dots", "a..b"),
    bad_type("a dot first", ".a"),
    bad_type("a dot last", "a."),
    bad_type("a space", "a%20b"),
    bad_type("a letter with a mark", "%C3%A4"),
    bad_type("a newline", "a%0A"),
    bad_type("a NUL", "a%00"),
    bad_type("broken UTF-8", "%FF"),
    bad_type("a plus", "a+b"),
    bad_type("markup", "%3Cb%3E"),
    bad_type("our own", "fencepost.test"),
    bad_type("dots between slashes", "a/../b"),
    bad_type("an action on an event", "01a22de9-dad9-7ef9-8482-d27f8cea0835/eraze"),
    Bad(21, "no type", 415, "unsupported_media_type", path="/events/", names="Content-Type"),
    bad_key("empty", ""),
    bad_key("256 characters", "k" * 256),
    bad_key("a space", "a b"),
    bad_key("a tab", "a\tb"),
    bad_key("not ASCII", "clé"),
    bad_key("twice, as a server joins them", "a, b"),
    bad_token("no scheme", "fp_x"),
    bad_token("another scheme", "Basic dXNlcjpwYXNz"),
    bad_token("nothing after it", "Bearer "),
    bad_token("a megabyte", "Bearer " + "x" * 1_000_000),
    bad_token("two", "Bearer a,Bearer b"),
    bad_token("unknown", f"Bearer fp_{'0' * 32}_{'A' * 43}"),
    bad_token("not ASCII", "Bearer clé"),
    bad_token("a NUL", "Bearer a\0b"),
    *(
        Bad(29, method, 405, "method_not_allowed", method=method, path="/events/a.b")
        for method in ("PUT", "PATCH", "DELETE", "TRACE", "PROPFIND")
    ),
    Bad(
        29, "an override", 405, "method_not_allowed", method="PUT",
        headers={"X-HTTP-Method-Override": "POST"},
    ),
    Bad(30, "dots", 404, "not_found", path="/events/../admin"),
    Bad(30, "quoted dots", 422, "invalid", path="/events/%2e%2e", names="event_type"),
    Bad(30, "a parameter", 422, "invalid", path="/events/a;x", names="event_type"),
    Bad(30, "a query", 422, "invalid", path="/events/a?type=b", names="type"),
]  # fmt: skip


@pytest.mark.bad_input(1, 2, 6, 7, 8, 9, 12, 16, 17, 18, 21, 22, 27, 29, 30)
@pytest.mark.parametrize("case", CASES, ids=str)
def test_bad_input_is_refused(
    api: Api, count_events: Callable[[], int], request: pytest.FixtureRequest, case: Bad
) -> None:
    assert case.row in request.node.get_closest_marker("bad_input").args
    before = count_events()
    headers = dict(case.headers)
    if case.authorization is not None:
        headers["Authorization"] = case.authorization
    response = api.call(
        case.method, case.path, data=case.body, content_type=case.content_type, headers=headers
    )
    problem: Any = response.json
    assert (response.status_code, problem["code"]) == (case.status, case.code), problem
    assert problem.get("field") == case.names
    assert len(response.data) < 1000
    assert response.data.isascii()
    assert count_events() == before


OPAQUE = [
    (7, "text/plain", b"\xff\xfe not JSON"),
    (10, JSON, b"1e400"),
    (11, JSON, b"9" * 5000),
    (12, JSON, b"[" * 64 + b"]" * 64),
    (13, JSON, b'{"type":"a","type":"b"}'),
    (14, JSON, b'"\\u0000"'),
    (15, JSON, b'"\\ud800"'),
    (19, JSON, '{"z": 1.10, "a":9007199254740993 , "é":"é"}'.encode()),
    (20, JSON, b"null"),
    (21, JSON, b'{"__proto__": {}}'),
    (25, JSON, b'{"id": "chosen by the client"}'),
    (26, JSON, b'{"timestamp": "2026-02-30"}'),
]


@pytest.mark.bad_input(7, 10, 11, 12, 13, 14, 15, 19, 20, 21, 25, 26)
@pytest.mark.parametrize(("row", "content_type", "body"), OPAQUE)
def test_unusual_but_valid_payload_is_accepted(
    api: Api, request: pytest.FixtureRequest, row: int, content_type: str, body: bytes
) -> None:
    assert row in request.node.get_closest_marker("bad_input").args
    assert api.publish("__proto__.odd", body, content_type=content_type)["duplicate"] is False


@pytest.mark.bad_input(25)
def test_a_client_cannot_choose_an_events_id(api: Api) -> None:
    line = b'{"event_type":"a","payload":1,"id":"chosen.by.client"}'
    problem = api.post("/events", data=line, content_type="application/x-ndjson", status=422)
    assert problem["field"] == "id"


@pytest.mark.bad_input(28)
def test_a_viewer_may_not_publish(api: Api, count_events: Callable[[], int]) -> None:
    before = count_events()
    assert api.publish("a", b"{}", role="viewer", status=403)["code"] == "forbidden"
    assert api.publish("a", b"{}", role="operator")["duplicate"] is False
    assert count_events() == before + 1


@pytest.mark.bad_input(27)
def test_missing_and_invalid_tokens_get_identical_401_responses(
    api: Api, owner: Connection[Any]
) -> None:
    texts = set()
    for header in (None, "Basic x", "Bearer x", f"Bearer fp_{'0' * 32}_{'A' * 43}"):
        headers = {} if header is None else {"Authorization": header}
        response = api.call("GET", "/deliveries", role=None, headers=headers, status=401)
        document: Any = response.json
        assert response.headers["WWW-Authenticate"].startswith("Bearer")
        texts.add(response.text.replace(document["request_id"], ""))
    assert len(texts) == 1
    owner.execute(
        "UPDATE webhook_api_tokens SET revoked_at = fencepost_now() WHERE name = 'the viewer'"
    )
    response = api.call("GET", "/deliveries", role="viewer", status=401)
    owner.execute("UPDATE webhook_api_tokens SET revoked_at = NULL, expires_at = fencepost_now()")
    for role in ("viewer", "operator", "admin"):
        api.call("GET", "/deliveries", role=role, status=401)
    owner.execute("UPDATE webhook_api_tokens SET expires_at = NULL")
    api.call("GET", "/deliveries", role="viewer", status=200)


@pytest.mark.bad_input(30)
def test_doubled_slash_redirects_to_the_normalised_path(api: Api) -> None:
    response = api.client.post("/api/v1//events", data=b"x")
    assert response.status_code == 308
    assert response.headers["Location"].endswith("/api/v1/events")


def test_session_cookie_does_not_authenticate_api_requests(app, records):
    browser = app.test_client()
    browser.set_cookie("fencepost_session", records.user("dana", "admin"))
    assert browser.get("/deliveries").status_code == 200
    assert browser.get("/api/v1/deliveries").status_code == 401


def test_post_only_routes_reject_get(api: Api) -> None:
    rules = list(api.client.application.url_map.iter_rules())
    lists = {rule.rule for rule in rules if "GET" in (rule.methods or ())}
    for rule in rules:
        methods = rule.methods or set()
        if (
            not rule.endpoint.startswith("api.")
            or "POST" not in methods
            or "event_type" in rule.arguments
        ):
            continue
        path = rule.rule.removeprefix("/api/v1")
        for name in rule.arguments:
            path = path.replace(f"<{name}>", "01a22de9-dad9-7ef9-8482-d27f8cea0835")
        if path in {"/event-types/import", "/subscriptions/try"}:  # GET reads it as a name
            api.call("GET", path, status=404)
            continue
        is_list = rule.rule in lists
        response = api.call("GET", path, status=200 if is_list else 405)
        assert is_list or response.headers["Allow"] == "OPTIONS, POST"
