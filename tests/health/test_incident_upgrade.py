"""An upgrade keeps ongoing incidents, and does not repeat their notices."""

import json
import signal
from contextlib import closing
from datetime import timedelta

import psycopg
import pytest

from fencepost.producer import Producer
from fencepost.store.health import accounts, incidents, mail
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.schema import migrate
from fencepost.worker.jobs.health import send_notices
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import pass_time, subscribe
from support.ports import free_port
from support.programs import Program, migrate_as, of_release
from support.receiver import Answer, Receiver
from support.transitions import tracker
from support.waiting import eventually

pytestmark = pytest.mark.slow

KEEP = timedelta(days=30)
TOLD = """
SELECT e.id, e.event_type, p.sealed FROM webhook_events e
  JOIN webhook_payloads p ON p.event_id = e.id
 WHERE e.event_type LIKE 'fencepost.endpoint.%' AND e.tenant IS NULL
"""


def told(db, keyring):
    payloads = (
        json.loads(
            keyring.unseal_payload(
                sealed, event_id=id_, event_type=kind, content_type="application/json"
            )
        )
        for id_, kind, sealed in db.execute(TOLD)
    )
    return sorted((each["endpoint"]["name"], each["reason"]) for each in payloads)


@pytest.fixture
def empty_db_url(fresh_database):
    with fresh_database("template0") as url:
        yield url


@pytest.mark.parametrize("schema", ["0.4.0", "0.5.0"])
def test_failures_under_0_4_0_become_incidents_without_repeated_notices(
    schema, empty_db_url, server, environ, keyring, endpoint_keyring, tmp_path
):
    allowed = environ(empty_db_url, tenant_allow_networks="127.0.0.0/8")
    name = psycopg.conninfo.conninfo_to_dict(empty_db_url)["dbname"]
    before = allowed | of_release("0.4.0", allowed)
    migrate_as(of_release(schema, allowed), tmp_path / "migrate.log")
    with (
        psycopg.connect(server.superuser_url(name), autocommit=True) as db,
        Receiver(503) as down,
        Receiver(410) as gone,
        Receiver() as well,
    ):

        def fail(name, url):
            terms = {"name": name, "tenant": name, "max_attempts": 10}
            sub, _ = subscribe(db, endpoint_keyring, url, **terms)
            db.execute("SELECT webhook_publish('a', '{}', tenant => %s)", (name,))
            return sub

        def wait_for_outcomes(count):
            finished = "SELECT count(*) FROM webhook_deliveries WHERE next_attempt_at IS NULL"
            eventually(lambda: db.execute(finished).fetchone() == (count,))

        with Program(before, tmp_path / "old.log", name="old") as old:
            early, late, paused, stale = (
                fail(name, receiver.url)
                for name, receiver in (
                    ("early", down),
                    ("late", down),
                    ("gone", gone),
                    ("well", well),
                )
            )
            wait_for_outcomes(4)
            eventually(lambda: told(db, keyring) == [("gone", "gone")])
            old.send(signal.SIGTERM)
            assert old.wait() == 0
        # As that release leaves them after ten minutes, and after a success on another worker.
        db.execute(
            "INSERT INTO webhook_notices SELECT subscription_id, 'failing', since"
            " FROM webhook_failing_subscriptions WHERE subscription_id = %s",
            (early,),
        )
        db.execute(
            "INSERT INTO webhook_failing_subscriptions VALUES (%s, now() - interval '6 days')",
            (stale,),
        )

        migrate(empty_db_url)
        with closing(ReconnectingDbConnection(empty_db_url, name="test")) as link:
            for seconds in (0, 700, 1400):
                pass_time(db, seconds)
                send_notices(link, Producer(keyring), incidents=tracker(link))
        found = incidents.list_incidents(db, IncidentFilter(), limit=10).rows
        stages = {each.subscription_id: each.stage for each in found}
        assert stages == {early: "told", late: "told", paused: "paused"}
        assert [accounts.read_account(db, each, keep=KEEP).dead for each in found] == [1, 1, 1]
        assert told(db, keyring) == [("gone", "gone"), ("late", "failing")]


def test_stop_by_a_410_under_0_5_0_is_kept_and_notified_once(
    empty_db_url, server, environ, keyring, endpoint_keyring, tmp_path
):
    allowed = environ(empty_db_url, tenant_allow_networks="127.0.0.0/8")
    before = allowed | of_release("0.5.0", allowed)
    migrate_as(before, tmp_path / "migrate.log")
    name = psycopg.conninfo.conninfo_to_dict(empty_db_url)["dbname"]
    publish = "SELECT webhook_publish('a', '{}', tenant => t) FROM unnest('{off,paused}'::text[]) t"
    with psycopg.connect(server.superuser_url(name), autocommit=True) as db, Receiver(410) as gone:
        off, paused = (
            subscribe(db, endpoint_keyring, gone.url, name=each, tenant=each, off_when_gone=is_off)[
                0
            ]
            for each, is_off in (("off", True), ("paused", False))
        )
        db.execute(publish)
        with Program(before, tmp_path / "old.log", name="old") as old:
            eventually(lambda: len(told(db, keyring)) == 2)
            db.execute(publish)
            eventually(lambda: not db.execute("SELECT FROM webhook_outboxes").rowcount)
            old.send(signal.SIGTERM)
            assert old.wait() == 0
        migrate(empty_db_url)
        with closing(ReconnectingDbConnection(empty_db_url, name="test")) as link:
            for seconds in (0, 700, 1400):
                pass_time(db, seconds)
                send_notices(link, Producer(keyring), incidents=tracker(link))
        found = incidents.list_incidents(db, IncidentFilter(), limit=10).rows
        ends = {each.subscription_id: (each.stage, each.ended_by) for each in found}
        assert ends == {off: ("paused", "off"), paused: ("paused", None)}
        causes = db.execute("SELECT DISTINCT stop_cause FROM webhook_subscriptions").fetchall()
        assert causes == [("gone",)]
        by_sub = {each.subscription_id: each for each in found}
        lacks = [accounts.read_account(db, by_sub[sub], keep=KEEP) for sub in (off, paused)]
        assert [(each.dead, each.paused, each.passed_by) for each in lacks] == [
            (1, 0, 1),
            (1, 1, 0),
        ]
        assert told(db, keyring) == [("off", "off"), ("paused", "gone")]


@pytest.fixture
def old_db(empty_db_url, server, environ, tmp_path):
    migrate_as(of_release("0.4.0", environ(empty_db_url)), tmp_path / "migrate.log")
    name = psycopg.conninfo.conninfo_to_dict(empty_db_url)["dbname"]
    with psycopg.connect(server.superuser_url(name), autocommit=True) as db:
        yield db


def test_notice_sent_by_0_4_0_for_a_0_5_0_incident_is_not_repeated(
    old_db, empty_db_url, environ, keyring, endpoint_keyring, tmp_path
):
    allowed = environ(empty_db_url, tenant_allow_networks="127.0.0.0/8")
    migrate_as(of_release("0.5.0", allowed), tmp_path / "migrate.log")
    with Receiver(503) as down:
        subscribe(old_db, endpoint_keyring, down.url, tenant="acme", max_attempts=10)
        old_db.execute("SELECT webhook_publish('a', '{}', tenant => 'acme')")
        with Program(of_release("0.5.0", allowed), tmp_path / "old.log", name="old") as old:
            eventually(lambda: old_db.execute("SELECT FROM webhook_open_incidents").rowcount)
            old.send(signal.SIGTERM)
            assert old.wait() == 0
    old_db.execute(
        "INSERT INTO webhook_notices SELECT subscription_id, 'failing', began_at"
        " FROM webhook_incidents"
    )
    migrate(empty_db_url)
    pass_time(old_db, 700)
    with closing(ReconnectingDbConnection(empty_db_url, name="test")) as link:
        send_notices(link, Producer(keyring), incidents=tracker(link))
    assert told(old_db, keyring) == []


@pytest.mark.parametrize("has_mail_server", [True, False])
def test_notices_not_yet_mailed_by_0_4_0_are_queued(
    has_mail_server, old_db, empty_db_url, endpoint_keyring
):
    for name, reason, mailed in (
        ("a", "failing failing", None),
        ("b", "paused gone", "failing failing"),
        ("c", "recovered", "failing failing"),
        ("d", "certificate_expiring expiring", None),
        ("mailed", "paused manual", "paused manual"),
        ("never told", "recovered", None),
    ):
        sub, _ = subscribe(old_db, endpoint_keyring, "https://a.example", name=name, tenant="acme")
        topic = "certificate" if name == "d" else "deliveries"
        old_db.execute(
            "INSERT INTO webhook_news VALUES (%s, %s, 'acme', %s, %s, '2030-01-02 03:04Z')",
            (sub, topic, reason, mailed),
        )
    old_db.execute(
        "INSERT INTO webhook_tenants (id, contacts) VALUES ('acme', '{x@a.example,y@a.example}')"
        " ON CONFLICT (id) DO UPDATE SET contacts = excluded.contacts"
    )
    if has_mail_server:
        old_db.execute(
            "INSERT INTO webhook_mail (tenant, recipient, items, sent_at)"
            " VALUES ('acme', 'x@a.example', '[]', now())"
        )

    migrate(empty_db_url)

    queued = list(iter(lambda: mail.claim_message(old_db), None))
    recipients = ["x@a.example", "y@a.example"] if has_mail_server else []
    assert sorted(message.recipient for message in queued) == recipients
    for message in queued:
        assert [(item["title"], item["is_good"]) for item in message.items] == [
            ("Your webhook endpoint a keeps failing", False),
            ("Your webhook endpoint b was paused", False),
            ("Your webhook endpoint c works again", True),
            ("Your webhook endpoint d has a client certificate that expires soon", False),
        ]
        assert message.items[0]["text"] == "It began at 2030-01-02 03:04 UTC."


def test_an_upgrade_from_0_6_0_mails_only_the_dead_letters_that_come_after_it(
    old_db, empty_db_url, environ, keyring, endpoint_keyring, tmp_path
):
    def publish(count):
        for _ in range(count):
            old_db.execute("SELECT webhook_publish('a', '{}', tenant => 'acme')")

    def run_worker_until(release, rows):
        with Program(release, tmp_path / "worker.log", name="w") as worker:
            eventually(lambda: old_db.execute(f"SELECT FROM {rows}").rowcount)
            worker.send(signal.SIGTERM)
            assert worker.wait() == 0

    smtp = {"smtp_url": f"smtp://127.0.0.1:{free_port()}", "mail_from": "hooks@shop.test"}
    today = environ(empty_db_url, tenant_allow_networks="127.0.0.0/8", **smtp)
    old = of_release("0.6.0", today)
    migrate_as(old, tmp_path / "migrate.log")
    statuses = iter([404] * 11)
    with Receiver(lambda *_: Answer(next(statuses, 200))) as receiver:
        subscribe(old_db, endpoint_keyring, receiver.url, tenant="acme", name="erp")
        old_db.execute("UPDATE webhook_tenants SET contacts = '{ops@acme.test}'")
        publish(1)
        run_worker_until(old, "webhook_deliveries WHERE dead_at IS NOT NULL")
        migrate(empty_db_url)
        publish(10)
        run_worker_until(today, "webhook_deliveries HAVING count(dead_at) = 11")
        publish(1)
        run_worker_until(today, "webhook_deliveries WHERE current_state = 'DELIVERED'")
    pass_time(old_db, 3600)
    run_worker_until(today, "webhook_incidents WHERE is_end_told")
    with closing(ReconnectingDbConnection(empty_db_url, name="test")) as link:
        send_notices(link, Producer(keyring), incidents=tracker(link), operators=())
    messages = mail.list_unsent_messages(old_db, 10)
    titles = [item["title"] for message in messages for item in message.items]
    assert titles == ["Your webhook endpoint erp has missed 10 events"]
