"""Every reason for a delivery to fail or wait: who can fix it, how it ends, and its words.

Pages, health, metrics, alerts and ``fencepost doctor`` all read this table. A worker that releases
or refuses deliveries for a new reason needs a row here, and nothing else.
"""

from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, replace
from enum import StrEnum
from functools import partial
from types import MappingProxyType
from typing import Final, NamedTuple

from fencepost.models import ErrorClass

REFUSED_URL_ERRORS: Final = frozenset({ErrorClass.ADDRESS_FORBIDDEN, ErrorClass.INVALID_URL})
"""The failures that the workers' ``FENCEPOST_*ALLOW_*`` settings may fix."""


class ResponsibleParty(StrEnum):
    """Who can fix the problem."""

    RECEIVER = "receiver"  # whoever runs the server behind the endpoint
    SENDER = "sender"  # the operator; customers learn only that the problem is not theirs
    NOBODY = "nobody"  # nothing is broken: the cause is intentional, such as a pause or a limit


class Whose(StrEnum):
    """Whose outage it is that an endpoint gives no answer. ``Route.judge`` alone decides that."""

    OURS = "ours"
    SUSPECT = "suspect"  # too little to excuse its failures, but enough to wake somebody
    UNKNOWN = "unknown"
    THEIRS = "theirs"

    @classmethod
    def worst(cls, judgements: Iterable[str]) -> Whose:
        """Return the one that points most to us."""
        return cls(min(judgements, key=list[str](cls).index, default=cls.THEIRS))


DOUBT_BY_WHOSE: Final = {
    Whose.OURS: "The cause is on our side",
    Whose.SUSPECT: "Several customers have stopped answering,"
    " so our network, proxy or DNS may be down",
    Whose.UNKNOWN: "Nothing shows yet whether the fault is theirs or ours",
}
"""What operators read, wherever they do."""
CUSTOMERS_DOUBT_BY_WHOSE: Final = {
    Whose.OURS: "We cannot reach other endpoints either, so the cause is on our side.",
    Whose.SUSPECT: "We could not reach other endpoints either, so the cause may be on our side.",
    Whose.UNKNOWN: "We cannot rule out a fault of our own.",
}


class EffectOnDelivery(StrEnum):
    """What becomes of the delivery."""

    SCHEDULE = "is retried until its schedule ends"
    DLQ = "goes to the DLQ"
    BY_STATUS = "goes to the DLQ, unless its status is retried"
    FIX = "waits, and uses no attempts"
    ITSELF = "waits briefly; counts after a minute"


class WhereDetected(StrEnum):
    """Where a reason is detected."""

    FAILURE = "failure"  # the error class of a failed attempt, or of an unsendable request
    RELEASE = "release"  # a worker releases the delivery, and records why
    QUEUE = "queue"  # no worker claims the delivery; see store/health/diagnoses.sql
    PAUSE = "pause"


@dataclass(frozen=True, slots=True)
class Reason:
    """A reason to fail, refuse, release or hold a delivery.

    Attributes:
        detail: what health says while the reason applies, followed by ``advice``. Customers see
            both, unless the reason ``is_ours``.
        alert: the kind of alert that opens if the reason persists. Empty if none does.
        stops: True if nothing can be sent while the reason applies, False if it only causes delay.
        label: an error class's name in lists. The API, exports and tooltips show its code.
        operator_text: why a delivery was released or, if ``end`` is the DLQ, is a dead letter.
        blame: who is at fault and what an operator can do, if the error class alone decides that.
        common_cause: what an operator should check if many hosts begin to fail in this way.
        customer_text: what happened to a customer's delivery, followed by ``customer_advice``.
            The defaults reveal nothing about the installation.
    """

    code: str
    detail: str
    advice: str
    _: KW_ONLY
    whose: ResponsibleParty
    source: WhereDetected
    end: EffectOnDelivery
    alert: str
    stops: bool = True
    label: str = ""
    operator_text: str = ""
    blame: tuple[str, str] | None = None
    common_cause: str = ""
    customer_text: str = "There was a problem on our side"
    customer_advice: str = "You do not need to change anything."

    @property
    def is_ours(self) -> bool:
        """Whether the operator has to fix it."""
        return self.whose is ResponsibleParty.SENDER

    @property
    def is_our_blocker(self) -> bool:
        """Whether nothing can be sent until the operator fixes it."""
        return self.is_ours and self.stops

    @property
    def advice_for_operator(self) -> str:
        """The advice, plus the settings that only an operator can change."""
        if self.code not in REFUSED_URL_ERRORS:
            return self.advice
        return (
            f"{self.advice}; if the URL is right, restart the workers with"
            " FENCEPOST_ALLOW_HTTP=1 for plain http, and for a private address with"
            " FENCEPOST_ALLOW_NETWORKS=ADDRESS/32 (a tenant's: FENCEPOST_TENANT_ALLOW_NETWORKS)"
        )


_receiver_fault: Final = partial(
    Reason,
    whose=ResponsibleParty.RECEIVER,
    source=WhereDetected.FAILURE,
    end=EffectOnDelivery.SCHEDULE,
    alert="subscription.failing",
)
_sender_fault: Final = partial(
    Reason,
    whose=ResponsibleParty.SENDER,
    source=WhereDetected.RELEASE,
    end=EffectOnDelivery.FIX,
    alert="deliveries.blocked",
)
_queue_delay: Final = partial(
    Reason, source=WhereDetected.QUEUE, end=EffectOnDelivery.FIX, alert="queue.old", stops=False
)
_pause: Final = partial(
    Reason, whose=ResponsibleParty.NOBODY, source=WhereDetected.PAUSE, end=EffectOnDelivery.FIX
)

_ALL_REASONS: Final = (
    _receiver_fault(
        "http_5xx",
        "the endpoint answers with an error",
        "read the receiver's log",
        label="The endpoint answered with an error",
        customer_text="Your server reported an error",
        customer_advice="Look for the error in its log.",
    ),
    _receiver_fault(
        "http_4xx",
        "the endpoint rejects requests",
        "read the receiver's log",
        end=EffectOnDelivery.BY_STATUS,
        label="The endpoint rejected the request",
        customer_text="Your server refused the request",
        customer_advice=(
            "Its log should say why. By default, any status from 200 to 299 counts as delivered."
        ),
    ),
    _receiver_fault(
        "redirect",
        "the endpoint redirects elsewhere",
        "use the final URL",
        end=EffectOnDelivery.BY_STATUS,
        label="The endpoint redirects elsewhere",
        customer_text="Your server answered with a redirect",
        customer_advice="We do not follow redirects. Give the endpoint the final URL.",
    ),
    _receiver_fault(
        "bad_response",
        "the answer is not acceptable",
        "compare it with what counts as success",
        label="The answer was not acceptable",
        customer_text="Your server's response was not valid HTTP",
        customer_advice="Check the port in the URL, and whether it expects http or https.",
    ),
    _receiver_fault(
        "timeout",
        "no answer comes in time",
        "answer first, and do slow work later",
        label="No answer in time",
        common_cause="the workers' network, firewall and proxy",
        customer_text="Your server did not answer in time",
        customer_advice="Check that it can be reached. Answer first, and do slow work afterwards.",
    ),
    _receiver_fault(
        "reset",
        "the connection closes early",
        "read the endpoint's log",
        label="The connection closed early",
        common_cause="the workers' network, firewall and proxy",
        customer_text="The connection closed before your server answered",
        customer_advice=(
            "Look for a crash or restart in its log, or a proxy that closes connections. If that"
            " port expects TLS, the URL must begin with https://."
        ),
    ),
    _receiver_fault(
        "connect",
        "no connection can be made",
        "check the server and its firewall",
        label="Could not connect",
        common_cause="the workers' network, firewall and proxy",
        customer_text="We could not connect to your server",
        customer_advice="Check that it is running, and that your firewall lets requests in.",
    ),
    _receiver_fault(
        "dns",
        "the host name is not found",
        "check the URL and its DNS record",
        label="The host name was not found",
        common_cause="the workers' DNS resolver",
        customer_text="Your server's name was not found",
        customer_advice="Check the URL for typos, and that the name has a public DNS record.",
    ),
    _receiver_fault(
        "tls",
        "the secure connection fails",
        "check the certificates",
        label="The secure connection failed",
        common_cause="the workers' CA certificates and clock",
        customer_text="The secure connection to your server failed",
        customer_advice=(
            "Check that its certificate is current, matches its name and includes the whole chain."
            " If it asks for a client certificate, check the endpoint's."
        ),
    ),
    _receiver_fault(
        "address_forbidden",
        "the address is blocked",
        "use a public address",
        label="The address is blocked",
        blame=("Settings", "The URL leads to an address that is not allowed."),
        customer_text="The URL does not lead to a public address",
        customer_advice=(
            "Use a URL that can be reached from the internet. On your own computer, use a tunnel."
        ),
    ),
    _receiver_fault(
        "token_unavailable",
        "the token server gives no OAuth2 token",
        "check the token URL, client id and secret",
        label="No OAuth2 token",
        operator_text="there is no OAuth2 token for its endpoint",
        blame=("Settings", "The OAuth2 server gave no token. Check it and the credentials."),
        customer_text="We could not get an OAuth2 token from your token server",
        customer_advice=(
            "Check that it is running, and the endpoint's token URL, client id and secret."
        ),
    ),
    _receiver_fault(
        "invalid_url",
        "the URL cannot be used",
        "correct it, then replay",
        end=EffectOnDelivery.DLQ,
        label="The URL is not allowed",
        operator_text="The subscription's URL is invalid or not allowed",
        blame=("Settings", "Correct the URL."),
        customer_text="Our settings keep us from sending to this URL",
        customer_advice="If the URL is right, contact support.",
    ),
    _receiver_fault(
        "invalid_header",
        "a custom header cannot be sent",
        "correct it, then replay",
        end=EffectOnDelivery.DLQ,
        label="A header cannot be sent",
        operator_text="One of the subscription's headers is invalid",
        blame=("Settings", "Correct the custom headers."),
        customer_text="One of the endpoint's headers cannot be sent",
        customer_advice="Edit the endpoint to correct or remove the header.",
    ),
    _receiver_fault(
        "filter_failed",
        "the filter could not be evaluated for an event",
        "replay once it is correct",
        end=EffectOnDelivery.DLQ,
        label="The filter could not be evaluated",
        operator_text="The subscription's filter failed on this event; fix it, then replay",
        blame=("Settings", "Correct the filter."),
        customer_text="The endpoint's filter failed on this event",
        customer_advice="Correct the filter, then replay.",
    ),
    _receiver_fault(
        "transform_failed",
        "the transformation could not be evaluated for an event",
        "replay once it is correct",
        end=EffectOnDelivery.DLQ,
        label="The transformation failed",
        operator_text="The transformation failed on this event; fix it, then replay",
        blame=("Settings", "Correct the transformation."),
        customer_text="The endpoint's transformation failed on this event",
        customer_advice="Correct the transformation, then replay.",
    ),
    _receiver_fault(
        "failed",
        "attempts have failed lately",
        "see the timelines of its deliveries",
    ),
    Reason(
        "expression_postponed",
        "the filter or transformation has to wait for its turn",
        "make it simpler",
        whose=ResponsibleParty.RECEIVER,
        source=WhereDetected.RELEASE,
        end=EffectOnDelivery.ITSELF,
        alert="deliveries.blocked",
        operator_text="its filter or transformation had to wait",
        customer_text="The endpoint's filter or transformation had to wait",
        customer_advice="If this keeps happening, make the expression simpler.",
    ),
    _sender_fault(
        "key_unavailable",
        "workers lack an encryption key",
        "add it to every worker's keys, or check AWS KMS",
        label="A key is missing",
        operator_text="its encryption key is unavailable",
        blame=("Us", "Workers lack an encryption key."),
    ),
    _sender_fault(
        "local_error",
        "requests cannot leave the worker",
        "check the proxy, DNS and network, and the workers' open files, ports and memory",
        label="An error on our side",
        blame=("Us", "The request did not leave the worker. Check the proxy and DNS."),
    ),
    _sender_fault(
        "url_forbidden",
        "a worker's settings forbid the URL",
        "restart every worker with the setting that allows it, or change the URL",
        operator_text="the worker's settings forbid its URL",
    ),
    _sender_fault(
        "unsupported",
        "a worker cannot prepare the request",
        "upgrade every worker, or read the workers' logs",
        operator_text="this worker cannot send it",
    ),
    _sender_fault(
        "unstored",
        "the transformed body cannot be stored",
        "read the workers' logs",
        operator_text="its transformed body could not be stored",
    ),
    _sender_fault(
        "refused",
        "the database refuses to record the attempt",
        "fix the cause in the database",
        operator_text="the database refused to record the attempt",
    ),
    _sender_fault(
        "locked",
        "another session keeps locking deliveries",
        "find it in pg_stat_activity",
        end=EffectOnDelivery.ITSELF,
        operator_text="another worker or database session had its row locked",
    ),
    _sender_fault(
        "stalled",
        "workers keep freezing during requests",
        "look for swapping or paused machines",
        end=EffectOnDelivery.ITSELF,
    ),
    _sender_fault(
        "edited",
        "the endpoint keeps changing while deliveries wait for a token",
        "find out what edits it in the audit log",
        end=EffectOnDelivery.ITSELF,
        operator_text="its subscription was edited while it waited for an OAuth2 token",
    ),
    _sender_fault(
        "draining",
        "workers keep stopping",
        "read the workers' logs",
        end=EffectOnDelivery.ITSELF,
        operator_text="the worker is stopping",
    ),
    _sender_fault(
        "payload_undecryptable",
        "stored data cannot be decrypted",
        "restore it from a backup, then replay",
        source=WhereDetected.FAILURE,
        end=EffectOnDelivery.DLQ,
        label="The payload cannot be decrypted",
        operator_text="Its payload cannot be decrypted: it was modified in storage",
        blame=("Us", "The stored payloads are damaged."),
    ),
    _sender_fault(
        "schema_mismatch",
        "payloads do not match the schema of their type",
        "fix their producer and publish them again, or correct the schema and replay",
        source=WhereDetected.FAILURE,
        end=EffectOnDelivery.DLQ,
        stops=False,
        label="The payload does not match its schema",
        operator_text="Its payload does not match its type's schema, so it was not sent;"
        " publish a corrected event, or correct the schema and replay",
        blame=("Us", "The payloads do not match their schema. Fix the producer or the schema."),
    ),
    _sender_fault(
        "lease_expired",
        "workers died or stalled on a last attempt",
        "read the workers' logs, then replay",
        source=WhereDetected.FAILURE,
        end=EffectOnDelivery.DLQ,
        label="Lease lost",
        operator_text="Its lease expired and no attempts remain",
        blame=("Us", "Workers died or stalled. Check their logs."),
    ),
    _sender_fault(
        "crash_loop",
        "a delivery kept crashing workers",
        "read the workers' logs, then replay",
        source=WhereDetected.FAILURE,
        end=EffectOnDelivery.DLQ,
        label="Its workers kept crashing",
        operator_text="Every worker that claimed it crashed, until its retry schedule ended",
        blame=("Us", "Workers crashed on these deliveries. Check their logs."),
    ),
    _sender_fault(
        "crash_suspect",
        "a delivery is suspected of crashing workers",
        "read the workers' logs",
        source=WhereDetected.QUEUE,
        end=EffectOnDelivery.SCHEDULE,
        stops=False,
    ),
    _sender_fault(
        "set_aside",
        "the database refuses to write a delivery or its event",
        "fix the cause in the database",
        source=WhereDetected.QUEUE,
    ),
    # Workers send the alerts, so an alert for "no_worker" or "kms_away" arrives only once a worker
    # runs and can reach KMS again. Until then, only Prometheus can page anyone.
    _sender_fault(
        "no_worker",
        "no worker is running",
        "start one: fencepost worker",
        source=WhereDetected.QUEUE,
        alert="workers.gone",
    ),
    _sender_fault(
        "kms_away",
        "no worker can send",
        "check AWS KMS or the environment, as fencepost doctor says",
        source=WhereDetected.QUEUE,
        alert="queue.old",
    ),
    _queue_delay(
        "fan_out",
        "events wait for their fan-out",
        "read the workers' logs",
        whose=ResponsibleParty.SENDER,
    ),
    _queue_delay(
        "busy",
        "workers are behind",
        "add workers, or simplify the filter or transformation if it is slow",
        whose=ResponsibleParty.SENDER,
    ),
    _queue_delay(
        "slowed",
        "fewer requests are sent at a time after failures",
        "each success speeds it up again",
        whose=ResponsibleParty.RECEIVER,
    ),
    _queue_delay(
        "order",
        "deliveries wait for an earlier one, to keep their order",
        "see why the first one waits, or discard it",
        whose=ResponsibleParty.NOBODY,
    ),
    _queue_delay(
        "limited",
        "deliveries wait for a sending limit",
        "raise the limits of the endpoint or its tenant",
        whose=ResponsibleParty.NOBODY,
        operator_text="its subscription's limit is reached",
        customer_text="A sending limit was reached",
    ),
    Reason(
        "payload_erased",
        "the payload was erased",
        "nothing has to be done",
        whose=ResponsibleParty.NOBODY,
        source=WhereDetected.FAILURE,
        end=EffectOnDelivery.DLQ,
        alert="",
        stops=False,
        label="The payload was erased",
        operator_text="Its payload was erased, so there is nothing to send",
        blame=("Us", "The payloads were erased."),
        customer_text="The payload was erased",
        customer_advice="",
    ),
    Reason(
        "subscription_removed",
        "the subscription was removed",
        "nothing has to be done",
        whose=ResponsibleParty.NOBODY,
        source=WhereDetected.FAILURE,
        end=EffectOnDelivery.DLQ,
        alert="",
        label="The subscription was removed",
        operator_text="Its subscription was removed, so there is nowhere to send it",
        blame=("Settings", "The subscription was removed."),
        customer_text="The endpoint was removed",
        customer_advice="",
    ),
    _pause(
        "paused",
        "the endpoint is paused",
        "resume it",
        alert="subscription.paused",
        operator_text="its subscription is paused",
        customer_text="The endpoint was paused",
    ),
    _pause(
        "on_hold",
        "sending is on hold",
        "release the hold once it is safe to send",
        whose=ResponsibleParty.SENDER,
        alert="sending.held",
        stops=False,
        operator_text="its event type is on hold",
        customer_text="We had put it on hold",
    ),
    _pause(
        "off",
        "the endpoint is turned off, and gets no events",
        "turn it on if it is to get them",
        alert="subscription.off",
    ),
    _pause(
        "tenant_paused",
        "all deliveries of the tenant are paused",
        "an operator has to resume it",
        alert="tenant.paused",
        operator_text="its tenant is paused",
        customer_text="We had paused your deliveries",
    ),
)

REASON_BY_CODE: Final[Mapping[str, Reason]] = MappingProxyType(
    {each.code: each for each in _ALL_REASONS}
)

FIXABLE_RELEASE_CODES: Final = ("token_unavailable", "expression_postponed")
"""The reasons for a release that the endpoint's owner can fix. A release uses no attempt."""

GENERIC_SENDER_FAULT_REASON: Final = _sender_fault(
    "sender",
    "there is a problem on our side",
    "you need not change anything",
    source=WhereDetected.QUEUE,
)
"""The reason that a tenant sees in place of any reason that only the operator can fix."""

CUSTOMER_HOLD_REASON: Final = replace(
    GENERIC_SENDER_FAULT_REASON, code="on_hold", detail="we are holding back some events"
)
"""What a tenant sees of a hold."""


def reason_for_code(code: str) -> Reason:
    """Look up a reason. An unknown code, from a newer worker, counts as the sender's problem."""
    return REASON_BY_CODE.get(code) or _sender_fault(
        code, f"workers report {code}", "read the workers' logs"
    )


class WaitWording(NamedTuple):
    """The words for one wait in a delivery's timeline.

    Attributes:
        waiting_for: completes "waiting for ..." for an operator.
        of_tenant: the same, if the pause or limit is the tenant's.
        is_deferral: lists show the ``customer_label`` too, and operators read the same.
    """

    waiting_for: str
    customer_label: str
    of_tenant: str = ""
    is_deferral: bool = False


WORDING_BY_WAIT: Final[Mapping[str, WaitWording]] = {
    "worker": WaitWording("a worker", "in our queue"),
    "slot": WaitWording(
        "the concurrency limit",
        "waiting for other requests to finish",
        of_tenant="its tenant's concurrency limit",
    ),
    "rate": WaitWording(
        "the rate limit", "waiting for the rate limit", of_tenant="its tenant's rate limit"
    ),
    "order": WaitWording("an earlier delivery", "waiting for an earlier delivery"),
    "paused": WaitWording(
        "its subscription to be resumed", "paused", of_tenant="its tenant to be resumed"
    ),
    "endpoint": WaitWording(
        "the endpoint to accept requests", "waiting for the endpoint", is_deferral=True
    ),
    "hold": WaitWording("a hold to be released", "on hold", is_deferral=True),
}
"""A row for each ``timeline.WaitReason``. The trail stores these codes, and health has its own."""


RECEIVER_FAULT_CODES: Final = [
    code for code, reason in REASON_BY_CODE.items() if reason.whose is ResponsibleParty.RECEIVER
]
