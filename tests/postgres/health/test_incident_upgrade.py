"""Trouble that goes on during the upgrade is neither lost nor told twice."""

from __future__ import annotations

import json
from contextlib import closing

import psycopg
import pytest

from fencepost.publish import Producer
from fencepost.store.health import incidents
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.schema import migrate
from fencepost.worker.health import SendNoticesStep
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import pass_time, subscribe
from support.moves import tracker
from support.programs import PREVIOUS, Program, migrate_as, of_release
from support.receiver import Receiver
from support.waiting import eventually

pytestmark = pytest.mark.slow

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


def test_what_the_release_before_has_begun_goes_on(
    empty_db_url, server, environ, keyring, endpoint_keyring, tmp_path
):
    allowed = environ(empty_db_url, tenant_allow_networks="127.0.0.0/8")
    name = psycopg.conninfo.conninfo_to_dict(empty_db_url)["dbname"]
    before = allowed | of_release(PREVIOUS, allowed)
    migrate_as(before, tmp_path / "migrate.log")
    with (
        psycopg.connect(server.superuser_url(name), autocommit=True) as db,
        Receiver(503) as down,
        Receiver(410) as gone,
        Receiver() as well,
    ):

        def fail(name, url):
            terms = {"name": name, "tenant": name, "max_attempts": 3}
            sub, _ = subscribe(db, endpoint_keyring, url, **terms)
            db.execute("SELECT webhook_publish('a', '{}', tenant => %s)", (name,))
            return sub

        def wait_for_outcomes(count):
            finished = "SELECT count(*) FROM webhook_deliveries WHERE next_attempt_at IS NULL"
            eventually(lambda: db.execute(finished).fetchone() == (count,))

        with Program(before, tmp_path / "old.log", name="old"):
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
                SendNoticesStep(link, Producer(keyring), incidents=tracker(link))()
        found = incidents.list_incidents(db, IncidentFilter(), limit=10).rows
        stages = {each.subscription_id: each.stage for each in found}
        assert stages == {early: "told", late: "told", paused: "paused"}
        assert [incidents.count_affected_deliveries(db, each.id).dead for each in found] == [
            1,
            1,
            1,
        ]
        assert told(db, keyring) == [("gone", "gone"), ("late", "failing")]

        # The worker before reads the same from its own tables.
        failing = db.execute("SELECT subscription_id FROM webhook_notices WHERE kind = 'failing'")
        assert {sub for (sub,) in failing} >= {early, late}
