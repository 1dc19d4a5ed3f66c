"""OAuth2 client credentials: fetches and renews tokens, and holds the deliveries that need one.

Getting a token is part of an attempt. If the token server issues none, the attempt fails as it
would with a 503, although nothing is sent to the endpoint.
"""

import json
import logging
import math
import re
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, cast
from urllib.parse import urlencode, urlsplit

from fencepost.caches import put_with_eviction
from fencepost.deliveries.masking import CredentialMask
from fencepost.deliveries.retry import (
    SUCCESS_STATUSES,
    escape_and_truncate,
    get_response_header,
    parse_retry_after,
)
from fencepost.models import AttemptResult, ErrorClass, FailureSubcategory, Lease, OutgoingRequest
from fencepost.store.sending.settlements import LeaseOutcome
from fencepost.subscriptions.credentials import OAuth2Client
from fencepost.subscriptions.request import effective_user_agent
from fencepost.worker.sending.in_flight import LeaseRegistry
from fencepost.worker.sending.prepare import (
    MAX_CACHED_ENDPOINTS,
    PreparedDelivery,
    settlement_for_release,
)
from fencepost.worker.sending.send import client_certificate_and_key
from fencepost.worker.transport.base import Transport
from fencepost.worker.transport.call import MAX_RESPONSE_BODY_READ_BYTES, RequestKeepingLongResponse

log = logging.getLogger(__name__)

MIN_TOKEN_RETRY_SECONDS = 1.0
MAX_TOKEN_RETRY_SECONDS = 60.0
"""Bounds of the wait after a failed token request, which is a quarter of the outage so far.

During the wait, attempts fail with the last token request's error.
"""

MAX_URGENT_TOKEN_RETRY_SECONDS: Final = 10.0
"""The longest wait between token requests for a test, a replay or a last attempt."""

MAX_RETRY_AFTER_SECONDS: Final = 3600.0

MIN_REJECTED_TOKEN_USE_SECONDS = 10.0
MAX_REJECTED_TOKEN_USE_SECONDS = 6 * 3600.0
"""Bounds of how long a token is kept although an endpoint has rejected it.

The first rejected token is replaced at once. If the replacements are rejected too, each is kept
twice as long as the last, because providers count and charge for tokens.
"""

LIKELY_EXPIRY_AGE_SECONDS: Final = 300.0
"""A token first rejected after this age has probably expired, so it is replaced without backoff."""

DEFAULT_TOKEN_LIFETIME_SECONDS = 600.0
"""The lifetime assumed for an access token that comes without a usable ``expires_in``."""

MAX_TOKEN_LIFETIME_SECONDS = 86_400.0

RENEW_AT_LIFETIME_FRACTION = 0.75
"""After this fraction of an access token's lifetime, a new token is requested."""

USABLE_LIFETIME_FRACTION = 0.9
"""After this fraction of an access token's lifetime, the token is no longer sent.

The remainder leaves time for a request to reach the endpoint.
"""

_ACCESS_TOKEN_PATTERN: Final = re.compile(r"[!-~]{1,32768}")
_ERROR_CODE_PATTERN: Final = re.compile(r"[A-Za-z_.-]{1,60}")
_MAX_ERROR_DESCRIPTION_LENGTH: Final = 300

_NON_BEARER_TOKEN_TYPES: Final = frozenset({"dpop", "pop", "mac", "n_a"})
"""Token types that need a proof with each request, or are not access tokens.

This is a deny list because servers call bearer tokens many things, such as ``jwt-bearer``.
"""

_NO_RESPONSE_TEXT_BY_ERROR: Final[Mapping[ErrorClass | None, str]] = {
    ErrorClass.DNS: "has a name that was not found",
    ErrorClass.CONNECT: "could not be reached",
    ErrorClass.TLS: "has no working TLS",
    ErrorClass.TIMEOUT: "did not answer in time",
    ErrorClass.ADDRESS_FORBIDDEN: "has an address that is not allowed",
    ErrorClass.INVALID_URL: "has a URL that is not allowed",
}


class TokenNotIssuedError(Exception):
    """The token server issued no token. The message is safe to store."""


@dataclass(slots=True)
class _TokenCacheEntry:
    """The cached token and retry state for one set of credentials. Times are monotonic."""

    header: tuple[str, str] = field(default=("", ""), repr=False)
    usable_until: float = -math.inf
    asks_at: float = -math.inf  # when to request a token next, as a renewal or a retry
    is_asking: bool = False
    answered_at: float = -math.inf
    # From this time on, a test event, a replay or a delivery's last attempt may request a token
    # without waiting for ``asks_at``.
    urgent_at: float = math.inf

    issued_at: float = -math.inf
    is_refused: bool = False  # an endpoint has rejected the token
    # A token that an endpoint has rejected stays in use until it is this many seconds old.
    kept_for: float = 0.0

    failure: AttemptResult | None = None  # set if the latest token request failed
    failing_since: float | None = None


class TokenCache:
    """One worker's OAuth2 tokens. A tenant's subscriptions with equal credentials share a token.

    A token is requested only for a delivery. ``on_answer`` is called from the transport's thread.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        in_flight: LeaseRegistry,
        on_answer: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self._transport = transport
        self._in_flight = in_flight
        self._on_answer = on_answer
        self._clock = clock
        self._token_states: dict[object, _TokenCacheEntry] = {}  # least recently used first
        # The lock is reentrant, because a closed transport may call ``_on_token_response`` at once,
        # in the thread that holds the lock to request a token.
        self._lock = threading.RLock()
        # The deliveries that wait for a token, each with the time at which it began to wait.
        self.waiting: list[tuple[PreparedDelivery, float]] = []

    def attach_tokens_or_queue(
        self, batch: Sequence[PreparedDelivery] = ()
    ) -> list[PreparedDelivery]:
        """Return the deliveries whose attempt can begin.

        A returned delivery that needs a token has it in its headers, or has ``failure`` set.
        Deliveries that wait for the token server's response are kept, and returned by a later call.
        """
        ready = []
        candidates = [*self.waiting, *((delivery, math.inf) for delivery in batch)]
        self.waiting = []
        for delivery, since in candidates:
            if delivery.endpoint.oauth2 is None:
                ready.append(delivery)
                continue
            with self._lock:
                now = self._clock()
                state = self._token_state_for(delivery)
                has_failed = state.failure is not None and state.answered_at >= since
                if not has_failed:
                    self._request_token_if_due(delivery, state, now)
                awaits_renewal = state.is_asking and delivery.claimed.is_test
                if now < state.usable_until and not awaits_renewal:
                    headers = (*delivery.endpoint.headers, state.header)
                    ready.append(
                        replace(delivery, endpoint=replace(delivery.endpoint, headers=headers))
                    )
                elif state.failure and (has_failed or not state.is_asking):
                    ready.append(replace(delivery, failure=state.failure))
                else:
                    self._queue_until_token_arrives(delivery, since, now)
        return ready

    def give_back_waiting_deliveries(self) -> list[LeaseOutcome]:
        """Release the waiting deliveries, because the worker is stopping."""
        waiting = self.waiting
        self.waiting = []
        return [settlement_for_release(delivery.claimed, "draining") for delivery, _ in waiting]

    def record_missing_or_rejected(self, delivery: PreparedDelivery) -> timedelta:
        """Record that an attempt's token was missing or rejected. Return the wait for a new one.

        If the new token is more than ``MAX_TOKEN_RETRY_SECONDS`` away, a rejected attempt does not
        wait for it, because the endpoint rather than the token may be at fault.
        """
        with self._lock:
            now = self._clock()
            state = self._token_state_for(delivery)
            if delivery.failure:
                retry_seconds = max(0, state.asks_at - now) if state.failure else 0
                return timedelta(seconds=retry_seconds)
            if state.header not in delivery.endpoint.headers:
                return timedelta()  # the rejected token has already been replaced
            if delivery.claimed.is_test:
                # The next test gets a new token. Events keep this one: only tests may be refused.
                if state.failure is None:
                    state.urgent_at = state.issued_at + MAX_URGENT_TOKEN_RETRY_SECONDS
            elif not state.is_refused:
                self._mark_token_rejected(state, now)
            wait = state.usable_until - now
            return timedelta(seconds=wait if 0 < wait <= MAX_TOKEN_RETRY_SECONDS else 0)

    def _mark_token_rejected(self, state: _TokenCacheEntry, now: float) -> None:
        if now - state.issued_at > LIKELY_EXPIRY_AGE_SECONDS:
            state.kept_for = 0
        state.usable_until = min(state.usable_until, max(now, state.issued_at + state.kept_for))
        if state.failure is None:
            state.asks_at = min(state.asks_at, state.usable_until)
            state.urgent_at = state.issued_at + MAX_URGENT_TOKEN_RETRY_SECONDS
        state.is_refused = True
        state.kept_for = min(
            MAX_REJECTED_TOKEN_USE_SECONDS,
            max(MIN_REJECTED_TOKEN_USE_SECONDS, 2 * state.kept_for),
        )

    def _token_state_for(self, delivery: PreparedDelivery) -> _TokenCacheEntry:
        endpoint = delivery.endpoint
        authority = endpoint.sealed.certificate_authority and _token_server_ca(delivery)
        key = (
            endpoint.oauth2,
            endpoint.certificate,
            authority,
            endpoint.sealed.deadline_seconds,
            delivery.claimed.tenant,
        )
        state = self._token_states.get(key, _TokenCacheEntry())
        put_with_eviction(self._token_states, key, state, limit=MAX_CACHED_ENDPOINTS)
        return state

    def _queue_until_token_arrives(
        self, delivery: PreparedDelivery, since: float, now: float
    ) -> None:
        """Queue a delivery until the token request ends, and keep its lease renewed meanwhile."""
        if since > now:
            max_request_seconds = self._transport.deadline + (
                delivery.endpoint.sealed.deadline_seconds or 0
            )
            self._in_flight.keep_renewing_lease_until(
                delivery.claimed.lease, until=now + max_request_seconds + MAX_TOKEN_RETRY_SECONDS
            )
        delivery.has_waited = True
        self.waiting.append((delivery, min(since, now)))

    def _request_token_if_due(
        self, delivery: PreparedDelivery, state: _TokenCacheEntry, now: float
    ) -> None:
        if state.is_asking:
            return
        is_urgent = now >= state.urgent_at and _may_skip_token_backoff(
            delivery, has_no_token=bool(state.failure)
        )
        if is_urgent and state.is_refused:
            state.usable_until = -math.inf
        if is_urgent or now >= state.asks_at:
            state.is_asking = True
            self._transport.send(
                build_token_request(delivery),
                partial(self._on_token_response, delivery, state, now),
            )

    def _on_token_response(
        self,
        delivery: PreparedDelivery,
        state: _TokenCacheEntry,
        requested_at: float,
        _request: OutgoingRequest,
        reply: AttemptResult,
    ) -> None:
        with self._lock:
            now = state.answered_at = self._clock()
            state.is_asking = False
            try:
                token, lifetime = parse_token_response(
                    reply, cast("OAuth2Client", delivery.endpoint.oauth2)
                )
            except TokenNotIssuedError as error:
                failure = _result_for_missing_token(reply, str(error))
                if state.failure is None or state.failure.detail != failure.detail:
                    id_ = delivery.claimed.subscription_id
                    log.warning("token.unavailable subscription=%s reason=%r", id_, str(error))
                if state.failing_since is None:
                    state.failing_since = requested_at
                backoff = max(MIN_TOKEN_RETRY_SECONDS, (now - state.failing_since) / 4)
                retry_after = _retry_after_seconds(reply)
                state.failure = failure
                state.asks_at = now + max(retry_after, min(MAX_TOKEN_RETRY_SECONDS, backoff))
                state.urgent_at = now + max(
                    retry_after, min(MAX_URGENT_TOKEN_RETRY_SECONDS, backoff)
                )
            else:
                if not state.is_refused:
                    state.kept_for = 0
                state.header = "Authorization", f"Bearer {token}"
                state.usable_until = max(
                    requested_at + lifetime * USABLE_LIFETIME_FRACTION,
                    now + MIN_TOKEN_RETRY_SECONDS,
                )
                state.asks_at = max(
                    requested_at + lifetime * RENEW_AT_LIFETIME_FRACTION,
                    now + MIN_TOKEN_RETRY_SECONDS,
                )
                state.issued_at = now
                state.urgent_at = math.inf
                state.is_refused = False
                state.failure = state.failing_since = None
        self._on_answer()


def _may_skip_token_backoff(delivery: PreparedDelivery, *, has_no_token: bool) -> bool:
    """Return whether a delivery justifies requesting a token before the backoff ends.

    Replays and tests do, because somebody is checking a fix. So does a last attempt without a
    token, because a cached failure would send the delivery to the DLQ.
    """
    claimed = delivery.claimed
    is_replay = claimed.first_attempt_at is None and claimed.attempt_count > 0
    is_last = claimed.attempt_count - claimed.budget_start + 1 >= claimed.max_attempts
    return is_replay or claimed.is_test or (is_last and has_no_token)


def _result_for_missing_token(reply: AttemptResult, message: str) -> AttemptResult:
    """Turn a failed token request into its deliveries' result. A local error stays local."""
    if reply.error is ErrorClass.LOCAL_ERROR:
        detail: dict[str, object] = {"proxy": True} if "proxy" in reply.detail else {}
        return AttemptResult(None, reply.error, reply.message, detail=detail)
    detail = {"cause": reply.status or reply.error}
    # Tenants see only the summary or code set here, because ``message`` may name network addresses.
    if reply.status is None:
        detail["summary"] = _describe_no_token_response(reply)
        detail["symptom"] = reply.error
        detail |= {key: reply.detail[key] for key in ("ip", "proxy") if key in reply.detail}
    else:
        detail["code"] = FailureSubcategory.TOKEN_REFUSED
    return AttemptResult(
        None, ErrorClass.TOKEN_UNAVAILABLE, escape_and_truncate(message), detail=detail
    )


def _retry_after_seconds(reply: AttemptResult) -> float:
    wait = parse_retry_after(get_response_header(reply, "retry-after"), datetime.now(UTC))
    return min(MAX_RETRY_AFTER_SECONDS, wait.total_seconds()) if wait else 0


def build_token_request(delivery: PreparedDelivery) -> OutgoingRequest:
    """Build the token request (RFC 6749, 4.4.2), under the same network rules as the delivery."""
    client = cast("OAuth2Client", delivery.endpoint.oauth2)
    sealed = delivery.endpoint.sealed
    form = {
        "grant_type": "client_credentials",
        "scope": client.scope,
        "audience": client.audience,
        "resource": client.resource,
        **dict(client.parameters),
    }
    headers = {
        "Content-Type": "application/x-www-form-urlencoded",
        "Accept": "application/json",
        "User-Agent": effective_user_agent(sealed, delivery.endpoint.conventions),
    }
    if client.client_auth == "body":
        form |= {"client_id": client.client_id, "client_secret": client.client_secret}
    else:
        headers["Authorization"] = f"Basic {client.basic_login}"
    return RequestKeepingLongResponse(
        # Pass a dummy lease, so that losing a delivery's lease does not abort the token request.
        Lease(sealed.id, "", 0),
        client.token_url,
        tuple(headers.items()),
        urlencode({name: value for name, value in form.items() if value}).encode(),
        sealed.has_tenant,
        sealed.deadline_seconds,
        client_certificate_and_key(delivery.endpoint),
        delivery.claimed.tenant if sealed.has_tenant else None,
        _token_server_ca(delivery),
    )


def _token_server_ca(delivery: PreparedDelivery) -> str | None:
    """Return the endpoint's custom CA if the token server is on the same host, else None."""
    endpoint = delivery.endpoint
    hosts = (
        urlsplit(url).hostname
        for url in (endpoint.url, cast("OAuth2Client", endpoint.oauth2).token_url)
    )
    return endpoint.sealed.certificate_authority if len(set(hosts)) == 1 else None


def _describe_no_token_response(reply: AttemptResult) -> str:
    return f"the token server {_NO_RESPONSE_TEXT_BY_ERROR.get(reply.error, 'gave no HTTP answer')}"


def parse_token_response(reply: AttemptResult, client: OAuth2Client) -> tuple[str, float]:
    """Return the access token and its life in seconds, or raise TokenNotIssuedError."""
    if reply.status is None:
        raise TokenNotIssuedError(f"{_describe_no_token_response(reply)}: {reply.message}")
    fields: Any = None
    with suppress(ValueError, RecursionError):
        fields = json.loads(reply.body)
    message_prefix = f"the token server answered {reply.status}"
    if isinstance(fields, dict) and "access_token" not in fields and "error" in fields:
        raise TokenNotIssuedError(f"{message_prefix} {_format_oauth_error(fields, client)}")
    if reply.status not in SUCCESS_STATUSES:
        raise TokenNotIssuedError(message_prefix)
    if not isinstance(fields, dict):
        too_long = f"more than {MAX_RESPONSE_BODY_READ_BYTES // 1024} KiB"
        problem = too_long if len(reply.body) >= MAX_RESPONSE_BODY_READ_BYTES else "no JSON object"
        raise TokenNotIssuedError(
            f"{message_prefix} with {problem}; {reply.message or 'check token_url'}"
        )
    token = fields.get("access_token")
    if not isinstance(token, str) or not _ACCESS_TOKEN_PATTERN.fullmatch(token):
        raise TokenNotIssuedError(f"{message_prefix} without an access_token that fits in a header")
    kind = str(fields.get("token_type")).lower()
    if kind in _NON_BEARER_TOKEN_TYPES:
        raise TokenNotIssuedError(
            f"{message_prefix} with the token_type {kind}, but only Bearer is supported"
        )
    with suppress(TypeError, ValueError, OverflowError):
        lifetime = float(fields.get("expires_in", 0))  # some servers send expires_in as a string
        if lifetime > 0:
            return token, min(lifetime, MAX_TOKEN_LIFETIME_SECONDS)
    return token, DEFAULT_TOKEN_LIFETIME_SECONDS


def _format_oauth_error(fields: Mapping[str, Any], client: OAuth2Client) -> str:
    """Return ``(error): error_description``, without the credentials that either repeats."""
    mask = CredentialMask(client.sent_credentials)
    code = str(fields["error"])
    if not _ERROR_CODE_PATTERN.fullmatch(code) or mask.mask_text(code) != code:
        code = "an error"
    description = fields.get("error_description")
    if not isinstance(description, str) or not description.strip():
        return f"({code})"
    one_line = " ".join(description.split())
    shown = escape_and_truncate(one_line, limit=_MAX_ERROR_DESCRIPTION_LENGTH)
    return f"({code}): {mask.mask_text(shown)}"
