"""A real dashboard and database that give the same responses in every run.

The clock stands still unless it is moved, a worker's steps run only when they are called, and
random bytes depend only on the time and the request. Nothing is sent: each attempt gets a 422.
"""

import random
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from tempfile import TemporaryDirectory
from typing import Final
from unittest.mock import patch
from uuid import UUID

from werkzeug.test import TestResponse

from fencepost import __version__
from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db
from fencepost.expressions.lanes import shared_scheduler
from fencepost.expressions.sandbox import TransformedBody
from fencepost.ids import uuid7
from fencepost.local.postgres import ensure_database_running
from fencepost.models import DEFAULT_RETENTION, AttemptResult
from fencepost.producer import Producer
from fencepost.relay.sources import SourceSettings
from fencepost.settings import Settings
from fencepost.store.access.identities import create_token
from fencepost.store.connections import connect
from fencepost.store.history import audit, listen
from fencepost.store.history.deliveries import seal_response
from fencepost.store.installation.migration import migrate
from fencepost.store.relay import sources
from fencepost.store.relay.outbox import outbox_table_ddl
from fencepost.store.sending import bodies, leases, settlements, workers
from fencepost.worker.jobs import bulk, health, upkeep
from fencepost.worker.loop import ReconnectingDbConnection, StepFunction
from fencepost.worker.relay.intake import SharedRelayResources
from fencepost.worker.relay.relay import Relay
from fencepost.worker.sending.fanout import FanOutStep, OutboxPollScheduler
from fencepost.worker.sending.prepare import DeliveryPreparer, PreparedDelivery
from fencepost.worker.sending.send import SentAttemptContext, decide_attempt_outcome

_DAY: Final = "2026-03-02"
_URL: Final = "https://hooks.example.com"
_WORKER: Final = "app-1-ec41d9f9"
_LEASE: Final = timedelta(seconds=30)
_SETTINGS: Final = {
    "FENCEPOST_KEYS": "key1:3q0Yc1nXbR8uVw5tKz7LmA2dHs9JfG4pEo6iCyTxNBQ=",
    "FENCEPOST_ENDPOINT_KEYS": "key2:Zr5Wm8Kd1VbQx3NfT7uHj0LcY9sGp2AeR6oXi4EtDnM=",
    "FENCEPOST_NODE_NAME": "app-1",
    "FENCEPOST_PUBLIC_URL": _URL,
}
_REJECTION: Final = AttemptResult(
    422,
    headers=(("Content-Length", "16"),),
    body=b"unknown currency",
    latency_ms=84,
    detail={"ip": "203.0.113.7", "dns_ms": 1.2, "connect_ms": 14.3, "first_byte_ms": 38.9},
)
_REPLACE_CLOCK_AND_IDS: Final = """
CREATE TABLE example AS SELECT now(), '' AS seed;
CREATE SEQUENCE example_ids;
GRANT ALL ON example, example_ids TO PUBLIC;
CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql STABLE
    RETURN (SELECT now FROM example);
CREATE OR REPLACE FUNCTION fencepost_uuid7(at timestamptz) RETURNS uuid LANGUAGE sql
    RETURN (SELECT left(fencepost_uuid7_floor(at)::text, 14) || '7'
                   || overlay(left(md5(seed || nextval('example_ids')), 19) PLACING 'a' FROM 4)
              FROM example)::uuid"""
# With this published_at, the row counts from when it is read, and not by the server's real clock.
_INSERT_INVALID_ROW: Final = """
INSERT INTO fencepost_outbox (event_id, published_at, event_type, tenant, payload)
VALUES (%s, '0001-01-01', 'invoice.paid', 'acme', '{')"""


@contextmanager
def example_site() -> Iterator[ExampleSite]:
    """Run a site on a temporary database. Meanwhile, random bytes are predictable."""
    with (
        TemporaryDirectory(prefix="fencepost-") as home,
        ensure_database_running(
            Settings.load(_SETTINGS | {"FENCEPOST_HOME": f"{home}/home"})
        ) as settings,
        ExitStack() as stack,
    ):
        audit.CURRENT_HTTP_REQUEST.set(audit.NO_HTTP_REQUEST)  # an earlier site leaves its own
        yield ExampleSite(settings, stack)


class ExampleSite:
    """The API, the clock and the worker. ``stack`` closes them."""

    def __init__(self, settings: Settings, stack: ExitStack) -> None:
        self._settings = settings
        self._url = settings.database_url or ""
        self._producer = Producer.of(settings)
        self._random = random.Random()  # noqa: S311 - for examples
        self._repeats: Counter[tuple[datetime, str]] = Counter()
        migrate(self._url, "public")  # where a source has its table by default
        self._conn = stack.enter_context(connect(self._url, role="owner"))
        self._db = stack.enter_context(closing(ReconnectingDbConnection(self._url, name="example")))
        self._app = create_app(settings)
        with self._app.app_context():
            stack.callback(db.engine.dispose)

        self._conn.execute(_REPLACE_CLOCK_AND_IDS)
        stack.enter_context(patch("os.urandom", self._random.randbytes))
        stack.enter_context(patch("secrets.token_bytes", self._random.randbytes))
        stack.enter_context(patch.object(Producer, "new_id", self._new_id))
        statements = listen._SQL  # noqa: SLF001 - a listener starts by the server's real clock
        snapshot = statements.read_snapshot_and_force_index.replace(" now()", " fencepost_now()")
        stack.enter_context(patch.object(statements, "read_snapshot_and_force_index", snapshot))
        self.set_time("08:00")
        self._conn.execute("UPDATE webhook_rollup_progress SET begun_at = DEFAULT, as_of = DEFAULT")
        with self._conn.transaction():
            _, self._token = create_token(self._conn, "manual", role="admin", actor="user admin")

    def set_time(self, time_of_day: str) -> None:
        """Move the clock forward to a time such as ``09:30``, and record a heartbeat."""
        self._now = datetime.fromisoformat(f"{_DAY}T{time_of_day}Z")
        self._seed()
        report = workers.HeartbeatReport(
            worker_id=_WORKER,
            node=self._settings.node_name,
            version=__version__,
            transport=self._settings.transport,
            concurrency=self._settings.concurrency,
            in_flight=0,
            state="running",
            attempts_per_minute=0.2,
            p95_ms=_REJECTION.latency_ms,
            trouble=None,
            clock=time.time(),
        )
        workers.record_heartbeat(self._conn, report)

    def request(self, method: str, path: str, body: object) -> TestResponse:
        """Call the API as an admin. A text is sent as NDJSON, and any other body as JSON."""
        self._seed(f"{method} {path}")
        headers = {"Authorization": f"Bearer {self._token}"}
        client = self._app.test_client()
        if isinstance(body, str):
            headers["Content-Type"] = "application/x-ndjson"
            return client.open(path, _URL, method=method, headers=headers, data=body)
        return client.open(path, _URL, method=method, headers=headers, json=body)

    def run_worker(self) -> None:
        """Do all the work that is due. It takes the same time, however much there is."""
        self._advance(ms=6)
        idle_wait = OutboxPollScheduler(is_listening=lambda: False, clock=self._clock)
        keyring = self._producer.keyring
        FanOutStep(
            self._db, keyring=keyring, worker_id=_WORKER, on_new=lambda: None, idle_wait=idle_wait
        )()
        self._run_bulk_actions()
        self._attempt_due_deliveries()
        self._run_bulk_actions()  # counts the replays' outcomes
        incidents = health.TrackIncidentsStep(self._db, worker_id=_WORKER)
        keep = DEFAULT_RETENTION
        _run_until_idle(
            incidents,
            upkeep.StatisticsRollupStep(self._db, keep=keep),
            partial(
                health.update_alerts,
                self._db,
                producer=self._producer,
                keep=keep,
                incidents=incidents,
            ),
        )

    def add_source(self, name: str) -> None:
        """Add a source with one invalid row, and relay it."""
        self._seed(name)
        conn = self._conn
        keyring = self._settings.endpoint_keyring()
        conn.execute(outbox_table_ddl().encode())
        conn.execute(_INSERT_INVALID_ROW, [self._new_id()])
        with conn.transaction():
            spec = SourceSettings(name=name, url=self._url)
            sources.add_source(conn, keyring, spec, actor="user admin")
        (lease,) = sources.take_source_leases(
            conn, worker_id=_WORKER, lease=_LEASE, environment=None, limit=1
        )
        shared = SharedRelayResources(
            db=self._db,
            producer=self._producer,
            environment=None,
            retention=DEFAULT_RETENTION,
            clock=self._clock,
        )
        with closing(Relay(shared, lease, keyring, valid_until=float("inf"))) as relay:
            _run_until_idle(relay, relay)
            sources.renew_source_leases(conn, [(lease, relay.current_status())], lease=_LEASE)

    def _run_bulk_actions(self) -> None:
        replays = bulk.BulkReplayStep(self._db, worker_id=_WORKER, on_new=lambda: None)
        _run_until_idle(replays, bulk.BulkDiscardStep(self._db))

    def _attempt_due_deliveries(self) -> None:
        self._advance(ms=3)
        prepared = self._claim_and_prepare()
        self._advance(ms=2)
        targets = [
            (each.claimed.lease, each.endpoint.url, each.endpoint.sealed.config_version)
            for each in prepared
        ]
        attempts = leases.record_attempt_starts(
            self._conn, targets, worker_id=_WORKER, lease=_LEASE
        )
        self._advance(ms=_REJECTION.latency_ms)
        keyring = self._settings.endpoint_keyring()
        for each in prepared:
            attempt = attempts[each.claimed.lease.delivery_id]
            sent = SentAttemptContext(each, attempt)
            outcome = decide_attempt_outcome(sent, _REJECTION, rng=self._random)
            response = seal_response(keyring, attempt.id, attempt.attempt_count, _REJECTION)
            outcome = replace(outcome, response=response)
            settlements.record_lease_outcomes(self._conn, [outcome], worker_id=_WORKER)

    def _claim_and_prepare(self) -> list[PreparedDelivery]:
        conn = self._conn
        keyring = self._producer.keyring
        room = leases.FreeWorkerCapacity(slots=100, share=100)
        claims = leases.claim_due_deliveries(
            conn, worker_id=_WORKER, lease=_LEASE, room=room, has_tenants=True
        ).claimed
        payloads = leases.read_sealed_payloads(conn, {each.event_id for each in claims})
        endpoints = leases.read_endpoints_by_subscription(
            conn, {each.subscription_id for each in claims}
        )
        endpoint_keyring = self._settings.endpoint_keyring()
        preparer = DeliveryPreparer(
            self._settings, keyring=keyring, endpoint_keyring=endpoint_keyring, clock=self._clock
        )
        prepared, _ = preparer.prepare_deliveries(conn, claims, payloads, endpoints)
        for each in prepared:
            for body in shared_scheduler.run_jobs_and_wait(each.jobs):
                if isinstance(body, TransformedBody):
                    bodies.store_transformed_bodies(conn, keyring, [(each.claimed, body)])
        return prepared

    def _advance(self, *, ms: int) -> None:
        self._now += timedelta(milliseconds=ms)
        self._seed()

    def _seed(self, action: str = "") -> None:
        """Set the database's clock, and make the next ids independent of other actions."""
        self._repeats[self._now, action] += 1
        seed = f"{self._now} {action} {self._repeats[self._now, action]}"
        self._random.seed(seed)
        self._conn.execute("UPDATE example SET now = %s, seed = %s", (self._now, seed))
        self._conn.execute("SELECT setval('example_ids', 1)")

    def _clock(self) -> float:
        return self._now.timestamp()

    def _new_id(self) -> UUID:
        return uuid7(round(self._clock() * 1000), self._random.randbytes(10))


def _run_until_idle(*steps: StepFunction) -> None:
    for step in steps:
        while step() == 0:
            pass
