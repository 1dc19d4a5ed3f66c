"""Per-process application state, request ids, cookie names and request coalescing."""

import re
import threading
import time
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any, Final, cast
from uuid import uuid4

import msgspec
from flask import Flask, Response, current_app, g, has_request_context, request

from fencepost.dashboard.access.cursors import TenantCursorCodec
from fencepost.dashboard.choices import SettingsInForce
from fencepost.dashboard.db.database import ReplicaReadRouter
from fencepost.dashboard.live import StreamHub
from fencepost.deliveries.pagination import CursorCodec
from fencepost.encryption.keyring import Keyring
from fencepost.health.stoppage import Stoppage
from fencepost.producer import Producer
from fencepost.settings import Settings
from fencepost.text import capitalize_first

PORTAL_PATH: Final = "/portal"
# In a portal request, the WSGI environment holds the portal's root path under this key.
PORTAL_ROOT_ENVIRON_KEY: Final = "fencepost.portal"
_CROSS_SITE_COOKIE_FLAGS: Final = frozenset({"Secure", "SameSite=None", "Partitioned"})
_LOOPBACK_HOST_PATTERN: Final = re.compile(r"((.+\.)?localhost|127(\.\d+){3}|\[::1\])(:\d+)?")
_PORTAL_TERM_BY_OPERATOR_TERM: Final = {
    "subscription": "endpoint",
    "a subscription": "an endpoint",
    "subscriptions": "endpoints",
    "dead letter": "failed delivery",
    "dead letters": "failed deliveries",
    "dlq": "failed",
    "in the dlq": "failed",
    "tenant": "account",
    "a tenant": "an account",
    "an operator": "support",
}
_TERMS_TO_REWORD_PATTERN: Final = re.compile(
    rf"\B'[^']*'|(?<!\S)({'|'.join(_PORTAL_TERM_BY_OPERATOR_TERM)})\b(?![.-]\w)", re.IGNORECASE
)


@dataclass(frozen=True, slots=True)
class ProcessServices:
    """The settings, keys and services that all requests in a process share."""

    in_force: SettingsInForce = field(repr=False)
    keyring: Keyring = field(repr=False)
    endpoint_keyring: Keyring = field(repr=False)
    secret: bytes = field(repr=False)
    hub: StreamHub = field(repr=False)
    coalescer: CallCoalescer[Response] = field(repr=False)
    replica: ReplicaReadRouter = field(repr=False)
    stoppage: RecentResult[Stoppage | None] = field(repr=False)

    @property
    def settings(self) -> Settings:
        """The process's settings, with the installation's choices for those that it lacks."""
        return self.in_force.current

    def cursor_codec(self) -> CursorCodec:
        """Return the codec for this actor's pagination cursors. A tenant's are encrypted."""
        tenant = g.actor.tenant
        return (
            CursorCodec(self.secret) if tenant is None else TenantCursorCodec(self.secret, tenant)
        )

    def producer(self) -> Producer:
        """Return a producer with this process's settings."""
        return Producer(
            keyring=self.keyring,
            schema=self.settings.schema,
            node=self.settings.node_name,
            max_payload_bytes=self.settings.max_payload_bytes,
            decode_json=msgspec.json.decode,
        )


def process_services() -> ProcessServices:
    """Return the current application's runtime."""
    return cast("ProcessServices", current_app.extensions["fencepost"])


def request_id() -> str:
    """Return the id of this request, which appears in responses, logs and the audit log."""
    if "request_id" not in g:
        g.request_id = uuid4().hex
    return str(g.request_id)


def public_base_url() -> str:
    """Return this server's public base URL."""
    return process_services().settings.public_url or request.url_root.rstrip("/")


def is_portal_request() -> bool:
    """Return whether this request is for the customers' portal."""
    return has_request_context() and PORTAL_ROOT_ENVIRON_KEY in request.environ


def portal_root_path() -> str:
    """Return the portal's root path, without a login's ``/s/<key>`` prefix."""
    return str(request.environ.get(PORTAL_ROOT_ENVIRON_KEY, request.script_root + PORTAL_PATH))


def portal_or_dashboard_path() -> str:
    """Return the path of the portal or the dashboard, which all logins of a browser share."""
    return portal_root_path() if is_portal_request() else request.script_root


def is_in_iframe() -> bool:
    """Return whether this portal page is loaded in a frame, which only allowed origins can do."""
    return is_portal_request() and request.headers.get("Sec-Fetch-Dest") in {"iframe", "frame"}


def is_public_docs_request() -> bool:
    """Return whether this request is for documentation that anyone may read."""
    return request.blueprint == "docs" and process_services().settings.public_docs


def portal_or_dashboard_noun(noun: str) -> str:
    """Return the customer's word for one of our nouns in the portal, and the noun elsewhere."""
    if not is_portal_request():
        return noun
    portal_noun = _PORTAL_TERM_BY_OPERATOR_TERM.get(noun.lower(), noun)
    if noun[:1].isupper():
        return capitalize_first(portal_noun)
    return portal_noun


def event_type_display_name(event_type: str) -> str:
    """Return an event type's display name. The portal uses the name that customers are sent."""
    return (
        process_services().settings.conventions.white_label_event_type(event_type)
        if is_portal_request()
        else event_type
    )


def reword_for_portal(message: str) -> str:
    """Replace our nouns in a message with the customer's words, except inside quotes."""
    return _TERMS_TO_REWORD_PATTERN.sub(lambda found: portal_or_dashboard_noun(found[0]), message)


def cookie_name_prefix() -> str:
    """Return the cookie name prefix. The portal has its own, so its logins are separate."""
    return (
        process_services().settings.conventions.portal_cookie_prefix
        if is_portal_request()
        else "fencepost_"
    )


def prefixed_cookie_name(purpose: str) -> str:
    """Return a cookie's name, with ``__Host-`` or ``__Secure-`` if this request allows it."""
    name = cookie_name_prefix() + purpose
    if not request.is_secure:
        return name
    # Browsers accept a __Host- cookie only for the path /.
    return f"__Secure-{name}" if request.script_root else f"__Host-{name}"


def login_cookie_attributes() -> dict[str, Any]:
    """Return the attributes of login cookies, whose path hides them from other apps on the host.

    A cross-site frame keeps only partitioned cookies, which must be ``Secure``. Over plain HTTP,
    browsers accept that only from localhost, and WebKit never does: see
    ``add_webkit_fallback_cookies``.
    """
    is_partitioned = is_portal_request() and (request.is_secure or _may_be_framed_on_localhost())
    return {
        "path": portal_or_dashboard_path() or "/",
        "secure": request.is_secure or is_partitioned,
        "samesite": "None" if is_partitioned else "Lax",
        "partitioned": is_partitioned,
    }


def add_webkit_fallback_cookies(_app: Flask, response: Response) -> None:
    """Over plain HTTP, repeat each partitioned cookie as an ordinary one, which WebKit accepts.

    A request does not show which kind its browser accepts. A browser that accepts both just stores
    the same value twice.
    """
    if request.is_secure:
        return
    for cookie in response.headers.getlist("Set-Cookie"):
        parts = cookie.split("; ")
        if "Partitioned" in parts:
            plain_parts = [part for part in parts if part not in _CROSS_SITE_COOKIE_FLAGS]
            response.headers.add("Set-Cookie", "; ".join([*plain_parts, "SameSite=Lax"]))


def _may_be_framed_on_localhost() -> bool:
    return bool(
        process_services().settings.portal_origins
        and _LOOPBACK_HOST_PATTERN.fullmatch(request.host)
    )


def is_path_under(path: str, prefix: str) -> bool:
    """Return whether ``path`` is ``prefix`` or a path under it."""
    return f"{path}/".startswith(f"{prefix}/")


class RecentResult[T]:
    """A result that is computed again once it is ``seconds`` old, by one caller at a time."""

    def __init__(self, seconds: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._seconds: Final = seconds
        self._clock: Final = clock
        self._lock: Final = threading.Lock()
        self._last: tuple[float, T] | None = None

    def get(self, compute: Callable[[], T]) -> T:
        """Return the result, after computing it if there is no recent one."""
        with self._lock:
            if self._last is None or self._clock() - self._last[0] >= self._seconds:
                result = compute()
                self._last = self._clock(), result
            return self._last[1]


@dataclass(eq=False, slots=True)
class _CoalescedCall[T]:
    """The callers that wait for the result of the same computation."""

    waiters: int = 0
    running: threading.Lock = field(default_factory=threading.Lock)
    pending: Future[T] | None = None  # the result of the next computation, which has not started


class CallCoalescer[T]:
    """Shares one computation among callers that arrive within ``delay()`` seconds.

    A cache could return data older than the signal that made a page refresh, which would then stay
    on screen. Here the work starts only after every caller that gets its result has arrived.
    """

    def __init__(self, delay: Callable[[], float]) -> None:
        self._delay: Final = delay
        self._lock: Final = threading.Lock()
        self._groups: Final[dict[Hashable, _CoalescedCall[T]]] = {}

    def run_or_join(self, key: Hashable, work: Callable[[], T]) -> T:
        """Return the result, or raise the error, of a ``work()`` that starts after this call."""
        with self._lock:
            group = self._groups.setdefault(key, _CoalescedCall())
            group.waiters += 1
            is_first = group.pending is None
            future = group.pending = group.pending or Future()
        try:
            if is_first:
                self._run_after_delay(group, future, work)
            return future.result()
        finally:
            with self._lock:
                group.waiters -= 1
                if not group.waiters:
                    del self._groups[key]

    def _run_after_delay(
        self, group: _CoalescedCall[T], future: Future[T], work: Callable[[], T]
    ) -> None:
        threading.Event().wait(self._delay())
        with group.running:
            with self._lock:
                # Callers that arrive from now on get a new computation, because they may expect
                # changes that this one misses.
                group.pending = None
            try:
                future.set_result(work())
            except BaseException as error:  # noqa: BLE001 - waiting callers must not hang
                future.set_exception(error)
