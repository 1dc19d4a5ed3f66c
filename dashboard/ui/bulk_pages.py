"""View logic shared by bulk replays and discards: draft, confirm, start and cancel."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from flask import Response, request, url_for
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
    require_typed_count_if_large,
)
from fencepost.dashboard.ui.htmx import redirect_after_post, render_page_or_fragment
from fencepost.dashboard.ui.names import parse_path_id, subscription_names_by_id, tenant_name_and_id
from fencepost.dashboard.ui.replay_choice import (
    ANY_TIME,
    DraftChoice,
    kind_of,
    period_form_url,
    read_choice,
)
from fencepost.deliveries.filters import DeliveryFilter, parse_ids
from fencepost.deliveries.unsent import UnsentScope, is_of_unsent
from fencepost.errors import ConflictError, InvalidInputError, RateLimitedError
from fencepost.models import BulkAction, Replay
from fencepost.store.rows import read_database_time
from fencepost.store.sending import bulk, replays

_KEYS_OF_DELIVERED_KIND: Final = {"sub", "tenant", "type", "state", "from", "to", "counted"}


def find_bulk_action[BulkActionT: BulkAction](kind: type[BulkActionT], id_: str) -> BulkActionT:
    """Return the bulk action with the id from the URL, or raise NotFoundError."""
    return ops.bulk.get_action(ctx, kind, parse_path_id(id_, kind.thing))


def describe_covered_deliveries(action: BulkAction, *, has_kinds: bool = False) -> str:
    """Describe which deliveries a bulk action covers. A choice of kinds names no outcome."""
    if is_of_unsent(action):
        types, *times = UnsentScope.of(action)
        first, last = map(presentation.format_time_to_second, times)
        return f"Unsent events of type {' or '.join(types)}, published from {first} to {last}"
    missed = bulk.read_time_in_stored_filter(action.filter, bulk.MISSED_SINCE_FILTER_KEY)
    since = missed or bulk.read_time_in_stored_filter(action.filter, bulk.FAILED_SINCE_FILTER_KEY)
    if kind_of(action) == "delivered" and action.filter.keys() <= _KEYS_OF_DELIVERED_KIND:
        any_time = ANY_TIME if "counted" in action.filter else None
        since = bulk.read_time_in_stored_filter(action.filter, "from") or any_time
    if since or is_portal_request():
        recipients = ", ".join(
            subscription_names_by_id(
                parse_ids("sub", action.filter.get("sub", ())), with_tenants=True
            ).values()
        )
        if since is None:
            return f"Selected deliveries to {recipients}" if recipients else "Selected deliveries"
        if not recipients and not is_portal_request():
            recipients = ", ".join(
                f"tenant {tenant_name_and_id(each)}" for each in action.filter.get("tenant", ())
            )
        recipients = recipients or f"all {portal_or_dashboard_noun('subscriptions')}"
        first = presentation.format_time_to_minute(since)
        period = "at any time" if since == ANY_TIME else f"since {first}"
        if until := bulk.read_time_in_stored_filter(action.filter, "to"):
            last = presentation.format_time_to_minute(until)
            period = f"before {last}" if since == ANY_TIME else f"from {first} to {last}"
        if "type" in action.filter:
            period += f", of type {' or '.join(action.filter['type'])}"
        if has_kinds:
            return f"{period}, for {recipients}"
        outcome = {"unsent": "Not sent", "retrying": "Retrying, failed", "delivered": "Delivered"}
        return f"{outcome.get(kind_of(action), 'Failed')} {period}, for {recipients}"
    return describe_delivery_filter(DeliveryFilter.from_json(dict(action.filter)))


def redirect_to_draft(action: BulkAction) -> BaseResponse:
    """Redirect to a draft. htmx follows the redirect too, and gets the dialog fragment."""
    return BaseResponse(status=303, headers={"Location": _bulk_action_url(action)})


def render_draft_confirmation(
    choice: DraftChoice[Any],
    *,
    faults: Mapping[str, str] | None,
    status: int,
    **extra_context: object,
) -> Response:
    """Render a draft's confirmation form.

    ``extra_context`` must include ``effect`` (what happens to a delivery) and ``reasons`` (why some
    deliveries are skipped).
    """
    action = choice.main
    unsent = ops.bulk.read_unsent_counts(ctx, action)
    return render_page_or_fragment(
        "bulk/draft.html",
        status=status,
        bulk=action,
        choice=choice,
        unsent=unsent,
        preview=unsent and ops.bulk.preview_unsent_discard(ctx, action),
        total=choice.eligible + (unsent.events if unsent else 0),
        url=_bulk_action_url(action),
        is_redraft=replays.is_redraft(action),
        back=_back_link_url(action),
        period_form_url=partial(period_form_url, action),
        scope_in_words=describe_covered_deliveries(action, has_kinds=bool(choice.by_kind)),
        faults=faults,
        given=request.form or _initial_form_values(action),
        confirm_from=MIN_COUNT_FOR_TYPED_CONFIRM,
        **extra_context,
    )


def start_draft_from_form[BulkActionT: BulkAction](
    kind: type[BulkActionT],
    id_: str,
    render_form: Callable[..., Response],
    read_terms: Callable[[BulkActionT, int], Mapping[str, Any]] = lambda *_: {},
) -> BaseResponse:
    """Start the chosen drafts on the form's terms, or show the form again with ``render_form``.

    The scope always comes from the drafts, never from the form. ``read_terms`` takes a draft and
    the number that all chosen drafts have counted.
    """
    action = find_bulk_action(kind, id_)
    choice = read_choice(action)
    reason = request.form.get("reason")
    if is_portal_request():
        reason = "requested in the portal"
    elif kind is Replay and not ((reason or "").strip() or action.reason):
        reason = "requested in the dashboard"
    try:
        _start_chosen(choice, reason, read_terms)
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
    first, *more = choice.chosen
    return redirect_after_post(url_for("replays.index") if more else _bulk_action_url(first))


def _start_chosen[BulkActionT: BulkAction](
    choice: DraftChoice[BulkActionT],
    reason: str | None,
    read_terms: Callable[[BulkActionT, int], Mapping[str, Any]],
) -> None:
    """Check the confirmed number, and start the drafts."""
    confirmed = parse_typed_delivery_count(request.form.get("confirm", ""))
    total = sum(ops.bulk.count_to_confirm(ctx, each) for each in choice.chosen)
    if choice.by_kind and not total:
        raise InvalidInputError("confirm", "Choose what to replay.")
    if not (choice.by_kind and is_portal_request()):  # its form has no field to type in
        require_typed_count_if_large(total, confirmed)
    if choice.by_kind and confirmed != total:
        raise InvalidInputError("confirm", f"You have now chosen {total:,}. Confirm that number.")
    terms = {
        each.id: {
            "reason": reason,
            "confirm": each.eligible if confirmed == total else confirmed,
            **read_terms(each, total),
        }
        for each in choice.chosen
    }
    ops.bulk.start_drafts(
        ctx, type(choice.chosen[0]), terms, asked={"reason": reason}, timeout=SLOW_QUERY_TIMEOUT
    )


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
