"""Every reason for a delivery to fail or wait: who can fix it, how it ends, and its alert.

Health, metrics, alerts and ``fencepost doctor`` all read this list. A worker that releases or
refuses deliveries for a new reason needs a line here, and nothing else.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from types import MappingProxyType
from typing import Final

from fencepost.models import ErrorClass

REFUSED_URL_ERRORS: Final = frozenset({ErrorClass.ADDRESS_FORBIDDEN, ErrorClass.INVALID_URL})
"""The failures that the workers' ``FENCEPOST_*ALLOW_*`` settings may fix."""


class ResponsibleParty(StrEnum):
    """Who can fix the problem."""

    RECEIVER = "receiver"  # whoever runs the server behind the endpoint
    SENDER = "sender"  # the operator; customers learn only that the problem is not theirs
    NOBODY = "nobody"  # nothing is broken: the cause is intentional, such as a pause or a limit


class EffectOnDelivery(StrEnum):
    """What becomes of the delivery."""

    SCHEDULE = "is retried until its schedule ends"
    DLQ = "goes to the DLQ"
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
        alert: the kind of alert that opens if the reason persists.
        stops: True if nothing can be sent while the reason applies, False if it only causes delay.
    """

    code: str
    whose: ResponsibleParty
    source: WhereDetected
    end: EffectOnDelivery
    alert: str
    detail: str
    advice: str
    stops: bool = True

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


_SUBSCRIPTION_FAILING_ALERT: Final = "subscription.failing"
_DELIVERIES_BLOCKED_ALERT: Final = "deliveries.blocked"
_READ_LOGS_ADVICE: Final = "read the workers' logs"


def _receiver_fault_reason(
    code: str, detail: str, advice: str, end: EffectOnDelivery = EffectOnDelivery.SCHEDULE
) -> Reason:
    return Reason(
        str(code),
        ResponsibleParty.RECEIVER,
        WhereDetected.FAILURE,
        end,
        _SUBSCRIPTION_FAILING_ALERT,
        detail,
        advice,
    )


def _sender_fault_reason(
    code: str,
    source: WhereDetected,
    detail: str,
    advice: str,
    end: EffectOnDelivery = EffectOnDelivery.FIX,
) -> Reason:
    return Reason(
        str(code), ResponsibleParty.SENDER, source, end, _DELIVERIES_BLOCKED_ALERT, detail, advice
    )


def _queue_delay_reason(code: str, whose: ResponsibleParty, detail: str, advice: str) -> Reason:
    return Reason(
        code,
        whose,
        WhereDetected.QUEUE,
        EffectOnDelivery.FIX,
        "queue.old",
        detail,
        advice,
        stops=False,
    )


_ALL_REASONS: Final = (
    _receiver_fault_reason(
        ErrorClass.HTTP_5XX, "the endpoint answers with an error", "read its log"
    ),
    _receiver_fault_reason(
        ErrorClass.HTTP_4XX, "the endpoint rejects requests", "read its log", EffectOnDelivery.DLQ
    ),
    _receiver_fault_reason(
        ErrorClass.REDIRECT,
        "the endpoint redirects elsewhere",
        "use the final URL",
        EffectOnDelivery.DLQ,
    ),
    _receiver_fault_reason(
        ErrorClass.BAD_RESPONSE,
        "the answer is not acceptable",
        "compare it with what counts as success",
    ),
    _receiver_fault_reason(
        ErrorClass.TIMEOUT, "no answer comes in time", "answer first, and do slow work later"
    ),
    _receiver_fault_reason(
        ErrorClass.RESET, "the connection closes early", "read the endpoint's log"
    ),
    _receiver_fault_reason(
        ErrorClass.CONNECT, "no connection can be made", "check the server and its firewall"
    ),
    _receiver_fault_reason(
        ErrorClass.DNS, "the host name is not found", "check the URL and its DNS record"
    ),
    _receiver_fault_reason(ErrorClass.TLS, "the secure connection fails", "check the certificates"),
    _receiver_fault_reason(
        ErrorClass.ADDRESS_FORBIDDEN, "the address is blocked", "use a public address"
    ),
    _receiver_fault_reason(
        ErrorClass.TOKEN_UNAVAILABLE,
        "the token server gives no OAuth2 token",
        "check the token URL, client id and secret",
    ),
    _receiver_fault_reason(
        ErrorClass.INVALID_URL,
        "the URL cannot be used",
        "correct it, then replay",
        EffectOnDelivery.DLQ,
    ),
    _receiver_fault_reason(
        ErrorClass.INVALID_HEADER,
        "a custom header cannot be sent",
        "correct it, then replay",
        EffectOnDelivery.DLQ,
    ),
    _receiver_fault_reason(
        ErrorClass.FILTER_FAILED,
        "the filter could not be evaluated for an event",
        "replay once it is correct",
        EffectOnDelivery.DLQ,
    ),
    _receiver_fault_reason(
        ErrorClass.TRANSFORM_FAILED,
        "the transformation could not be evaluated for an event",
        "replay once it is correct",
        EffectOnDelivery.DLQ,
    ),
    _receiver_fault_reason(
        "failed", "attempts have failed lately", "see the timelines of its deliveries"
    ),
    Reason(
        "expression_postponed",
        ResponsibleParty.RECEIVER,
        WhereDetected.RELEASE,
        EffectOnDelivery.ITSELF,
        _DELIVERIES_BLOCKED_ALERT,
        "the filter or transformation has to wait for its turn",
        "make it simpler",
    ),
    _sender_fault_reason(
        ErrorClass.KEY_UNAVAILABLE,
        WhereDetected.RELEASE,
        "workers lack an encryption key",
        "add it to every worker's keys, or check AWS KMS",
    ),
    _sender_fault_reason(
        ErrorClass.LOCAL_ERROR,
        WhereDetected.RELEASE,
        "requests cannot leave the worker",
        "check the proxy, DNS and network, and the workers' open files, ports and memory",
    ),
    _sender_fault_reason(
        "unsupported",
        WhereDetected.RELEASE,
        "a worker cannot prepare the request",
        f"upgrade every worker, or {_READ_LOGS_ADVICE}",
    ),
    _sender_fault_reason(
        "unstored",
        WhereDetected.RELEASE,
        "the transformed body cannot be stored",
        _READ_LOGS_ADVICE,
    ),
    _sender_fault_reason(
        "refused",
        WhereDetected.RELEASE,
        "the database refuses to record the attempt",
        "fix the cause in the database",
    ),
    _sender_fault_reason(
        "locked",
        WhereDetected.RELEASE,
        "another session keeps locking deliveries",
        "find it in pg_stat_activity",
        EffectOnDelivery.ITSELF,
    ),
    _sender_fault_reason(
        "stalled",
        WhereDetected.RELEASE,
        "workers keep freezing during requests",
        "look for swapping or paused machines",
        EffectOnDelivery.ITSELF,
    ),
    _sender_fault_reason(
        "edited",
        WhereDetected.RELEASE,
        "the endpoint keeps changing while deliveries wait for a token",
        "find out what edits it in the audit log",
        EffectOnDelivery.ITSELF,
    ),
    _sender_fault_reason(
        "draining",
        WhereDetected.RELEASE,
        "workers keep stopping",
        _READ_LOGS_ADVICE,
        EffectOnDelivery.ITSELF,
    ),
    _sender_fault_reason(
        ErrorClass.PAYLOAD_UNDECRYPTABLE,
        WhereDetected.FAILURE,
        "stored data cannot be decrypted",
        "restore it from a backup, then replay",
        EffectOnDelivery.DLQ,
    ),
    _sender_fault_reason(
        ErrorClass.LEASE_EXPIRED,
        WhereDetected.FAILURE,
        "workers died or stalled on a last attempt",
        f"{_READ_LOGS_ADVICE}, then replay",
        EffectOnDelivery.DLQ,
    ),
    _sender_fault_reason(
        ErrorClass.CRASH_LOOP,
        WhereDetected.FAILURE,
        "a delivery kept crashing workers",
        f"{_READ_LOGS_ADVICE}, then replay",
        EffectOnDelivery.DLQ,
    ),
    Reason(
        "crash_suspect",
        ResponsibleParty.SENDER,
        WhereDetected.QUEUE,
        EffectOnDelivery.SCHEDULE,
        _DELIVERIES_BLOCKED_ALERT,
        "a delivery is suspected of crashing workers",
        _READ_LOGS_ADVICE,
        stops=False,
    ),
    _sender_fault_reason(
        "set_aside",
        WhereDetected.QUEUE,
        "the database refuses to write a delivery or its event",
        "fix the cause in the database",
    ),
    Reason(
        "moving",
        ResponsibleParty.SENDER,
        WhereDetected.QUEUE,
        EffectOnDelivery.FIX,
        _DELIVERIES_BLOCKED_ALERT,
        "the tenant is between nodes",
        "`fencepost tenant show` says how far its move is",
        stops=False,
    ),
    _sender_fault_reason(
        "node_behind",
        WhereDetected.QUEUE,
        "the node waits for an edit that its copies lack",
        "see `fencepost node list`; `fencepost node join` renews the copies",
    ),
    _sender_fault_reason(
        "workers_too_old",
        WhereDetected.QUEUE,
        "no running worker knows one of its options",
        "upgrade a worker, or remove the option",
    ),
    # Workers send the alerts, so an alert for "no_worker" or "kms_away" arrives only once a worker
    # runs and can reach KMS again. Until then, only Prometheus can page anyone.
    Reason(
        "no_worker",
        ResponsibleParty.SENDER,
        WhereDetected.QUEUE,
        EffectOnDelivery.FIX,
        "workers.gone",
        "no worker is running",
        "start one: fencepost worker",
    ),
    Reason(
        "kms_away",
        ResponsibleParty.SENDER,
        WhereDetected.QUEUE,
        EffectOnDelivery.FIX,
        "queue.old",
        "no worker can send",
        "check AWS KMS or the environment, as fencepost doctor says",
    ),
    _queue_delay_reason(
        "fan_out", ResponsibleParty.SENDER, "events wait for their fan-out", _READ_LOGS_ADVICE
    ),
    _queue_delay_reason(
        "busy",
        ResponsibleParty.SENDER,
        "workers are behind",
        "add workers, or simplify the filter or transformation if it is slow",
    ),
    _queue_delay_reason(
        "slowed",
        ResponsibleParty.RECEIVER,
        "fewer requests are sent at a time after failures",
        "each success speeds it up again",
    ),
    _queue_delay_reason(
        "order",
        ResponsibleParty.NOBODY,
        "deliveries wait for an earlier one, to keep their order",
        "see why the first one waits, or discard it",
    ),
    _queue_delay_reason(
        "limited",
        ResponsibleParty.NOBODY,
        "deliveries wait for a sending limit",
        "raise the limits of the endpoint or its tenant",
    ),
    Reason(
        ErrorClass.PAYLOAD_ERASED.value,
        ResponsibleParty.NOBODY,
        WhereDetected.FAILURE,
        EffectOnDelivery.DLQ,
        "dlq.growing",
        "the payload was erased",
        "nothing has to be done",
    ),
    Reason(
        ErrorClass.SUBSCRIPTION_REMOVED.value,
        ResponsibleParty.NOBODY,
        WhereDetected.FAILURE,
        EffectOnDelivery.DLQ,
        "dlq.growing",
        "the subscription was removed",
        "nothing has to be done",
    ),
    Reason(
        "paused",
        ResponsibleParty.NOBODY,
        WhereDetected.PAUSE,
        EffectOnDelivery.FIX,
        "subscription.paused",
        "the endpoint is paused",
        "resume it",
    ),
    Reason(
        "on_hold",
        ResponsibleParty.SENDER,
        WhereDetected.PAUSE,
        EffectOnDelivery.FIX,
        "sending.held",
        "sending is on hold",
        "release the hold once it is safe to send",
        stops=False,
    ),
    Reason(
        "off",
        ResponsibleParty.NOBODY,
        WhereDetected.PAUSE,
        EffectOnDelivery.FIX,
        "subscription.off",
        "the endpoint is turned off, and gets no events",
        "turn it on if it is to get them",
    ),
    Reason(
        "tenant_paused",
        ResponsibleParty.NOBODY,
        WhereDetected.PAUSE,
        EffectOnDelivery.FIX,
        "tenant.paused",
        "all deliveries of the tenant are paused",
        "an operator has to resume it",
    ),
)

REASON_BY_CODE: Final[Mapping[str, Reason]] = MappingProxyType(
    {each.code: each for each in _ALL_REASONS}
)

GENERIC_SENDER_FAULT_REASON: Final = _sender_fault_reason(
    "sender", WhereDetected.QUEUE, "there is a problem on our side", "you need not change anything"
)
"""The reason that a tenant sees in place of any reason that only the operator can fix."""

CUSTOMER_HOLD_REASON: Final = replace(
    GENERIC_SENDER_FAULT_REASON, code="on_hold", detail="we are holding back some events"
)
"""What a tenant sees of a hold."""


def reason_for_code(code: str) -> Reason:
    """Look up a reason. An unknown code, from a newer worker, counts as the sender's problem."""
    return REASON_BY_CODE.get(code) or _sender_fault_reason(
        code, WhereDetected.RELEASE, f"workers report {code}", _READ_LOGS_ADVICE
    )


def reasons_as_markdown() -> str:
    """Render all reasons as a Markdown table for the documentation."""
    lines = ["| Reason | Meaning | Whose | The delivery | Alert |", "|---|---|---|---|---|"]
    lines += [
        f"| `{each.code}` | {each.detail} | {each.whose} | {each.end} | `{each.alert}` |"
        for each in _ALL_REASONS
    ]
    return "\n".join(lines)
