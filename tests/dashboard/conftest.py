"""Fixtures: the dashboard's application on the test's database, and logged-in clients."""

import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from flask import Flask
from flask.testing import FlaskClient

from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db
from fencepost.dashboard.live import DatabaseChangePoller
from fencepost.store.access.identities import create_token
from support.records import Records


@pytest.fixture
def make_app(db_url: str, settings: Callable[..., Any]) -> Iterator[Callable[..., Flask]]:
    """Applications with settings of their own: ``make_app(proxy_hops=1)``."""
    made: list[Flask] = []

    def make(url: str = db_url, **chosen: object) -> Flask:
        made.append(create_app(settings(url, **chosen), streams=3))
        return made[-1]

    yield make
    for app in made:
        app.extensions["fencepost"].hub.stop_and_wait()
        with app.app_context():
            db.engine.dispose()


@pytest.fixture
def app(make_app: Callable[..., Flask]) -> Flask:
    return make_app()


@pytest.fixture
def source(app: Flask) -> DatabaseChangePoller:
    """The change poller that feeds the stream hub."""
    with app.app_context():
        return DatabaseChangePoller(db.engine)


@pytest.fixture
def as_role(app: Flask, records: Records) -> Callable[[str], FlaskClient]:
    """A client with the session of a user of that role."""

    def make(role: str) -> FlaskClient:
        client = app.test_client()
        client.set_cookie("fencepost_session", records.user(f"{role} person", role))
        return client

    return make


@pytest.fixture
def viewer(as_role: Callable[[str], FlaskClient]) -> FlaskClient:
    return as_role("viewer")


@pytest.fixture
def operator(as_role: Callable[[str], FlaskClient]) -> FlaskClient:
    return as_role("operator")


@pytest.fixture
def admin(as_role: Callable[[str], FlaskClient]) -> FlaskClient:
    return as_role("admin")


@pytest.fixture
def token() -> Callable[[FlaskClient], str]:
    """Read a client's CSRF token from one of its pages."""

    def read(client: FlaskClient) -> str:
        page = client.get("/login" if not client.get_cookie("fencepost_session") else "/replays")
        found = re.search(r'name="csrf_token" value="([^"]+)"', page.text)
        assert found is not None
        return found[1]

    return read


@pytest.fixture
def post(token: Callable[[FlaskClient], str]) -> Callable[..., Any]:
    """Post a form with the client's CSRF token."""

    def send(client: FlaskClient, path: str, **fields: object) -> Any:
        return client.post(path, data={"csrf_token": token(client), **fields})

    return send


@pytest.fixture
def draft(post: Callable[..., Any]) -> Callable[..., str]:
    """Draft a bulk action on dead letters, and return the draft's URL."""

    def send(client: FlaskClient, things: str = "replays", **scope: object) -> str:
        answer = post(client, f"/{things}", all="1", state="dlq", discarded="0", **scope)
        assert answer.status_code == 303
        return str(answer.location).partition("?")[0]

    return send


@pytest.fixture
def subscriptions_api(app, records):
    """Call the API's subscriptions as an admin, and return the answer's JSON."""
    with records.conn.transaction():
        _, token = create_token(records.conn, "a", role="admin", life=None, actor="dana")

    def send(method, path="", **body):
        headers = {"Authorization": f"Bearer {token}"}
        url = f"/api/v1/subscriptions{path}"
        return app.test_client().open(url, method=method, json=body, headers=headers).json

    return send
