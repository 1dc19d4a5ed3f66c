"""The health of subscriptions and tenants for commands, from every node that answers."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any
from uuid import UUID

from psycopg import Connection, OperationalError

from fencepost.cli.session import Session
from fencepost.deliveries.models import Subscription, Tenant
from fencepost.stats.health import Diagnosis, Health, diagnose_tenants
from fencepost.store import diagnoses


def of_subscriptions(db: Session, subs: Collection[Subscription]) -> Mapping[UUID, Diagnosis]:
    """Return the health of those subscriptions that exist, unless their node is away."""
    found, away = _read(db, partial(diagnoses.read_diagnoses, subs=[sub.id for sub in subs]))
    return {
        id_: each
        for id_, each in found.items()
        if each.tenant not in away or each.health is Health.PAUSED
    }


def of_tenants(db: Session, tenants: Collection[Tenant]) -> Mapping[str, Diagnosis]:
    """Return the health of those tenants that exist, unless their node is away."""
    found, away = _read(db, partial(diagnoses.read_of_tenants, tenants=[t.id for t in tenants]))
    known = [each for each in tenants if each.id not in away or each.paused_reason]
    return diagnose_tenants(known, found.values())


def word(thing: Subscription | Tenant, diagnosis: Diagnosis | None) -> str:
    """Return the one word for a table."""
    if thing.removed_at:
        return "removing" if thing.state == "removing" else "removed"
    return diagnosis.health if diagnosis else "unknown"


def in_words(facts: Mapping[str, object], diagnosis: Diagnosis | None) -> dict[str, object]:
    """Prepare an API object for people: its health replaces its state, and reasons are text."""
    if diagnosis is None:
        return {**facts, "problems": None}
    problems = "; ".join(f"{each.detail} ({each.reason.advice})" for each in diagnosis.problems)
    return {**facts, "state": None, "problems": problems or None}


def _read(
    db: Session, read: Callable[[Connection[Any]], Mapping[UUID, Diagnosis]]
) -> tuple[Mapping[UUID, Diagnosis], Collection[str]]:
    """Return what the nodes found together, and the tenants of those that did not answer."""
    parts = {}
    with db.nodes() as reached:
        for name, conn in reached.conns.items():
            if conn is not db.conn:
                with suppress(OperationalError):
                    parts[name] = read(conn)
        away = [node.name for node in reached.fleet if not node.is_here and node.name not in parts]
    found = diagnoses.merge_diagnoses([read(db.conn), *parts.values()])
    return found, diagnoses.list_tenants_on(db.conn, away) if away else ()
