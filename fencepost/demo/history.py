"""Generates the days before the demo starts: events, deliveries and their whole trails.

Their producer and their worker are named ``generated``. Payloads are real, so they can be replayed.
"""

import json
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import lru_cache
from random import Random
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.types.json import Jsonb

from fencepost.deliveries.retry import RETRY_PRESETS, RetryPolicy, classify_attempt_result
from fencepost.deliveries.states import Fact, State
from fencepost.demo.counts import invent_counts
from fencepost.demo.customers import (
    BRIEF_OUTAGE,
    DOWN_ENDPOINT,
    EVENT_INTERVAL,
    RETENTION,
    RETRY_SCHEDULE,
    RETURNING_ENDPOINT,
    DemoEndpoint,
    SampleShopEvent,
    SimulatedResponse,
    evenly_spread_fractions,
    weighted_tenant_sequence,
)
from fencepost.encryption.keyring import Keyring
from fencepost.encryption.references import seal_refs
from fencepost.ids import uuid7
from fencepost.models import AttemptResult
from fencepost.stats.periods import MINUTE_ROLLUP_RETENTION
from fencepost.store.history.deliveries import seal_response
from fencepost.store.history.events import index_refs_for_search
from fencepost.store.queries import load_named_statements
from fencepost.store.statistics.rollups import ALL_SUBSCRIPTIONS_ID
from fencepost.text import mask_url

FAKE_NODE_AND_WORKER_NAME: Final = "generated"
HISTORY_DURATION: Final = RETENTION + MINUTE_ROLLUP_RETENTION
"""As long as statistics are kept. Workers count the oldest day, and then delete its events."""

_SQL: Final = load_named_statements("demo.sql")
_ROWS_PER_BATCH: Final = 1000
_EVENTS_IN_BRIEF_OUTAGE: Final = 4
_LEAST_TRAFFIC: Final = 0.05  # relative to now
_DAILY_WAVE: Final = 0.1
_EVENTS_PER_DAY: Final = timedelta(days=1) / EVENT_INTERVAL * (_LEAST_TRAFFIC + _DAILY_WAVE / 2)
_JSON_CONTENT_TYPE: Final = "application/json"
_HOUR: Final = timedelta(hours=1)
_MILLISECOND: Final = timedelta(milliseconds=1)
_RETRY_POLICY: Final = RetryPolicy(
    max_attempts=RETRY_SCHEDULE["max_attempts"],
    base=timedelta(seconds=RETRY_SCHEDULE["backoff_base_seconds"]),
    cap=timedelta(seconds=RETRY_SCHEDULE["backoff_cap_seconds"]),
)


@dataclass(frozen=True, slots=True)
class HistoryInputs:
    """The subscriptions, keys and settings that the generated rows refer to."""

    subscriptions: Mapping[DemoEndpoint, UUID]
    receivers_url: str
    keyring: Keyring
    endpoint_keyring: Keyring
    lease_seconds: float
    is_down: bool  # False if the user repaired DOWN_ENDPOINT in an earlier run of the demo


def insert_generated_history(conn: Connection[Any], installation: HistoryInputs) -> None:
    """Generate history for the time since the last event. Its older part has only counts.

    ``conn`` needs the owner role and no open transaction. The rows are generated before the
    transaction starts, since on a busy machine that would exceed the idle-in-transaction timeout.
    """
    ((now, last_event_at, since),) = conn.execute(
        _SQL.read_period_to_generate, {"length": HISTORY_DURATION}
    )
    history = _HistoryRowBuilder(installation, now)
    random = Random(now.timestamp())  # noqa: S311 - no secret
    for at, tenant in _generate_past_events(since, now, random):
        history.add_event(SampleShopEvent.make_random(at, tenant, random), at, random)
    subs = {one: id_ for one, id_ in installation.subscriptions.items() if one.has_history}
    counts = invent_counts(
        subs, since=last_event_at, until=since, now=now, events_per_day=_EVENTS_PER_DAY
    )
    params = {
        "since": since,
        "subs": list(subs.values()),
        "added_at": [one.added_at(now) for one in subs],
        "counts": Jsonb(counts),
        "all": ALL_SUBSCRIPTIONS_ID,
    }
    with conn.transaction():
        conn.execute(_SQL.allow_inserting_finished_deliveries)
        for table, rows in history.rows.items():
            for batch in _split_into_batches(rows):
                with conn.cursor() as cur, cur.copy(getattr(_SQL, f"copy_{table}")) as copy:
                    for row in batch:
                        copy.write_row(row)
        for batch in _split_into_batches(history.rows["events"]):
            index_refs_for_search(conn, installation.keyring, [row[0] for row in batch])
        conn.execute(_SQL.backdate_to_history_start, params)
        if counts:
            conn.execute(_SQL.add_counts_before_history, params)


def _split_into_batches(rows: list[tuple[Any, ...]]) -> Iterator[list[tuple[Any, ...]]]:
    """Split rows, to stay well within the statement and idle-in-transaction timeouts."""
    for start in range(0, len(rows), _ROWS_PER_BATCH):
        yield rows[start : start + _ROWS_PER_BATCH]


def _generate_past_events(
    since: datetime, now: datetime, random: Random
) -> Iterator[tuple[datetime, str]]:
    """Yield each event's time and tenant, with enough in the brief outage for it to be noticed."""
    outage_began = now - BRIEF_OUTAGE.began
    times = _generate_past_event_times(since, now, random)
    for at, tenant in zip(times, weighted_tenant_sequence(), strict=False):
        if tenant != RETURNING_ENDPOINT.tenant or at < outage_began:
            yield at, tenant
    if since < outage_began:
        for n in range(_EVENTS_IN_BRIEF_OUTAGE):
            yield (
                outage_began + BRIEF_OUTAGE.began * n / _EVENTS_IN_BRIEF_OUTAGE,
                RETURNING_ENDPOINT.tenant,
            )


def _retry_policy(endpoint: DemoEndpoint) -> RetryPolicy:
    if preset := endpoint.retry_preset:
        named = RETRY_PRESETS[preset]
        return RetryPolicy(named.max_attempts, named.delays[0], named.delays[-1], preset)
    return _RETRY_POLICY


def _generate_past_event_times(
    since: datetime, now: datetime, random: Random
) -> Iterator[datetime]:
    """Yield the times of past events. Their rate rises until it matches that of the live demo."""
    at = since
    while True:
        at += EVENT_INTERVAL * (
            random.uniform(0.4, 1.6) / _traffic_relative_to_now((now - at) / _HOUR)
        )
        if at > now - EVENT_INTERVAL:
            return
        yield at


def _traffic_relative_to_now(hours_ago: float) -> float:
    """Return the traffic relative to now: a daily wave, plus a rush in the last few hours."""
    wave = math.cos(math.pi * (hours_ago - 20) / 24) ** 2
    return _LEAST_TRAFFIC + _DAILY_WAVE * wave + 0.8 * math.exp(-((hours_ago / 2.2) ** 2))


class _HistoryRowBuilder:
    """Collects the rows of each table, in the order of the columns in ``demo.sql``."""

    def __init__(self, installation: HistoryInputs, now: datetime) -> None:
        self._installation = installation
        self._now = now
        self._endpoints = defaultdict(list)
        for endpoint in installation.subscriptions:
            if endpoint.has_history:
                self._endpoints[endpoint.tenant].append((endpoint, evenly_spread_fractions()))
        self.rows: dict[str, list[tuple[Any, ...]]] = defaultdict(list)

    def add_event(self, event: SampleShopEvent, at: datetime, random: Random) -> None:
        id_ = _random_uuid7_at(at, random)
        payload = json.dumps(event.payload, separators=(",", ":")).encode()
        key_id, sealed = self._installation.keyring.seal_payload(
            payload, event_id=id_, content_type=_JSON_CONTENT_TYPE, event_type=event.type
        )
        self.rows["events"].append(
            (
                id_,
                event.type,
                _JSON_CONTENT_TYPE,
                len(payload),
                FAKE_NODE_AND_WORKER_NAME,
                "producer",
                at,
                event.tenant,
            )
        )
        self.rows["payloads"].append((id_, key_id, sealed))
        self.rows["references"].append(
            (id_, seal_refs(self._installation.keyring, id_, event.refs))
        )
        created_at = at + _MILLISECOND * random.lognormvariate(2, 0.5)
        for endpoint, rolls in self._endpoints[event.tenant]:
            if endpoint.subscribes_to(event.type):
                delivery = _SimulatedDelivery(
                    _random_uuid7_at(created_at, random),
                    self.rows["trail"],
                    _retry_policy(endpoint),
                )
                delivery.add_trail_row(State.RECEIVED, at, {"node": FAKE_NODE_AND_WORKER_NAME})
                delivery.add_trail_row(
                    State.ENCRYPTED, created_at, {"key_id": key_id, "sealed_by": "producer"}
                )
                self._simulate_attempts(delivery, endpoint, next(rolls), random)
                sub = self._installation.subscriptions[endpoint]
                self.rows["deliveries"].append(
                    (
                        delivery.id,
                        id_,
                        sub,
                        event.type,
                        event.tenant,
                        *delivery.column_values(created_at),
                    )
                )

    def _simulate_attempts(
        self, delivery: _SimulatedDelivery, endpoint: DemoEndpoint, roll: float, random: Random
    ) -> None:
        """Simulate attempts until the delivery finishes or an attempt would end in the future."""
        delivery.due = delivery.at
        while delivery.due:
            leased_at = delivery.due + _MILLISECOND * random.lognormvariate(1.2, 0.7)
            sent_at = leased_at + _MILLISECOND * random.lognormvariate(1, 0.4)
            response = self._outage_response(endpoint, sent_at) or endpoint.simulate_response(
                roll, delivery.attempts + 1
            )
            latency = round(1000 * response.delay * random.uniform(1, 1.15)) + 1
            ended_at = sent_at + _MILLISECOND * (latency + 2)
            if ended_at > self._now:
                return
            delivery.attempts += 1
            delivery.first_attempt_at = delivery.first_attempt_at or sent_at
            lease_detail = {
                "waited_for": "worker",
                "lease_seconds": self._installation.lease_seconds,
            }
            delivery.add_trail_row(State.LEASED, leased_at, lease_detail)
            url = mask_url(self._installation.receivers_url + endpoint.url_path)
            delivery.add_trail_row(
                State.ATTEMPTED, sent_at, {"url": url, "attempt": delivery.attempts}
            )
            reply = AttemptResult(response.status, body=response.body, latency_ms=latency)
            delivery.record_attempt_result(reply, ended_at, random)
            if delivery.error:
                sealed = seal_response(
                    self._installation.endpoint_keyring, delivery.id, delivery.attempts, reply
                )
                self.rows["responses"].append((delivery.id, delivery.attempts, sealed, ended_at))

    def _outage_response(self, endpoint: DemoEndpoint, at: datetime) -> SimulatedResponse | None:
        outage = endpoint.outage
        age = self._now - at
        if outage is None or age > outage.began:
            return None
        if outage.ended and age < outage.ended:
            return None
        if endpoint is DOWN_ENDPOINT and not self._installation.is_down:
            return None
        return outage.answer


class _SimulatedDelivery:
    """One delivery, which writes its trail as a worker would."""

    at: datetime  # the time of the last trail row
    state: State | Fact

    def __init__(self, id_: UUID, trail: list[tuple[Any, ...]], policy: RetryPolicy) -> None:
        self.id = id_
        self._policy = policy
        self._trail = trail
        self._seq = 0
        self.attempts = 0
        self.due: datetime | None = None
        self.first_attempt_at: datetime | None = None
        self.error: str | None = None
        self._status: int | None = None

    def add_trail_row(
        self,
        state: State | Fact,
        at: datetime,
        detail: Mapping[str, object],
        response_columns: tuple[int | None, int | None, str | None] = (None, None, None),
    ) -> None:
        self._seq = self._seq + 1
        self.state = state
        self.at = at
        self._trail.append(
            (
                self.id,
                self._seq,
                state.value,
                at,
                FAKE_NODE_AND_WORKER_NAME,
                self.attempts,
                _encode_trail_detail(*detail.items()),
                *response_columns,
            )
        )

    def record_attempt_result(self, reply: AttemptResult, at: datetime, random: Random) -> None:
        outcome = classify_attempt_result(reply)
        self._status = reply.status
        self.error = outcome.error and outcome.error.value
        self.due = None
        response_columns = (reply.status, reply.latency_ms, outcome.message)
        timing = {"ip": "127.0.0.1", "reused": True, "first_byte_ms": reply.latency_ms}
        if self.error is None:
            self.add_trail_row(State.DELIVERED, at, timing, response_columns)
            return
        self.add_trail_row(
            Fact.FAILED, at, timing | {"code": "status", "class": self.error}, response_columns
        )
        delay = self._policy.next_delay_unless_exhausted(
            self.attempts, self.first_attempt_at or at, at, random
        )
        if delay is None:
            self.add_trail_row(State.DLQ, at, {"reason": "budget_spent"})
            return
        self.due = at + delay
        self.add_trail_row(
            State.RETRIED, at, {"due_at": self.due.isoformat(), "delay_ms": delay // _MILLISECOND}
        )

    def column_values(self, created_at: datetime) -> tuple[Any, ...]:
        """Return the delivery's columns from ``current_state`` on. Each lease made one attempt."""
        dlq_columns = ("budget_spent", self.at) if self.state is State.DLQ else (None, None)
        return (
            self.state.value, self._seq, self.attempts, self.attempts, self._policy.max_attempts,
            self.first_attempt_at, self.due, self._status, self.error, *dlq_columns,
            created_at, self.at,
        )  # fmt: skip


@lru_cache(maxsize=4096)
def _encode_trail_detail(*items: tuple[str, object]) -> str:
    """Encode a trail row's detail. Cached, since most details repeat."""
    return json.dumps(dict(items))


def _random_uuid7_at(at: datetime, random: Random) -> UUID:
    return uuid7(int(at.timestamp() * 1000), random.randbytes(10))
