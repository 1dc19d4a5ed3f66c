"""A stored fleet of 0.8.0 becomes three installations, which send what waited."""

import re
from contextlib import ExitStack
from functools import partial

import psycopg
import pytest

from fencepost.store.installation import split
from fencepost.store.installation.migration_lock import MIGRATION_LOCK_KEY
from fencepost.text import mask_url
from fencepost.worker.worker import Worker
from support.commands import Commands
from support.dumps import FLEET, NODES, Tunnel, restore_fleet
from support.host_app import as_login, run
from support.waiting import eventually
from support.workers import WorkerThread

pytestmark = [pytest.mark.slow, pytest.mark.versions]

OWNER_LAST = (*NODES[1:], NODES[0])
HISTORY = (
    "webhook_events", "webhook_payloads", "webhook_deliveries", "webhook_delivery_attempts",
    "webhook_published", "webhook_rollups",
)  # fmt: skip
KEYS = "SELECT (key, tenant, event_id, mac)::text FROM webhook_idempotency_keys ORDER BY 1"
FORMER_KEYS = """
    SELECT (key, tenant, event_id, mac)::text FROM webhook_tenant_idempotency_keys
    UNION ALL SELECT (key, '', event_id, mac)::text FROM webhook_idempotency_keys ORDER BY 1"""
CONFIGURATION = ("webhook_nodes", "webhook_tenants", "webhook_subscriptions", "webhook_sources")
HOME_OF_ACME = "SELECT node FROM webhook_tenants WHERE id = 'acme'"
ADD_ROW = """
    INSERT INTO fencepost_outbox (event_type, payload, tenant) VALUES ('orders.new', '{}', %s)"""


class Fleet:
    """The restored databases. The split runs as the superuser, who has added the nodes."""

    def __init__(self, urls, environ, tunnel):
        self.urls, self.tunnel = urls, tunnel
        self._environ = environ

    def sql(self, name, statement, *params):
        return run(as_login(self.urls[name], "postgres"), statement, *params)

    def command(self, name, *arguments, login="postgres", **options):
        commands = Commands(self._environ, as_login(self.urls[name], login))
        return commands.run(*arguments, **FLEET.settings(self.tunnel), **options)

    def split(self, name, **options):
        return self.command(name, "migrate", "--split-fleet", **options)

    def rows(self, tables):
        # A column that the migration adds is empty in old rows.
        query = "SELECT jsonb_strip_nulls(to_jsonb(t))::text FROM {} t ORDER BY 1"
        return {
            (name, each): self.sql(name, query.format(each)) for name in NODES for each in tables
        }


@pytest.fixture
def fleet(servers, environ):
    with Tunnel() as tunnel:
        yield Fleet(restore_fleet(servers.start("all").server), environ, tunnel)


def list_types(tunnel):
    return [got.header("fencepost-event-type") for got in list(tunnel.requests)]


def start_workers(stack, fleet, settings):
    for name in NODES:
        fleet.command(name, "environment", "confirm", "--yes")
        worker = Worker(settings(fleet.urls[name], **FLEET.settings(fleet.tunnel)))
        stack.enter_context(WorkerThread(worker))


def check_sends_what_waited(fleet, settings):
    def check_sent(*statuses):
        expected = FLEET.deliveries(*statuses)
        eventually(lambda: FLEET.arrived(fleet.tunnel) >= expected)
        assert FLEET.arrived(fleet.tunnel) == expected

    with ExitStack() as stack:
        start_workers(stack, fleet, settings)
        check_sent("waiting")
        for name in NODES:
            fleet.command(name, "dlq", "replay", "--yes")
        check_sent("waiting", "dead")
    for name in NODES:
        fleet.command(name, "verify", "--all")
        assert fleet.sql(name, "SELECT pubname FROM pg_publication") == []
    assert fleet.sql("a", "SELECT slot_name FROM pg_replication_slots") == []
    assert fleet.sql("a", "SELECT subname FROM pg_subscription") == []


def mask_url_of(row):
    return re.sub(r'(?<="url": ")[^"]+', lambda match: mask_url(match[0]), row)


def test_each_node_keeps_its_rows_and_serves_only_its_own_tenants(fleet, settings, make_app):
    history = {key: sorted(map(mask_url_of, rows)) for key, rows in fleet.rows(HISTORY).items()}
    keys = {name: fleet.sql(name, FORMER_KEYS) for name in NODES}
    fleet.sql("a", "INSERT INTO webhook_answers VALUES ('', 'key', 'a secret', now())")

    printed = [fleet.split(name).stdout for name in OWNER_LAST]

    assert {name: fleet.sql(name, KEYS) for name in NODES} == keys
    assert {key: sorted(rows) for key, rows in fleet.rows(HISTORY).items()} == history
    assert set(fleet.sql("a", "SELECT answer FROM webhook_answers WHERE tenant = ''")) == {None}
    for text in printed:
        assert "dbname=a:\n  acme\nThese" in text
        assert "dbname=b:\n  globex\n" in text
        assert "dbname=c:\n  hooli\n  initech\n" in text
        assert "For the tenants of b and c, these need the address" in text
    for name in NODES:
        client = make_app(fleet.urls[name], **FLEET.settings(fleet.tunnel)).test_client()
        for tenant, home in FLEET.record["tenants"].items():
            check_tenant(fleet, client, name, tenant, is_at_home=home == name)
    check_sends_what_waited(fleet, settings)


def check_tenant(fleet, client, name, tenant, *, is_at_home):
    for token in (tenant, f"{tenant}-customer"):
        headers = {"Authorization": f"Bearer {FLEET.record['tokens'][token]['token']}"}
        status = client.get("/api/v1/subscriptions", headers=headers).status_code
        assert status == (200 if is_at_home else 401)
    kept = (
        "SELECT 1 FROM webhook_tenant_sessions WHERE tenant = %s",
        "SELECT 1 FROM webhook_subscriptions WHERE tenant = %s AND endpoint_masked <> '(erased)'",
        """SELECT 1 FROM webhook_signing_secrets k
             JOIN webhook_subscriptions s ON s.id = k.subscription_id WHERE s.tenant = %s""",
    )
    assert [bool(fleet.sql(name, query, tenant)) for query in kept] == [is_at_home] * len(kept)
    with psycopg.connect(fleet.urls[name]) as conn:
        publish = partial(conn.execute, "SELECT webhook_publish('a.b', '{}', tenant => %s::text)")
        if is_at_home:
            publish((tenant,))
        else:
            with pytest.raises(psycopg.errors.InvalidParameterValue, match="tenant was removed"):
                publish((tenant,))
        conn.rollback()


def test_a_split_that_is_interrupted_at_any_step_can_be_repeated(fleet, settings, monkeypatch):
    def interrupted(step):
        def run_and_stop(*args, **options):
            step(*args, **options)
            raise KeyboardInterrupt

        return run_and_stop

    def stop(*_args, **_options):
        raise KeyboardInterrupt

    for name in OWNER_LAST:
        for target, fault in (
            ("fencepost.store.installation.split.leave_fleet", interrupted(split.leave_fleet)),
            ("fencepost.store.installation.split.drop_slots", interrupted(split.drop_slots)),
            ("fencepost.operations.migrations.migrate", stop),
        ):
            with monkeypatch.context() as patch:
                patch.setattr(target, fault)
                assert "globex" in fleet.split(name, status=1, one_line=False).stdout
        assert "nothing to split" in fleet.split(name).stdout

    check_sends_what_waited(fleet, settings)


def test_a_fleet_that_is_not_ready_is_refused_before_anything_changes(fleet):
    def check_refused(name, *words, arguments=("migrate", "--split-fleet"), **options):
        before = fleet.rows(CONFIGURATION)
        error = fleet.command(name, *arguments, one_line=False, **{"status": 1} | options).stderr
        assert [word for word in words if word not in error] == [], error
        assert fleet.rows(CONFIGURATION) == before
        assert fleet.sql(name, "SELECT version_num FROM fencepost_schema_version") == ["0134"]

    check_refused("a", "fencepost migrate --split-fleet", arguments=["migrate"])
    check_refused("b", "fencepost migrate --split-fleet", arguments=["migrate"])
    check_refused("a", "the owner is split last", "b, c")
    check_refused("b", "login that added its nodes", login="fencepost", status=2)

    with psycopg.connect(fleet.urls["c"], application_name="fencepost worker send"):
        check_refused("b", "is connected to node c")
    eventually(
        lambda: (
            not fleet.sql("c", "SELECT 1 FROM pg_stat_activity WHERE application_name ~ 'worker s'")
        )
    )

    with psycopg.connect(fleet.urls["c"]) as other_split:
        other_split.execute("SELECT pg_advisory_xact_lock(%s)", (MIGRATION_LOCK_KEY,))
        check_refused("b", "node c is being split", "one node at a time")

    give = "UPDATE webhook_tenants SET node = {} WHERE id = 'acme'"
    fleet.sql("a", give.format("'b'"))
    check_refused("b", "waiting deliveries or dead letters on node a", "With 0.8.0")
    fleet.sql("a", give.format("NULL"))
    eventually(lambda: [fleet.sql(name, HOME_OF_ACME) for name in NODES] == [[None]] * 3)

    fleet.sql("a", "INSERT INTO webhook_moves (tenant, source, target) VALUES ('acme', 'a', 'c')")
    check_refused("b", "'acme' is being moved", "With 0.8.0", "fencepost tenant move")
    fleet.sql("a", "DELETE FROM webhook_moves")

    fleet.sql("application", ADD_ROW, "initech")
    check_refused("b", "the source billing has tenants of the nodes a and c", "With 0.8.0")
    fleet.sql("application", "DELETE FROM fencepost_outbox WHERE tenant = 'initech'")

    (subscription,) = fleet.sql("c", "SELECT subname FROM pg_subscription WHERE subname ~ '_c_'")
    fleet.sql("c", f"ALTER SUBSCRIPTION {subscription} DISABLE")
    eventually(
        lambda: (
            not fleet.sql(
                "a", "SELECT 1 FROM pg_replication_slots WHERE active AND slot_name ~ '_c_'"
            )
        )
    )
    fleet.sql("a", "UPDATE webhook_tenant_tokens SET revoked_at = now() WHERE tenant = 'initech'")
    eventually(
        lambda: fleet.sql("b", "SELECT 1 FROM webhook_tenant_tokens WHERE revoked_at IS NOT NULL")
    )
    check_refused("b", "node c's copy of the configuration lags", "With 0.8.0", "node add c")

    fleet.sql("a", "ALTER DATABASE c ALLOW_CONNECTIONS false")
    error = fleet.split("b", status=1, one_line=False).stderr
    assert "node c does not answer" in error
    assert "fencepost node remove c --lost" in error


def test_a_source_goes_to_the_node_of_its_tenants_and_keeps_foreign_rows(fleet, settings):
    fleet.sql("a", "UPDATE webhook_events SET erased_at = now() WHERE relayed_at IS NOT NULL")
    fleet.sql("application", "DELETE FROM fencepost_outbox")
    fleet.sql("application", ADD_ROW, "initech")

    printed = [fleet.split("b").stdout]
    fleet.sql("application", ADD_ROW, "acme")  # too late to refuse
    printed += [fleet.split("c").stdout, fleet.split("a").stdout]

    for text in printed:
        assert "Node c relays the source billing, so its new tenants belong there." in text
    sources = [fleet.sql(name, "SELECT name FROM webhook_sources") for name in NODES]
    assert sources == [[], [], ["billing"]]
    with ExitStack() as stack:
        start_workers(stack, fleet, settings)
        kept = "SELECT tenant FROM webhook_source_refusals WHERE sealed IS NOT NULL"
        assert eventually(lambda: fleet.sql("c", kept)) == ["acme"]
        eventually(lambda: "orders.new" in list_types(fleet.tunnel))


def test_every_run_names_the_owner_for_a_source_that_had_no_trace(fleet):
    fleet.sql("a", "UPDATE webhook_events SET erased_at = now() WHERE relayed_at IS NOT NULL")
    fleet.sql("application", "DELETE FROM fencepost_outbox")

    printed = [fleet.split("b").stdout]
    fleet.sql("application", ADD_ROW, "globex")  # its node has left
    printed += [fleet.split("c").stdout, fleet.split("a").stdout]

    assert ["Node a relays the source billing" in text for text in printed] == [True] * 3
    assert fleet.sql("a", "SELECT name FROM webhook_sources") == ["billing"]
