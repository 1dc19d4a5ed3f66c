"""The first administrator and token in a fleet."""

import hashlib

from support.commands import Commands


def test_migrate_on_any_node_adds_one_admin_and_token_for_the_fleet(fleet, environ):
    secrets = {"admin_password": "a long password", "admin_token": hashlib.sha256().hexdigest()}
    assert Commands(environ, fleet.b.url).run("migrate", **secrets).stdout.count("Added") == 2
    again = Commands(environ, fleet.a.url).run("migrate", "--all-nodes", **secrets)
    assert "a token already" in again.stdout
    fleet.catch_up()
    for table in ("webhook_users", "webhook_api_tokens"):
        assert fleet.b.value(f"SELECT count(*) FROM {table}") == 1
