"""Responses while the database is down, unmigrated, locked or slow."""

import re
from collections.abc import Callable
from typing import Any

import psycopg
import pytest
from flask import Flask, request_finished
from flask.testing import FlaskClient
from psycopg import sql

from fencepost.local.postgres import EmbeddedServer
from support.records import Records

PAGES = (
    "/overview",
    "/deliveries",
    "/deliveries/x",
    "/dlq",
    "/replays",
    "/subscriptions",
    "/metrics",
)


@pytest.fixture
def away(make_app: Callable[..., Flask]) -> FlaskClient:
    client = make_app("postgresql://fencepost@127.0.0.1:1/fencepost").test_client()
    client.set_cookie("fencepost_session", "whoever")
    return client


@pytest.mark.parametrize("path", PAGES)
def test_page_returns_503_while_the_database_is_down(away: FlaskClient, path: str) -> None:
    answer = away.get(path)
    assert answer.status_code == 503
    assert answer.headers["Retry-After"] == "5"
    assert "Traceback" not in answer.text
    assert "127.0.0.1:1" not in answer.text
    assert '<meta http-equiv="refresh" content="5">' in answer.text


def test_region_returns_plain_text_503_while_the_database_is_down(away: FlaskClient) -> None:
    answer = away.get("/_f/overview/tiles", headers={"HX-Request": "true"})
    assert answer.status_code == 503
    assert answer.mimetype == "text/plain"


def test_login_returns_503_without_auto_refresh_while_the_database_is_down(
    away: FlaskClient,
) -> None:
    away.delete_cookie("fencepost_session")
    page = away.get("/login")
    assert page.status_code == 200
    token = re.search(r'name="csrf_token" value="([^"]+)"', page.text)
    assert token is not None
    fields = {"csrf_token": token[1], "name": "dana", "password": "secret"}
    answer = away.post("/login", data=fields)
    assert answer.status_code == 503
    assert "http-equiv" not in answer.text


def test_healthz_passes_and_readyz_fails_while_the_database_is_down(away: FlaskClient) -> None:
    assert away.get("/healthz").status_code == 200
    assert away.get("/readyz").status_code == 503
    assert away.get("/statusz").json == {"status": "stopped", "code": "database"}


def test_static_files_need_no_database(away: FlaskClient) -> None:
    page = away.get("/overview").text
    css = re.search(r'href="(/static/app\.[^"]+\.css)"', page)
    assert css is not None
    with away.get(css[1]) as answer:
        assert answer.status_code == 200


@pytest.fixture
def cut(records: Records) -> Callable[[], None]:
    """End every connection of the dashboard, as a restart of the server does."""

    def end() -> None:
        records.conn.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE datname = current_database() AND application_name = 'fencepost web'"
        )

    return end


@pytest.mark.slow
def test_requests_succeed_after_database_connections_are_terminated(
    viewer: FlaskClient, cut: Callable[[], None]
) -> None:
    for _ in range(3):
        assert viewer.get("/overview").status_code == 200
        cut()


def test_connection_lost_after_the_last_query_does_not_fail_the_response(app, viewer, cut):
    with request_finished.connected_to(lambda *_, **__: cut(), app):
        assert viewer.get("/deliveries").status_code == 200
    assert viewer.get("/deliveries").status_code == 200


def test_dashboard_reconnects_when_the_database_is_back(
    viewer: FlaskClient, records: Records, cut: Callable[[], None], server: EmbeddedServer
) -> None:
    assert viewer.get("/overview").status_code == 200
    name = sql.Identifier(str(records.value("SELECT current_database()")))
    elsewhere = psycopg.connect(server.superuser_url("postgres"), autocommit=True)
    with elsewhere:
        elsewhere.execute(sql.SQL("ALTER DATABASE {} ALLOW_CONNECTIONS false").format(name))
        cut()
        assert viewer.get("/overview").status_code == 503
        elsewhere.execute(sql.SQL("ALTER DATABASE {} ALLOW_CONNECTIONS true").format(name))
    assert viewer.get("/overview").status_code == 200


def test_unmigrated_database_gets_503_with_advice_to_migrate(
    viewer: FlaskClient, records: Records
) -> None:
    records.conn.execute("ALTER TABLE webhook_deliveries RENAME TO elsewhere")
    records.conn.execute("DROP TABLE fencepost_schema_version CASCADE")
    for path in ("/overview", "/deliveries"):
        answer = viewer.get(path)
        assert answer.status_code == 503
        assert "fencepost migrate" in answer.text


def test_500_page_shows_the_logged_id_and_no_details(
    viewer: FlaskClient, records: Records, caplog: pytest.LogCaptureFixture
) -> None:
    records.conn.execute("ALTER TABLE webhook_deliveries RENAME TO elsewhere")
    answer = viewer.get("/deliveries")
    assert answer.status_code == 500
    assert "webhook_deliveries" not in answer.text
    (record,) = [one for one in caplog.records if "web.defect" in one.message]
    incident = record.message.split("incident=")[1].split()[0]
    assert incident in answer.text


@pytest.mark.slow
def test_replaying_a_locked_delivery_gets_503_and_changes_nothing(
    operator: FlaskClient, post: Callable[..., Any], records: Records
) -> None:
    (dead,) = records.dead(records.subscription().id, 1)
    blocker = psycopg.connect(records.url)
    try:
        blocker.execute("SELECT FROM webhook_deliveries FOR UPDATE")
        answer = post(operator, f"/deliveries/{dead}/replay")
    finally:
        blocker.rollback()
        blocker.close()
    assert answer.status_code == 503
    assert records.value("SELECT current_state FROM webhook_deliveries") == "DLQ"


@pytest.mark.slow
def test_query_timeout_gets_503_with_advice_to_narrow_the_range(
    viewer: FlaskClient, records: Records
) -> None:
    assert viewer.get("/deliveries").status_code == 200
    blocker = psycopg.connect(records.url)
    try:
        blocker.execute("LOCK TABLE webhook_deliveries IN ACCESS EXCLUSIVE MODE")
        answer = viewer.get("/deliveries")
    finally:
        blocker.rollback()
        blocker.close()
    assert answer.status_code == 503
    assert "Narrow the time range" in answer.text
    assert viewer.get("/deliveries").status_code == 200
