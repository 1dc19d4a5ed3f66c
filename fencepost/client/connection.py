"""Requests that are made again where that is safe, and never wait for ever."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from random import SystemRandom
from typing import Any, Final, TypeVar, cast
from urllib.parse import quote

import requests
from requests import Response
from urllib3.exceptions import NewConnectionError

from fencepost import __version__
from fencepost.deliveries.retry import RetryPolicy, parse_retry_after
from fencepost.errors import FencepostError

Shape = TypeVar("Shape")

PREFIX: Final = "/api/v1"

_TIMEOUTS: Final = (5.0, 30.0)
"""Seconds for connecting, and for every part of the answer."""
_LARGEST_PAGE: Final = 100
_LONGEST_WAIT: Final = timedelta(minutes=1)
_AWAY: Final = frozenset({429, 502, 503, 504})
_UNDONE: Final = frozenset({429, 503})
"""Of those, the ones that say that nothing was done."""


class Connection:
    """A way to one server.

    Args:
        url: of the dashboard, without ``/api/v1``.
        token: from ``fencepost token create``.
        retries: how often a request may be made again.

    Raises:
        ValueError: no header can carry the token.
    """

    def __init__(self, url: str, token: str, *, retries: int) -> None:
        self._url = url.strip().rstrip("/")
        self._token = token.strip()
        if not (self._token.isascii() and self._token.isprintable()):  # requests would quote it
            raise ValueError("the token contains a line end or another character that no token has")
        self._policy = RetryPolicy(retries + 1, timedelta(seconds=0.25), timedelta(seconds=10))
        self._random = SystemRandom()
        self._session = requests.Session()
        # A function, so that no entry of a .netrc takes the token's place.
        self._session.auth = self._authorize
        self._session.headers["User-Agent"] = f"fencepost-client/{__version__}"

    def close(self) -> None:
        """Close what is open."""
        self._session.close()

    def send(self, method: str, path: str, **options: Any) -> requests.Response:  # noqa: ANN401  # those of requests
        """Make a request, and make it again where no harm can come of it.

        That is: when it reads, publishes under a key, or surely did nothing.

        Raises:
            NoAnswerError: none came.
            ApiError: it was a refusal.
        """
        is_safe = method == "GET" or path.startswith(f"{PREFIX}/events")
        attempt = 1
        while True:
            is_last = attempt == self._policy.max_attempts
            asked = None
            try:
                response = self._request(method, path, options)
            except requests.RequestException as error:
                if is_last or not (is_safe or _never_left(error)):
                    raise NoAnswerError(f"{method} {path}: {error}") from error
            else:
                if response.ok and not response.is_redirect:
                    return response
                if is_last or response.status_code not in (_AWAY if is_safe else _UNDONE):
                    raise error_of(response)
                asked = parse_retry_after(response.headers.get("Retry-After"), datetime.now(UTC))
            wait = max(self._policy.delay(attempt, self._random), asked or timedelta())
            threading.Event().wait(min(wait, _LONGEST_WAIT).total_seconds())
            attempt += 1

    def _request(self, method: str, path: str, options: dict[str, Any]) -> requests.Response:
        options = {"timeout": _TIMEOUTS, "allow_redirects": False, **options}
        response = self._session.request(method, f"{self._url}{path}", **options)
        if response.status_code == HTTPStatus.OK and not response.content:
            raise requests.ConnectionError("the answer was cut off")
        return response

    # A shape is given for the type that it gives the answer: newer servers say more, and older
    # ones less, so nothing is held against it.

    def get(self, _shape: type[Shape], *place: object, **params: object) -> Shape:
        """Read what is at a place of the API: ``"deliveries", id, "timeline"``."""
        return cast("Shape", self.send("GET", _path(place), params=params).json())

    def post(self, _shape: type[Shape], *place: object, **fields: object) -> Shape:
        """Have something done; fields that are None are left out."""
        body = {name: value for name, value in fields.items() if value is not None}
        return cast("Shape", self.send("POST", _path(place), json=body).json())

    def patch(self, _shape: type[Shape], *place: object, **fields: object) -> Shape:
        """Change something; a field that is None gets its default."""
        return cast("Shape", self.send("PATCH", _path(place), json=fields).json())

    def delete(self, *place: object) -> None:
        """Remove something."""
        self.send("DELETE", _path(place))

    def list(self, _shape: type[Shape], *place: object, **params: object) -> Iterator[Shape]:
        """Go through a list from its start to its end, part by part."""
        window: dict[str, object] = {"limit": _LARGEST_PAGE}
        while True:
            page = self.get(dict[str, Any], *place, **params, **window)
            yield from page["data"]
            if page["next"] is None:
                return
            window["after"] = page["next"]

    def _authorize(self, request: requests.PreparedRequest) -> requests.PreparedRequest:
        request.headers["Authorization"] = f"Bearer {self._token}"
        return request


def _path(place: Iterable[object]) -> str:
    return "/".join([PREFIX, *(quote(str(part), safe="") for part in place)])


def _never_left(error: requests.RequestException) -> bool:
    """Tell whether there was no connection that the request could have taken."""
    reason = getattr(error.args[0], "reason", None) if error.args else None
    return isinstance(error, requests.ConnectTimeout) or isinstance(reason, NewConnectionError)


# What the client raises: one error for each kind of answer that is none.


class NoAnswerError(FencepostError):
    """No answer came, though it was asked for again where that is safe.

    What was published under an idempotency key can be published again; whether anything else was
    done has to be looked up.
    """


class ApiError(FencepostError):
    """The API refused, and said why: the base of all errors that are answers.

    Attributes:
        status: of the answer.
        code: stable; what a program branches on.
        field: the field, parameter or header at fault, where it is one.
        line: of a batch, from 1, where it is one event's fault.
        request_id: what the server's log has it under.
    """

    def __init__(
        self,
        status: int,
        code: str,
        detail: str,
        *,
        field: str | None = None,
        line: int | None = None,
        request_id: str | None = None,
    ) -> None:
        super().__init__(f"{status} {code}: {detail}")
        self.status = status
        self.code = code
        self.field = field
        self.line = line
        self.request_id = request_id


class InvalidRequestError(ApiError):
    """The request cannot be accepted as it stands: mend it."""


class UnauthenticatedError(ApiError):
    """The token is missing, unknown, revoked or expired."""


class ForbiddenError(ApiError):
    """The token is good, but not for this."""


class NotFoundError(ApiError):
    """There is no such thing, or no longer."""


class ConflictError(ApiError):
    """The thing is in a state that does not allow this; nothing was changed."""


class TooManyRequestsError(ApiError):
    """It was asked for too often, and waiting as told did not help."""


class UnavailableError(ApiError):
    """The server or its database is away, and still was after some tries."""


_KINDS: Final[dict[int, type[ApiError]]] = {
    400: InvalidRequestError,
    401: UnauthenticatedError,
    403: ForbiddenError,
    404: NotFoundError,
    408: UnavailableError,
    409: ConflictError,
    413: InvalidRequestError,
    414: InvalidRequestError,
    415: InvalidRequestError,
    422: InvalidRequestError,
    429: TooManyRequestsError,
    502: UnavailableError,
    503: UnavailableError,
    504: UnavailableError,
}


def error_of(response: Response) -> ApiError:
    """Read a problem document; a proxy's page becomes an error with the code ``http_error``."""
    kind = _KINDS.get(response.status_code, ApiError)
    try:
        problem = response.json()
        return kind(
            response.status_code,
            problem["code"],
            problem["detail"],
            field=problem.get("field"),
            line=problem.get("line"),
            request_id=problem.get("request_id"),
        )
    except (ValueError, KeyError, TypeError, AttributeError):
        return kind(response.status_code, "http_error", response.reason or "no reason was given")
