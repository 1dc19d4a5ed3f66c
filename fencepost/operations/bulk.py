"""Reading, drafting, starting and stopping bulk actions: replays, backfills and discards."""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.holds import EVERYTHING
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.deliveries.replay_progress import ReplayFailureCause
from fencepost.deliveries.states import State
from fencepost.deliveries.unsent import UnsentCounts, UnsentPreview, UnsentScope, describe_outside
from fencepost.errors import DatabaseUnavailableError, ForbiddenError, NotFoundError
from fencepost.models import (
    BulkAction,
    Delivery,
    Discard,
    Replay,
    ShareOfReplay,
    SubscriptionReplayProgress,
)
from fencepost.operations.context import WRONG_TENANT_MESSAGE, OperationContext
from fencepost.operations.sources import count_unsent_rows
from fencepost.store.configuration.typos import find_typos, list_known_types
from fencepost.store.history.deliveries import reload_and_match_deliveries
from fencepost.store.installation.checks import is_any_worker_alive
from fencepost.store.lists import resolve_relative_times
from fencepost.store.rows import read_database_time
from fencepost.store.sending import backfills, bulk, discards, replay_reports, replays, unsent

DRAFT_STATEMENT_TIMEOUT: Final = "5 s"
# The statement timeout for drafting a backfill, or a replay of everything that failed since a given
# time, and for redrafting. It is shorter than the 15 s that the dashboard's dialog waits.
SLOW_DRAFT_STATEMENT_TIMEOUT: Final = "12 s"
_REPORT_TIMEOUT: Final = "1 s"  # for a count that a page can do without
_POLL_SECONDS: Final = 0.1


# Reading


def get_action[BulkActionT: BulkAction](
    ctx: OperationContext, kind: type[BulkActionT], id_: UUID
) -> BulkActionT:
    """Return a bulk action, or raise NotFoundError."""
    return bulk.get_bulk_action(ctx.conn, kind, id_)


def list_started_actions[BulkActionT: BulkAction](
    ctx: OperationContext,
    kind: type[BulkActionT],
    *,
    limit: int = 50,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
) -> Page[BulkActionT]:
    """List the bulk actions of a kind, the newest first, without drafts."""
    return bulk.list_non_draft_actions(ctx.conn, kind, limit=limit, after=after, before=before)


def list_competing_actions[BulkActionT: BulkAction](
    ctx: OperationContext, action: BulkActionT, maximum: int
) -> Sequence[BulkActionT]:
    """List the unfinished actions of a draft's kind. A replay must share a subscription with it."""
    others = bulk.list_running_actions(ctx.conn, type(action), maximum)
    if not isinstance(action, Replay):
        return others
    return [o for o in others if replay_reports.shares_a_subscription(ctx.conn, action.id, o.id)]


def list_running_actions[BulkActionT: BulkAction](
    ctx: OperationContext, kind: type[BulkActionT], maximum: int
) -> Sequence[BulkActionT]:
    """List the bulk actions that are running, and then the replays that are paused."""
    return bulk.list_running_actions(ctx.conn, kind, maximum)


def list_replay_parts(
    ctx: OperationContext,
    replay: Replay,
    *,
    limit: int = replays.MAX_REPLAY_PARTS_LISTED,
    offset: int = 0,
) -> Sequence[SubscriptionReplayProgress]:
    """List a replay's parts, those that need attention first."""
    return replays.list_replay_parts(ctx.conn, replay.id, limit=limit, offset=offset)


def summarize_replay_parts(ctx: OperationContext, replay: Replay) -> replays.ReplayPartsSummary:
    """Return the number and size of a replay's parts."""
    return replays.summarize_replay_parts(ctx.conn, replay.id)


def read_unsent_counts(ctx: OperationContext, action: BulkAction) -> UnsentCounts | None:
    """Return the event counts of a discard of unsent events, or None for any other action."""
    counts = unsent.read_counts(ctx.conn, action)
    if counts is None or action.state != "DRAFT":
        return counts
    scope = UnsentScope.of(action)
    outside = unsent.count_outside(ctx.conn, scope)
    is_known_to_source = len(scope.types) == 1 and any(counts.by_source.values())
    typos = [] if is_known_to_source else list_typos(ctx, scope.types)
    return replace(counts, warnings=[*describe_outside(outside), *typos])


def preview_unsent_discard(ctx: OperationContext, draft: BulkAction) -> UnsentPreview | None:
    """Return whose events a discard would take. If that is too slow, the discard goes without."""
    keyring = ctx.keyring
    with suppress(DatabaseUnavailableError), ctx.transaction() as conn:
        return unsent.preview_discard(conn, keyring=keyring, scope=UnsentScope.of(draft))
    return None


def list_typos(ctx: OperationContext, patterns: Sequence[str]) -> list[str]:
    """Return a warning for each pattern of a hold or discard that matches no known type."""
    if EVERYTHING in patterns:
        return []
    known = set(list_known_types(ctx.conn))
    return list(find_typos(patterns, sorted(known)).values())


def count_to_confirm(ctx: OperationContext, draft: BulkAction) -> int:
    """Return the number that a person confirms: deliveries, and events that have none yet."""
    counts = unsent.read_counts(ctx.conn, draft)
    return draft.eligible + (counts.events if counts else 0)


def has_worker(ctx: OperationContext) -> bool:
    """Return whether a worker is alive. Without one, no replay goes on."""
    return is_any_worker_alive(ctx.conn)


def count_replay_failures(
    ctx: OperationContext, replay: Replay
) -> Sequence[ReplayFailureCause] | None:
    """Group what failed again by its cause. Return None if that is too slow."""
    if not replay.progress.failed_again:
        return []
    with suppress(DatabaseUnavailableError), ctx.transaction(timeout=_REPORT_TIMEOUT) as conn:
        return replay_reports.count_failure_causes(conn, replay.id)
    return None


def list_latest_replayed(ctx: OperationContext, replay: Replay, *, limit: int) -> list[Delivery]:
    """List the deliveries that a replay has tried last."""
    ids = replay_reports.list_latest_delivery_ids(ctx.conn, replay.id, limit)
    return [row for row, _ in reload_and_match_deliveries(ctx.conn, DeliveryFilter(), ids)]


def list_shares_of_operators_replays(
    ctx: OperationContext, *, limit: int
) -> Sequence[ShareOfReplay]:
    """List the parts that the caller's tenant has in operators' replays."""
    if ctx.caller.tenant is None:
        return []
    return replay_reports.list_shares_of_operators_replays(ctx.conn, limit)


def count_rest_of_replay(ctx: OperationContext, replay: Replay) -> int | None:
    """Count what ``draft_rest_of_replay`` would find now. Return None if that is too slow."""
    try:
        with (
            ctx.transaction(timeout=_REPORT_TIMEOUT) as conn,
            conn.transaction(force_rollback=True),
        ):
            return replays.draft_rest(conn, replay, actor=ctx.caller.name).eligible
    except NotFoundError:  # a backfill's subscription was removed
        return 0
    except DatabaseUnavailableError:
        return None


# Drafting


def draft_replay(
    ctx: OperationContext,
    scope: DeliveryFilter,
    *,
    timeout: str | None = None,
    **terms: Any,  # noqa: ANN401 - passed to the store's draft_replay
) -> Replay:
    """Count the deliveries that a replay would send."""
    is_failed = not scope.discarded and set(scope.state) <= {State.DLQ, State.RETRIED}
    if ctx.caller.is_customer and not (is_failed or scope.state == (State.DELIVERED,)):
        raise ForbiddenError(
            "Customers replay the states dlq and retried in bulk, unless discarded,"
            " or else the state delivered alone."
        )
    usual = SLOW_DRAFT_STATEMENT_TIMEOUT if "failed_since" in terms else DRAFT_STATEMENT_TIMEOUT
    scope = resolve_relative_times(ctx.conn, scope)
    with _draft_transaction(ctx, "replay.draft", timeout=timeout or usual) as (conn, actor):
        return replays.draft_replay(conn, scope=scope, actor=actor, **terms)


def draft_discard(
    ctx: OperationContext, scope: DeliveryFilter, *, reason: str | None = None
) -> Discard:
    """Count the dead letters that a discard would give up on."""
    scope = resolve_relative_times(ctx.conn, scope)
    with _draft_transaction(ctx, "discard.draft", timeout=DRAFT_STATEMENT_TIMEOUT) as (conn, actor):
        return discards.draft_discard(conn, scope=scope, reason=reason, actor=actor)


def draft_unsent_discard(
    ctx: OperationContext, scope: DeliveryFilter, *, reason: str | None = None
) -> Discard:
    """Count the unsent events of some types and a period, wherever they wait."""
    if ctx.caller.tenant is not None:
        raise ForbiddenError(WRONG_TENANT_MESSAGE)
    events = UnsentScope.from_filter(scope, read_database_time(ctx.conn))
    # Sources come first, so that a row that is relayed meanwhile is not missed.
    in_sources = count_unsent_rows(ctx, events)
    with _draft_transaction(ctx, "discard.draft", timeout=SLOW_DRAFT_STATEMENT_TIMEOUT) as (
        conn,
        actor,
    ):
        return discards.draft_unsent_discard(
            conn, scope=events, in_sources=in_sources, reason=reason, actor=actor
        )


def draft_backfill(
    ctx: OperationContext,
    subscription_id: UUID,
    since: datetime,
    until: datetime,
    *,
    timeout: str = SLOW_DRAFT_STATEMENT_TIMEOUT,
    **terms: Any,  # noqa: ANN401 - passed to the store's draft_backfill
) -> Replay:
    """Count the events that a subscription missed."""
    with _draft_transaction(ctx, "replay.draft", timeout=timeout) as (conn, actor):
        return backfills.draft_backfill(
            conn, subscription_id=subscription_id, since=since, until=until, actor=actor, **terms
        )


def draft_rest_of_replay(
    ctx: OperationContext, id_: UUID, *, without_delivered: bool = False
) -> Replay:
    """Draft what a stopped or unstarted replay has not reached. See ``replays.redraft_replay``."""
    _refuse_discarded_to_customer(ctx, id_)
    with _draft_transaction(ctx, "replay.draft", id_, timeout=SLOW_DRAFT_STATEMENT_TIMEOUT) as (
        conn,
        actor,
    ):
        return replays.redraft_replay(
            conn, replay_id=id_, without_delivered=without_delivered, actor=actor
        )


def _refuse_discarded_to_customer(ctx: OperationContext, replay_id: UUID) -> None:
    """A customer also sees the replays of an operator who is bound to their tenant."""
    if ctx.caller.is_customer and get_action(ctx, Replay, replay_id).is_of_discarded:
        raise ForbiddenError("Customers cannot replay discarded deliveries.")


@contextmanager
def _draft_transaction(
    ctx: OperationContext, action: str, target: UUID | None = None, *, timeout: str
) -> Iterator[tuple[Connection[Any], str]]:
    """Open an audited transaction. ``timeout`` does not prolong the wait for an idempotency key."""
    with ctx.audited_transaction(action, target), ctx.transaction(timeout=timeout) as conn:
        yield conn, ctx.caller.name


# Starting and stopping


def start_drafts[BulkActionT: BulkAction](
    ctx: OperationContext,
    kind: type[BulkActionT],
    terms_by_id: Mapping[UUID, Mapping[str, Any]],
    *,
    asked: Mapping[str, object],
    timeout: str | None = None,
    is_follow_up: bool = False,
) -> list[BulkActionT]:
    """Start all of these drafts or none, so that an ordered subscription gets them in one order.

    Each draft's terms go to the store's ``start_replay`` or ``start_action``. A refusal is audited
    with ``asked``. The tenant's replay limit does not stop a follow-up, whose request has passed it
    already.
    """
    start: Callable[..., Any] = partial(bulk.start_action, kind=kind)
    if kind is Replay:
        for id_ in terms_by_id:
            _refuse_discarded_to_customer(ctx, id_)
        start = replays.start_replay
    audited = ctx.audited_transaction(
        f"{kind.thing}.start",
        next(iter(terms_by_id)),
        request_params=asked,
        timeout=timeout,
        is_limited=not is_follow_up,
    )
    with audited as (conn, actor):
        return [start(conn, id_=id_, actor=actor, **terms) for id_, terms in terms_by_id.items()]


def start_own_draft[BulkActionT: BulkAction](
    ctx: OperationContext, draft: BulkActionT, *, is_follow_up: bool = False
) -> BulkActionT:
    """Start a draft as it is, for an operation that has just made it."""
    asked = {"reason": draft.reason}
    return start_drafts(ctx, type(draft), {draft.id: {}}, asked=asked, is_follow_up=is_follow_up)[0]


def change_action_state[BulkActionT: BulkAction](
    ctx: OperationContext,
    kind: type[BulkActionT],
    id_: UUID,
    verb: bulk.PauseResumeOrCancel,
    *,
    asked: Mapping[str, object] | None = None,
) -> BulkActionT:
    """Pause, resume or cancel a bulk action."""
    with ctx.audited_transaction(f"{kind.thing}.{verb}", id_, request_params=asked) as (
        conn,
        actor,
    ):
        return bulk.pause_resume_or_cancel(conn, kind, id_, verb, actor=actor)


def await_progress[BulkActionT: BulkAction](
    ctx: OperationContext, action: BulkActionT
) -> BulkActionT:
    """Wait briefly for the workers, and return the updated action."""
    threading.Event().wait(_POLL_SECONDS)
    return get_action(ctx, type(action), action.id)


def run_discard_batch(ctx: OperationContext, discard: Discard) -> Discard:
    """Run one batch of a discard, and return the updated discard."""
    with ctx.transaction() as conn:
        locked = bulk.lock_action(conn, Discard, discard.id)
        if locked.state == "RUNNING":
            discards.run_discard_batch(conn, locked)
    return get_action(ctx, Discard, discard.id)
