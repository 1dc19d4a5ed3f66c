"""The fast path publishes single events in group commits, and responds as the Flask view does."""

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPResponse
from uuid import UUID, uuid4

import pytest
import requests
from werkzeug.test import EnvironBuilder, run_wsgi_app

from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db
from fencepost.dashboard.server.fast_path import (
    CALLER_CACHE_KEY_HEADERS,
    HEADERS_NEEDING_FLASK,
    parse_request_head,
)
from fencepost.dashboard.server.group_commit import GroupCommitter
from fencepost.encryption.keyring import Keyring
from fencepost.producer import NewEvent
from fencepost.settings import Settings
from fencepost.store.access import identities
from fencepost.store.history import events
from fencepost.store.publishing.publish import HttpPublishRequest
from fencepost.store.sending import workers
from fencepost.traces import Trace
from support.factories import describe
from support.waiting import eventually

TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


def make_token(owner, tenant=None):
    with owner.transaction():
        return identities.create_token(owner, "shop", role="operator", tenant=tenant, actor="test")


def read(connection):
    response = HTTPResponse(connection)
    response.begin()
    headers = [pair for pair in response.getheaders() if pair[0] != "Date"]
    return response.status, headers, json.loads(response.read())


class Caller:
    """A client with its own token, which is already in the fast path's cache of callers."""

    def __init__(self, site, owner, tenant=None):
        self.port, self.owner = int(site.rpartition(":")[2]), owner
        self.token, self.secret = make_token(owner, tenant)
        eventually(self.post_by_fast_path)

    def open(self):
        return socket.create_connection(("127.0.0.1", self.port), timeout=60)

    def write(self, path="a.b", body=b"{}", headers=(), version="1.1"):
        usual = {"Host": "127.0.0.1", "Authorization": f"Bearer {self.secret}"}
        fields = {**usual, "Content-Length": len(body), **dict(headers)}
        lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        return f"POST /api/v1/events/{path} HTTP/{version}\r\n{lines}\r\n".encode() + body

    def post(self, **parts):
        with self.open() as connection:
            connection.sendall(self.write(**parts))
            return read(connection)

    def post_by_view(self, headers=(), **parts):
        return self.post(headers={**dict(headers), "Fencepost-Delivery": "none"}, **parts)

    def post_by_fast_path(self, **parts):
        """Return None if the view answered, which alone records the use of a token."""
        self.change_token("last_used_at = NULL")
        answer = self.post(**parts)
        return None if self.change_token("name = name") else answer

    def change_token(self, change):
        query = f"UPDATE webhook_api_tokens SET {change} WHERE id = %s RETURNING last_used_at"
        return self.owner.execute(query, (self.token.id,)).fetchone()[0]


@pytest.fixture(scope="module", params=[None, "acme"])
def caller(request, site, owner):
    owner.execute(
        "INSERT INTO webhook_tenants (id, removed_at) VALUES ('gone', now()) ON CONFLICT DO NOTHING"
    )
    return Caller(site, owner, request.param)


@pytest.mark.parametrize(
    "parts",
    [
        {},
        {"version": "1.0"},
        {"path": "orders/a%3Ab?tenant=acme"},
        {"path": "a.b?ref=order:47+11&ref=city:K%C3%B6ln"},
        {"body": b'"' + b"x" * 60_000 + b'"'},
        {"body": b"\0\xff\r\n\r\n", "headers": {"Content-Type": "image/png"}},
        {"headers": {"Content-Type": "application/x-www-form-urlencoded"}},
        {"headers": {"traceparent": TRACE, "Connection": "Close"}},
        {"headers": {"traceparent": f"01{TRACE[2:]}-more"}},
        {"headers": {"traceparent": "invalid", "tracestate": "a=1"}},
        {"headers": {"traceparent": TRACE, "TraceState": "a=1 2, invalid,b=3"}},
    ],
)
def test_fast_path_and_flask_view_store_and_respond_identically(caller, owner, api_settings, parts):
    def outcome(status, headers, document):
        id_, keyring = UUID(document.pop("id")), api_settings.keyring()
        (row,) = owner.execute(
            "SELECT to_jsonb(e) - 'id' - 'created_at', o.tenant FROM webhook_events e"
            "  JOIN webhook_tenant_outbox o ON o.event_id = e.id WHERE e.id = %s",
            (id_,),
        )
        sealed = (
            events.read_decrypted_payload(owner, keyring, id_),
            events.read_decrypted_refs(owner, keyring, id_),
        )
        return status, headers, document, row, sealed

    short = eventually(lambda: caller.post_by_fast_path(**parts))
    assert outcome(*short) == outcome(*caller.post_by_view(**parts))


@pytest.mark.parametrize(
    "parts",
    [
        *({"body": body} for body in (b"", b"{", b"NaN")),
        *({"path": path} for path in ("a..b", "fencepost.a", "a/erase", "a%FF", UUID(int=1))),
        *({"path": f"a?tenant={id_}"} for id_ in ("", "*", "gone", "%FF", "%00", "a&tenant=b")),
        {"path": "a?tenant=acme%20"},
        *({"path": f"a?{query}"} for query in ("x", "ref=x", f"subscription={UUID(int=1)}")),
        *({"headers": {"Idempotency-Key": key}} for key in ("", "a b")),
        {"headers": {"Idempotency-Key": "a", "idempotency-key": "b"}},
        {"headers": {"Host": "other.example"}},
        {"headers": {"Authorization": "Bearer wrong"}},
        {"headers": {"Content-Encoding": "gzip"}},
        {"headers": {"Content-Type": ""}},
    ],
)
def test_cached_caller_gets_the_same_errors_as_from_the_flask_view(caller, count_events, parts):
    before = count_events()
    answers = caller.post(**parts), caller.post_by_view(**parts)
    for _, _, problem in answers:
        del problem["request_id"]
    assert answers[0] == answers[1]
    assert count_events() == before


def test_flask_view_honours_an_idempotency_key_from_the_fast_path(caller):
    key = {}

    def publish():
        key["Idempotency-Key"] = uuid4()
        return caller.post_by_fast_path(headers=key)

    _, _, first = eventually(publish)
    assert caller.post(headers=key)[2] == {"id": first["id"], "duplicate": True}
    assert caller.post(headers=key, body=b"[]")[0] == 409


@pytest.mark.parametrize("tenant", [None, "acme"])
@pytest.mark.parametrize("column", ["revoked_at", "expires_at"])
def test_revoked_or_expired_token_is_rejected_despite_the_cache(site, owner, tenant, column):
    caller = Caller(site, owner, tenant)
    caller.change_token(f"{column} = fencepost_now()")
    assert caller.post()[0] == 401


def test_fragmented_request_is_accepted_and_a_truncated_body_rejected(caller):
    data = caller.write()
    with caller.open() as connection:
        for cut in (-2, 20, -1):
            connection.sendall(data[:cut])
            assert caller.post()[0] == 202
            connection.sendall(data[cut:])
            assert read(connection)[0] == 202
        connection.sendall(data[:-1])
        connection.shutdown(socket.SHUT_WR)
        assert read(connection)[2]["code"] == "broken_body"


def test_concurrent_requests_each_get_their_own_response(caller, owner):
    def post(number):
        return caller.post(path=f"crowd.{number}", body=b"{}" if number % 5 else b"{")

    with ThreadPoolExecutor(20) as crowd:
        for number, (status, _, document) in enumerate(crowd.map(post, range(60))):
            assert status == (202 if number % 5 else 400)
            if status == 202:
                assert events.get_event(owner, document["id"]).event_type == f"crowd.{number}"


@pytest.mark.slow
def test_fast_path_needs_no_connection_of_its_own(make_site, owner, records):
    """The database admits just one of the server's connections, for calls and probes alike."""
    name = records.conn.info.dbname
    sessions = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
    records.conn.execute(
        "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity"
        " WHERE datname = current_database() AND application_name = 'fencepost web'"
    )
    records.conn.execute(f'ALTER DATABASE "{name}" CONNECTION LIMIT {records.value(sessions) + 1}')
    try:
        site = make_site()
        caller = Caller(site, owner)
        assert requests.get(f"{site}/readyz", timeout=60).status_code == 200
        assert eventually(caller.post_by_fast_path)[0] == 202
    finally:
        records.conn.execute(f'ALTER DATABASE "{name}" CONNECTION LIMIT -1')


def test_request_waiting_on_an_idempotency_key_blocks_no_other_request(caller, owner):
    key = str(uuid4())
    with caller.open() as connection:
        with owner.transaction():
            (first,) = owner.execute(
                "SELECT webhook_publish('a.b', '{}', idempotency_key => %s, tenant => %s)",
                (key, caller.token.tenant),
            ).fetchone()
            connection.sendall(caller.write(headers={"Idempotency-Key": key}))
            assert caller.post()[0] == 202
        assert read(connection)[2] == {"id": str(first), "duplicate": True}


def test_lost_database_connection_is_a_503_without_a_retry(caller, records):
    records.conn.execute(
        "CREATE FUNCTION cut() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS"
        " 'BEGIN PERFORM pg_terminate_backend(pg_backend_pid()); RETURN NEW; END';"
        "CREATE TRIGGER cut BEFORE INSERT ON webhook_events FOR EACH ROW"
        " WHEN (current_query() ~ 'webhook_publish_calls') EXECUTE FUNCTION cut()"
    )
    try:
        status, headers, problem = eventually(caller.post_by_fast_path)
    finally:
        records.conn.execute("DROP FUNCTION cut CASCADE")
    assert (status, problem["code"]) == (503, "database_unavailable")
    assert {"Retry-After", "Content-Security-Policy"} <= dict(headers).keys()
    assert eventually(caller.post_by_fast_path)[0] == 202


@pytest.mark.parametrize(
    "line",
    [
        "Transfer-Encoding: chunked", "Transfer-Encoding : chunked", "content-length: 2",
        "Content_Length: 3", "A: b\nC: d", "A: b\rC: d", " folded", "A: \0", "A: " + "b" * 4000,
        "Expect: 100-continue", "Connection: upgrade",
    ],
    ids=lambda line: repr(line[:20]),
)  # fmt: skip
def test_request_with_unusual_headers_is_left_to_gunicorn(line):
    head = "POST /api/v1/events/a HTTP/1.1\r\nContent-Length: 2\r\n{}\r\n\r\n"
    assert parse_request_head(head.format("A: b").encode())
    assert parse_request_head(head.format(line).encode()) is None


def test_fast_path_handles_every_header_that_the_flask_view_reads(environment, role_tokens):
    asked = set()

    class Watched(dict):
        def __getitem__(self, name):
            asked.add(name)
            return super().__getitem__(name)

        def get(self, name, default=None):
            asked.add(name)
            return super().get(name, default)

    app = create_app(Settings.load(environment | {"FENCEPOST_PROXY_HOPS": "1"}))
    token = {"Authorization": f"Bearer {role_tokens['operator']}"}
    built = EnvironBuilder("/api/v1/events/a.b", method="POST", data=b"{}", headers=token)
    _, status, _ = run_wsgi_app(
        lambda environ, start: app(Watched(environ), start), built.get_environ()
    )
    with app.app_context():
        app.extensions["sqlalchemy"].engine.dispose()
    assert status == "202 ACCEPTED"
    headers = {name[5:].lower().replace("_", "-") for name in asked if name.startswith("HTTP_")}
    handled = {
        *CALLER_CACHE_KEY_HEADERS,
        *HEADERS_NEEDING_FLASK,
        "connection",
        "idempotency-key",
        "traceparent",
        "tracestate",
    }
    assert headers - handled <= {"cookie", "x-forwarded-for", "x-forwarded-port"}  # no effect here


def test_repeated_tracestate_headers_are_joined(caller, owner):
    headers = {"traceparent": TRACE, "tracestate": "a=1,b=ü", "TraceState": "c=3"}
    _, _, event = caller.post(headers=headers)
    found = owner.execute("SELECT tracestate FROM webhook_events WHERE id = %s", (event["id"],))
    assert found.fetchone() == ("a=1,c=3",)


# Group commits


@pytest.fixture
def committer(app):
    with app.app_context():
        found = GroupCommitter(app.extensions["fencepost"], db.engine)
    yield found
    found.give_back_connection()


@pytest.fixture
def call(owner, committer):
    good = HttpPublishRequest(make_token(owner)[0].id, NewEvent(f"a.{uuid4().hex}", b"{}"))
    eventually(lambda: all(committer.publish([good])))
    return good


def test_group_commit_stores_valid_events_and_skips_invalid_events(committer, call, owner):
    bound = make_token(owner, "acme")[0].id
    keyed = HttpPublishRequest(bound, NewEvent("a.b", b"{}", idempotency_key="once", tenant="acme"))
    bad = [
        call._replace(token_id=uuid4()),
        call._replace(token_id=bound),
        HttpPublishRequest(bound, NewEvent("a.b", b"{}", tenant="other")),
        call._replace(event=NewEvent("a.b", b"{")),
        keyed,
    ]
    calls = [keyed, *bad, call._replace(trace=Trace(TRACE))]
    first, *skipped, last = eventually(lambda: any(ids := committer.publish(calls)) and ids)
    assert skipped == [None] * len(bad)
    rows = owner.execute(
        "SELECT id, traceparent FROM webhook_events"
        " WHERE xmin = (SELECT xmin FROM webhook_events WHERE id = %s)",
        (first,),
    )
    assert set(rows) == {(first, None), (last, TRACE)}


def test_group_commit_applies_a_new_payload_schema_immediately(committer, call, owner):
    describe(owner, call.event.event_type, schema={"type": "array"}, validation="refuse")
    assert committer.publish([call]) == [None]
    fitting = call._replace(event=NewEvent(call.event.event_type, b"[]"))
    eventually(lambda: all(committer.publish([fitting])))


def test_group_commit_skips_events_when_a_new_worker_lacks_the_key(committer, call, owner):
    checks = Keyring.parse(Keyring.generate_key_setting()).key_check_values("payloads")
    workers.record_heartbeat(
        owner,
        workers.HeartbeatReport("w", "n", "1", "curl", 1, 0, "running", 0, None, None, 0, checks),
    )
    try:
        assert committer.publish([call]) == [None]
    finally:
        owner.execute("DELETE FROM webhook_workers")


def test_the_size_limit_of_the_database_applies(committer, call, owner, api_settings):
    change = "UPDATE webhook_publish_settings SET max_payload_bytes = %s"
    owner.execute(change, (1024,))
    try:
        assert committer.publish([call._replace(event=NewEvent("a", b"1" * 1025))]) == [None]
    finally:
        owner.execute(change, (api_settings.max_payload_bytes,))


@pytest.mark.slow
def test_group_committer_reconnects_after_its_session_is_terminated(committer, call, records):
    assert records.value(
        "SELECT count(pg_terminate_backend(pid, 60000)) FROM pg_stat_activity"
        " WHERE datname = current_database() AND application_name = 'fencepost web'"
    )
    eventually(lambda: all(committer.publish([call])))
