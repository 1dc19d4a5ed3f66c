"""Realistic bugs, each made by replacing one piece of code with another."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from mutants.mutant import INTERLEAVINGS, LEASES, MODEL, PATHS, TENANT_CLAIMS, Mutant

_CASES: Final = "tests/postgres/sending/test_cases.py"
_CRASHES: Final = "tests/chaos/test_crashes.py"
_CRASH_COSTS: Final = "tests/postgres/leases/test_crash_costs.py"
_REQUEUE: Final = "tests/postgres/bulk/test_requeue.py"
_WORKER: Final = "tests/postgres/sending/test_worker.py"
_WORKER_FAULTS: Final = "tests/postgres/sending/test_worker_faults.py"


class Fault(NamedTuple):
    """A bug and the tests that should catch it. ``right`` must occur exactly once in the file."""

    name: str
    file: str
    right: str
    wrong: str
    tests: tuple[str, ...]


FAULTS: Final = [
    *(
        Fault(
            f"after an upgrade from 0.4.0, {what}",
            "migrations/sql/0104_leftovers.sql",
            right,
            wrong,
            ("tests/postgres/health/test_incident_upgrade.py",),
        )
        for what, right, wrong in (
            ("a customer is told of an incident again", "n.since >= i.began_at", "false"),
            ("a notice is mailed again", "n.reason <> coalesce(n.told, 'recovered')", "true"),
        )
    ),
    Fault(
        "a shared commit accepts a revoked token",
        "migrations/sql/0058_publish_calls.sql",
        "WHEN is_allowed IS NOT TRUE",
        "WHEN false",
        ("tests/api/test_fast_path.py",),
    ),
    *(
        Fault(
            f"a direct lease ignores {what}",
            "migrations/sql/0101_relayed_events.sql",
            condition,
            "true",
            ("tests/postgres/fan_out/test_direct_leases.py",),
        )
        for what, condition in (
            ("a pause", "s.state = 'active'"),
            ("order", "NOT s.ordered"),
            ("a rate limit", "s.rate_limit_per_second IS NULL"),
            ("a backlog", "d.next_attempt_at > made_at"),
        )
    ),
    Fault(
        "the fan-out writes a batch although another worker has taken a part of it",
        "migrations/sql/0101_relayed_events.sql",
        "of_tenants + plain < cardinality(positions)",
        "false",
        ("tests/postgres/fan_out/test_between_read_and_write.py",),
    ),
    Fault(
        "the fan-out stores hashes under a key that the database has lost",
        "migrations/sql/0096_one_fan_out.sql",
        "WHERE k.id = hash_key",
        "RIGHT JOIN (SELECT) always ON true",
        ("tests/postgres/fan_out/test_between_read_and_write.py",),
    ),
    Fault(
        "requests leave before their ATTEMPTED rows are committed",
        "worker/claim.py",
        " as conn:\n                live = ",
        " as conn, conn.transaction():\n                live = ",
        (MODEL,),
    ),
    Fault(
        "an attempt whose answer was lost is sent a second time",
        "worker/start.py",
        "elif row.is_repeat:",
        "elif False:",
        ("tests/postgres/sending/test_lost_answers.py", MODEL),
    ),
    Fault(
        "a request leaves although its lease ran out while its attempt was recorded",
        "worker/start.py",
        "is_late = now - began >= self._lease.total_seconds()",
        "is_late = False",
        (MODEL, "tests/chaos/test_interleavings.py"),
    ),
    Fault(
        "a worker that was told to stop sends what it has just claimed",
        "worker/start.py",
        "if self.is_stopping():",
        "if False:",
        (_WORKER_FAULTS, _CASES, "tests/cli/test_worker_processes.py"),
    ),
    Fault(
        "the heartbeat renews blindly, past the deadline of the request",
        "worker/in_flight.py",
        "held.is_settling or held.until > now",
        "True",
        ("tests/unit/test_roster.py",),
    ),
    Fault(
        "a request goes on although its lease is another's",
        "worker/heartbeat.py",
        "                    self._abort(lease)\n",
        "",
        (_WORKER, "tests/chaos/test_interleavings.py", _CRASHES),
    ),
    Fault(
        "a worker that slept takes back what it holds itself",
        "worker/heartbeat.py",
        "if not self._may_reap():",
        "if False:",
        ("tests/postgres/leases/test_leases.py",),
    ),
    Fault(
        "a reaper does not wait for those who could not reach the database either",
        "worker/heartbeat.py",
        "+ self._lease",
        "",
        ("tests/postgres/leases/test_leases.py",),
    ),
    Fault(
        "a claim leaves the fencing token as it was",
        "fencepost/store/sending/leases.sql",
        "fencing_token = d.fencing_token + 1,",
        "fencing_token = d.fencing_token,",
        (LEASES,),
    ),
    Fault(
        "a worker takes any number of suspects",
        "worker/in_flight.py",
        "may_take_suspect=all(until <= now for until in self._suspects.values())",
        "may_take_suspect=True",
        ("tests/unit/test_roster.py", _CRASHES),
    ),
    Fault(
        "outcomes are forgotten when the database is away",
        "worker/settle.py",
        "self._write_outcome_batch(self._batch)",
        "batch, self._batch = self._batch, ()\n                self._write_outcome_batch(batch)",
        ("tests/postgres/sending/test_lost_answers.py", MODEL),
    ),
    Fault(
        "a failure that is sent twice is written twice",
        "fencepost/store/sending/settlements.sql",
        "AND d.current_state = i.from_state ",
        "AND d.current_state IN (i.from_state, i.to_state) ",
        (LEASES, INTERLEAVINGS, PATHS),
    ),
    Fault(
        "the transport tries again by itself",
        "worker/transport/base.py",
        "            _call_result_callback(call, reply)\n",
        "            if reply.status == 503 and not hasattr(call, 'again'):\n"
        "                second = Call(call.outgoing, call.done)\n"
        "                second.again = True\n"
        "                self._queued.append(second)\n"
        "            else:\n"
        "                _call_result_callback(call, reply)\n",
        ("tests/transport/test_answers.py", _CASES, _WORKER),
    ),
    Fault(
        "a redirect is followed",
        "worker/transport/base.py",
        "            _call_result_callback(call, reply)\n",
        "            if call.response_header('location') and not hasattr(call, 'again'):\n"
        "                first, url = call.outgoing, call.response_header('location')\n"
        "                url = call.endpoint.origin + url if url[0] == '/' else url\n"
        "                moved = OutgoingRequest(first.lease, url, first.headers, first.body)\n"
        "                second = Call(moved, lambda _, last: call.done(first, last))\n"
        "                second.again = True\n"
        "                self._queued.append(second)\n"
        "            else:\n"
        "                _call_result_callback(call, reply)\n",
        ("tests/transport/test_answers.py",),
    ),
    Fault(
        "the body is parsed and serialised again",
        "worker/send.py",
        "        ),\n        body=prepared.body,\n",
        "        ),\n"
        "        body=(j := __import__('json')).dumps(j.loads(prepared.body)).encode(),\n",
        (MODEL, _WORKER),
    ),
    Fault(
        "webhook-id is another one at each attempt",
        "worker/send.py",
        "message_id = str(claimed.event_id)",
        'message_id = f"{claimed.event_id}-{attempted.attempt_count}"',
        (MODEL, _WORKER),
    ),
    Fault(
        "retries bear the time of the first attempt",
        "worker/send.py",
        "int(attempted.now.timestamp())",
        "int(attempted.first_attempt_at.timestamp())",
        ("tests/postgres/sending/test_signatures_sent.py", MODEL, _WORKER),
    ),
    Fault(
        "a bulk replay forgets its filter",
        "fencepost/store/sending/bulk.sql",
        "({conditions}) AND {guard}",
        "({conditions} OR true) AND {guard}",
        (_REQUEUE,),
    ),
    Fault(
        "a bulk replay takes what moved since its draft",
        "fencepost/store/sending/bulk.sql",
        "pg_visible_in_snapshot(d.moved_in, (SELECT r.snapshot FROM {table} r WHERE r.id = {id}))",
        "true",
        (_REQUEUE,),
    ),
    Fault(
        "the jitter may be more than the delay",
        "fencepost/deliveries/retry.py",
        "return (0.5, 1.0) if",
        "return (0.5, 1.5) if",
        ("tests/unit/test_retry.py",),
    ),
    Fault(
        "the jitter may be nothing",
        "fencepost/deliveries/retry.py",
        "return (0.5, 1.0) if",
        "return (0.0, 1.0) if",
        ("tests/unit/test_retry.py",),
    ),
    Fault(
        "one attempt too many is made",
        "fencepost/deliveries/retry.py",
        "if attempt_of_budget >= self.max_attempts:",
        "if attempt_of_budget > self.max_attempts:",
        ("tests/unit/test_retry.py",),
    ),
    Fault(
        "Retry-After is not heard",
        "worker/send.py",
        "        floor=floor,\n",
        "",
        (_WORKER, _CASES, "tests/postgres"),
    ),
    Fault(
        "a paused subscription is sent what was claimed before",
        "worker/prepare.py",
        "if sealed.is_paused:",
        "if False:",
        (_WORKER_FAULTS,),
    ),
    Fault(
        "a paused tenant is sent what was claimed before",
        "worker/prepare.py",
        "if sealed.is_tenant_paused:",
        "if False:",
        (TENANT_CLAIMS,),
    ),
    Fault(
        "a tenant's endpoint gets the operator's networks",
        "worker/send.py",
        "is_to_tenant=endpoint.sealed.has_tenant",
        "is_to_tenant=False",
        ("tests/postgres/sending/test_tenant_endpoints.py",),
    ),
    Fault(
        "a 404 is tried again",
        "fencepost/deliveries/retry.py",
        "frozenset({408, 425, 429,",
        "frozenset({404, 408, 425, 429,",
        ("tests/unit/test_outcomes.py",),
    ),
    Fault(
        "a lost worker's deliveries come back with their attempts used up",
        "fencepost/store/sending/leases.sql",
        "d.budget_start + (e.from_state = 'ATTEMPTED')::int",
        "d.budget_start",
        (LEASES, _CRASH_COSTS),
    ),
    Fault(
        "a frozen worker is taken for one that crashed",
        "fencepost/deliveries/crashes.py",
        "if _is_retry_schedule_used_up(policy, crashes - MAX_CRASHES_BEFORE_BACKOFF):",
        "if _is_retry_schedule_used_up(policy, expiries - MAX_CRASHES_BEFORE_BACKOFF):",
        (_CRASH_COSTS,),
    ),
    Fault(
        "a request that timed out while its worker was frozen uses an attempt",
        "worker/stalls.py",
        "if failure.is_ours or not has_stalled:",
        "if True:",
        (_CRASH_COSTS,),
    ),
]


def mutants(root: Path) -> Iterator[Mutant]:
    """Put each fault into its file.

    Raises:
        ValueError: the right code does not occur exactly once, or recurs in a later migration.
    """
    for fault in FAULTS:
        text = (root / fault.file).read_text(encoding="utf-8")
        if text.count(fault.right) != 1:
            raise ValueError(f"{fault.file} has changed: update the fault {fault.name!r}")
        if later := _later_migrations_with(root / fault.file, fault.right):
            raise ValueError(f"{later[-1].name} replaces the code of the fault {fault.name!r}")
        yield Mutant(fault.name, fault.file, text.replace(fault.right, fault.wrong), fault.tests)


def _later_migrations_with(file: Path, code: str) -> list[Path]:
    if file.parent.parent.name != "migrations":
        return []
    later = (path for path in sorted(file.parent.glob("*.sql")) if path > file)
    return [path for path in later if code in path.read_text(encoding="utf-8")]
