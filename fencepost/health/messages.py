"""The wording of e-mails, and how new items are merged into an unsent e-mail."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, Literal, NotRequired, TypedDict
from uuid import UUID

from fencepost.deliveries.customer_wording import describe_attempt_outcome
from fencepost.deliveries.reasons import CUSTOMERS_DOUBT_BY_WHOSE
from fencepost.health.alerts import Alert, AlertKind
from fencepost.health.diagnosis import qualified_subscription_name
from fencepost.health.notices import EndpointNotice
from fencepost.models import MAX_ROWS_COUNTED
from fencepost.text import capitalize_first, format_count_with_noun, format_utc_minute

_RESUME_ADVICE: Final = "Its events wait until you resume it."
_RESEND_ADVICE: Final = "Open the endpoint's page to have what is missing sent again."
DEAD_LETTERS_NOTE: Final = f"We have given up on at least one event. {_RESEND_ADVICE}"
_STILL_TRYING: Final = "We are still trying to send what is missing."
_RENEW_CERTIFICATE_ADVICE: Final = "Edit the endpoint to replace it."
_TURN_ON_ADVICE: Final = "It gets no events until you turn it on."
_ADVICE_IF_MANAGED: Final = {
    _RESUME_ADVICE: "Its events wait until we resume it, because we manage it for you.",
    _TURN_ON_ADVICE: "It gets no events until we turn it on, because we manage it for you.",
    _RENEW_CERTIFICATE_ADVICE: "We manage this endpoint for you, so ask support to replace it.",
}
_NOTICE_WORDING: Final = {
    ("failing", "failing"): ("keeps failing", "It began at {since}. {cause}"),
    ("reminder", "failing"): (
        "will be paused",
        "It has failed since {since}. If it still does after {due}, we pause it. {cause}",
    ),
    ("paused", "failing"): ("was paused because it kept failing", f"{{cause}} {_RESUME_ADVICE}"),
    ("paused", "gone"): (
        "was paused",
        (
            "Your server answered 410, which asks us to stop. We have given up on that request."
            f" {_RESUME_ADVICE} {_RESEND_ADVICE}"
        ),
    ),
    ("paused", "manual"): (
        "was paused by our team",
        f"Contact support to learn why. {_RESUME_ADVICE}",
    ),
    ("paused", "off"): ("was turned off", _TURN_ON_ADVICE),
    ("resumed", "manual"): ("was resumed", "The pause no longer holds its events."),
    ("recovered", "complete"): ("works again", "No event was lost. {rest}"),
    ("recovered", "incomplete"): ("works again, but {lack}", "It began to fail at {since}. {rest}"),
    ("certificate_expiring", "expiring"): (
        "has a client certificate that expires soon",
        f"It is valid until {{due}}. {_RENEW_CERTIFICATE_ADVICE}",
    ),
    ("certificate_expiring", "expired"): (
        "has a client certificate that has expired",
        f"It was valid until {{due}}. {_RENEW_CERTIFICATE_ADVICE}",
    ),
}
_GOOD_NEWS_NOTICES: Final = {("resumed", "manual"), ("recovered", "complete")}


class MailItem(TypedDict):
    """One item in an e-mail. It never contains a payload, response, secret or URL path.

    Attributes:
        topic: a later item on the same topic replaces it.
        is_first: no earlier item on this topic has been sent.
        kind: the kind of its notice, or ``alert``.
    """

    title: str
    about: str
    text: str
    is_good: bool
    topic: NotRequired[str]
    is_first: NotRequired[bool]
    kind: NotRequired[str]
    incident_id: NotRequired[str]


@dataclass(frozen=True, slots=True)
class MailSendingStatus:
    """The sending status of an e-mail. For tenants, ``last_error`` is empty."""

    id: UUID
    tenant: str | None
    recipient: str
    items: Sequence[MailItem]
    attempts: int
    created_at: datetime
    next_attempt_at: datetime | None
    sent_at: datetime | None
    last_error: str | None

    @property
    def state(self) -> Literal["sent", "failed", "retrying", "waiting"]:
        """Whether the e-mail was sent, has failed for good, or is still to be sent."""
        if self.sent_at:
            return "sent"
        if self.next_attempt_at is None:
            return "failed"
        return "waiting" if self.last_error is None else "retrying"


NOT_SENT_YET_MESSAGE: Final = (
    "no worker has sent it yet; check that one is running, with FENCEPOST_SMTP_URL set"
)
NOT_CONFIRMED_YET_MESSAGE: Final = (
    "a worker has taken it, and has no answer from the mail server yet"
)
OWN_FAILURE_PREFIX: Final = "for this message, "
"""Begins an error that says nothing about the recipient's other messages, so they do not wait."""
TEST_MAIL_ITEM: Final[MailItem] = {
    "title": "This is a test message",
    "about": "",
    "text": "The mail server takes the workers' messages. You need not do anything.",
    "is_good": True,
}


def mail_topic_for_notice(subscription_id: UUID, kind: str) -> str:
    """Return a notice's topic. A recovery or resume shares the topic of the problem it ends."""
    topics = {"reminder": "failing", "recovered": "failing", "resumed": "paused"}
    return f"{subscription_id} {topics.get(kind, kind)}"


def notice_to_mail_item(
    notice: EndpointNotice, cause: str = "", *, for_operator: bool = False
) -> MailItem:
    """Return the e-mail item for a notice. ``cause`` describes the last failure in sentences."""
    if notice.dead_letters:
        return _dead_letters_to_mail_item(notice)
    title_template, text = _NOTICE_WORDING[notice.kind, notice.reason]
    if notice.is_managed and not for_operator:
        for usual, advice in _ADVICE_IF_MANAGED.items():
            text = text.replace(usual, advice)
    values = {
        "since": format_utc_minute(notice.since),
        "due": format_utc_minute(notice.due_at or notice.since),
        "cause": cause,
        **_describe_account(notice),
    }
    endpoint_label = f"Your webhook endpoint {notice.name}"
    if for_operator:
        endpoint_label = qualified_subscription_name(notice.tenant, notice.name)
    item: MailItem = {
        "title": f"{endpoint_label} {title_template.format(**values)}",
        "about": notice.origin,
        "text": text.format(**values).strip(),
        "is_good": (notice.kind, notice.reason) in _GOOD_NEWS_NOTICES,
        "topic": mail_topic_for_notice(notice.subscription_id, notice.kind),
        "is_first": notice.kind in {"failing", "paused"},
        "kind": notice.kind,
    }
    return _set_item_incident_id(item, notice.incident_id)


def _dead_letters_to_mail_item(notice: EndpointNotice) -> MailItem:
    """The item has no topic, since a later one is about other events and must not replace it.

    It suggests no fix: the failure may be over, and then we no longer know whose it was.
    """
    events = format_count_with_noun(notice.dead_letters, "event")
    if notice.dead_letters >= MAX_ROWS_COUNTED:
        events = f"at least {events}"
    cause = f"{describe_attempt_outcome(notice.status, notice.error)}."
    if notice.whose in CUSTOMERS_DOUBT_BY_WHOSE and not notice.status:
        cause += f" {CUSTOMERS_DOUBT_BY_WHOSE[notice.whose]}"
    return {
        "title": f"Your webhook endpoint {notice.name} has missed {events}",
        "about": notice.origin,
        "text": f"We first gave up on an event at {format_utc_minute(notice.since)}. {cause}"
        f" This count leaves out what we have told you of before. {_RESEND_ADVICE}",
        "is_good": False,
        "kind": notice.kind,
    }


def _describe_account(notice: EndpointNotice) -> dict[str, str]:
    account = notice.account
    given_up = account.given_up_in_words(for_customer=True)
    sentences = [f"{capitalize_first(given_up)}."] if given_up else []
    lack = "not all events arrived" if given_up else "we could not check all of its events"
    if account.has_missing or account.later:
        missing = account.in_words(account.missing + account.later, has_filter=notice.has_filter)
        lack = f"has missed {missing}"
        is_on_its_way = account.waiting and account.waiting == account.missing
        if account.on_hold < account.missing + account.later or not account.on_hold:
            sentences.append(_STILL_TRYING if is_on_its_way else _RESEND_ADVICE)
        if account.on_hold:
            sentences.append(f"On our side, {account.on_hold_in_words}.")
    if apart := account.apart_in_words("event"):
        sentences.append(f"Apart from this outage, it still lacks {apart}.")
        if account.with_apart.dead and _RESEND_ADVICE not in sentences:
            sentences.append(_RESEND_ADVICE)
    if notice.stopped_as:
        sentences.append(f"It is {notice.stopped_as} now, so nothing is sent to it.")
    return {"lack": lack, "rest": " ".join(sentences)}


def alert_to_mail_item(alert: Alert) -> MailItem:
    """Return the e-mail item for an alert that has opened or closed."""
    item: MailItem = {
        "title": alert.summary,
        "about": str(alert.kind),
        "text": f"It began at {format_utc_minute(alert.since)}.",
        "is_good": alert.closed_at is not None and alert.kind != AlertKind.SUBSCRIPTION_OFF,
        "topic": f"{alert.subscription_id or alert.id} {alert.kind}",
        "kind": "alert",
    }
    return _set_item_incident_id(item, alert.incident_id)


def _set_item_incident_id(item: MailItem, incident_id: UUID | None) -> MailItem:
    if incident_id:
        item["incident_id"] = str(incident_id)
    return item


def merge_mail_items(waiting: Sequence[MailItem], new_items: Sequence[MailItem]) -> list[MailItem]:
    """Merge new items into an unsent e-mail, dropping problems that ended before being reported."""
    items = {item.get("topic", index): item for index, item in enumerate(waiting)}
    for index, item in enumerate(new_items, len(waiting)):
        topic = item.get("topic", index)
        earlier = items.pop(topic, None)
        if earlier is None:
            items[topic] = item
        elif not (item["is_good"] and earlier.get("is_first")):
            items[topic] = item | {"is_first": earlier.get("is_first", False)}
    return list(items.values())


def without_outdated(items: Sequence[MailItem], later: Sequence[MailItem]) -> list[MailItem]:
    """Return the items on whose topics a later message says nothing."""
    topics = {item["topic"] for item in later if "topic" in item}
    return [item for item in items if item.get("topic") not in topics]


def urgency(item: MailItem) -> tuple[bool, bool]:
    """Rank problems above good news, and alerts about one endpoint's incident below the others."""
    is_about_incident = item.get("kind") == "alert" and "incident_id" in item
    return not item["is_good"], not is_about_incident


def most_urgent(items: Sequence[MailItem], limit: int) -> list[MailItem]:
    """Keep the most urgent items, in their order. Among equals, the newest stay."""
    ranked = sorted(range(len(items)), key=lambda index: urgency(items[index]))
    return [items[index] for index in sorted(ranked[-limit:])]
