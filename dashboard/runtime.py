"""What the running application holds besides Flask's own configuration."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Final, Generic, TypeVar, cast
from uuid import uuid4

from flask import Response, current_app, g, request

from fencepost.dashboard.database import Replica
from fencepost.dashboard.live import Hub
from fencepost.encryption.keyring import Keyring
from fencepost.publish import Producer
from fencepost.settings import Settings


@dataclass(frozen=True, slots=True)
class Runtime:
    """Settings and keys, parsed once, the hub of the live streams, and what their pages share."""

    settings: Settings
    keyring: Keyring = field(repr=False)
    endpoint_keyring: Keyring = field(repr=False)
    secret: bytes = field(repr=False)
    hub: Hub = field(repr=False)
    coalescer: Coalescer[Response] = field(repr=False)
    replica: Replica = field(repr=False)

    def producer(self) -> Producer:
        """Give what this process publishes with."""
        return Producer(
            keyring=self.keyring,
            schema=self.settings.schema,
            node=self.settings.node_name,
            max_payload_bytes=self.settings.max_payload_bytes,
        )


def runtime() -> Runtime:
    """Give the current application's."""
    return cast("Runtime", current_app.extensions["fencepost"])


def request_id() -> str:
    """Give the id of this request: it is in the answer, the log and the audit log."""
    if "request_id" not in g:
        g.request_id = uuid4().hex
    return str(g.request_id)


SESSION_SECONDS: Final = 12 * 3600


def cookie_name(name: str) -> str:
    """Give the name of one of our cookies for the scheme of this request."""
    if not request.is_secure:
        return name
    # Browsers accept a __Host- cookie only for the path /.
    return f"__Secure-{name}" if request.script_root else f"__Host-{name}"


def cookie_path() -> str:
    """Return the path of login cookies, so that other applications on the host do not get them."""
    return request.script_root or "/"


def is_below(path: str, prefix: str) -> bool:
    """Return whether ``path`` is ``prefix`` or a path under it."""
    return f"{path}/".startswith(f"{prefix}/")


# Questions that many ask at the same time are answered once for all of them.
#
# A cache would not do: what it holds may be older than the signal that made a page ask, and would
# then stay on the screen. Here the work on an answer begins after everybody who gets it has asked.

T = TypeVar("T")


@dataclass(eq=False, slots=True)
class _Asked(Generic[T]):
    """A question that somebody waits for.

    Attributes:
        by: how many.
        turn: held while it is being answered.
        following: the answer that nobody has begun to work on; None: nobody waits for that one.
    """

    by: int = 0
    turn: threading.Lock = field(default_factory=threading.Lock)
    following: Future[T] | None = None


class Coalescer(Generic[T]):
    """Answers a question once for all who wait, and one answer after another.

    Args:
        delay: gives the seconds to wait for others before the work on an answer begins.
    """

    def __init__(self, delay: Callable[[], float]) -> None:
        self._delay: Final = delay
        self._lock: Final = threading.Lock()
        self._asked: Final[dict[Hashable, _Asked[T]]] = {}

    def ask(self, question: Hashable, work: Callable[[], T]) -> T:
        """Give what ``work`` returns, called after this call began, by this thread or another.

        Raises:
            Exception: what ``work`` raised, for everybody who waited.
        """
        with self._lock:
            asked = self._asked.setdefault(question, _Asked())
            asked.by += 1
            is_first = asked.following is None
            answer = asked.following = asked.following or Future()
        try:
            if is_first:
                self._answer(asked, answer, work)
            return answer.result()
        finally:
            with self._lock:
                asked.by -= 1
                if not asked.by:
                    del self._asked[question]

    def _answer(self, asked: _Asked[T], answer: Future[T], work: Callable[[], T]) -> None:
        threading.Event().wait(self._delay())
        with asked.turn:
            with self._lock:
                asked.following = None  # whoever asks from now on may know of something newer
            try:
                answer.set_result(work())
            except BaseException as error:  # noqa: BLE001 - the others must not wait for ever
                answer.set_exception(error)
