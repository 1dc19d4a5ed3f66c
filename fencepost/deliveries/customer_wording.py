"""Describes a delivery in words for customers. The module ``explanation`` does so for operators."""

from collections.abc import Mapping
from datetime import datetime
from http import HTTPStatus
from typing import Final

from fencepost.deliveries.explanation import (
    Explanation,
    SendingConditions,
    possibly_duplicated_attempts,
)
from fencepost.deliveries.reasons import (
    CUSTOMERS_DOUBT_BY_WHOSE,
    FIXABLE_RELEASE_CODES,
    Whose,
    reason_for_code,
)
from fencepost.deliveries.states import UNDER_LEASE, Fact, State
from fencepost.deliveries.timeline import Timeline
from fencepost.models import Delivery, ErrorClass, TrailRow
from fencepost.text import escape_to_one_line, format_duration, format_timestamp

_HINTS_BY_HTTP_STATUS: Final[Mapping[int | None, str]] = {
    **dict.fromkeys(
        (400, 401),
        "Check that it verifies the raw body with the current secret, and asks for no login.",
    ),
    403: (
        "A firewall, CDN or bot protection in front of your server may have blocked it. If the"
        " request is in your application's log, that says why it was refused."
    ),
    404: "Check the path in the endpoint's URL.",
    405: "The URL must accept the request's method, which is POST unless you chose another.",
    410: "That status asks us to stop sending to this endpoint.",
    413: "Raise its limit on the size of requests.",
    415: "It must accept the request's Content-Type.",
    429: "Raise its rate limit for this URL.",
    **dict.fromkeys((502, 503, 504), "Check that your application is running and not overloaded."),
}
PORT_WITHOUT_TLS_MESSAGE: Final = "the server does not speak TLS on this port"
TLS_VERSION_TOO_OLD_MESSAGE: Final = "the server offers neither TLS 1.2 nor 1.3"
NO_SHARED_CIPHER_MESSAGE: Final = "none of our ciphers"
REQUEST_PARTLY_READ_MESSAGE: Final = "but had not read the whole request"
CLIENT_CERT_REJECTED_MESSAGE: Final = "the server may have rejected the client certificate"
_HINTS_BY_RECEIVERS_MESSAGE: Final = {
    CLIENT_CERT_REJECTED_MESSAGE: (
        "Check that it accepts the endpoint's client certificate, and look for a crash in its log."
    ),
    "its head is too long": "Answer with shorter headers.",
    "it has more than": "Answer with fewer headers.",
    REQUEST_PARTLY_READ_MESSAGE: "Read the request's body to its end, also if you answer first.",
    TLS_VERSION_TOO_OLD_MESSAGE: "Turn on TLS 1.2 or 1.3.",
    NO_SHARED_CIPHER_MESSAGE: "Check that it serves this name, with TLS 1.3 or with ECDHE ciphers"
    " in TLS 1.2.",
    PORT_WITHOUT_TLS_MESSAGE: (
        "That port answers in plain HTTP. Put your server's HTTPS port into the URL."
    ),
    "certificate has expired": "Its certificate has expired. Renew it.",
    "Hostname mismatch": "Its certificate is for another name than the one in the URL.",
}
"""Advice for a failure that only the receiver can cause, by a substring of its error message."""
_HINTS_BY_ERROR_MESSAGE: Final = {
    **_HINTS_BY_RECEIVERS_MESSAGE,
    "self signed": (
        "Its certificate is self-signed. Get one from a public authority, or edit the endpoint and"
        " add it as the certificate authority."
    ),
    "unable to get local issuer": (
        "Its certificate's issuer is unknown. Send the intermediate certificates too or, for a"
        " private authority, edit the endpoint and add that."
    ),
}
"""The same, with what a proxy of ours or our missing authorities can cause too."""
_TEXT_BY_TRAIL_STATE: Final[Mapping[str, str]] = {
    Fact.WITHDRAWN: "The replay was stopped",
    State.DELIVERED: "It stays delivered",
    State.RECEIVED: "The event was created",
    State.ENCRYPTED: "It was queued for your endpoint",
    State.LEASED: "We prepared the request",
    State.DLQ: "We stopped trying",
    Fact.LEASE_EXPIRED: reason_for_code(ErrorClass.LEASE_EXPIRED).customer_text,
}
TEXT_AND_FIX_BY_RELEASE_REASON: Final[Mapping[object, tuple[str, str]]] = {
    each.code: (each.customer_text, each.customer_advice)
    for each in map(reason_for_code, FIXABLE_RELEASE_CODES)
}
FILTERED_OUT_TEXT: Final = "The endpoint's filter left this event out"
FILTER_OR_TRANSFORM_ERRORS: Final = frozenset(
    {ErrorClass.FILTER_FAILED, ErrorClass.TRANSFORM_FAILED}
)
_MASKED_OPERATOR_NAME: Final = (
    "an operator"  # what customers are shown instead of an operator's name
)


def describe_attempt_outcome(status: int | None, error: str | None) -> str:
    """Describe an attempt's outcome without a full stop, or return "" if it has none."""
    if status:
        if error == ErrorClass.BAD_RESPONSE:
            return f"Your server answered {status}, but that answer does not count as a success"
        return f"Your server answered {status}"
    return reason_for_code(error).customer_text if error else ""


def suggest_fix_for_failure(
    status: int | None,
    error: str | None,
    error_message: str | None = None,
    location: str | None = None,
    *,
    whose: Whose = Whose.THEIRS,
) -> str:
    """Suggest a fix for a failure, given its message and a redirect's target. May be empty.

    Our doubt about ``whose`` it is follows. If others fail too, it replaces general advice.
    """
    if error == ErrorClass.REDIRECT and location:
        return f"It redirects to {location}, and we follow no redirects. Use the final URL."
    has_useful_message = error in {
        ErrorClass.TLS,
        ErrorClass.TIMEOUT,
        ErrorClass.RESET,
        ErrorClass.BAD_RESPONSE,
    }
    message = (error_message or "").replace("self-", "self ") if has_useful_message else ""
    hint = next((each for part, each in _HINTS_BY_ERROR_MESSAGE.items() if part in message), "")
    if not hint and (status or whose in {Whose.THEIRS, Whose.UNKNOWN}):
        hint = _suggest_general_fix(status, error)
    return hint if status else f"{hint} {CUSTOMERS_DOUBT_BY_WHOSE.get(whose, '')}".strip()


def _suggest_general_fix(status: int | None, error: str | None) -> str:
    if status and error == ErrorClass.BAD_RESPONSE:
        return "Compare its status and body with what the endpoint counts as success."
    if not error:
        return ""
    return _HINTS_BY_HTTP_STATUS.get(status) or reason_for_code(error).customer_advice


def is_only_the_receivers(error_message: str | None) -> bool:
    """Return whether a failure's message shows a cause that can only be the receiver's."""
    return any(part in (error_message or "") for part in _HINTS_BY_RECEIVERS_MESSAGE)


def unmet_filter_condition(row: TrailRow) -> str | None:
    """Return the condition that was false, if this row says that a filter left the event out."""
    condition = (row.detail or {}).get("condition")
    return str(condition) if row.state == Fact.DISCARDED and condition else None


def status_and_error_of(row: TrailRow) -> tuple[int | None, str | None]:
    """Return the status and error class of a row that ended an attempt."""
    error = str((row.detail or {}).get("class", ErrorClass.LOCAL_ERROR))
    if row.state == State.DELIVERED:
        return row.http_status_code, None
    return row.http_status_code, error


def _describe_trail_row_outcome(row: TrailRow) -> str:
    status, error = status_and_error_of(row)
    if error == ErrorClass.TIMEOUT and REQUEST_PARTLY_READ_MESSAGE in (row.error_message or ""):
        return "Your server answered, but did not read the whole request in time"
    outcome = describe_attempt_outcome(status, error)
    if row.did_receiver_close_early:
        return f"{outcome}, and hung up without reading the whole request"
    is_custom_success = not error and (status or 0) >= HTTPStatus.MULTIPLE_CHOICES
    if is_custom_success:
        return f"{outcome}, which counts as a success for this endpoint"
    return outcome


def describe_trail_row(row: TrailRow) -> str:
    """Describe a trail row in a single line."""
    detail = row.detail or {}
    match row.state:
        case State.RECEIVED if published := detail.get("published_at"):
            at = format_timestamp(datetime.fromisoformat(str(published)))
            text = f"Your endpoint had missed this event of {at}"
        case State.ATTEMPTED:
            text = f"We tried to send it to {detail.get('url', 'your server')}"
        case State.DELIVERED | Fact.FAILED if not row.is_restored:
            text = _describe_trail_row_outcome(row)
        case State.RETRIED if isinstance(delay := detail.get("delay_ms"), int | float) and delay:
            was_asked = detail.get("reason") in {"retry_after", "endpoint_back"}
            retry_after_note = ", as your server asked" if was_asked else ""
            text = f"Next attempt after {format_duration(delay)}{retry_after_note}"
        case State.RETRIED:
            text = "It was queued again"
        case Fact.RELEASED:
            text = reason_for_code(str(detail.get("reason"))).customer_text
        case Fact.DISCARDED if condition := unmet_filter_condition(row):
            text = f"{FILTERED_OUT_TEXT}: {condition} is false"
        case State.DLQ if detail.get("reason") == "filtered":
            text = "Nothing was sent"
        case Fact.REPLAYED | Fact.DISCARDED:
            text = _describe_replay_or_discard(row)
        case _:
            text = _TEXT_BY_TRAIL_STATE[row.state]
    return escape_to_one_line(text)


def _describe_replay_or_discard(row: TrailRow) -> str:
    if row.is_brought_forward:
        return "Your server seemed to be back, so we brought the retry forward"
    who = "We" if (row.detail or {}).get("operator") == _MASKED_OPERATOR_NAME else "You"
    verb = "replayed" if row.state == Fact.REPLAYED else "cancelled"
    return f"{who} {verb} it"


def describe_trail_row_with_error(row: TrailRow) -> str:
    """Describe a trail row, and append its error message unless that would repeat the text."""
    if not row.error_message or REQUEST_PARTLY_READ_MESSAGE in row.error_message:
        return describe_trail_row(row)
    return f"{describe_trail_row(row)} ({row.error_message})"


def explain_delivery_to_customer(
    delivery: Delivery, timeline: Timeline, context: SendingConditions
) -> Explanation:
    """Explain a delivery's state and next step to a customer, with advice as its ``causes``."""
    outcome_rows = (row for row in reversed(timeline.rows) if row.state in {*Fact, State.DELIVERED})
    last = next(outcome_rows, None)
    result = delivery.last_status, delivery.last_error
    if delivery.current_state in UNDER_LEASE:
        state = "It is being sent"
        advice = ""
    elif last is None or timeline.rows[-1].seq < delivery.seq:
        # The trail has no outcome yet, or this page of the timeline lacks the newest rows.
        state = describe_attempt_outcome(*result) or "It has not been sent yet"
        advice = suggest_fix_for_failure(*result)
    else:
        state, advice = _outcome_text_and_advice(last)
    hints = [advice] if advice else []
    if last and last.did_receiver_close_early:
        hints.append("It may lack a part of the payload. Read the body first.")
    if possibly_duplicated_attempts(timeline):
        hints.append("It may have arrived more than once. Ignore a webhook-id that you have seen.")
    return Explanation(f"{state}.", *_describe_next_step(delivery, context), tuple(hints))


def _outcome_text_and_advice(last: TrailRow) -> tuple[str, str]:
    """Return what a delivery's last outcome was, and what the customer can do about it."""
    status, error = status_and_error_of(last)
    advice = ""
    if last.state in {Fact.FAILED, Fact.LEASE_EXPIRED}:
        advice = suggest_fix_for_failure(status, error, last.error_message)
    elif last.state == Fact.RELEASED:
        _, advice = TEXT_AND_FIX_BY_RELEASE_REASON.get((last.detail or {}).get("reason"), ("", ""))
    state = describe_trail_row(last)
    # ``error_message`` is safe to quote: customers read the trail through an SQL view that shows
    # only messages about their own endpoint.
    quotable_errors = {*FILTER_OR_TRANSFORM_ERRORS, ErrorClass.TOKEN_UNAVAILABLE}
    if last.error_message and (last.state == Fact.RELEASED or error in quotable_errors):
        state = f"{state}: {escape_to_one_line(last.error_message)}"
    if error == ErrorClass.TOKEN_UNAVAILABLE:
        state = f"Nothing was sent. {state}"
    return state, advice


def _describe_next_step(
    delivery: Delivery, context: SendingConditions
) -> tuple[str, datetime | None]:
    state = delivery.current_state
    due = delivery.next_attempt_at
    cases = (
        (state in UNDER_LEASE, "We are waiting for your server's response."),
        (
            context.is_subscription_removed,
            "It cannot be sent again, because the endpoint was removed.",
        ),
        (context.is_erased, "It cannot be sent again, because its payload was erased."),
        (state is State.DELIVERED, f"It was delivered on attempt {delivery.attempt_count}."),
        (delivery.dead_reason == "filtered", "It is not sent, and this is not a failure."),
        (delivery.is_discarded, "It will not be sent again."),
        (state is State.DLQ, "We will not try again unless you replay it."),
        (context.tenant_paused_reason, "We have paused your deliveries. It waits until we resume."),
        (context.is_on_hold, "We have put it on hold, which uses none of its attempts."),
        (
            context.is_sending_paused and context.subscription.managed,
            "The endpoint is paused. It is sent when we resume the endpoint.",
        ),
        (
            context.is_sending_paused,
            "The endpoint is paused. It is sent when you resume the endpoint.",
        ),
    )
    for applies, text in cases:
        if applies:
            return text, None
    if delivery.last_request_at:
        return (
            "It waits for your server, which is down, and follows by itself once that is back."
            f" Otherwise we try a last time at {format_timestamp(delivery.last_request_at)}."
        ), None
    if due is not None and due > context.now:
        return f"Next attempt at {format_timestamp(due)}.", due
    if not context.workers:
        return "It is delayed by a problem on our side, and will be sent once that is fixed.", None
    return _describe_queued_delivery(context), None


def _describe_queued_delivery(context: SendingConditions) -> str:
    if context.awaited_replay is not None:
        return "It waits for a replay of earlier events, because the endpoint gets them in order."
    if context.behind is not None:
        return "It waits for an earlier delivery, because the endpoint gets them in order."
    if slowdown := context.slowdown:
        return (
            f"It is queued. {describe_attempt_outcome(slowdown.status, slowdown.error)}, so we have"
            " sent fewer "
            f"requests at a time since {format_timestamp(slowdown.since)}."
            f"{context.backlog}"
        )
    return "It is queued, and will be sent as soon as possible."
