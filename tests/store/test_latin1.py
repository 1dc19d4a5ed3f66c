"""A LATIN1 database can store Fencepost's own text. User input outside LATIN1 is rejected."""

import psycopg
import pytest

from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db
from fencepost.store import queries
from fencepost.store.access import identities
from fencepost.store.connections import connect
from fencepost.store.installation.migration import migrate
from support.commands import Commands
from support.dashboard import Api

URL = "http://127.0.0.1:9009/hook"


@pytest.fixture(scope="module")
def latin_url(server):
    with psycopg.connect(server.superuser_url("postgres"), autocommit=True) as conn:
        conn.execute(
            "CREATE DATABASE latin TEMPLATE template0 OWNER fencepost"
            " ENCODING 'LATIN1' LOCALE 'C' LOCALE_PROVIDER libc"
        )
        url = server.url().replace("/fencepost?", "/latin?")
        migrate(url, "public")
        yield url
        conn.execute("DROP DATABASE latin WITH (FORCE)")


@pytest.fixture
def api(latin_url, settings):
    with connect(latin_url, role="dashboard") as conn, conn.transaction():
        token = identities.create_token(conn, "ci", role="admin", actor="test")[1]
    app = create_app(settings(latin_url))
    yield Api(app.test_client(), {"admin": token})
    with app.app_context():
        db.engine.dispose()


def test_secret_masks_are_shown_but_not_stored(api):
    oauth2 = {"token_url": f"{URL}?key=1", "client_id": "id", "client_secret": "hush"}
    sub = api.subscribe(name="Käse", oauth2=oauth2, headers={"X-Key": "hush"})
    assert sub["oauth2"]["client_secret"] == "••••"
    change = {"oauth2": sub["oauth2"] | {"scope": "all"}, "headers": sub["headers"] | {"X-B": "b"}}
    changed = api.call("PATCH", f"/subscriptions/{sub['id']}", json=change, status=200).json
    assert changed["oauth2"] == change["oauth2"]


def test_input_outside_latin1_is_rejected_by_api_and_cli(api, latin_url, environ):
    sub = api.subscribe()["id"]
    for method, path, body in (
        ("POST", "/subscriptions", {"name": "5 €", "url": URL}),
        ("PATCH", f"/subscriptions/{sub}", {"filter": 'payload.currency == "€"'}),
        ("POST", f"/subscriptions/{sub}/pause", {"reason": "€"}),
        ("POST", "/tokens", {"name": "€", "role": "viewer"}),
        ("POST", "/tenants", {"tenant": "€"}),
        ("POST", "/replays", {"filter": {}, "reason": "€"}),
        ("POST", "/events/a.b?tenant=€", {}),
        ("GET", "/tenants/€", None),
        ("GET", "/search?q=€", None),
        ("GET", "/deliveries?tenant=€", None),
    ):
        assert "encoding" in api.call(method, path, json=body, status=422).json["detail"], path
    refusal = Commands(environ, latin_url).run("subscription", "add", "5 €", URL, status=2)
    assert "'€'" in refusal.stderr


def test_worker_messages_store_non_latin1_characters_as_question_marks(latin_url):
    arrays = (
        queries.encode_text_array(["Käse…", None, ""]),
        queries.encode_jsonb_array([{"said": "🧀 ä"}]),
    )
    with connect(latin_url, role="worker") as conn:
        stored = conn.execute("SELECT %s, %s", arrays).fetchone()
    assert stored == (["Käse?", None, ""], [{"said": "? ä"}])
