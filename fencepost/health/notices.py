"""Notices: what customers are told about their own endpoints."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import UUID

from fencepost.deliveries.reasons import Whose
from fencepost.health.account import Account
from fencepost.models import CERTIFICATE_WARNING_PERIOD
from fencepost.subscriptions.conventions import InstallationConventions

MAX_RECIPIENT_ENDPOINTS: Final = 20
"""The limit on a notice's recipients. Without it, n failing endpoints would cause n * n events."""
NOTICE_DAYS_BEFORE_CERT_EXPIRY: Final = (CERTIFICATE_WARNING_PERIOD.days, 7, 0)
"""How many days before a client certificate expires each notice about it is sent."""
MAIL_DEAD_LETTERS_AFTER: Final = timedelta(minutes=30)
"""Long enough for a replay, or for the next failure to open an incident that tells instead."""
MAIL_DEAD_LETTERS_EVERY: Final = timedelta(days=1)

NOTICES_SENT_AS_EVENTS: Final = {
    ("certificate_expiring", "expiring"): "has a client certificate that expires soon",
    ("certificate_expiring", "expired"): "has a client certificate that has expired",
    ("failing", "failing"): "keeps failing",
    ("paused", "failing"): "was paused because it kept failing",
    ("paused", "gone"): "was paused because it answered 410 Gone",
    ("paused", "manual"): "was paused by our team",
    ("paused", "off"): "was turned off",
}
"""The summary of each notice that is also published as an event. Other notices are only mailed."""


@dataclass(frozen=True, slots=True)
class EndpointNotice:
    """A notification about an endpoint.

    Attributes:
        kind: one in ``NOTICES_SENT_AS_EVENTS``, or ``reminder``, ``recovered``, ``resumed`` or
            ``dead_letters``.
        url: the endpoint's URL, masked.
        recipients: the tenant's other endpoints that have chosen it.
        due_at: when a certificate expires, or from when a failure pauses the endpoint.
        account: what has become of a recovered incident's events.
        stopped_as: ``paused`` or ``off``, if a recovered endpoint has been stopped since.
        dead_letters: how many it reports. The last that was counted has ``status`` and ``error``.
    """

    id: UUID
    kind: str
    reason: str
    since: datetime
    tenant: str | None
    subscription_id: UUID
    name: str
    url: str
    origin: str = ""
    is_managed: bool = False
    incident_id: UUID | None = None
    recipients: Sequence[UUID] = ()
    subject: str | None = None  # the subject name of the expiring client certificate
    due_at: datetime | None = None
    account: Account = field(default_factory=Account)
    has_filter: bool = False
    stopped_as: str | None = None
    dead_letters: int = 0
    status: int | None = None
    error: str | None = None
    whose: Whose = Whose.THEIRS

    @property
    def is_published_as_event(self) -> bool:
        """Whether to publish the notice as an event. Operators' endpoints get alerts instead."""
        is_known = (self.kind, self.reason) in NOTICES_SENT_AS_EVENTS
        return is_known and (self.tenant is not None or self.is_about_certificate)

    @property
    def is_about_certificate(self) -> bool:
        """Whether the notice is about an expiring client certificate."""
        return self.kind == "certificate_expiring"

    @property
    def event_type(self) -> str:
        """The type of the events published for this notice."""
        return f"fencepost.endpoint.{self.kind}"

    @property
    def payload(self) -> dict[str, object]:
        """The event's payload, with the event type as stored, before any renaming for customers."""
        payload: dict[str, object] = {
            "type": self.event_type,
            "id": str(self.id),
            "endpoint": {"id": str(self.subscription_id), "name": self.name, "url": self.url},
            "reason": self.reason,
            "since": _format_utc_time(self.since),
            "summary": f"Your endpoint {self.name} "
            + NOTICES_SENT_AS_EVENTS[self.kind, self.reason],
        }
        if self.incident_id:
            payload["incident_id"] = str(self.incident_id)
        if self.due_at:
            payload["certificate"] = {
                "subject": self.subject,
                "expires_at": _format_utc_time(self.due_at),
            }
        return payload

    def payload_for_customer(self, conventions: InstallationConventions) -> dict[str, object]:
        """Return the payload that the tenant's endpoints get."""
        return self.payload | {"type": conventions.white_label_event_type(self.event_type)}

    @property
    def as_event_for_operator(self) -> tuple[str, dict[str, object]]:
        """The type and payload of the event that the operator gets."""
        event_type = self.event_type
        if self.is_about_certificate:
            event_type = "fencepost.certificate.expiring"
        return event_type, self.payload | {"type": event_type, "tenant": self.tenant}


def _format_utc_time(moment: datetime) -> str:
    return f"{moment.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"
