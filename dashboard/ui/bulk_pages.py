"""View logic shared by bulk replays and discards: draft, confirm, start and cancel."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from flask import Response, g, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import SLOW_QUERY_TIMEOUT, current_request_connection
from fencepost.dashboard.runtime import is_portal_request, portal_or_dashboard_noun
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.filters import (
    MIN_COUNT_FOR_TYPED_CONFIRM,
    describe_delivery_filter,
    parse_typed_delivery_count,
    read_bulk_action_scope,
    require_typed_count_if_large,
)
from fencepost.dashboard.ui.htmx import redirect_after_post, render_page_or_fragment
from fencepost.dashboard.ui.names import parse_path_id, subscription_names_by_id
from fencepost.deliveries.filters import DeliveryFilter, parse_ids
from fencepost.deliveries.unsent import UnsentScope, is_of_unsent
from fencepost.errors import ConflictError, InvalidInputError, RateLimitedError
from fencepost.models import BulkAction
from fencepost.store.rows import read_database_time
from fencepost.store.sending import bulk, replays

BulkActionT = TypeVar("BulkActionT", bound=BulkAction)


def find_bulk_action(kind: type[BulkActionT], id_: str) -> BulkActionT:
    """Return the bulk action with the id from the URL, or raise NotFoundError."""
    return ops.bulk.get_merged_action(ctx, kind, parse_path_id(id_, kind.thing))


def describe_covered_deliveries(action: BulkAction) -> str:
    """Describe which deliveries a bulk action covers."""
    if is_of_unsent(action):
        types, *times = UnsentScope.of(action)
        first, last = map(presentation.format_time_to_second, times)
        return f"Unsent events of type {' or '.join(types)}, published from {first} to {last}"
    missed = bulk.read_time_in_stored_filter(action.filter, bulk.MISSED_SINCE_FILTER_KEY)
    since = missed or bulk.read_time_in_stored_filter(action.filter, bulk.FAILED_SINCE_FILTER_KEY)
    if since or is_portal_request():
        recipients = ", ".join(
            subscription_names_by_id(
                parse_ids("sub", action.filter.get("sub", ())), with_tenants=True
            ).values()
        )
        if since is None:
            return f"Selected deliveries to {recipients}" if recipients else "Selected deliveries"
        if not recipients and not is_portal_request():
            recipients = ", ".join(f"tenant {each}" for each in action.filter.get("tenant", ()))
        recipients = recipients or f"all {portal_or_dashboard_noun('subscriptions')}"
        period = f"since {presentation.format_time_to_minute(since)}"
        if until := bulk.read_time_in_stored_filter(action.filter, "to"):
            first, last = map(presentation.format_time_to_minute, (since, until))
            period = f"from {first} to {last}"
        outcome = "Missed" if missed else "Failed"
        return f"{outcome} {period}, for {recipients}"
    return describe_delivery_filter(DeliveryFilter.from_json(dict(action.filter)))


def create_draft_from_form(create_draft: Callable[..., BulkAction]) -> BaseResponse:
    """Create a draft from the submitted form and redirect to its confirmation page."""
    return redirect_to_draft(
        create_draft(ctx, read_bulk_action_scope(request.form), may_leave_out=True)
    )


def redirect_to_draft(action: BulkAction) -> BaseResponse:
    """Redirect to a draft. htmx follows the redirect too, and gets the dialog fragment."""
    return BaseResponse(status=303, headers={"Location": _bulk_action_url(action)})


def render_draft_confirmation(
    action: BulkAction, *, faults: Mapping[str, str] | None, status: int, **extra_context: object
) -> Response:
    """Render a draft's confirmation form.

    ``extra_context`` must include ``effect`` (what happens to a delivery) and ``reasons`` (why some
    deliveries are skipped).
    """
    return render_page_or_fragment(
        "bulk/draft.html",
        status=status,
        bulk=action,
        unsent=ops.bulk.read_unsent_counts(ctx, action),
        url=_bulk_action_url(action),
        is_backfill=bulk.MISSED_SINCE_FILTER_KEY in action.filter,
        is_redraft=replays.is_redraft(action),
        back=_back_link_url(action),
        scope_in_words=describe_covered_deliveries(action),
        is_expired=action.expires_at <= g.now,
        faults=faults,
        given=request.form or _initial_form_values(action),
        confirm_from=MIN_COUNT_FOR_TYPED_CONFIRM,
        **extra_context,
    )


def start_draft_from_form(
    kind: type[BulkActionT],
    id_: str,
    render_form: Callable[..., Response],
    read_terms: Callable[[BulkActionT], Mapping[str, Any]] = lambda _: {},
) -> BaseResponse:
    """Start a draft on the form's terms, or on an error show it again with ``render_form``.

    The scope always comes from the draft, never from the form.
    """
    typed_count = parse_typed_delivery_count(request.form.get("confirm", ""))
    action = find_bulk_action(kind, id_)
    reason = request.form.get("reason")
    if is_portal_request():
        reason = "requested in the portal"
    try:
        total = ops.bulk.count_to_confirm(ctx, action)
        require_typed_count_if_large(total, typed_count)
        ops.bulk.start_drafted_action(
            ctx,
            kind,
            action.id,
            asked={"reason": reason},
            timeout=SLOW_QUERY_TIMEOUT,
            reason=reason,
            confirm=action.eligible if typed_count == total else typed_count,
            **read_terms(action),
        )
    except InvalidInputError as error:
        return render_form(action, faults={error.field: str(error)}, status=422)
    except RateLimitedError as error:
        response = render_form(action, faults={"limit": str(error)}, status=429)
        response.headers["Retry-After"] = str(error.retry_after)
        return response
    except ConflictError:
        action = find_bulk_action(kind, id_)
        has_work = action.eligible or is_of_unsent(action)
        if action.state != "DRAFT" or (
            has_work and action.expires_at > read_database_time(current_request_connection())
        ):
            raise
        return render_form(action, status=409)  # the draft has expired, or no delivery is eligible
    return redirect_after_post(_bulk_action_url(action))


def render_cancel_confirmation(kind: type[BulkAction], id_: str) -> Response:
    """Ask for confirmation before cancelling a bulk action."""
    action = find_bulk_action(kind, id_)
    return render_page_or_fragment(
        "bulk/cancel.html",
        bulk=action,
        unsent=ops.bulk.read_unsent_counts(ctx, action),
        url=_bulk_action_url(action),
    )


def pause_resume_or_cancel(
    kind: type[BulkAction], id_: str, verb: bulk.PauseResumeOrCancel
) -> BaseResponse:
    """Pause, resume or cancel a bulk action."""
    action = ops.bulk.change_action_state(ctx, kind, parse_path_id(id_, kind.thing), verb)
    # Go back after cancelling a draft: it never started, so it has no progress to show.
    if action.started_at is None:
        return redirect_after_post(_back_link_url(action))
    return redirect_after_post(_bulk_action_url(action))


def _initial_form_values(action: BulkAction) -> Mapping[str, object]:
    """Return the values that a draft's form starts with."""
    rate = action.kind_specific_options.get("rate_per_second")
    return {
        "reason": action.reason or "",
        "order": action.kind_specific_options.get("order"),
        "rate": "" if rate is None else str(rate).removesuffix(".0"),
    }


def _back_link_url(action: BulkAction) -> str:
    if is_of_unsent(action):
        return url_for("holds.index")
    if bulk.MISSED_SINCE_FILTER_KEY in action.filter:
        return url_for("subscriptions.show", subscription_id=action.filter["sub"][0])
    endpoint = "replays.index" if is_portal_request() else "dlq.index"
    return url_for(endpoint)


def _bulk_action_url(action: BulkAction) -> str:
    values: dict[str, Any] = {f"{action.thing}_id": action.id}
    return url_for(f"{action.thing}s.show", **values)
