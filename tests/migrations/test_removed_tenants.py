"""The tenants that an earlier release removed lose their people too."""

import subprocess

import psycopg
import pytest

from fencepost.local.postgres import packaged_bin_dir
from fencepost.store.connections import confine_to_tenant
from fencepost.store.installation.migration import migrate
from support.leaks import STEM, find, mark

pytestmark = pytest.mark.slow

IP = "203.0.113.77"
GUEST = f"guest acme/eu/{mark('user')} ({mark('person')})"
"""Acme's user ``eu/…``, who looks like a guest of the tenant ``acme/eu``."""
TRACES = f"""
    INSERT INTO webhook_tenants (id) VALUES ('acme/eu');
    INSERT INTO webhook_operator_actions (actor, action, target, params, outcome, address, tenant)
    VALUES ('token app', 'tenant.portal_link', 'acme', '{{"guest": "g", "user": "{STEM}"}}',
            'done', NULL, NULL),
           ('{GUEST}', 'guest.login', 'g', NULL, 'done', '{IP}', NULL),
           ('guest acme/{STEM}', 'guest.logout', 'h', NULL, 'done', '{IP}', NULL),
           ('{GUEST}', 'payload.reveal', '-', NULL, 'done', '{IP}', 'acme'),
           ('guest acme/eu/lee', 'guest.login', 'i', NULL, 'done', '192.0.2.1', NULL);
    INSERT INTO webhook_mail (tenant, recipient, items, next_attempt_at)
    VALUES ('acme', '{STEM}@acme.test', '[]', now()),
           (NULL, 'ops@shop.test', '[{{"title": "{STEM} (acme)/erp is paused"}}]', now());
    UPDATE webhook_subscriptions SET name = '{STEM}', removed_at = now() WHERE tenant = 'acme';
    UPDATE webhook_tenants SET removed_at = now() WHERE id = 'acme';
"""
SUCCESSOR = """
    UPDATE webhook_removals SET last_id = NULL;
    UPDATE webhook_tenants SET removed_at = NULL, created_at = fencepost_now() WHERE id = 'acme';
    INSERT INTO webhook_operator_actions (actor, action, target, outcome, address)
    VALUES ('guest acme/new', 'guest.login', 'j', 'done', '192.0.2.2');
"""


@pytest.mark.parametrize("has_successor", [False, True])
def test_an_upgrade_erases_the_people_of_a_removed_tenant_alone(restored, has_successor):
    url = restored("0.8.0")
    with psycopg.connect(url, autocommit=True) as conn:
        conn.execute(TRACES)
        if has_successor:
            conn.execute(SUCCESSOR)
        migrate(url)

        dump = subprocess.check_output([packaged_bin_dir() / "pg_dump", "--data-only", url])
        assert not find(dump, STEM, IP)
        logins = conn.execute(
            "SELECT actor, tenant FROM webhook_operator_actions"
            " WHERE action LIKE 'guest.%' AND address IS NOT NULL ORDER BY id"
        ).fetchall()
        assert logins[0] == ("guest acme/eu/lee", "acme/eu")
        assert logins[1:] == [("guest acme/new", "acme")] * has_successor
        if has_successor:
            with conn.transaction():
                confine_to_tenant(conn, "acme")
                for view in ("events", "deliveries", "subscriptions", "api_tokens"):
                    assert not conn.execute(f"SELECT FROM webhook_{view}").rowcount, view
