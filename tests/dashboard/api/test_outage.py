"""The API answers 503 while its database is unreachable or slow, and recovers afterwards."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection, sql
from psycopg.conninfo import conninfo_to_dict

from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db
from fencepost.local.postgres import EmbeddedServer
from fencepost.settings import Settings
from support.dashboard import Api, Role
from support.waiting import eventually

pytestmark = pytest.mark.slow

WEB = "fencepost web"


@pytest.fixture
def superuser(server: EmbeddedServer) -> Iterator[Connection[Any]]:
    """A connection to another database of the same server, which may end all others."""
    with psycopg.connect(server.superuser_url("postgres"), autocommit=True) as conn:
        yield conn


@pytest.fixture
def name(database: str) -> str:
    return str(conninfo_to_dict(database)["dbname"])


def end_sessions(superuser: Connection[Any], name: str) -> int:
    """End the application's sessions; wait until they are gone."""
    row = superuser.execute(
        "SELECT count(pg_terminate_backend(pid, 10000)) FROM pg_stat_activity"
        " WHERE datname = %s AND application_name = %s",
        (name, WEB),
    ).fetchone()
    assert row is not None
    return int(row[0])


@contextmanager
def away(superuser: Connection[Any], name: str) -> Iterator[None]:
    """Refuse new connections to this database, and end the application's sessions."""
    allow = sql.SQL("ALTER DATABASE {} ALLOW_CONNECTIONS {}")
    superuser.execute(allow.format(sql.Identifier(name), sql.SQL("false")))
    end_sessions(superuser, name)
    try:
        yield
    finally:
        superuser.execute(allow.format(sql.Identifier(name), sql.SQL("true")))


def every_request() -> list[tuple[str, str, dict[str, Any]]]:
    """Return a valid request for each route."""
    id_ = UUID(int=1)  # the same in every process that collects
    line = b'{"event_type":"a","payload":1}'
    acts = {
        "events": ("erase",),
        "users": ("disable", "enable", "reset-password", "end-sessions"),
        "tokens": ("revoke",),
        "holds": ("release",),
        "sources": ("pause", "resume"),
        "tenants": ("pause", "resume", "portal-link", "end-sessions"),
        "deliveries": ("replay", "discard"),
        "replays": ("start", "pause", "resume", "cancel", "redraft"),
        "discards": ("start", "cancel"),
        "subscriptions": ("pause", "resume", "rotate-secret", "revoke-secret", "test"),
    }
    subscription = {"name": "a", "url": "http://127.0.0.1:9009/"}
    return [
        ("POST", "/events/a.b", {"data": b"{}", "content_type": "application/json"}),
        ("POST", "/events", {"data": line, "content_type": "application/x-ndjson"}),
        ("GET", "/events", {}),
        ("GET", f"/events/{id_}", {}),
        ("GET", "/deliveries", {}),
        ("GET", f"/deliveries/{id_}", {}),
        ("GET", f"/deliveries/{id_}/timeline", {}),
        ("GET", f"/deliveries/{id_}/attempts/1", {}),
        ("POST", f"/deliveries/{id_}/payload/reveal", {}),
        ("POST", f"/deliveries/{id_}/body/reveal", {}),
        ("POST", "/subscriptions/try", {}),
        ("POST", "/listen/poll", {}),
        ("GET", f"/subscriptions/{id_}/public-keys", {}),
        ("GET", "/replays", {}),
        ("POST", "/replays", {"json": {"filter": {}}}),
        ("POST", "/discards", {"json": {"filter": {}}}),
        ("GET", "/discards", {}),
        ("GET", f"/discards/{id_}", {}),
        ("GET", "/dlq", {}),
        ("GET", "/incidents", {}),
        ("GET", f"/incidents/{id_}", {}),
        ("POST", f"/incidents/{id_}/send-missing", {}),
        ("POST", f"/incidents/{id_}/discard-missing", {}),
        ("POST", "/mail/tests", {"json": {"recipient": "ops@example.com"}}),
        ("GET", f"/mail/tests/{id_}", {}),
        ("GET", "/holds", {}),
        ("POST", "/holds", {"json": {"reason": "a"}}),
        ("GET", "/sources", {}),
        ("GET", "/sources/a", {}),
        ("GET", "/sources/a/refused", {}),
        *(("POST", f"/sources/a/{act}", {"json": {"all": True}}) for act in ("retry", "discard")),
        ("GET", "/search?q=a", {}),
        ("GET", f"/replays/{id_}", {}),
        ("GET", "/subscriptions", {}),
        ("POST", "/subscriptions", {"json": subscription}),
        ("GET", f"/subscriptions/{id_}", {}),
        ("PATCH", f"/subscriptions/{id_}", {"json": {"name": "b"}}),
        ("DELETE", f"/subscriptions/{id_}", {}),
        ("POST", f"/subscriptions/{id_}/backfill", {"json": {"since": "-1h"}}),
        ("POST", f"/subscriptions/{id_}/reveal-secret", {}),
        ("GET", "/event-types", {}),
        ("POST", "/event-types", {"json": {"name": "a.b"}}),
        ("POST", "/event-types/import", {"json": [{"name": "a.b"}]}),
        ("GET", "/event-types/a.b", {}),
        ("PATCH", "/event-types/a.b", {"json": {}}),
        ("DELETE", "/event-types/a.b", {}),
        ("GET", "/tenants", {}),
        ("GET", "/reports/tenants", {}),
        ("POST", "/tenants", {"json": {"tenant": "acme"}}),
        ("GET", "/tenants/acme", {}),
        ("PATCH", "/tenants/acme", {"json": {"max_in_flight": 1}}),
        ("DELETE", "/tenants/acme", {}),
        ("GET", "/stats", {}),
        ("GET", "/stats/steps", {}),
        ("GET", "/alerts", {}),
        ("GET", "/audit", {}),
        ("GET", "/workers", {}),
        ("GET", "/keys", {}),
        ("GET", "/users", {}),
        ("POST", "/users", {"json": {"name": "a", "role": "viewer"}}),
        ("GET", f"/users/{id_}", {}),
        ("POST", f"/users/{id_}/set-role", {"json": {"role": "viewer"}}),
        ("GET", "/tokens", {}),
        ("POST", "/tokens", {"json": {"name": "a", "role": "viewer"}}),
        *(("POST", f"/{thing}/{id_}/{act}", {}) for thing in acts for act in acts[thing]),
    ]


REQUESTS = every_request()


def test_sample_requests_cover_every_route(api: Api) -> None:
    rules = api.client.application.url_map.iter_rules()
    routes = [rule.methods or set() for rule in rules if rule.endpoint.startswith("api.")]
    assert sum(len(methods - {"HEAD", "OPTIONS"}) for methods in routes) == len(REQUESTS)


@pytest.mark.bad_input(33)
@pytest.mark.parametrize(("method", "path", "options"), REQUESTS, ids=lambda each: str(each)[:40])
def test_every_route_is_a_503_without_a_database(
    environment: dict[str, str], method: str, path: str, options: dict[str, Any]
) -> None:
    nowhere = "postgresql://nobody@127.0.0.1:1/none"
    app = create_app(Settings.load(environment | {"FENCEPOST_DATABASE_URL": nowhere}))
    token = f"fp_{'0' * 32}_{'A' * 43}"
    roles: tuple[Role, ...] = ("viewer", "operator", "admin")
    api = Api(app.test_client(), dict.fromkeys(roles, token))
    response = api.call(method, path, status=503, **options)
    document: Any = response.json
    assert document["code"] == "database_unavailable"
    assert int(response.headers["Retry-After"]) > 0
    with app.app_context():
        db.engine.dispose()


def test_publishing_recovers_as_soon_as_the_database_is_back(
    api: Api, superuser: Connection[Any], name: str, count_events: Callable[[], int]
) -> None:
    api.publish("a.b", b"{}")
    before = count_events()
    with away(superuser, name):
        for _ in range(20):  # more than the pool has connections
            assert api.publish("a.b", b"{}", status=503)["code"] == "database_unavailable"
    assert api.publish("a.b", b"{}")["duplicate"] is False
    assert count_events() == before + 1


def test_request_succeeds_after_pooled_connections_were_terminated(
    api: Api, superuser: Connection[Any], name: str
) -> None:
    api.get("/deliveries")
    assert end_sessions(superuser, name) >= 1
    api.get("/deliveries")


def test_connection_lost_during_a_request_rolls_back_its_event_and_key(
    api: Api,
    owner: Connection[Any],
    superuser: Connection[Any],
    name: str,
    count_events: Callable[[], int],
) -> None:
    before = count_events()
    key = {"Idempotency-Key": "dies-under-a-request"}
    with ThreadPoolExecutor(1) as aside, owner.transaction():
        # This uncommitted row blocks any request that publishes with the same key.
        owner.execute(
            "INSERT INTO webhook_idempotency_keys (key, event_id)"
            " VALUES ('dies-under-a-request', gen_random_uuid())"
        )
        answer = aside.submit(api.publish, "a.b", b"{}", headers=key, status=503)
        eventually(lambda: waiting(superuser, name))
        end_sessions(superuser, name)
        assert answer.result()["code"] == "database_unavailable"
        raise psycopg.Rollback
    assert count_events() == before
    assert api.publish("a.b", b"{}", headers=key)["duplicate"] is False


def waiting(superuser: Connection[Any], name: str) -> bool:
    """Tell whether the application waits for a lock."""
    row = superuser.execute(
        "SELECT count(*) FROM pg_stat_activity"
        " WHERE datname = %s AND application_name = %s AND wait_event_type = 'Lock'",
        (name, WEB),
    ).fetchone()
    return row is not None and row[0] > 0


def test_a_read_that_takes_too_long_is_stopped_with_advice(
    api: Api, owner: Connection[Any]
) -> None:
    with owner.transaction():
        owner.execute("LOCK TABLE webhook_deliveries IN ACCESS EXCLUSIVE MODE")
        response = api.call("GET", "/deliveries", status=503)
        raise psycopg.Rollback
    document: Any = response.json
    assert (document["code"], "Narrow" in document["detail"]) == ("too_slow", True)
    api.get("/deliveries")


def test_no_transaction_is_left_open(api: Api, superuser: Connection[Any], name: str) -> None:
    for method, path, options in REQUESTS:
        api.call(method, path, **options)
    api.get("/deliveries?state=nothing", status=422)
    api.publish("a b", b"{}", status=422)
    open_ = superuser.execute(
        "SELECT count(*), count(*) FILTER (WHERE state <> 'idle') FROM pg_stat_activity"
        " WHERE datname = %s AND application_name = %s",
        (name, WEB),
    ).fetchone()
    assert open_ is not None
    assert open_[0] >= 1
    assert open_[1] == 0


def test_missing_schema_is_a_503(environment: dict[str, str], role_tokens: dict[Role, str]) -> None:
    app = create_app(Settings.load(environment | {"FENCEPOST_SCHEMA": "elsewhere"}))
    api = Api(app.test_client(), role_tokens)
    assert api.get("/deliveries", status=503)["code"] == "schema_unknown"
    with app.app_context():
        db.engine.dispose()
