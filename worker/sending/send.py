"""Signs and sends requests, decides the outcome of each attempt, and logs it."""

import logging
import math
import random
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from http import HTTPStatus
from typing import Final, cast

from fencepost.deliveries.probes import PROBE_INTERVAL
from fencepost.deliveries.retry import (
    MAX_LOCAL_ERROR_DELAY,
    SUCCESS_STATUSES,
    AttemptVerdict,
    ClassifiedAttempt,
    RetryPolicy,
    SuccessCriteria,
    classify_attempt_result,
    format_status_with_phrase,
    parse_retry_after,
)
from fencepost.deliveries.states import Cause, State
from fencepost.encryption.keyring import Keyring
from fencepost.logs import LogLineBatch
from fencepost.models import AttemptResult, ErrorClass, FailureSubcategory, Lease, OutgoingRequest
from fencepost.store.history.deliveries import seal_response
from fencepost.store.sending.gone import GONE_RETRY_DELAY, GoneEndpoint
from fencepost.store.sending.leases import AttemptStartResult, SealedEndpoint
from fencepost.store.sending.settlements import LeaseOutcome
from fencepost.store.sending.workers import EndpointSlowdownCause
from fencepost.subscriptions import chat, templates
from fencepost.subscriptions.options import follows_endpoint_health
from fencepost.subscriptions.request import Signing, build_request_headers
from fencepost.traces import extract_trace_id
from fencepost.worker import hooks
from fencepost.worker.sending.in_flight import LeaseRegistry
from fencepost.worker.sending.prepare import (
    DecryptedEndpoint,
    KeyOrProxyOutageBackoff,
    PreparedDelivery,
    settlement_for_release,
)
from fencepost.worker.transport.base import Transport
from fencepost.worker.transport.call import RequestKeepingLongResponse

log = logging.getLogger(__name__)

REFUSED_DB_WRITE_RETRY_DELAY = timedelta(minutes=1)
"""Retry delay after the database refused to record an attempt."""

INTERNAL_ERROR_RETRY_DELAY = timedelta(minutes=1)
"""Retry delay after a bug prevented deciding an attempt's outcome."""

PROXY_FAILURE_PAUSE_SECONDS: Final = 5.0
"""How long a subscription's claims pause after our route failed, so retries do not fill trails."""


TOKEN_REJECTED_STATUSES: Final = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
"""Statuses with which endpoints reject an OAuth2 token. AWS API Gateway can use either."""

_REDIRECT_STATUSES: Final = range(300, 400)

_ATTEMPT_LOG_FORMAT: Final = (
    "delivery.attempted delivery=%s event=%s type=%s subscription=%s attempt=%s token=%s"
    " cause=%s status=%s error=%s latency_ms=%s lost=%s trace_id=%s"
)


@dataclass(slots=True)
class SentAttemptContext:
    """The context needed to decide the outcome of a request."""

    prepared: PreparedDelivery
    attempted: AttemptStartResult


def build_signed_request(
    prepared: PreparedDelivery, attempted: AttemptStartResult
) -> OutgoingRequest:
    """Build and sign the request, with the timestamp of its ATTEMPTED row."""
    claimed = prepared.claimed
    endpoint = prepared.endpoint
    sealed = endpoint.sealed
    signing = Signing(
        endpoint.signature,
        int(attempted.now.timestamp()),
        templates.SigningSecretsAndBody(endpoint.secrets, prepared.body),
        prepared.header_parts or {},
    )
    needs_response_body = (
        sealed.success_text or sealed.failure_text or sealed.transform in chat.BODY_TEMPLATES
    )
    # Ask Discord to confirm the message, with 200 instead of 204.
    wants_confirmation = sealed.transform == "discord" and not sealed.success_statuses
    request_class = RequestKeepingLongResponse if needs_response_body else OutgoingRequest
    return request_class(
        lease=claimed.lease,
        url=chat.with_discord_wait_param(endpoint.url) if wants_confirmation else endpoint.url,
        headers=build_request_headers(
            sealed,
            endpoint.conventions,
            content_type=prepared.content_type,
            event_id=str(claimed.event_id),
            event_type=claimed.event_type,
            to_tenant=sealed.has_tenant,
            delivery_id=claimed.lease.delivery_id,
            attempt=attempted.attempt_count,
            token=claimed.lease.fencing_token,
            signing=signing,
            tenant=prepared.named_tenant,
            trace=prepared.trace,
            custom=endpoint.headers,
        ),
        body=prepared.body,
        is_to_tenant=endpoint.sealed.has_tenant,
        deadline=sealed.deadline_seconds,
        certificate=client_certificate_and_key(endpoint),
        authority=sealed.certificate_authority,
        tenant=claimed.tenant if sealed.has_tenant else None,
        success_statuses=sealed.success_statuses,
        method=sealed.http_method,
    )


def client_certificate_and_key(endpoint: DecryptedEndpoint) -> tuple[str, str] | None:
    """Return the client certificate and its key as the transport takes them."""
    certificate = endpoint.certificate
    return None if certificate is None else (certificate.certificate, certificate.key)


def outcome_of_unsent_attempt(prepared: PreparedDelivery, reason: str) -> LeaseOutcome:
    """Return the settlement for an attempt that was recorded but never sent."""
    return LeaseOutcome(
        prepared.claimed.lease,
        State.ATTEMPTED,
        Cause.RETRY,
        delay=timedelta(),
        error=ErrorClass.LOCAL_ERROR,
        message=f"{reason} before the request could leave",
        reason="local_error",
        is_ours=True,
    )


class DeliverySender:
    """Passes requests to the transport and their outcomes to the settle step.

    Args:
        settle: receives each outcome and must not block.
        keep_responses: ``none``, ``failures`` or ``all``. ``failures`` includes all test events.
        report: receives each outcome before ``settle`` does.
        on_free: called when a slot becomes free, unless claims would still skip its subscription.
        drop_token: receives a delivery with no OAuth2 token or a refused one; returns a delay.
        excuse: receives each failure, and marks it as the worker's fault if a stall caused it.
        excuse_route: returns a failure as ours if its route has an outage, and otherwise None.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        in_flight: LeaseRegistry,
        settle: Callable[[LeaseOutcome], None],
        endpoint_keyring: Keyring,
        keep_responses: str,
        rng: random.Random,
        report: Callable[[SentAttemptContext, LeaseOutcome], None],
        on_free: Callable[[], None],
        drop_token: Callable[[PreparedDelivery], timedelta],
        clock: Callable[[], float],
        excuse: Callable[[LeaseOutcome], LeaseOutcome] = lambda failure: failure,
        excuse_route: Callable[[LeaseOutcome], LeaseOutcome | None] = lambda _: None,
    ) -> None:
        self._transport = transport
        self._in_flight = in_flight
        self._settle = settle
        self._keyring = endpoint_keyring
        self._keep_responses = keep_responses
        self._rng = rng
        self._log_attempt = report
        self._on_slot_freed = on_free
        self._drop_token = drop_token
        self._blame_worker_if_stalled = excuse
        self._excuse_route = excuse_route
        self._proxy_backoff = KeyOrProxyOutageBackoff(clock)

    def send(self, prepared: PreparedDelivery, attempted: AttemptStartResult) -> None:
        """Send one request, unless its ATTEMPTED row could not be written."""
        if attempted.is_locked or attempted.is_refused:
            self._release_unrecorded_attempt(prepared, attempted)
            return
        sent = SentAttemptContext(prepared, attempted)
        if prepared.failure:
            self._on_attempt_result(sent, prepared.failure)
            return
        try:
            request = build_signed_request(prepared, attempted)
            self._transport.send(request, lambda _, reply: self._on_attempt_result(sent, reply))
        except Exception as error:  # a bug in one request must not fail the rest of the batch
            log.exception("delivery.unsent delivery=%s", prepared.claimed.lease.delivery_id)
            reply = AttemptResult(
                None, ErrorClass.LOCAL_ERROR, f"could not be sent: {type(error).__name__}"
            )
            self._on_attempt_result(sent, reply)

    def _release_unrecorded_attempt(
        self, prepared: PreparedDelivery, attempted: AttemptStartResult
    ) -> None:
        claimed = prepared.claimed
        self._in_flight.free_slot_of_lease(claimed.lease)
        if attempted.is_locked:
            # The delivery's row is locked. Release it with no delay: writing the release waits for
            # that lock anyway.
            self._settle(settlement_for_release(claimed, "locked", delay=timedelta()))
        else:
            self._settle(
                settlement_for_release(claimed, "refused", delay=REFUSED_DB_WRITE_RETRY_DELAY)
            )
        self._on_slot_freed()

    def _on_attempt_result(self, sent: SentAttemptContext, reply: AttemptResult) -> None:
        hooks.run_hook("answered", sent)
        claimed = sent.prepared.claimed
        is_accepted = reply.status in SUCCESS_STATUSES
        keeps_slot = is_accepted and self._in_flight.keep_slot_for_successor(claimed.lease)
        was_lost = self._in_flight.free_slot_of_lease(claimed.lease)
        try:
            settlement = decide_attempt_outcome(sent, reply, rng=self._rng, was_lost=was_lost)
        except Exception:  # a bug must not leave the delivery leased forever
            log.exception("delivery.unjudged delivery=%s", sent.attempted.id)
            settlement = internal_error_settlement(sent, reply)
        if settlement.error is not None:
            settlement = self._with_minimum_retry_delay(
                sent.prepared, reply, self._blame_worker_if_stalled(settlement)
            )
            self._rest_if_asked(sent.prepared, settlement)
        # This comes first, because requests that hang must give way whoever is to blame.
        self._adjust_concurrency(sent, settlement)
        if settlement.error is not None and (ours := self._excuse_route(settlement)):
            self._pause_claims(sent.prepared, PROXY_FAILURE_PAUSE_SECONDS)
            settlement = ours
        self._log_attempt(sent, settlement)
        self._settle(self._attach_sealed_response(sent, reply, settlement))
        if not (keeps_slot or self._in_flight.is_too_busy_for_claim(claimed.subscription_id)):
            self._on_slot_freed()

    def _with_minimum_retry_delay(
        self, prepared: PreparedDelivery, reply: AttemptResult, failure: LeaseOutcome
    ) -> LeaseOutcome:
        """Delay a retry until a new OAuth2 token can be fetched, or the proxy may be back."""
        needs_token = (
            reply.status in TOKEN_REJECTED_STATUSES or reply.error is ErrorClass.TOKEN_UNAVAILABLE
        )
        if needs_token and prepared.endpoint.oauth2:
            min_delay = self._drop_token(prepared)
        elif failure.is_ours and "proxy" in reply.detail:
            self._pause_claims(prepared, PROXY_FAILURE_PAUSE_SECONDS)
            min_delay = min(self._proxy_backoff.delay_after_failure("proxy"), MAX_LOCAL_ERROR_DELAY)
        else:
            return failure
        if failure.delay is None:
            return failure
        return replace(failure, delay=max(failure.delay, min_delay))

    def _rest_if_asked(self, prepared: PreparedDelivery, failure: LeaseOutcome) -> None:
        """Begin a rest in this worker. The others read it from the incident."""
        is_limited = failure.status == HTTPStatus.TOO_MANY_REQUESTS
        if is_limited and follows_endpoint_health(prepared.endpoint.sealed.retry_preset):
            seconds = cast("int", failure.detail.get("retry_after_ms", 0)) / 1000
            self._pause_claims(prepared, min(seconds, PROBE_INTERVAL.total_seconds()))

    def _pause_claims(self, prepared: PreparedDelivery, seconds: float) -> None:
        if not prepared.claimed.is_test:
            self._in_flight.pause_subscription_claims(prepared.claimed.subscription_id, seconds)

    def _adjust_concurrency(self, sent: SentAttemptContext, settlement: LeaseOutcome) -> None:
        """Shrink the share of an overloaded or unreachable receiver, and grow a healthy one's."""
        claimed = sent.prepared.claimed
        if claimed.is_test:
            return
        if settlement.error is None:
            self._in_flight.adapt_subscription_share(
                claimed.subscription_id,
                None,
                latency_ms=settlement.latency_ms,
                is_catching_up=claimed.has_awaited_endpoint,
            )
            return
        if settlement.is_ours or settlement.was_aborted or settlement.removes:
            return
        # A hanging OAuth2 or DNS server uses up the worker's concurrent requests just as a hanging
        # receiver does, so it counts as a timeout too.
        timed_out = ErrorClass.TIMEOUT in (settlement.error, settlement.detail.get("cause"))
        failure = None
        if timed_out or settlement.cause in (Cause.RETRY, Cause.EXHAUST):
            error = ErrorClass.TIMEOUT if timed_out else settlement.error
            failure = EndpointSlowdownCause(
                error, settlement.status, settlement.reason == "retry_after"
            )
        self._in_flight.adapt_subscription_share(
            claimed.subscription_id, failure, tenant=claimed.tenant
        )

    def _attach_sealed_response(
        self, sent: SentAttemptContext, reply: AttemptResult, settlement: LeaseOutcome
    ) -> LeaseOutcome:
        """Attach the masked and encrypted response, if it is to be stored."""
        if reply.status is None or self._keep_responses == "none":
            return settlement
        is_routine = settlement.cause is Cause.SUCCEED and self._keep_responses != "all"
        if is_routine and not sent.prepared.claimed.is_test:
            return settlement
        attempted = sent.attempted
        masked = sent.prepared.endpoint.build_credential_mask().mask_response(reply)
        sealed = seal_response(self._keyring, attempted.id, attempted.attempt_count, masked)
        return replace(settlement, response=sealed)


def decide_attempt_outcome(
    sent: SentAttemptContext, reply: AttemptResult, *, rng: random.Random, was_lost: bool = False
) -> LeaseOutcome:
    """Decide an attempt's outcome from the response and the remaining attempts."""
    claimed = sent.prepared.claimed
    sealed = sent.prepared.endpoint.sealed
    success = _endpoint_success_criteria(sealed)
    if success is None and reply.status in SUCCESS_STATUSES:
        return _delivered_settlement(claimed.lease, reply)
    if reply.status in _REDIRECT_STATUSES:
        # A redirect's target is the only part of a response that an outcome's message quotes.
        mask = sent.prepared.endpoint.build_credential_mask()
        reply = replace(reply, headers=mask.mask_headers(reply.headers))
    outcome = classify_attempt_result(
        reply,
        retry_statuses=sealed.retry_statuses,
        no_retry_statuses=sealed.no_retry_statuses,
        preset=sealed.retry_preset,
        success=success,
    )
    if outcome.verdict is AttemptVerdict.DELIVERED:
        return _delivered_settlement(claimed.lease, reply)
    floor = _read_retry_after(sent, reply, outcome)
    cause, delay, reason = _decide_retry_or_dead_letter(sent, outcome, floor, rng)
    detail = _failed_attempt_detail(reply, outcome.message)
    if floor is not None:
        detail = {**detail, "retry_after_ms": math.ceil(floor.total_seconds() * 1000)}
    failure = LeaseOutcome(
        lease=claimed.lease,
        state=State.ATTEMPTED,
        cause=cause,
        delay=delay,
        status=outcome.status,
        latency_ms=None if sent.prepared.failure else reply.latency_ms,
        error=outcome.error,
        message=outcome.message,
        detail=detail,
        reason=reason,
        is_ours=outcome.error is ErrorClass.LOCAL_ERROR,
        pauses=outcome.pauses and not claimed.is_test,
        was_aborted=was_lost and reply.status is None,
    )
    if failure.pauses and sealed.is_managed:
        return replace(
            failure,
            cause=Cause.RETRY,
            delay=GONE_RETRY_DELAY,
            reason="gone",
            pauses=False,
            removes=GoneEndpoint(sealed.id, sealed.config_version),
        )
    return failure


def _endpoint_success_criteria(sealed: SealedEndpoint) -> SuccessCriteria | None:
    if sealed.success_text or sealed.failure_text:
        return SuccessCriteria(sealed.success_statuses, sealed.success_text, sealed.failure_text)
    if sealed.transform in chat.BODY_TEMPLATES:
        return SuccessCriteria(sealed.success_statuses, says_failed=chat.response_reports_failure)
    return SuccessCriteria(sealed.success_statuses) if sealed.success_statuses else None


def _failed_attempt_detail(reply: AttemptResult, message: str | None) -> Mapping[str, object]:
    """Return a failed response's details, marked with what a tenant may see.

    A tenant sees the status, but not a redirect's target or what else was wrong with the response.
    """
    if reply.status is None:
        return reply.detail
    summary = format_status_with_phrase(reply.status)
    if message == summary:
        return {**reply.detail, "code": FailureSubcategory.STATUS}
    return {**reply.detail, "summary": summary}


def _delivered_settlement(lease: Lease, reply: AttemptResult) -> LeaseOutcome:
    return LeaseOutcome(
        lease, State.ATTEMPTED, Cause.SUCCEED, None, reply.status, reply.latency_ms, None,
        reply.message, reply.detail,
    )  # fmt: skip


def internal_error_settlement(sent: SentAttemptContext, reply: AttemptResult) -> LeaseOutcome:
    """Return the settlement for when a bug prevented deciding the outcome. It uses no attempt."""
    return LeaseOutcome(
        sent.prepared.claimed.lease,
        State.ATTEMPTED,
        Cause.RETRY,
        delay=INTERNAL_ERROR_RETRY_DELAY,
        status=reply.status,
        latency_ms=reply.latency_ms,
        error=ErrorClass.LOCAL_ERROR,
        message="this version cannot judge the outcome; see its log",
        reason="local_error",
        is_ours=True,
    )


def _read_retry_after(
    sent: SentAttemptContext, reply: AttemptResult, outcome: ClassifiedAttempt
) -> timedelta | None:
    endpoint = sent.prepared.endpoint
    floor = chat.discord_retry_after(endpoint.url, endpoint.sealed.transform, reply)
    if floor is not None:
        return floor
    ended_at = sent.attempted.now + timedelta(milliseconds=reply.latency_ms)
    return parse_retry_after(outcome.retry_after_raw, now=ended_at)


def _decide_retry_or_dead_letter(
    sent: SentAttemptContext,
    outcome: ClassifiedAttempt,
    floor: timedelta | None,
    rng: random.Random,
) -> tuple[Cause, timedelta | None, str | None]:
    if outcome.verdict is AttemptVerdict.REJECT:
        return Cause.REJECT, None, "not_retryable"
    claimed = sent.prepared.claimed
    attempted = sent.attempted
    policy = RetryPolicy.of(sent.prepared.endpoint.sealed, claimed.max_attempts)
    attempts_used = attempted.attempt_count - claimed.budget_start
    if outcome.error is ErrorClass.LOCAL_ERROR:
        # An error on the worker's side does not use up an attempt.
        usual_delay = policy.delay_with_jitter(attempts_used, rng)
        return Cause.RETRY, min(usual_delay, MAX_LOCAL_ERROR_DELAY), "local_error"
    delay = policy.next_delay_unless_exhausted(
        attempts_used,
        first_attempt_at=attempted.first_attempt_at,
        now=attempted.now,
        random=rng,
        floor=floor,
    )
    if delay is None:
        return Cause.EXHAUST, None, "budget_spent"
    reason = None if floor is None else "retry_after"
    return Cause.RETRY, delay, reason


class AttemptLogBuffer:
    """Buffers one log line per attempt, and logs them as one record because records are costly."""

    def __init__(self) -> None:
        self._lines: Final[deque[tuple[object, ...]]] = deque()

    def buffer_attempt(self, sent: SentAttemptContext, settlement: LeaseOutcome) -> None:
        """Buffer an attempt's log line, which contains no URL path, payload or secret."""
        claimed = sent.prepared.claimed
        lease = claimed.lease
        trace = sent.prepared.trace
        self._lines.append(
            (
                lease.delivery_id,
                claimed.event_id,
                claimed.event_type,
                claimed.subscription_id,
                sent.attempted.attempt_count,
                lease.fencing_token,
                settlement.cause,
                settlement.status,
                settlement.error,
                settlement.latency_ms,
                settlement.was_aborted,
                trace and extract_trace_id(trace.parent),
            )
        )

    def flush_to_log(self) -> None:
        """Log the buffered lines as one record."""
        lines = []
        while self._lines:
            lines.append(self._lines.popleft())
        if lines:
            log.info(LogLineBatch(_ATTEMPT_LOG_FORMAT, lines))
