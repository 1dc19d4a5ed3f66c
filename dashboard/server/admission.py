"""Keeps pages from crowding out publishing and probes, and one tenant from crowding out others."""

import hashlib
import re
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Final, NamedTuple, cast

from flask import Flask, Response, current_app, request
from werkzeug.exceptions import TooManyRequests

from fencepost.dashboard.access import tabs
from fencepost.dashboard.db.budget import IS_PAGE_REQUEST_ENVIRON_KEY, pool_of
from fencepost.dashboard.db.models import db
from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.server.tenant_quotas import (
    QuotaExceededError,
    TenantQuotas,
    TenantRequestLimits,
)
from fencepost.errors import OverloadedError

PUBLISHING_ROUTES: Final = frozenset({"api.publish_event", "api.publish_batch"})
HEALTH_PROBE_ROUTES: Final = frozenset(
    {"health.healthz", "health.readyz", "health.statusz", "health.metrics"}
)
"""Every route that is neither a health probe nor publishes counts as a "page", even in the API."""

MAX_CONCURRENT_PAGE_REQUESTS: Final = 320
TENANT_PAGE_REQUEST_LIMITS: Final = TenantRequestLimits(
    running=3, admitted=16, part=0.25, delayed=200
)
TENANT_PUBLISH_LIMITS: Final = TenantRequestLimits(running=8, admitted=64, delayed=40)
MAX_TENANT_THREADS_BY_KIND: Final = {
    False: TENANT_PAGE_REQUEST_LIMITS.admitted + 24,
    True: TENANT_PUBLISH_LIMITS.admitted + 4,
}
"""How many requests of one tenant may be past the waiting room, keyed by "is publishing".

Up to 20 page requests may be live streams. The limits slightly exceed the tenant's quota, so that
excess requests are refused and the queue keeps moving.
"""

_MAX_CACHED_CREDENTIALS: Final = 10_000
# Under this key, the WSGI environment holds an ExitStack. Closing it stops the request from
# counting towards the process's and its tenant's limits on concurrent requests.
_SLOT_EXIT_STACK_ENVIRON_KEY: Final = "fencepost.held"
_HAS_QUOTA_SLOT_KEY: Final = "fencepost.has_turn"
_AUTHORIZATION_PATTERN: Final = re.compile(rb"\r\n(?i:authorization):([^\r]*)")
_PORTAL_COOKIE_PATTERN: Final = re.compile(rb"_portal_session=([^;\r]*)")
_PUBLISH_REQUEST_LINE_PATTERN: Final = re.compile(rb"POST [^ ?]*/api/v1/events[/? ]")


class TenantQuotaKey(NamedTuple):
    """A class of requests with its own limit: one tenant's publishing, or its other requests."""

    tenant: str
    is_publishing: bool


@dataclass(slots=True)
class ProcessAdmissionState:
    """The admission state of one process: tenants' quotas, and the threads left for pages.

    ``known`` has the tenant of each recent credential, and whether it may publish, so that a
    request can wait or be refused before it costs a query.
    """

    pages: TenantQuotas = field(default_factory=lambda: TenantQuotas(TENANT_PAGE_REQUEST_LIMITS))
    publishing: TenantQuotas = field(default_factory=lambda: TenantQuotas(TENANT_PUBLISH_LIMITS))
    page_threads: threading.Semaphore = field(
        default_factory=lambda: threading.Semaphore(MAX_CONCURRENT_PAGE_REQUESTS)
    )
    known: dict[bytes, tuple[str, bool]] = field(default_factory=dict)

    def quota_key_for_raw_request(self, data: bytes) -> TenantQuotaKey | None:
        """Identify a raw request's tenant from its first bytes, if its credential is cached."""
        if not self.known:
            return None
        head = data.partition(b"\r\n\r\n")[0]
        for pattern in (_AUTHORIZATION_PATTERN, _PORTAL_COOKIE_PATTERN):
            for text in pattern.findall(head):
                key = credential_cache_key(
                    text.strip().decode("latin-1"), in_portal=pattern is _PORTAL_COOKIE_PATTERN
                )
                if cached := self.known.get(key):
                    tenant, may_publish = cached
                    is_publishing = (
                        may_publish and _PUBLISH_REQUEST_LINE_PATTERN.match(head) is not None
                    )
                    return TenantQuotaKey(tenant, is_publishing)
        return None


def credential_cache_key(text: str | None, *, in_portal: bool) -> bytes:
    """Hash an ``Authorization`` header or a portal cookie, as a key for caching its tenant."""
    return hashlib.blake2s(f"{in_portal} {text}".encode(errors="replace")).digest()


def quota_exceeded_error() -> TooManyRequests:
    """Return the 429 error for a request that exceeds its tenant's quota."""
    message = "You are sending too many requests at once. Wait a moment, then try again."
    return TooManyRequests(message, retry_after=1)


def init_app(app: Flask) -> None:
    """Run admission control on every request before it is authenticated."""
    app.extensions["fencepost_admission"] = ProcessAdmissionState()
    app.before_request(_admit_request)
    app.after_request(_hold_slot_for_download)
    app.teardown_request(_release_quota_slots)


def cache_tenant_and_take_quota(tenant: str | None, *, may_publish: bool = False) -> None:
    """Cache the authenticated credential's tenant, and wait for a quota slot if none is held."""
    credential_cache = _admission_state().known
    if tenant is None:
        # Forget the credential's tenant, so that a revoked token or session cannot use up that
        # tenant's quota of concurrent requests.
        credential_cache.pop(_current_credential_cache_key(), None)
        return
    if len(credential_cache) >= _MAX_CACHED_CREDENTIALS:
        credential_cache.clear()
    credential_cache[_current_credential_cache_key()] = tenant, may_publish
    if _HAS_QUOTA_SLOT_KEY not in request.environ:
        db.session.close()
        _take_quota_slot(tenant, may_publish=may_publish)


def _admission_state() -> ProcessAdmissionState:
    return cast("ProcessAdmissionState", current_app.extensions["fencepost_admission"])


def _current_credential_cache_key() -> bytes:
    text = (
        tabs.current_tab_session_cookie()
        if is_portal_request()
        else request.headers.get("Authorization")
    )
    return credential_cache_key(text, in_portal=is_portal_request())


def _taken_slots_exit_stack() -> ExitStack:
    return cast("ExitStack", request.environ.setdefault(_SLOT_EXIT_STACK_ENVIRON_KEY, ExitStack()))


def _admit_request() -> None:
    if request.blueprint == "assets":
        return
    if request.endpoint not in PUBLISHING_ROUTES and request.endpoint not in HEALTH_PROBE_ROUTES:
        request.environ[IS_PAGE_REQUEST_ENVIRON_KEY] = True
        threads = _admission_state().page_threads
        if not threads.acquire(blocking=False):
            raise OverloadedError("Too many requests right now; try again in a few seconds.")
        _taken_slots_exit_stack().callback(threads.release)
    if cached := _admission_state().known.get(_current_credential_cache_key()):
        tenant, may_publish = cached
        _take_quota_slot(tenant, may_publish=may_publish)


def _take_quota_slot(tenant: str, *, may_publish: bool) -> None:
    is_publishing = may_publish and request.endpoint in PUBLISHING_ROUTES
    quotas = _admission_state().publishing if is_publishing else _admission_state().pages
    # However small the pool is, a tenant's publishing and its pages leave some of it to others.
    share = max(1, pool_of(db.engine).capacity // (2 if is_publishing else 5))
    try:
        _taken_slots_exit_stack().enter_context(quotas.hold_slot(tenant, at_most=share))
    except QuotaExceededError:
        raise quota_exceeded_error() from None
    request.environ[_HAS_QUOTA_SLOT_KEY] = True


def _hold_slot_for_download(response: Response) -> Response:
    """Hold the quota slot until a CSV export is fully sent. Live streams have their own limit."""
    if response.mimetype == "text/csv" and response.is_streamed:
        slots = _taken_slots_exit_stack().pop_all()
        response.response = _stream_then_release_slots(response.response, slots)
        # Also stop counting the request as running if its body is never read.
        response.call_on_close(slots.close)
    return response


def _stream_then_release_slots(parts: Iterable[str | bytes], slots: ExitStack) -> Iterator[bytes]:
    with slots:
        yield from cast("Iterable[bytes]", parts)


def _release_quota_slots(_error: BaseException | None) -> None:
    _taken_slots_exit_stack().close()
