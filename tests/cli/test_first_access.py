"""The first administrator and token, which ``migrate`` takes from secrets."""

import hashlib
import threading
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from fencepost.cli.migrate import set_up_first_access
from fencepost.cli.session import Session
from fencepost.store.access.identities import authenticate_token
from support.waiting import LIMIT

pytestmark = pytest.mark.slow

TOKEN = hashlib.sha256(b"first").hexdigest()
SECRETS = {"admin_password": "the first password", "admin_token": TOKEN}


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


def rows(db):
    tables = ("webhook_users", "webhook_api_tokens", "webhook_operator_actions")
    return [db.execute(f"SELECT * FROM {table} ORDER BY id").fetchall() for table in tables]


def test_migrating_again_keeps_changes_to_the_first_admin_and_token(fencepost, db):
    fencepost.run("migrate", **SECRETS)
    assert authenticate_token(db, TOKEN).role == "admin"
    fencepost.run("user", "set-password", "admin", "--password-stdin", stdin="a better password")
    fencepost.run("user", "add", "dana", "--role", "admin", "--password-stdin", stdin="x" * 12)
    fencepost.run("user", "disable", "admin")
    fencepost.run("token", "remove", "FENCEPOST_ADMIN_TOKEN")
    before = rows(db)

    assert "was revoked" in fencepost.run("migrate", **SECRETS).stdout
    assert rows(db) == before
    assert authenticate_token(db, TOKEN) is None

    again = SECRETS | {"admin_name": "rescue", "admin_token": TOKEN[::-1]}
    assert fencepost.run("migrate", **again).stdout.count("Added") == 2
    assert authenticate_token(db, TOKEN[::-1])


def test_concurrent_runs_add_one_admin_and_one_token(settings, db_url, db, monkeypatch):
    both_found_nothing = threading.Barrier(2, timeout=LIMIT)
    begin = Session.audited_transaction

    def begin_together(*args):
        both_found_nothing.wait()
        return begin(*args)

    monkeypatch.setattr(Session, "audited_transaction", begin_together)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(set_up_first_access, [settings(db_url, **SECRETS)] * 2))
    assert [len(each) for each in rows(db)] == [1, 1, 2]


def test_generated_api_token_is_rejected_as_the_admin_token_setting(fencepost, db):
    text = fencepost.run("token", "add", "shop", "--role", "viewer").stdout.strip()
    assert authenticate_token(db, text[-43:]) is None
    assert "new secret" in fencepost.run("migrate", status=2, admin_token=text).stderr


def test_migrate_fails_on_a_short_password_or_missing_platform_setting(fencepost):
    short = fencepost.run("migrate", status=2, admin_password="short")
    assert "FENCEPOST_ADMIN_PASSWORD" in short.stderr
    assert "FENCEPOST_KEYS" in fencepost.run("migrate", status=2, platform=1, keys=None).stderr
    assert "FENCEPOST_DASHBOARD_URL" in fencepost.run("migrate", status=2, platform=1).stderr


def test_platform_migrate_needs_the_old_key_until_it_is_rotated(fencepost, db):
    old, new = TOKEN, TOKEN[::-1]
    hosted = {"platform": 1, "dashboard_url": "https://ops.example.com", "environment": "live"}
    fencepost.run("migrate", **hosted, endpoint_keys=old)
    fencepost.run("subscription", "add", "orders", "https://a.example", endpoint_keys=old)
    refused = fencepost.run("migrate", **hosted, endpoint_keys=new, require_sealed=1, status=2)
    assert "FENCEPOST_ENDPOINT_KEYS" in refused.stderr
    assert db.execute("SELECT require_sealed FROM webhook_publish_settings").fetchone() == (False,)
    fencepost.run("migrate", "--despite-missing-keys", **hosted, endpoint_keys=new)
    fencepost.run("migrate", **hosted | {"environment": "copy"}, endpoint_keys=new)
    for keys in (f"{old},{new}", f"{new},{old}"):
        fencepost.run("migrate", **hosted, endpoint_keys=keys)
    fencepost.run("keys", "rotate", **hosted, endpoint_keys=keys)
    fencepost.run("migrate", **hosted, endpoint_keys=new)


def test_platform_migrate_reports_missing_environment_and_second_schema(fencepost):
    hosted = {"platform": 1, "dashboard_url": "https://ops.example.com", "environment": "live"}
    assert "another" not in fencepost.run("migrate", **hosted).stderr
    assert '"live"' in fencepost.run("migrate", **hosted | {"environment": None}, status=2).stderr
    second = fencepost.run("migrate", **hosted, schema="webhook", status=1)
    assert "in the schema public" in second.stderr
