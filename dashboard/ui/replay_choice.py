"""The choice of what to replay. Each kind is counted by a draft of its own."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, cast

from flask import g, request, url_for

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import StatementTimeoutError
from fencepost.dashboard.runtime import is_portal_request
from fencepost.deliveries.filters import DeliveryFilter, parse_ids
from fencepost.deliveries.states import State
from fencepost.models import BulkAction, Replay
from fencepost.store.configuration.subscriptions import get_subscription
from fencepost.store.sending.bulk import MISSED_SINCE_FILTER_KEY

ANY_TIME: Final = datetime.fromtimestamp(0, UTC)
_KINDS: Final = ("dead", "retrying", "unsent", "discarded", "delivered")
_KIND_BY_STATE: Final = {"retried": "retrying", "delivered": "delivered"}
_UNCHOSEN_TIMEOUT: Final = "1 s"  # a kind that nobody has asked for must not delay the dialog


@dataclass(frozen=True, slots=True)
class DraftChoice[BulkActionT: BulkAction]:
    """A draft, and those that were made with it. Alone, it is always chosen."""

    main: BulkActionT
    by_kind: Mapping[str, BulkActionT]  # empty if there is nothing to choose
    kinds: Sequence[str]  # the ticked ones

    @property
    def others(self) -> list[BulkActionT]:
        """The drafts whose ids are not in the path."""
        return [each for each in self.by_kind.values() if each.id != self.main.id]

    @property
    def chosen(self) -> list[BulkActionT]:
        """The drafts to start, the first to expire first."""
        if not self.by_kind:
            return [self.main]
        ticked = (each for kind, each in self.by_kind.items() if kind in self.kinds)
        return sorted((each for each in ticked if each.eligible), key=lambda each: each.expires_at)

    @property
    def eligible(self) -> int:
        """How many deliveries the chosen drafts have counted."""
        return sum(each.eligible for each in self.chosen)

    @property
    def is_empty(self) -> bool:
        """Whether no draft has anything to do, chosen or not."""
        return not any(each.eligible for each in (self.main, *self.others))

    @property
    def is_of_endpoints(self) -> bool:
        """Whether it offers what endpoints lack, rather than some selected rows."""
        return bool(self.by_kind) and "id" not in self.main.filter

    @property
    def is_expired(self) -> bool:
        """Whether a draft can no longer be started."""
        return any(each.expires_at <= g.now for each in (self.main, *self.others))


def read_choice[BulkActionT: BulkAction](main: BulkActionT) -> DraftChoice[BulkActionT]:
    """Read the parameters ``with`` and ``choose``. Raises InvalidInputError or NotFoundError."""
    if not isinstance(main, Replay) or not {"with", "choose"} & set(request.values):
        return DraftChoice(main, {}, ())
    ids = parse_ids("with", request.values.getlist("with"))[: len(_KINDS)]
    others = [ops.bulk.get_action(ctx, type(main), id_) for id_ in ids]
    by_kind = {kind_of(each): each for each in (*others, main)}
    return DraftChoice(main, by_kind, _read_kinds())


def kind_of(replay: BulkAction) -> str:
    """Return which kind a draft of a choice counts."""
    if replay.is_of_discarded:
        return "discarded"
    if MISSED_SINCE_FILTER_KEY in replay.filter:
        return "unsent"
    return _KIND_BY_STATE.get(" ".join(replay.filter.get("state", ())), "dead")


def period_form_url(draft: BulkAction, choose: str | None = None) -> str:
    """Return the address of the form that counts a period, as narrow as the draft if it can be."""
    subs = draft.filter.get("sub", ())
    return url_for(
        "replays.new",
        sub=subs if len(subs) == 1 else None,
        tenant=None if is_portal_request() else draft.filter.get("tenant"),
        type=None if choose == "unsent" else draft.filter.get("type"),
        choose=choose,
    )


def _read_kinds() -> list[str]:
    return [kind for kind in _KINDS if kind in request.values.getlist("choose")]


def read_kinds_to_count() -> list[str]:
    """Return the kinds that a request asks to count, or else the dead letters."""
    return _read_kinds() or ["dead"]


def draft_choice_of_list(scope: DeliveryFilter) -> str:
    """Count each kind within a list's filter, and return the dialog's URL."""
    scope = scope.with_absolute_times(g.now)
    return _draft_kinds(
        scope,
        lambda state, timeout: ops.bulk.draft_replay(
            ctx, replace(scope, state=(state,)), timeout=timeout
        ),
    )


def draft_choice_of_selection(scope: DeliveryFilter) -> str:
    """Count the selected rows, and return the dialog's URL. Discarded ones need their own draft."""
    draft = partial(ops.bulk.draft_replay, ctx)
    discarded = replace(scope, discarded=True)
    count = 0
    if scope.discarded is None and not g.actor.is_customer:
        count = ops.dead_letters.count_matching_deliveries(ctx, discarded)
    if count in {0, len(scope.id)}:
        return url_for("replays.show", replay_id=draft(discarded if count else scope).id)
    choice: dict[str, Any] = {"with": draft(discarded).id, "choose": ["dead", "discarded"]}
    return url_for("replays.show", replay_id=draft(replace(scope, discarded=False)).id, **choice)


def draft_choice_of_period(scope: DeliveryFilter) -> str:
    """Count each kind that failed, or was missed, in a period. Return the dialog's URL."""
    return _draft_kinds(
        scope,
        lambda state, timeout: ops.bulk.draft_replay(
            ctx,
            replace(scope, since=None),
            failed_since=scope.since or ANY_TIME,
            failed_states=(state,),
            timeout=timeout,
        ),
    )


def _draft_kinds(scope: DeliveryFilter, draft: Callable[[State, str | None], Replay]) -> str:
    kinds = read_kinds_to_count()
    others = []

    def add(kind: str, make: Callable[[str], Replay]) -> None:
        if kind in kinds:
            others.append(make(ops.bulk.SLOW_DRAFT_STATEMENT_TIMEOUT))
        else:
            with suppress(StatementTimeoutError):
                others.append(make(_UNCHOSEN_TIMEOUT))

    # Retries come first, so that one that dies meanwhile is among the dead letters.
    add("retrying", partial(draft, State.RETRIED))
    dead = draft(State.DLQ, None)
    if _is_all_of_one_subscription(scope):
        add("unsent", partial(_draft_unsent, scope))
    is_quick_to_count = scope.since and _is_all_of_one_subscription(replace(scope, type=()))
    if is_quick_to_count or "delivered" in kinds:
        add("delivered", partial(_draft_delivered, scope))
    ticked = [kind for kind in kinds if kind != "delivered"]  # the person ticks that themselves
    ids = {"with": [each.id for each in others]}
    return url_for("replays.show", replay_id=dead.id, choose=ticked, **ids)  # type: ignore[arg-type]


def _is_all_of_one_subscription(scope: DeliveryFilter) -> bool:
    """Return whether a filter asks for nothing that a backfill would have to ignore."""
    others = scope.to_params().keys() - {"sub", "tenant", "from", "to", "state", "discarded"}
    if others or len(scope.sub) != 1:
        return False
    sub = get_subscription(ctx.conn, scope.sub[0], with_removed=True)
    return not sub.removed_at and (not scope.tenant or sub.tenant in scope.tenant)


def _draft_unsent(scope: DeliveryFilter, timeout: str) -> Replay:
    """Without a start, count from when the subscription was added."""
    sub = get_subscription(ctx.conn, scope.sub[0])
    until = min(cast("datetime", scope.until or g.now), g.now)
    since = min(cast("datetime", scope.since or sub.created_at), until)
    return ops.bulk.draft_backfill(ctx, sub.id, since, until, timeout=timeout)


def _draft_delivered(scope: DeliveryFilter, timeout: str) -> Replay:
    """Count what arrived in the period, as the figure "Delivered" does: no tests or notices."""
    delivered = replace(scope, state=(State.DELIVERED,), counted="delivered", discarded=None)
    return ops.bulk.draft_replay(ctx, delivered, timeout=timeout)
