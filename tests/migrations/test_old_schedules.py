"""Subscriptions of the previous release get three days, unless somebody chose otherwise."""

import json

import psycopg
import pytest

from fencepost.store.installation.migration import migrate
from support.commands import Commands
from support.factories import make_deliveries
from support.host_app import as_login, run
from support.programs import PREVIOUS, command_as, migrate_as, of_release

pytestmark = pytest.mark.slow

SETTING = "301,302,303,307,308,401,403,404,405"
DEFAULT = ["three-days", 24, 15, 43_200, [], []]
CASES = {
    "plain": ({}, DEFAULT),
    "ordered": ({"ordered": True}, DEFAULT),
    "no preset": ({"retry_preset": None}, DEFAULT),
    "no statuses": ({"retry_statuses": []}, DEFAULT),
    "own cap": ({"backoff_cap_seconds": 600}, ["three-days", 1000, 15, 600, [], []]),
    "own base": ({"backoff_base_seconds": 2}, ["three-days", 1000, 2, 3600, [], []]),
    "own attempts": ({"max_attempts": 3}, [None, 3, 15, 3600, [], []]),
    "own statuses": ({"retry_statuses": [404, 409]}, [*DEFAULT[:4], [404, 409], []]),
    "opted out": ({"no_retry_statuses": [404]}, [*DEFAULT[:4], [], [404]]),
    "other": ({"retry_preset": "standard-webhooks"}, ["standard-webhooks", 10, 15, 3600, [], []]),
}
SCHEDULES = """
    SELECT jsonb_object_agg(name, jsonb_build_array(retry_preset, max_attempts,
               backoff_base_seconds, backoff_cap_seconds, retry_statuses, no_retry_statuses))
      FROM webhook_subscriptions"""
ATTEMPTS_OF_DELIVERIES = """
    SELECT jsonb_object_agg(s.name, d.max_attempts)
      FROM webhook_deliveries d JOIN webhook_subscriptions s ON s.id = d.subscription_id"""


def test_subscriptions_and_what_waits_get_three_days_and_old_files_keep_them(
    empty_url, environ, tmp_path
):
    old = of_release(PREVIOUS, environ(empty_url, retry_statuses=SETTING))
    entries = [
        {"name": name, "url": "https://a.example/", **fields} for name, (fields, _) in CASES.items()
    ]
    file, export = tmp_path / "file.json", tmp_path / "export.yaml"
    file.write_text(json.dumps({"subscriptions": entries}))
    migrate_as(old, tmp_path / "log")
    command_as(old, tmp_path / "log", "apply", "-f", str(file))
    command_as(old, export, "export")
    admin = as_login(empty_url, "postgres")
    with psycopg.connect(admin) as conn:
        subscriptions = conn.execute("SELECT id, max_attempts FROM webhook_subscriptions")
        for id_, attempts in subscriptions.fetchall():
            make_deliveries(conn, id_, max_attempts=attempts)

    migrate(empty_url)

    expected = {name: schedule for name, (_, schedule) in CASES.items()}
    assert run(admin, SCHEDULES) == [expected]
    assert run(admin, ATTEMPTS_OF_DELIVERIES) == [{name: expected[name][1] for name in CASES}]
    for each in (file, export):
        Commands(environ, empty_url).run("apply", "-f", each, "--exit-code")
