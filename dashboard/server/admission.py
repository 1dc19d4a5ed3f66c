"""Keeps pages from crowding out publishing and probes, and one tenant from crowding out others."""

from __future__ import annotations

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
from fencepost.dashboard.db.models import db
from fencepost.dashboard.db.pools import IS_PAGE
from fencepost.dashboard.runtime import is_portal
from fencepost.dashboard.server.tenant_quotas import Limits, ShareUsedError, TenantQuotas
from fencepost.errors import OverloadedError

PUBLISHING: Final = frozenset({"api.publish_event", "api.publish_batch"})
PROBES: Final = frozenset({"health.healthz", "health.readyz", "health.metrics"})
"""Every route outside PUBLISHING and PROBES counts as a page here, even an API route."""

PAGE_THREADS: Final = 320
FOR_PAGES: Final = Limits(running=3, admitted=16, part=0.25, delayed=200)
FOR_PUBLISHING: Final = Limits(running=8, admitted=64, delayed=40)
IN_PROGRESS: Final = {False: FOR_PAGES.admitted + 24, True: FOR_PUBLISHING.admitted + 4}
"""How many requests of one tenant may be past the waiting room, keyed by "is publishing".

Up to 20 page requests may be live streams. The limits slightly exceed the tenant's quota, so that
excess requests are refused and the queue keeps moving.
"""

_MAX_CACHED_CREDENTIALS: Final = 10_000
_HELD_SLOTS_KEY: Final = "fencepost.held"  # a key of the WSGI environment
_HAS_SLOT_KEY: Final = "fencepost.has_turn"
_TOKEN: Final = re.compile(rb"\r\n(?i:authorization):([^\r]*)")
_COOKIE: Final = re.compile(rb"_portal_session=([^;\r]*)")
_PUBLISH_REQUEST_LINE: Final = re.compile(rb"POST [^ ?]*/api/v1/events[/? ]")


class Party(NamedTuple):
    """A class of requests with its own limit: one tenant's publishing, or its other requests."""

    tenant: str
    is_publishing: bool


@dataclass(slots=True)
class Admission:
    """The admission state of one process: tenants' quotas, and the threads left for pages.

    ``known`` has the tenant of each recent credential, and whether it may publish, so that a
    request can wait or be refused before it costs a query.
    """

    pages: TenantQuotas = field(default_factory=lambda: TenantQuotas(FOR_PAGES))
    publishing: TenantQuotas = field(default_factory=lambda: TenantQuotas(FOR_PUBLISHING))
    page_threads: threading.Semaphore = field(
        default_factory=lambda: threading.Semaphore(PAGE_THREADS)
    )
    known: dict[bytes, tuple[str, bool]] = field(default_factory=dict)

    def party_of(self, data: bytes) -> Party | None:
        """Identify a raw request's tenant from its first bytes, if its credential is cached."""
        if not self.known:
            return None
        head = data.partition(b"\r\n\r\n")[0]
        for pattern in (_TOKEN, _COOKIE):
            for text in pattern.findall(head):
                key = credential(text.strip().decode("latin-1"), in_portal=pattern is _COOKIE)
                if found := self.known.get(key):
                    return Party(
                        found[0], found[1] and _PUBLISH_REQUEST_LINE.match(head) is not None
                    )
        return None


def credential(text: str | None, *, in_portal: bool) -> bytes:
    """Return the key in ``known`` of an ``Authorization`` header or of the portal's cookie."""
    return hashlib.blake2s(f"{in_portal} {text}".encode(errors="replace")).digest()


def refusal() -> TooManyRequests:
    """Return the 429 error for a request that exceeds its tenant's quota."""
    message = "You are sending too many requests at once. Wait a moment, then try again."
    return TooManyRequests(message, retry_after=1)


def init_app(app: Flask) -> None:
    """Run admission control on every request before it is authenticated."""
    app.extensions["fencepost_admission"] = Admission()
    app.before_request(_admit)
    app.after_request(_hold_for_download)
    app.teardown_request(_release)


def identify(tenant: str | None, *, may_publish: bool = False) -> None:
    """Cache the authenticated credential's tenant, and wait for a quota slot if none is held."""
    known = _state().known
    if tenant is None:
        known.pop(_credential(), None)  # a revoked credential must not use up its tenant's quota
        return
    if len(known) >= _MAX_CACHED_CREDENTIALS:
        known.clear()
    known[_credential()] = tenant, may_publish
    if _HAS_SLOT_KEY not in request.environ:
        db.session.close()
        _take_turn(tenant, may_publish=may_publish)


def _state() -> Admission:
    return cast("Admission", current_app.extensions["fencepost_admission"])


def _credential() -> bytes:
    text = tabs.cookie() if is_portal() else request.headers.get("Authorization")
    return credential(text, in_portal=is_portal())


def _held() -> ExitStack:
    return cast("ExitStack", request.environ.setdefault(_HELD_SLOTS_KEY, ExitStack()))


def _admit() -> None:
    if request.blueprint == "assets":
        return
    if request.endpoint not in PUBLISHING and request.endpoint not in PROBES:
        request.environ[IS_PAGE] = True
        threads = _state().page_threads
        if not threads.acquire(blocking=False):
            raise OverloadedError("Too many requests right now; try again in a few seconds.")
        _held().callback(threads.release)
    if found := _state().known.get(_credential()):
        _take_turn(found[0], may_publish=found[1])


def _take_turn(tenant: str, *, may_publish: bool) -> None:
    is_publishing = may_publish and request.endpoint in PUBLISHING
    shares = _state().publishing if is_publishing else _state().pages
    try:
        _held().enter_context(shares.turn(tenant))
    except ShareUsedError:
        raise refusal() from None
    request.environ[_HAS_SLOT_KEY] = True


def _hold_for_download(response: Response) -> Response:
    """Hold the quota slot until a CSV export is fully sent. Live streams have their own limit."""
    if response.mimetype == "text/csv" and response.is_streamed:
        held = _held().pop_all()
        response.response = _stream_then_release(response.response, held)
        response.call_on_close(held.close)  # in case the body is never read
    return response


def _stream_then_release(parts: Iterable[str | bytes], held: ExitStack) -> Iterator[bytes]:
    with held:
        yield from cast("Iterable[bytes]", parts)


def _release(_error: BaseException | None) -> None:
    _held().close()
