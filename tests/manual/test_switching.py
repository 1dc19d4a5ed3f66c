"""The guide to switching from a home-made sender: existing receivers need no change."""

import hashlib
import hmac
import json
import os

import psycopg
import pytest

from support.commands import Terminal, steps
from support.manual import guide
from support.receiver import Answer, Receiver
from support.waiting import eventually

pytestmark = pytest.mark.slow

SECRETS = {"/acme/erp": "s3cr3t", "/acme/crm": 'with, "quotes" é', "/acme/off": "x", "/007": "007"}
TABLES = """
CREATE TABLE invoices AS SELECT 7 AS id, false AS paid;
CREATE TABLE webhook_endpoints
    (customer_id text, url text, secret text, events text[], active bool, id serial)
"""


def receive(request):
    """The customers' code, as the old sender's documentation taught it."""
    digest = hmac.new(SECRETS[request.target].encode(), request.body, hashlib.sha256).hexdigest()
    is_ours = request.header("User-Agent").startswith("Acme-Hookshot/")
    is_known = request.header("X-Acme-Event") in {"invoice.paid", "order.shipped"}
    is_signed = request.header("X-Acme-Signature") == f"sha256={digest}"
    return Answer(200 if is_ours and is_known and is_signed else 401)


def test_unchanged_receivers_accept_every_event(server_env, environ, new_url, tmp_path):
    path = os.pathsep.join([str(server_env), os.environ["PATH"]])
    given = environ(new_url) | {"PATH": path, "DATABASE_URL": new_url}
    with (
        psycopg.connect(new_url, autocommit=True) as conn,
        Receiver(receive) as receiver,
        Terminal(tmp_path, given, name="shell") as shell,
    ):
        conn.execute(TABLES)
        for target, secret in SECRETS.items():
            types = ["invoice.paid", *["order.shipped"] * (target != "/acme/crm")]
            row = (target.split("/")[1], receiver.url + target, secret, types, "off" not in target)
            conn.execute("INSERT INTO webhook_endpoints VALUES (%s, %s, %s, %s, %s)", row)
        for commands, shown in steps(guide("switching")):
            shell.follow(commands, shown)
        for tenant in ("acme", "007"):
            conn.execute(
                "SELECT webhooks.webhook_publish_json("
                """'order.shipped', '{"to": "Zoë"}', tenant => %s)""",
                [tenant],
            )
        shell.type_ahead("fencepost worker")
        delivered = "SELECT FROM webhooks.webhook_deliveries WHERE current_state = 'DELIVERED'"
        eventually(lambda: conn.execute(delivered).rowcount == 4)
        eventually(lambda: conn.execute("SELECT FROM webhooks.webhook_notices").rowcount)
        assert shell.end() == 0
        assert conn.execute("SELECT count(*) FROM webhooks.webhook_events").fetchone() == (3,)
    assert sorted((each.target, *json.loads(each.body)) for each in receiver.requests) == [
        ("/007", "to"), ("/acme/crm", "invoice"), ("/acme/erp", "invoice"), ("/acme/erp", "to"),
    ]  # fmt: skip
    assert b'{"invoice":7}' in {each.body for each in receiver.requests}
    assert "fencepost" not in repr(receiver.requests).lower()
    assert "s3cr3t" not in shell.output
