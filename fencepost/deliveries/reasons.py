"""Every reason for a delivery to fail or wait: who can fix it, how it ends, and its alert.

Health, metrics, alerts and ``fencepost doctor`` all read this list. A worker that releases or
refuses deliveries for a new reason needs a line here, and nothing else.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from types import MappingProxyType
from typing import Final

from fencepost.models import ErrorClass

REFUSED_URL: Final = frozenset({ErrorClass.ADDRESS_FORBIDDEN, ErrorClass.INVALID_URL})
"""The failures that the workers' ``FENCEPOST_*ALLOW_*`` settings may fix."""


class Whose(StrEnum):
    """Who can fix the problem."""

    RECEIVER = "receiver"  # the endpoint's owner
    SENDER = "sender"  # the operator; customers learn only that the problem is not theirs
    NOBODY = "nobody"  # intentional, such as a pause or a limit


class End(StrEnum):
    """What becomes of the delivery."""

    SCHEDULE = "is retried until its schedule ends"
    DLQ = "goes to the DLQ"
    FIX = "waits, and uses no attempts"
    ITSELF = "waits briefly; counts after a minute"


class Source(StrEnum):
    """Where a reason is detected."""

    FAILURE = "failure"  # the error class of a failed attempt or a refusal
    RELEASE = "release"  # a worker gives the delivery back, and notes why
    QUEUE = "queue"  # nobody takes the delivery; see store/health/diagnoses.sql
    PAUSE = "pause"


@dataclass(frozen=True, slots=True)
class Reason:
    """A reason to fail, refuse, release or hold a delivery.

    Attributes:
        alert: the kind of alert that opens if the reason persists.
        stops: True if nothing can be sent while the reason applies, False if it only causes delay.
    """

    code: str
    whose: Whose
    source: Source
    end: End
    alert: str
    detail: str
    advice: str
    stops: bool = True

    @property
    def operators_advice(self) -> str:
        """The advice, plus the settings that only an operator can change."""
        if self.code not in REFUSED_URL:
            return self.advice
        return (
            f"{self.advice}; if the URL is right, restart the workers with"
            " FENCEPOST_ALLOW_HTTP=1 for plain http, and for a private address with"
            " FENCEPOST_ALLOW_NETWORKS=ADDRESS/32 (a tenant's: FENCEPOST_TENANT_ALLOW_NETWORKS)"
        )


_FAILING: Final = "subscription.failing"
_BLOCKED: Final = "deliveries.blocked"
_LOGS: Final = "read the workers' logs"


def _theirs(code: str, detail: str, advice: str, end: End = End.SCHEDULE) -> Reason:
    return Reason(str(code), Whose.RECEIVER, Source.FAILURE, end, _FAILING, detail, advice)


def _ours(code: str, source: Source, detail: str, advice: str, end: End = End.FIX) -> Reason:
    return Reason(str(code), Whose.SENDER, source, end, _BLOCKED, detail, advice)


def _delayed(code: str, whose: Whose, detail: str, advice: str) -> Reason:
    return Reason(code, whose, Source.QUEUE, End.FIX, "queue.old", detail, advice, stops=False)


# fmt: off
_ALL: Final = (
    _theirs(ErrorClass.HTTP_5XX, "the endpoint answers with an error", "read its log"),
    _theirs(ErrorClass.HTTP_4XX, "the endpoint rejects requests", "read its log", End.DLQ),
    _theirs(ErrorClass.REDIRECT, "the endpoint redirects elsewhere", "use the final URL", End.DLQ),
    _theirs(ErrorClass.BAD_RESPONSE, "the answer is not acceptable",
            "compare it with what counts as success"),
    _theirs(ErrorClass.TIMEOUT, "no answer comes in time", "answer first, and do slow work later"),
    _theirs(ErrorClass.RESET, "the connection closes early", "read the endpoint's log"),
    _theirs(ErrorClass.CONNECT, "no connection can be made", "check the server and its firewall"),
    _theirs(ErrorClass.DNS, "the host name is not found", "check the URL and its DNS record"),
    _theirs(ErrorClass.TLS, "the secure connection fails", "check the certificates"),
    _theirs(ErrorClass.ADDRESS_FORBIDDEN, "the address is blocked", "use a public address"),
    _theirs(ErrorClass.TOKEN_UNAVAILABLE, "the token server gives no OAuth2 token",
            "check the token URL, client id and secret"),
    _theirs(ErrorClass.INVALID_URL, "the URL cannot be used", "correct it, then replay", End.DLQ),
    _theirs(ErrorClass.INVALID_HEADER, "a custom header cannot be sent",
            "correct it, then replay", End.DLQ),
    _theirs(ErrorClass.FILTER_FAILED, "the filter could not be evaluated for an event",
            "replay once it is correct", End.DLQ),
    _theirs(ErrorClass.TRANSFORM_FAILED, "the transformation could not be evaluated for an event",
            "replay once it is correct", End.DLQ),
    _theirs("failed", "attempts have failed lately", "see the timelines of its deliveries"),
    Reason("expression_postponed", Whose.RECEIVER, Source.RELEASE, End.ITSELF, _BLOCKED,
           "the filter or transformation has to wait for its turn", "make it simpler"),

    _ours(ErrorClass.KEY_UNAVAILABLE, Source.RELEASE, "workers lack an encryption key",
          "add it to every worker's keys, or check AWS KMS"),
    _ours(ErrorClass.LOCAL_ERROR, Source.RELEASE, "requests cannot leave the worker",
          "check the proxy, and the workers' open files, ports and memory"),
    _ours("unsupported", Source.RELEASE, "a worker cannot prepare the request",
          f"upgrade every worker, or {_LOGS}"),
    _ours("unstored", Source.RELEASE, "the transformed body cannot be stored", _LOGS),
    _ours("refused", Source.RELEASE, "the database refuses to record the attempt",
          "fix the cause in the database"),
    _ours("locked", Source.RELEASE, "another session keeps locking deliveries",
          "find it in pg_stat_activity", End.ITSELF),
    _ours("stalled", Source.RELEASE, "workers keep freezing during requests",
          "look for swapping or paused machines", End.ITSELF),
    _ours("edited", Source.RELEASE, "the endpoint keeps changing while deliveries wait for a token",
          "find out what edits it in the audit log", End.ITSELF),
    _ours("draining", Source.RELEASE, "workers keep stopping", _LOGS, End.ITSELF),
    _ours(ErrorClass.PAYLOAD_UNDECRYPTABLE, Source.FAILURE, "stored data cannot be decrypted",
          "restore it from a backup, then replay", End.DLQ),
    _ours(ErrorClass.LEASE_EXPIRED, Source.FAILURE, "workers died or stalled on a last attempt",
          f"{_LOGS}, then replay", End.DLQ),
    _ours(ErrorClass.CRASH_LOOP, Source.FAILURE, "a delivery kept crashing workers",
          f"{_LOGS}, then replay", End.DLQ),
    Reason("crash_suspect", Whose.SENDER, Source.QUEUE, End.SCHEDULE, _BLOCKED,
           "a delivery is suspected of crashing workers", _LOGS, stops=False),
    _ours("set_aside", Source.QUEUE, "the database refuses to write a delivery or its event",
          "fix the cause in the database"),
    Reason("moving", Whose.SENDER, Source.QUEUE, End.FIX, _BLOCKED, "the tenant is between nodes",
           "`fencepost tenant show` says how far its move is", stops=False),
    _ours("node_behind", Source.QUEUE, "the node waits for an edit that its copies lack",
          "see `fencepost node list`; `fencepost node join` renews the copies"),
    _ours("workers_too_old", Source.QUEUE, "no running worker knows one of its options",
          "upgrade a worker, or remove the option"),
    # Alerts are sent as events, so these two reasons can raise one only after workers recover.
    # Until then, only Prometheus can page.
    Reason("no_worker", Whose.SENDER, Source.QUEUE, End.FIX, "workers.gone",
           "no worker is running", "start one: fencepost worker"),
    Reason("kms_away", Whose.SENDER, Source.QUEUE, End.FIX, "queue.old",
           "no worker can send", "check AWS KMS or the environment, as fencepost doctor says"),
    _delayed("fan_out", Whose.SENDER, "events wait for their fan-out", _LOGS),
    _delayed("busy", Whose.SENDER, "workers are behind",
             "add workers, or simplify the filter or transformation if it is slow"),

    _delayed("slowed", Whose.RECEIVER, "fewer requests are sent at a time after failures",
             "each success speeds it up again"),
    _delayed("order", Whose.NOBODY, "deliveries wait for an earlier one, to keep their order",
             "see why the first one waits, or discard it"),
    _delayed("limited", Whose.NOBODY, "deliveries wait for a sending limit",
             "raise the limits of the endpoint or its tenant"),
    Reason(ErrorClass.PAYLOAD_ERASED.value, Whose.NOBODY, Source.FAILURE, End.DLQ, "dlq.growing",
           "the payload was erased", "nothing has to be done"),
    Reason(ErrorClass.SUBSCRIPTION_REMOVED.value, Whose.NOBODY, Source.FAILURE, End.DLQ,
           "dlq.growing", "the subscription was removed", "nothing has to be done"),
    Reason("paused", Whose.NOBODY, Source.PAUSE, End.FIX, "subscription.paused",
           "the endpoint is paused", "resume it"),
    Reason("off", Whose.NOBODY, Source.PAUSE, End.FIX, "subscription.paused",
           "the endpoint is turned off, and gets no events", "turn it on if it is to get them"),
    Reason("tenant_paused", Whose.NOBODY, Source.PAUSE, End.FIX, "tenant.paused",
           "all deliveries of the tenant are paused", "an operator has to resume it"),
)
# fmt: on

REASONS: Final[Mapping[str, Reason]] = MappingProxyType({each.code: each for each in _ALL})

OUR_SIDE: Final = _ours(
    "sender", Source.QUEUE, "there is a problem on our side", "you need not change anything"
)
"""What a tenant sees instead of any reason whose ``whose`` is ``SENDER``."""


def reason_of(code: str) -> Reason:
    """Look up a reason. An unknown code, from a newer worker, counts as the sender's problem."""
    return REASONS.get(code) or _ours(code, Source.RELEASE, f"workers report {code}", _LOGS)


def reasons_as_markdown() -> str:
    """Render the list for the documentation."""
    lines = ["| Reason | Meaning | Whose | The delivery | Alert |", "|---|---|---|---|---|"]
    lines += [
        f"| `{each.code}` | {each.detail} | {each.whose} | {each.end} | `{each.alert}` |"
        for each in _ALL
    ]
    return "\n".join(lines)
