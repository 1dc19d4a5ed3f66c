"""Keeps pages from crowding out publishing and probes, and one tenant from crowding out others."""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Final, cast

from flask import Flask, Response, current_app, request
from werkzeug.exceptions import TooManyRequests

from fencepost.dashboard import tabs
from fencepost.dashboard.models import db
from fencepost.dashboard.pools import IS_PAGE
from fencepost.dashboard.runtime import is_portal
from fencepost.dashboard.shares import Limits, Shares, ShareUsedError
from fencepost.errors import OverloadedError

PUBLISHING: Final = frozenset({"api.publish_event", "api.publish_batch"})
PROBES: Final = frozenset({"health.healthz", "health.readyz", "health.metrics"})
"""Every other route counts as a page, also in the API."""

PAGE_THREADS: Final = 320
FOR_PAGES: Final = Limits(running=3, admitted=16, part=0.25, delayed=200)
FOR_PUBLISHING: Final = Limits(running=8, admitted=64)

_MOST_KNOWN: Final = 10_000
_HELD: Final = "fencepost.held"  # in the WSGI environment
_HAS_TURN: Final = "fencepost.has_turn"


@dataclass(slots=True)
class Admission:
    """The shares of one process.

    ``known`` has the tenant of each recent credential, and whether it may publish, so that a
    request can wait or be refused before it costs a query.
    """

    pages: Shares = field(default_factory=lambda: Shares(FOR_PAGES))
    publishing: Shares = field(default_factory=lambda: Shares(FOR_PUBLISHING))
    page_threads: threading.Semaphore = field(
        default_factory=lambda: threading.Semaphore(PAGE_THREADS)
    )
    known: dict[bytes, tuple[str, bool]] = field(default_factory=dict)


def init_app(app: Flask) -> None:
    """Admit every request before it is authenticated."""
    app.extensions["fencepost_admission"] = Admission()
    app.before_request(_admit)
    app.after_request(_hold_for_download)
    app.teardown_request(_release)


def identify(tenant: str | None, *, may_publish: bool = False) -> None:
    """Note whose this request turned out to be, and wait for its turn unless it has had it."""
    known = _state().known
    if tenant is None:
        known.pop(_credential(), None)  # if revoked, it must not use up its tenant's share
        return
    if len(known) >= _MOST_KNOWN:
        known.clear()
    known[_credential()] = tenant, may_publish
    if _HAS_TURN not in request.environ:
        db.session.close()
        _take_turn(tenant, may_publish=may_publish)


def _state() -> Admission:
    return cast("Admission", current_app.extensions["fencepost_admission"])


def _credential() -> bytes:
    text = tabs.cookie() if is_portal() else request.headers.get("Authorization")
    return hashlib.blake2s(f"{is_portal()} {text}".encode(errors="replace")).digest()


def _held() -> ExitStack:
    return cast("ExitStack", request.environ.setdefault(_HELD, ExitStack()))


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
        message = "You are sending too many requests at once. Wait a moment, then try again."
        raise TooManyRequests(message, retry_after=1) from None
    request.environ[_HAS_TURN] = True


def _hold_for_download(response: Response) -> Response:
    """Keep the turn until an export is written. Live streams have their own limit."""
    if response.mimetype == "text/csv" and response.is_streamed:
        held = _held().pop_all()
        response.response = _then_release(response.response, held)
        response.call_on_close(held.close)  # if it is never read
    return response


def _then_release(parts: Iterable[str | bytes], held: ExitStack) -> Iterator[bytes]:
    with held:
        yield from cast("Iterable[bytes]", parts)


def _release(_error: BaseException | None) -> None:
    _held().close()
