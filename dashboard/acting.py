"""Transactions for operator actions, with refusals recorded in the audit log."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final
from uuid import UUID

from flask import g
from psycopg import Connection
from psycopg.errors import ObjectInUse
from werkzeug.exceptions import Forbidden, TooManyRequests

from fencepost.dashboard import fleet, repeats
from fencepost.dashboard.database import transaction
from fencepost.dashboard.runtime import runtime
from fencepost.errors import ConflictError, WrongNodeError
from fencepost.store import edits
from fencepost.store.audit import log_action, read_replay_wait

_CONFIGURATION: Final = ("subscription.", "tenant.", "event_type.", "user.", "token.")
_NO_EDITS: Final = frozenset(
    {"subscription.test", "subscription.try", "subscription.reveal_secret"}
)


@contextmanager
def acting(
    action: str,
    target: UUID | str | None = None,
    *,
    asked: Mapping[str, object] | None = None,
    timeout: str | None = None,
) -> Iterator[tuple[Connection[Any], str]]:
    """Yield a connection in a transaction, and the current actor's name.

    The store logs successful actions itself. A ``ConflictError`` is logged here, in a separate
    transaction, and re-raised. ``asked`` is logged with it, so it must not contain secrets.

    In a fleet, an edit of the configuration runs on the owner, and is then put in force on the
    other nodes.
    """
    actor = str(g.actor)
    is_copied = is_edit(action) and bool(fleet.fleet())
    if is_copied:
        fleet.use_owner()
    try:
        with transaction(timeout=timeout) as conn:
            repeats.claim(conn)
            try:
                yield conn, actor
            except ObjectInUse as in_use:  # by rows that a bound request cannot see
                raise ConflictError(str(in_use.diag.message_primary)) from in_use
            if g.actor.tenant is not None and action in {"delivery.replay", "replay.start"}:
                _limit_replays(conn, g.actor.tenant)
            subjects = edits.list_own(conn) if is_copied else []
    except WrongNodeError:
        raise  # the caller follows it
    except ConflictError as error:
        with transaction() as conn:
            log_action(
                conn,
                actor=actor,
                action=action,
                target="-" if target is None else str(target),
                params={**(asked or {}), "refused": str(error)},
                affected=0,
                outcome="refused",
            )
        raise
    if is_copied:  # one that changed nothing may repeat an edit that a node still lacks
        fleet.wait_for_copies(subjects or [str(target)])


def is_edit(action: str) -> bool:
    """Return whether an action changes the configuration, which the nodes of a fleet copy."""
    return action.startswith(_CONFIGURATION) and action not in _NO_EDITS


def _limit_replays(conn: Connection[Any], tenant: str) -> None:
    """Refuse the replay that this transaction has logged, if it is one too many."""
    most = runtime().settings.tenant_replays_per_hour
    if not most:
        raise Forbidden("Replays are turned off.")
    if (wait := read_replay_wait(conn, tenant, most)) is not None:
        seconds = max(1, math.ceil(wait.total_seconds()))
        raise TooManyRequests(
            f"You have reached the limit on replays ({most:,} per hour)."
            f" Try again in {math.ceil(seconds / 60)} min.",
            retry_after=seconds,
        )
