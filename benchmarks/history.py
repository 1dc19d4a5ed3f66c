"""Fill an empty, migrated database with a year of consistent synthetic history.

Usage: ``python benchmarks/history.py --deliveries 1000000``, with FENCEPOST_DATABASE_URL,
FENCEPOST_KEYS and FENCEPOST_ENDPOINT_KEYS set. A worker started on the result will try to send its
pending deliveries.
"""

import argparse
import json
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import UUID, uuid5

import history_rows
from history_model import FENCED_COLUMNS, Delivery, Plan, Simulator, Subscription
from history_rows import (
    HOUR,
    NULL,
    ROLLUP_COLUMNS,
    Rollups,
    bigint,
    bytea,
    copy,
    integer,
    jsonb,
    row,
    text,
    texts,
    timestamp,
    uuid,
)
from psycopg import Connection, sql

from fencepost import __version__
from fencepost.encryption.keyring import Keyring
from fencepost.errors import FencepostError
from fencepost.events import glob_to_sql_like
from fencepost.ids import uuid7
from fencepost.settings import Settings
from fencepost.stats.periods import MINUTE_ROLLUP_RETENTION
from fencepost.store.connections import DatabaseRole, connect
from fencepost.store.schema_version import head_revision
from fencepost.store.statistics import rollups
from fencepost.store.statistics.dead_groups import recount_dead_letters
from fencepost.subscriptions.signing import generate_secret

_NODE: Final = "producer-1"
_JSON: Final = "application/json"
_KEYED_FRACTION: Final = 0.05  # fraction of events with an idempotency key
_EVENT_COLUMNS: Final = (
    "id event_type content_type payload_bytes idempotency_key node sealed_by created_at tenant"
)

_SUBSCRIPTION_COLUMNS = (
    "id name endpoint_sealed endpoint_origin endpoint_masked event_types event_type_patterns"
    " max_attempts state paused_reason paused_at removed_at created_at updated_at tenant"
)

_ACTIONS: Final = (
    "delivery.replay", "payload.reveal", "subscription.test", "subscription.update", "replay.draft",
)  # fmt: skip
_ACTORS: Final = ("user dana", "user kim", "user noor", "token ci", "token backoffice")


@dataclass(slots=True)
class Day:
    """The rows for one day's events and their deliveries."""

    events: list[bytes] = field(default_factory=list)
    payloads: list[bytes] = field(default_factory=list)
    keys: list[bytes] = field(default_factory=list)
    deliveries: list[bytes] = field(default_factory=list)
    trail: list[bytes] = field(default_factory=list)
    fenced: list[bytes] = field(default_factory=list)
    rollups: list[bytes] = field(default_factory=list)


def _write_days(
    conn: Connection[Any], plan: Plan, writer: Writer, *, show: Callable[[int], None]
) -> int:
    """Generate each day while the previous one is being copied. Return the number of deliveries."""
    made = 0
    with ThreadPoolExecutor(1) as thread:
        copying: Future[None] | None = None
        for ends_at, times in plan.days_and_events():
            for at in times:
                writer.add_event(plan.customer(at), at)
            day = writer.take_day(ends_at)
            if copying:
                copying.result()
            copying = thread.submit(_copy_day, conn, day)
            made += len(day.deliveries)
            show(made)
        if copying:
            copying.result()
    return made


class Writer:
    """Generates the rows."""

    def __init__(self, plan: Plan, keyring: Keyring) -> None:
        edge = plan.until - int(MINUTE_ROLLUP_RETENTION.total_seconds()) * 1_000_000
        self.folded_upto: Final = edge - edge % HOUR
        self._plan: Final = plan
        self._keyring: Final = keyring
        self._figures: Final = Rollups(
            [each.id for each in plan.all], minutes_from=self.folded_upto
        )
        self.simulator: Final = Simulator(plan, self._figures)
        self._fields: Final = [uuid(each.id) for each in plan.all]
        self._day = Day()
        self.position = 0

    def take_day(self, ends_at: int) -> Day:
        """Return the rows since the last call."""
        day, self._day = self._day, Day()
        last = ends_at >= self._plan.until
        day.rollups.extend(self._figures.take(ends_at + (HOUR if last else 0)))
        day.fenced, self.simulator.fenced[:] = list(self.simulator.fenced), []
        return day

    def add_event(self, customer: Sequence[Subscription], at: int) -> None:
        """Generate an event and its deliveries."""
        rng, day, tenant = self._plan.rng, self._day, text(customer[0].tenant)
        event_type = customer[0].types[int(rng.random() * 4)]
        id_ = _uuid7(at, rng.getrandbits(74))
        payload = _payload(event_type, self.position)
        key_id, sealed = self._keyring.seal_payload(
            payload, event_id=UUID(bytes=id_), content_type=_JSON, event_type=event_type
        )
        self.position += 1
        key = NULL
        if rng.random() < _KEYED_FRACTION:
            key = text(f"{event_type.partition('.')[0]}-{self.position}")
        day.events.append(row(
            uuid(id_), text(event_type), text(_JSON), integer(len(payload)), key, text(_NODE),
            text("producer"), timestamp(at), tenant,
        ))  # fmt: skip
        day.payloads.append(row(uuid(id_), text(key_id), bytea(sealed)))
        if key is not NULL:
            day.keys.append(row(key, text("") if tenant is NULL else tenant, uuid(id_)))
        event = uuid(id_) + text(event_type) + bigint(self.position)
        sealed_at = at + 4000 + int(rng.random() * 26_000)
        for sub in customer:
            if event_type in sub.types and _exists_at(sub, at):
                delivery = self._simulate(sub, at, sealed_at=sealed_at, key_id=key_id)
                day.trail.extend(delivery.trail)
                day.deliveries.append(delivery.as_row(event, self._fields[sub.number], sub))

    def _simulate(self, sub: Subscription, at: int, *, sealed_at: int, key_id: str) -> Delivery:
        id_ = _uuid7(sealed_at, self._plan.rng.getrandbits(74))
        delivery = Delivery(id_, sub.number, self._figures, until=self._plan.until)
        worker = self.simulator.worker_at(sealed_at)
        delivery.receive(at, node=_NODE, sealed_at=sealed_at, worker=worker, key_id=key_id)
        self.simulator.simulate(delivery, sub)
        return delivery


def _copy_day(conn: Connection[Any], day: Day) -> None:
    with conn.transaction():
        copy(conn, "webhook_events", _EVENT_COLUMNS, day.events)
        copy(conn, "webhook_payloads", "event_id key_id sealed", day.payloads)
        copy(conn, "webhook_idempotency_keys", "key tenant event_id", day.keys)
        copy(conn, "webhook_deliveries", history_rows.DELIVERY_COLUMNS, day.deliveries)
        copy(conn, "webhook_delivery_attempts", history_rows.TRAIL_COLUMNS, day.trail)
        copy(conn, "webhook_fenced_writes", FENCED_COLUMNS, day.fenced)
        copy(conn, "webhook_rollups", ROLLUP_COLUMNS, day.rollups)


@contextmanager
def bulk_loading(conn: Connection[Any]) -> Iterator[None]:
    """Defer building the list indexes, and allow deliveries to be inserted in any state."""
    indexes = conn.execute(
        "SELECT i.indexrelid::regclass::text, pg_get_indexdef(i.indexrelid) FROM pg_index i"
        " WHERE i.indrelid = 'webhook_deliveries'::regclass AND NOT i.indisunique"
    ).fetchall()
    trigger = "ALTER TABLE webhook_deliveries {} TRIGGER webhook_deliveries_legal_start"
    for name, _ in indexes:
        conn.execute(sql.SQL("DROP INDEX {}").format(sql.Identifier(*name.split("."))))
    conn.execute(trigger.format("DISABLE"))
    try:
        yield
    finally:
        conn.execute(trigger.format("ENABLE ALWAYS"))
        conn.execute("SET maintenance_work_mem = '1GB'")
        for _, statement in indexes:
            conn.execute(statement)


def _exists_at(sub: Subscription, at: int) -> bool:
    return sub.created_at <= at and (sub.removed_at is None or at < sub.removed_at)


def _uuid7(at: int, roll: int) -> bytes:
    high, low = roll >> 62, roll & (1 << 62) - 1
    whole = at // 1000 << 80 | 7 << 76 | high << 64 | 2 << 62 | low
    return whole.to_bytes(16, "big")


def _payload(event_type: str, number: int) -> bytes:
    return json.dumps({
        "type": event_type, "number": number, "amount": number * 7919 % 100_000,
        "currency": "EUR", "lines": [{"sku": f"A-{number % 997}", "quantity": number % 9 + 1}],
        "note": "as agreed on the telephone " * (number % 5),
    }).encode()  # fmt: skip


def _write_subscriptions(conn: Connection[Any], plan: Plan, keyring: Keyring) -> None:
    """Insert the tenants, subscriptions and signing secrets."""
    tenants = [
        row(text(sub.tenant), timestamp(sub.created_at)) for sub, *_ in plan.customers if sub.tenant
    ]
    with conn.transaction():
        copy(conn, "webhook_tenants", "id created_at", tenants)
        rows = [_subscription_row(sub, keyring) for sub in plan.all]
        copy(conn, "webhook_subscriptions", _SUBSCRIPTION_COLUMNS, rows)
        secrets = [_secret(sub, keyring) for sub in plan.all]
        copy(conn, "webhook_signing_secrets", "id subscription_id sealed created_at", secrets)


def _subscription_row(sub: Subscription, keyring: Keyring) -> bytes:
    sealed = keyring.seal_with_context(
        sub.url.encode(), context=("endpoint", str(UUID(bytes=sub.id)))
    )
    is_paused = sub.paused_at is not None
    return row(
        uuid(sub.id), text(sub.name), bytea(sealed), text(sub.url.partition("/in/")[0]),
        text(sub.url), texts(sub.types), texts([glob_to_sql_like(glob) for glob in sub.types]),
        integer(sub.max_attempts), text("paused" if is_paused else "active"),
        text("planned maintenance") if is_paused else NULL, timestamp(sub.paused_at),
        timestamp(sub.removed_at), timestamp(sub.created_at), timestamp(sub.created_at),
        text(sub.tenant),
    )  # fmt: skip


def _secret(sub: Subscription, keyring: Keyring) -> bytes:
    sub_id = UUID(bytes=sub.id)
    id_ = uuid5(sub_id, "secret")
    context = ("signing-secret", str(sub_id), str(id_))
    sealed = keyring.seal_with_context(generate_secret().encode(), context=context)
    return row(uuid(id_.bytes), uuid(sub.id), bytea(sealed), timestamp(sub.created_at))


def _write_workers(conn: Connection[Any], plan: Plan, simulator: Simulator) -> None:
    with conn.cursor() as cur:
        cur.executemany(
            "INSERT INTO webhook_workers (worker_id, node, version, transport, concurrency, state,"
            " started_at, beat_at, revision)"
            " VALUES (%s, %s, %s, 'native', 1000, %s, to_timestamp(%s), to_timestamp(%s), %s)",
            [
                (name, node, __version__, "running" if runs else "stopped", began / 1e6,
                 (plan.until if runs else began + 3 * 86_400_000_000) / 1e6, head_revision())
                for name, node, began, runs in simulator.workers()
            ],
        )  # fmt: skip


def _write_replays(conn: Connection[Any], plan: Plan, writer: Writer) -> None:
    """Insert the bulk replays, all of them complete."""
    rows, parts, simulator = [], [], writer.simulator
    for replay in plan.replays:
        count = simulator.requeued[replay.id]
        of = UUID(bytes=plan.all[replay.subscription].id)
        scope = {"sub": [str(of)], "state": ["dlq"]}
        at = replay.at / 1e6
        rows.append((
            UUID(bytes=replay.id), json.dumps(scope), replay.reason, count, count, count,
            simulator.delivered[replay.id], simulator.failed[replay.id],
            replay.actor, at - 60, at + 840, replay.actor, at, at + 61,
        ))  # fmt: skip
        parts.append((UUID(bytes=replay.id), of, count, count))
    with conn.cursor() as cur:
        cur.executemany(
            "INSERT INTO webhook_replays (id, state, filter, snapshot, reason, matched, eligible,"
            " requeued, delivered, failed, created_by, created_at, expires_at, started_by,"
            " started_at, finished_at)"
            " VALUES (%s, 'DONE', %s, pg_current_snapshot(), %s, %s, %s, %s, %s, %s, %s,"
            " to_timestamp(%s), to_timestamp(%s), %s, to_timestamp(%s), to_timestamp(%s))",
            rows,
        )
        cur.executemany(
            "INSERT INTO webhook_replay_parts (replay_id, subscription_id, eligible, requeued,"
            " next_batch_at) VALUES (%s, %s, %s, %s, NULL)",
            parts,
        )
        cur.execute(
            "UPDATE webhook_replay_parts p SET delivered = r.delivered, failed = r.failed"
            " FROM webhook_replays r WHERE r.id = p.replay_id"
        )


def _write_discards(conn: Connection[Any], plan: Plan, writer: Writer) -> None:
    """Insert a cancelled bulk discard before each replay."""
    with conn.cursor() as cur:
        cur.executemany(
            "INSERT INTO webhook_discards (id, state, filter, snapshot, reason, matched, eligible,"
            " created_by, created_at, expires_at, started_by, started_at, finished_at)"
            " SELECT %s, 'CANCELLED', r.filter, r.snapshot, 'nobody needs them', %s, %s, %s,"
            " at, at + interval '15 min', %s, at + interval '1 min', at + interval '1 min'"
            " FROM webhook_replays r, LATERAL (SELECT r.created_at - interval '1 hour') AS a (at)"
            " WHERE r.id = %s",
            [
                (uuid7(replay.at // 1000, plan.rng.randbytes(10)),
                 *[writer.simulator.requeued[replay.id]] * 2, *[replay.actor] * 2,
                 UUID(bytes=replay.id))
                for replay in plan.replays
            ],
        )  # fmt: skip


def _actions(plan: Plan) -> Iterator[bytes]:
    """Yield random audit log rows."""
    rng = plan.rng
    times = sorted(
        plan.start + int(rng.random() * (plan.until - plan.start))
        for _ in range(max(50, plan.deliveries // 500))
    )
    for at in times:
        action = rng.choice(_ACTIONS)
        is_known = action.startswith("subscription")
        target = UUID(bytes=rng.choice(plan.all).id if is_known else rng.randbytes(16))
        outcome = rng.choices(("done", "denied", "refused"), (95, 2, 3))[0]
        yield row(
            text(rng.choice(_ACTORS)), text(action), text(str(target)),
            jsonb({"reason": "asked for"}), bigint(1 if outcome == "done" else 0), text(outcome),
            text(f"{rng.getrandbits(64):016x}"), timestamp(at),
        )  # fmt: skip


_OPEN_INCIDENTS: Final = """
WITH troubled AS (
    SELECT r.subscription_id AS id, sum(r.failed) AS failed, sum(r.delivered) AS delivered,
           r.subscription_id = ANY (%(down)s::uuid[]) AS is_down
      FROM webhook_subscriptions s JOIN webhook_rollups r ON r.subscription_id = s.id
     WHERE r.minutes = 1 AND r.starts_at > to_timestamp(%(until)s) - interval '15 minutes'
     GROUP BY 1 HAVING sum(r.failed) > 0)
INSERT INTO webhook_incidents
       (id, subscription_id, tenant, health, cause, status, began_at, opened_at, failed, delivered,
        first_failure_id, first_failure_seq, last_failure_id, last_failure_seq, last_failure_at,
        oldest_delivery_id)
SELECT fencepost_uuid7(f.created_at), t.id, f.tenant,
       CASE WHEN t.failed > t.delivered THEN 'failing' ELSE 'degraded' END, l.last_error,
       l.last_status, f.created_at, CASE WHEN t.failed > t.delivered THEN f.created_at END,
       t.failed, t.delivered, f.id, f.seq - 1, l.id, l.seq - 1, l.updated_at, f.id
  FROM troubled t,
       LATERAL (SELECT * FROM webhook_deliveries d
                 WHERE d.subscription_id = t.id AND d.last_error IS NOT NULL
                 ORDER BY d.id DESC LIMIT 1) l,
       LATERAL (SELECT * FROM webhook_deliveries d
                 WHERE d.subscription_id = t.id AND d.last_error IS NOT NULL
                   AND d.id >= CASE WHEN t.is_down
                       THEN fencepost_uuid7_floor(l.created_at - interval '6 hours') ELSE l.id END
                 ORDER BY d.id LIMIT 1) f"""


class BenchmarkError(FencepostError):
    """The benchmark cannot run."""


def log(line: str) -> None:
    """Print progress to stderr."""
    print(line, file=sys.stderr, flush=True)


def connect_without_timeout(settings: Settings, role: DatabaseRole) -> Connection[Any]:
    """Connect to the configured database, for statements that take long."""
    url = settings.database_url or ""
    conn = connect(url, role=role, schema=settings.schema, name="fencepost benchmark")
    conn.execute("SET statement_timeout = 0")
    return conn


def make_history(
    conn: Connection[Any], plan: Plan, settings: Settings, *, show: Callable[[int], None]
) -> int:
    """Write a history and return its number of deliveries. Needs the owner role and autocommit."""
    if conn.execute("SELECT FROM webhook_subscriptions LIMIT 1").fetchone():
        raise BenchmarkError("this database already has subscriptions; use an empty one")
    _write_subscriptions(conn, plan, settings.endpoint_keyring())
    writer = Writer(plan, settings.keyring())
    with bulk_loading(conn):
        made = _write_days(conn, plan, writer, show=show)
    _finish(conn, plan, writer)
    return made


def _finish(conn: Connection[Any], plan: Plan, writer: Writer) -> None:
    with conn.transaction():
        _write_workers(conn, plan, writer.simulator)
        _write_replays(conn, plan, writer)
        _write_discards(conn, plan, writer)
        columns = "actor action target params affected outcome request_id created_at"
        copy(conn, "webhook_operator_actions", columns, _actions(plan))
        _mark_rolled_up(conn, plan, writer)
    conn.execute("VACUUM (ANALYZE)")
    _open_incidents(conn, plan)
    with conn.transaction():
        position = recount_dead_letters(conn)
        while position:
            position = recount_dead_letters(conn, position)
    while (day := rollups.read_rollup_progress(conn).whole_day) is not None:
        with conn.transaction():
            rollups.write_sums_ending_with_day(conn, day)
    with conn.transaction():
        rollups.write_half_hour_sums(conn)


def _open_incidents(conn: Connection[Any], plan: Plan) -> None:
    """Record the trouble of the last minutes, since no worker has followed the trail."""
    down = [sub.id.hex() for sub in plan.all if sub.down_since]
    conn.execute(_OPEN_INCIDENTS, {"down": down, "until": plan.until / 1e6})
    conn.execute("UPDATE webhook_incident_progress SET upto = DEFAULT, pending = DEFAULT")
    conn.execute("ANALYZE webhook_incidents")


def continue_clock(conn: Connection[Any]) -> None:
    """Set the database's clock to continue from the end of the history."""
    (past,) = fetch_row(
        conn, "SELECT (clock_timestamp() - max(beat_at))::text FROM webhook_workers"
    )
    _replace_clock(conn, f"clock_timestamp() - interval ''{past}''")


def _replace_clock(conn: Connection[Any], reading: str) -> None:
    conn.execute(
        "CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql STABLE"
        f" PARALLEL SAFE AS 'SELECT {reading}'".encode()
    )


def _mark_rolled_up(conn: Connection[Any], plan: Plan, writer: Writer) -> None:
    """Mark the history as rolled up, and advance the outbox sequence past it."""
    conn.execute(
        "UPDATE webhook_rollup_progress SET pending = '{}', ran_at = fencepost_now(),"
        " upto = pg_snapshot_xmax(pg_current_snapshot())::text::bigint,"
        " outcomes_upto = pg_snapshot_xmax(pg_current_snapshot())::text::bigint,"
        " begun_at = to_timestamp(%s), as_of = to_timestamp(%s), folded_upto = to_timestamp(%s)",
        (plan.start / 1e6, plan.until / 1e6, writer.folded_upto / 1e6),
    )
    conn.execute(
        f"ALTER TABLE webhook_tenant_outbox ALTER COLUMN id RESTART WITH {writer.position + 1}"
    )


def fetch_row(conn: Connection[Any], statement: str, *params: object) -> tuple[Any, ...]:
    """Return the first row of a query that must have one."""
    result = conn.execute(statement.encode(), params).fetchone()
    if result is None:
        raise LookupError(f"no row, the history may be too small: {statement}")
    return tuple(result)


def main() -> int:
    """Parse the arguments and write a history."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--deliveries", type=int, default=1_000_000)
    parser.add_argument("--subscriptions", type=int, default=10_000)
    parser.add_argument("--days", type=int, default=365)
    parser.add_argument("--tenants", action="store_true", dest="has_tenants")
    args = parser.parse_args()
    try:
        settings = Settings.load(require=("database_url", "keys", "endpoint_keys"))
        with connect_without_timeout(settings, "owner") as conn:
            plan = Plan(**vars(args), until=time.time_ns() // 1000)
            began = time.monotonic()
            made = make_history(conn, plan, settings, show=lambda n: log(f"{n:,} deliveries"))
            log(f"{made:,} deliveries in {time.monotonic() - began:.0f} s")
    except FencepostError as error:
        log(f"history: {error}")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
