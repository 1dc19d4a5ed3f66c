"""Mutants that each remove an SQL guard, a state transition, a CHECK or a trigger."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from psycopg import Connection

from mutants.mutant import INTERLEAVINGS, LEASES, MODEL, PATHS, TENANT_CLAIMS, Mutant

_GUARD: Final = re.compile(r"^ *AND .*-- guard: (.+)$")
_MOVE: Final = re.compile(r"^ +\(State\.(\w+), Cause\.(\w+)\): _move\(.*\n", re.MULTILINE)
_RELAY: Final = (
    "tests/relay/test_leases.py",
    "tests/relay/test_exactly_once.py",
    "tests/relay/test_refused_rows.py",
    "tests/relay/test_finished_rows.py",
    "tests/relay/test_shared_ids.py",
)
_BULK: Final = (
    "tests/deliveries/bulk/test_requeue.py",
    "tests/deliveries/bulk/test_replay_step.py",
    "tests/deliveries/bulk/test_replay_pacing.py",
    "tests/deliveries/bulk/test_discards.py",
)
_TESTS_BY_SQL_FILE: Final = {
    "deferrals.sql": ("tests/worker/outages/test_held_deliveries.py",),
    "early_retries.sql": ("tests/worker/outages/test_good_news.py",),
    "leases.sql": (
        LEASES,
        INTERLEAVINGS,
        "tests/worker/sending/leases/test_limits_and_order.py",
        TENANT_CLAIMS,
        PATHS,
        MODEL,
        "tests/worker/outages/test_held_deliveries.py",
    ),
    "settlements.sql": (LEASES, "tests/worker/sending/leases/test_settlements.py", INTERLEAVINGS),
    "successors.sql": ("tests/worker/sending/leases/test_successors.py",),
    "subscriptions.sql": (
        "tests/subscriptions/test_subscriptions.py",
        "tests/worker/sending/test_gone.py",
        "tests/dashboard/views/test_off.py",
        "tests/health/test_pausing.py",
        "tests/worker/sending/leases/test_settlements.py",
    ),
    "events.sql": ("tests/history/test_erasure.py",),
    "retention.sql": ("tests/history/test_retention_batches.py",),
    "bodies.sql": ("tests/expressions/test_sending.py",),
    "finished.sql": _RELAY,
    "outbox.sql": (*_RELAY, "tests/relay/test_turns.py"),
    "readers.sql": ("tests/relay/test_one_reader.py",),
    "sources.sql": _RELAY,
    "intake.sql": _RELAY,
    "refusals.sql": _RELAY,
    "bulk.sql": _BULK,
    "replays.sql": _BULK,
    "discards.sql": _BULK,
}


def of_statements(root: Path) -> Iterator[Mutant]:
    """Leave out each condition that is marked as a guard: ``AND … -- guard: why``."""
    for path in sorted((root / "fencepost/store").rglob("*.sql")):
        lines = path.read_text(encoding="utf-8").splitlines(keepends=True)
        seen: dict[str, int] = {}
        statement = ""
        for number, line in enumerate(lines):
            if line.startswith("-- name: "):
                statement = line.removeprefix("-- name: ").strip()
            if found := _GUARD.match(line):
                why = f"{path.name}, {statement}: without the guard {found[1]!r}"
                seen[why] = seen.get(why, 0) + 1
                yield Mutant(
                    why if seen[why] == 1 else f"{why} ({seen[why]})",
                    str(path.relative_to(root)),
                    "".join(lines[:number] + lines[number + 1 :]),
                    _TESTS_BY_SQL_FILE[path.name],
                )


def of_moves(root: Path) -> Iterator[Mutant]:
    """Remove each transition from the table of delivery states."""
    file = "fencepost/deliveries/states.py"
    text = (root / file).read_text(encoding="utf-8")
    for found in _MOVE.finditer(text):
        name = f"nothing leads on from {found[1]} by {found[2]}"
        tests = ("tests/deliveries/test_states.py",) if found[2] == "SEAL" else (PATHS,)
        yield Mutant(name, file, text[: found.start()] + text[found.end() :], tests)


def of_database(conn: Connection[Any], head: str) -> Iterator[Mutant]:
    """Drop each CHECK and each trigger, or each of its clauses, also those in its function.

    Args:
        conn: a connection to a migrated database.
        head: its revision. Each mutant is a migration that follows it.
    """
    checks = conn.execute(
        "SELECT conrelid::regclass::text, conname, pg_get_expr(conbin, conrelid) FROM pg_constraint"
        " WHERE contype = 'c' AND connamespace = 'public'::regnamespace ORDER BY 1, 2"
    ).fetchall()
    for table, name, condition in checks:
        drop = f"ALTER TABLE {table} DROP CONSTRAINT {name}"
        for clause, rest in without_each(condition):
            statement = drop + (f", ADD CONSTRAINT {name} CHECK ({rest}) NOT VALID" if rest else "")
            what = f"{table}, {name}: without {clause}"
            yield _migration(
                conn, what, statement, head, _CHECKS, _TESTS_BY_TABLE.get(table, PATHS)
            )
    triggers = conn.execute(
        "SELECT tgrelid::regclass::text, tgname, pg_get_triggerdef(oid) FROM pg_trigger"
        " WHERE NOT tgisinternal ORDER BY 1, 2"
    ).fetchall()
    for table, name, definition in triggers:
        before, when, rest = definition.partition(" WHEN (")
        condition, execute, function = rest.rpartition(") EXECUTE ")
        for clause, others in without_each(condition if when else ""):
            statement = f"DROP TRIGGER {name} ON {table}"
            if others:
                statement += (
                    f"; {before}{when}{others}{execute}{function};"
                    f" ALTER TABLE {table} ENABLE ALWAYS TRIGGER {name}"
                )
            what = f"{table}, {name}: without {clause or 'it'}"
            yield _migration(conn, what, statement, head, *_TESTS_BY_TRIGGER.get(name, _GUARDS))
    functions = conn.execute(
        "SELECT proname, pg_get_functiondef(oid) FROM pg_proc"
        " WHERE proname ~ '^webhook_is_illegal_' ORDER BY 1"
    ).fetchall()
    for name, definition in functions:
        before, returns, rest = definition.partition("    RETURN ")
        condition, end, after = rest.partition(";")
        for clause, others in without_each(condition):
            statement = f"{before}{returns}{others}{end}{after}"
            yield _migration(conn, f"{name}: without {clause}", statement, head, *_GUARDS)


_CHECKS: Final = "tests/migrations/test_constraints.py"
_TESTS_BY_TABLE: Final = {
    "webhook_discards": "tests/deliveries/bulk/test_discards.py",
    "webhook_replays": "tests/deliveries/bulk/test_replay_step.py",
    "webhook_users": "tests/dashboard/access/test_single_sign_on.py",
}
"""Tests that write valid rows, and so fail when a CHECK loses one of its alternatives."""
_GUARDS: Final = ("tests/migrations/test_guards.py",)
_TENANTS: Final = (
    "tests/dashboard/access/test_bound_access.py",
    "tests/history/test_tenant_removal.py",
    "tests/dashboard/api/test_tenant_routes.py",
    "tests/publishing/test_publish_tenants.py",
    "tests/dashboard/access/test_foreign_ids.py",
)
_CONDITIONS: Final = ("tests/migrations/test_trigger_conditions.py",)
_APP_EVENTS: Final = ("tests/subscriptions/test_app_events.py",)
_TESTS_BY_TRIGGER: Final = {
    "webhook_discards_rule": _CONDITIONS,
    "webhook_subscriptions_was_off": _CONDITIONS,
    "webhook_tenants_name": _CONDITIONS,
    "webhook_tenants_metadata": _CONDITIONS,
    "webhook_tenants_outcomes": _CONDITIONS,
    "webhook_event_types_access": ("tests/dashboard/test_missing_events.py",),
    "webhook_tenants_features": ("tests/dashboard/test_missing_events.py",),
    "webhook_subscriptions_tenant": _TENANTS,
    "webhook_subscriptions_removed_tenant": _TENANTS,
    "webhook_subscriptions_redirect": ("tests/dashboard/api/test_tenant_routes.py",),
    "webhook_tenants_removal": _TENANTS,
    "webhook_operator_actions_late": ("tests/dashboard/access/test_removed_people.py",),
    "webhook_events_sources": ("tests/relay/test_erasure.py",),
    "webhook_tenants_sources": ("tests/relay/test_erasure.py",),
    "webhook_tenant_outbox_erasures": _TENANTS,
    "webhook_api_tokens_admit": _TENANTS,
    "webhook_tenant_sessions_admit": _TENANTS,
    "webhook_events_shared": _TENANTS,
    "webhook_trail_own": _TENANTS,
    "webhook_events_references": ("tests/dashboard/api/test_tenant_features.py",),
    "webhook_references_hashes": ("tests/history/test_reference_buckets.py",),
    "webhook_event_types_version": ("tests/catalogue/test_schema_checks.py",),
    "webhook_tenants_flow": (TENANT_CLAIMS,),
    "webhook_subscriptions_bodies": ("tests/expressions/test_sending.py",),
    "webhook_workers_admit": ("tests/worker/test_worker.py",),
    "webhook_tenant_outbox_doorbell": ("tests/worker/sending/fanout/test_notifications.py",),
    "webhook_subscriptions_flow": ("tests/worker/sending/leases/test_limits_and_order.py",),
    "webhook_deliveries_replayed": ("tests/deliveries/bulk/test_replay_outcomes.py",),
    "webhook_replays_follow": ("tests/deliveries/bulk/test_replay_pacing.py",),
    "webhook_rollups_keep_totals": ("tests/dashboard/test_metrics.py",),
    "webhook_durable": ("tests/publishing/test_durability.py",),
    "webhook_subscriptions_types": ("tests/worker/sending/fanout/test_former_types.py",),
    "webhook_sequence": ("tests/system/guest/test_schema_objects.py",),
    "webhook_operator_actions_doorbell": ("tests/system/guest/test_costs.py",),
    "webhook_subscriptions_version": _APP_EVENTS,
    "webhook_subscriptions_tell_added": _APP_EVENTS,
    "webhook_subscriptions_tell_changed": _APP_EVENTS,
    "webhook_deliveries_tell_dead": (*_APP_EVENTS, "tests/system/guest/test_replication.py"),
    "webhook_operator_actions_actor": _APP_EVENTS,
    "webhook_tenants_forget_answers": ("tests/dashboard/api/test_idempotency_keys.py",),
}


def without_each(condition: str) -> Iterator[tuple[str, str]]:
    """Yield each clause of a condition with the rest of the condition, which may be empty."""
    inner = _unwrapped(" ".join(condition.split()))
    for word in (" OR ", " AND "):
        clauses = _split(inner, word)
        if len(clauses) > 1:
            for place, clause in enumerate(clauses):
                yield clause, word.join(clauses[:place] + clauses[place + 1 :])
            return
    yield inner, ""


def _unwrapped(text: str) -> str:
    """Strip parentheses that enclose the whole text."""
    while text.startswith("(") and _end(text) == len(text) - 1:
        text = text[1:-1]
    return text


def _end(text: str) -> int:
    """Find the parenthesis that closes the first one."""
    depth = 0
    for place, letter in enumerate(text):
        depth += (letter == "(") - (letter == ")")
        if depth == 0:
            return place
    return -1


def _split(text: str, word: str) -> list[str]:
    """Split at ``word`` outside parentheses. Assumes that no name or string has parentheses."""
    parts, depth, start = [], 0, 0
    for place, letter in enumerate(text):
        depth += (letter == "(") - (letter == ")")
        if depth == 0 and text.startswith(word, place):
            parts.append(text[start:place])
            start = place + len(word)
    return [*parts, text[start:]]


def _migration(conn: Connection[Any], name: str, statement: str, head: str, *tests: str) -> Mutant:
    with conn.transaction(force_rollback=True):
        conn.execute(statement.encode())  # a mutant that cannot be applied would count as killed
    text = (
        f"from alembic import op\n\nrevision = '9999'\ndown_revision = {head!r}\n\n\n"
        "def upgrade() -> None:\n"
        f"    op.get_bind().connection.driver_connection.execute({statement!r})\n"
    )
    return Mutant(name, "migrations/versions/9999_mutant.py", text, tests)
