"""Joining, repairing and leaving on hosted servers, which have no superuser."""

from pathlib import Path

import pytest
from psycopg.conninfo import make_conninfo

from support.commands import Commands

LOGINS = "CREATE ROLE admin LOGIN PASSWORD 'a'; CREATE ROLE copier LOGIN REPLICATION PASSWORD 'c'"


def ask_for_passwords(node):
    rules = Path(node.value("SHOW hba_file"))
    rules.write_text(f"local all admin,copier scram-sha-256\n{rules.read_text()}")
    node.rows(LOGINS)
    node.rows("SELECT pg_reload_conf()")
    return node.superuser_url.replace("postgres@", "admin:a@")


@pytest.mark.parametrize("has_copier", [False, True])
def test_grants_suggested_by_errors_suffice_to_join_move_and_leave(servers, environ, has_copier):
    a, b = servers.start("a"), servers.start("b")
    owner_url, url = ask_for_passwords(a), ask_for_passwords(b)
    run = Commands(environ, owner_url).run
    copier = make_conninfo(owner_url, user="copier", password="c")
    join = ["node", "join", "b", url, *["--replication-url", copier] * has_copier]
    before = a.records.subscription(tenant="acme", max_in_flight=2)

    for node in (a, b):
        refusal = run(*join, status=2).stderr
        assert node.records.conn.info.host in refusal
        node.rows(refusal.partition("as an administrator: ")[2])
    is_enough = a.records.conn.info.server_version >= 160000
    assert b.value("SELECT rolsuper FROM pg_roles WHERE rolname = 'admin'") != is_enough
    if is_enough:
        without_password = make_conninfo(copier, password="")
        refusal = run(*join[:4], "--replication-url", without_password, status=2).stderr
        assert "must have a password" in refusal
    run(*join)
    servers.joined.append("b")
    after = a.records.subscription("after", tenant="acme", max_in_flight=2)
    servers.catch_up()
    assert set(b.rows("SELECT subscription_id FROM webhook_flows")) == {(before.id,), (after.id,)}

    if has_copier and is_enough:
        assert "--replication-url again" in run(*join[:4], status=2).stderr
    run(*join)
    servers.tenant("globex", "b")
    run("tenant", "move", "globex", "--to", "main")
    run("node", "leave", "b")
    assert not a.rows("SELECT FROM pg_replication_slots") + b.rows("SELECT FROM pg_subscription")
