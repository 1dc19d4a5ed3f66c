"""An upgrade keeps ongoing incidents, and does not repeat their notices."""

import json
from contextlib import closing
from datetime import timedelta

import psycopg
import pytest

from fencepost.producer import Producer
from fencepost.store.health import accounts, incidents, mail
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.history.events import read_decrypted_payload
from fencepost.store.installation.environment import accept_environment
from fencepost.store.installation.migration import migrate
from fencepost.store.rows import read_database_time
from fencepost.worker.jobs.health import send_notices
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.worker import Worker
from support.dumps import Dump, Tunnel
from support.factories import pass_time, stop_time, subscribe
from support.host_app import as_login
from support.ports import free_port
from support.receiver import Answer
from support.transitions import tracker
from support.waiting import eventually
from support.workers import WorkerThread

pytestmark = pytest.mark.slow

KEEP = timedelta(days=30)
NOTICES = """
    SELECT id FROM webhook_events WHERE event_type LIKE 'fencepost.endpoint.%' AND tenant IS NULL"""


class OldDatabase:
    """A restored dump. After ``migrate``, its clock stands at the dump's last event."""

    def __init__(self, release, url):
        self.dump = Dump(release)
        self.url = url
        self.conn = psycopg.connect(as_login(url, "postgres"), autocommit=True)
        self.subscriptions = {
            each["name"]: each["id"] for each in self.dump.record["subscriptions"]
        }
        ((self.dumped_at,),) = self.conn.execute("SELECT max(created_at) FROM webhook_events")

    def migrate(self):
        migrate(self.url)
        stop_time(self.conn, self.dumped_at)

    def send_notices(self, *seconds, **options):
        with closing(ReconnectingDbConnection(self.url, name="test")) as link:
            for each in seconds:
                stop_time(self.conn, self.dumped_at + timedelta(seconds=each))
                send_notices(link, Producer(self.dump.keyring), incidents=tracker(link), **options)

    def told(self, name):
        """Return the reasons of the notices about a subscription."""
        payloads = (
            json.loads(read_decrypted_payload(self.conn, self.dump.keyring, id_))
            for (id_,) in self.conn.execute(NOTICES).fetchall()
        )
        return [each["reason"] for each in payloads if each["endpoint"]["name"] == name]

    def incidents(self, name):
        found = incidents.list_incidents(self.conn, IncidentFilter(), limit=20).rows
        own = (each for each in found if str(each.subscription_id) == self.subscriptions[name])
        return sorted(own, key=lambda each: each.began_at)


@pytest.fixture
def old(request, restored):
    found = OldDatabase(request.param, restored(request.param))
    with found.conn:
        yield found


def of(*releases):
    return pytest.mark.parametrize("old", releases, indirect=True)


@of("0.4.0", "0.5.0")
@pytest.mark.parametrize("was_told", [False, True])
def test_failures_become_incidents_without_repeated_notices(old, was_told):
    if was_told:  # as a worker of 0.4.0 leaves it after ten minutes, on either schema
        since = {
            "0.4.0": "since FROM webhook_failing_subscriptions",
            "0.5.0": "began_at FROM webhook_incidents",
        }[old.dump.name]
        old.conn.execute(
            f"INSERT INTO webhook_notices SELECT subscription_id, 'failing', {since}"
            " WHERE subscription_id = %s",
            (old.subscriptions["busy"],),
        )
    old.migrate()
    old.send_notices(0, 700, 1400)
    (busy,), (gone,) = old.incidents("busy"), old.incidents("gone")
    assert (busy.stage, gone.stage) == ("told", "paused")
    assert old.told("busy") == ([] if was_told else ["failing"])
    assert old.told("gone") == ["gone"]
    assert accounts.read_account(old.conn, gone, keep=KEEP).dead == 1


@of("0.4.0")
def test_a_stale_mark_of_0_4_0_on_an_endpoint_that_works_opens_no_incident(old):
    """That release left it after a success on another worker."""
    id_, _ = subscribe(old.conn, old.dump.endpoint_keyring, "https://a.example", name="well")
    old.subscriptions["well"] = str(id_)
    mark = "INSERT INTO webhook_failing_subscriptions VALUES (%s, %s)"
    old.conn.execute(mark, (id_, old.dumped_at - timedelta(days=6)))
    old.migrate()
    old.send_notices(0, 700, 1400)
    assert (old.incidents("well"), old.told("well")) == ([], [])


@of("0.5.0")
def test_stop_by_a_410_under_0_5_0_is_kept_and_notified_once(old):
    old.migrate()
    old.send_notices(0, 700, 1400)
    found = [*old.incidents("off"), *old.incidents("gone")]
    assert [(each.stage, each.ended_by) for each in found] == [("paused", "off"), ("paused", None)]
    causes = "SELECT DISTINCT stop_cause FROM webhook_subscriptions WHERE state <> 'active'"
    assert old.conn.execute(causes).fetchall() == [("gone",)]
    lacks = [accounts.read_account(old.conn, each, keep=KEEP) for each in found]
    assert [(each.dead, each.paused, each.passed_by) for each in lacks] == [(1, 0, 2), (1, 2, 0)]
    assert (old.told("off"), old.told("gone")) == (["off"], ["gone"])


@of("0.5.0")
def test_the_trouble_of_an_endpoint_that_0_5_0_turned_off_twice_began_the_first_time(old):
    again = """
        INSERT INTO webhook_incidents
        SELECT (jsonb_populate_record(i, jsonb_build_object(
                   'id', fencepost_uuid7(at), 'began_at', at, 'opened_at', at, 'paused_at', at,
                   'closed_at', at, 'settled_at', at))).*
          FROM webhook_incidents i, LATERAL (SELECT i.began_at + interval '1 second' AS at) later
         WHERE i.subscription_id = %s"""
    old.conn.execute(again, (old.subscriptions["off"],))
    old.migrate()
    first, second = old.incidents("off")
    assert first.settled_at is not None
    assert accounts.read_trouble_since(old.conn, second) == first.began_at


@of("0.4.0")
@pytest.mark.parametrize("has_mail_server", [True, False])
def test_notices_not_yet_mailed_by_0_4_0_are_queued(old, has_mail_server):
    for name, reason, mailed in (
        ("a", "failing failing", None),
        ("b", "paused gone", "failing failing"),
        ("c", "recovered", "failing failing"),
        ("d", "certificate_expiring expiring", None),
        ("mailed", "paused manual", "paused manual"),
        ("never told", "recovered", None),
    ):
        keyring = old.dump.endpoint_keyring
        sub, _ = subscribe(old.conn, keyring, "https://a.example", name=name, tenant="acme")
        topic = "certificate" if name == "d" else "deliveries"
        old.conn.execute(
            "INSERT INTO webhook_news VALUES (%s, %s, 'acme', %s, %s, '2030-01-02 03:04Z')",
            (sub, topic, reason, mailed),
        )
    old.conn.execute(
        "UPDATE webhook_tenants SET contacts = '{x@a.example,y@a.example}' WHERE id = 'acme'"
    )
    if has_mail_server:
        old.conn.execute(
            "INSERT INTO webhook_mail (tenant, recipient, items, sent_at)"
            " VALUES ('acme', 'x@a.example', '[]', now())"
        )

    migrate(old.url)

    queued = list(iter(lambda: mail.claim_message(old.conn), None))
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


@of("0.6.0")
def test_an_upgrade_from_0_6_0_mails_only_the_dead_letters_that_come_after_it(old, settings):
    """The dump's endpoint for acme already has dead letters, and has failed for a minute.

    The upgrade follows at once, because after ten minutes the customer would be told of all that.
    """
    age = (read_database_time(old.conn) - old.dumped_at).total_seconds()
    pass_time(old.conn, 60 - age)
    migrate(old.url)
    smtp = {"smtp_url": f"smtp://127.0.0.1:{free_port()}", "mail_from": "hooks@shop.test"}

    def publish(count, body):
        for _ in range(count):
            old.conn.execute("SELECT webhook_publish('orders.new', %s, tenant => 'acme')", (body,))

    def wait_for(rows):
        eventually(lambda: old.conn.execute(f"SELECT FROM {rows}").rowcount)

    acme = "webhook_deliveries WHERE tenant = 'acme' AND"
    with Tunnel(lambda got: Answer(422 if got.body == b"[]" else 200)) as tunnel:
        chosen = settings(old.url, **old.dump.settings(tunnel), **smtp)
        accept_environment(old.conn, chosen.environment, is_only=False)
        with WorkerThread(Worker(chosen)):
            wait_for(
                f"{acme} event_type = 'orders.retried' HAVING bool_and(current_state = 'DELIVERED')"
            )
            publish(10, b"[]")
            wait_for(f"{acme} event_type = 'orders.new' HAVING count(dead_at) = 10")
            publish(1, b"{}")
            wait_for(f"{acme} event_type = 'orders.new' AND current_state = 'DELIVERED'")
        pass_time(old.conn, 3600 - age)
        with WorkerThread(Worker(chosen)):
            wait_for(
                "webhook_incidents i JOIN webhook_subscriptions s ON s.id = i.subscription_id"
                " WHERE s.tenant = 'acme' HAVING bool_and(i.is_end_told)"
            )
    with closing(ReconnectingDbConnection(old.url, name="test")) as link:
        send_notices(link, Producer(old.dump.keyring), incidents=tracker(link), operators=())
    messages = mail.list_unsent_messages(old.conn, 10)
    titles = [item["title"] for message in messages for item in message.items]
    assert [each for each in titles if "missed" in each] == [
        "Your webhook endpoint orders has missed 10 events"
    ]
