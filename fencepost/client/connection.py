"""The client's HTTP layer: timeouts, safe retries and errors."""

import json
import os
import re
import threading
import time
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from random import SystemRandom
from typing import Any, Final
from urllib.parse import quote, urlsplit

import requests
from requests import Response
from urllib3.exceptions import NewConnectionError

from fencepost import __version__
from fencepost.errors import FencepostError, InvalidInputError
from fencepost.events import JSON_CONTENT_TYPE, encode_payload, id_as_text, with_ids_as_text
from fencepost.ids import uuid7
from fencepost.trust.adapter import SystemTrustAdapter

type ResponseJson = Any
"""A response is not validated, because newer servers return more fields and older servers fewer."""

API_PATH_PREFIX: Final = "/api/v1"

_CONNECT_READ_TIMEOUT_SECONDS: Final = (5.0, 30.0)  # timeouts for connecting and for each read
_LOOPBACK_HOST_PATTERN: Final = re.compile(r"(.+\.)?localhost|127(\.\d+){3}|::1")
_PAGE_SIZE: Final = 100
_DELIVERY_PAGE_SIZE: Final = 1_000
_MAX_RETRY_DELAY: Final = timedelta(minutes=1)
_RETRYABLE_STATUSES: Final = frozenset({429, 502, 503, 504})
_ALWAYS_RETRYABLE_STATUSES: Final = frozenset({429, 503})


class ApiConnection:
    """An authenticated session with one server. See ``Fencepost`` for the arguments."""

    def __init__(self, url: str, token: str, *, retries: int) -> None:
        self._url = url.strip().rstrip("/")
        self._token = token.strip()
        # Reject a malformed token here, because the error that requests raises would quote it.
        if not (self._token.isascii() and self._token.isprintable()):
            raise ValueError("the token contains a line end or another character that no token has")
        self._max_attempts = retries + 1
        self._random = SystemRandom()
        self._session = requests.Session()
        self._session.mount("https://", SystemTrustAdapter())
        # Pass the token as auth, not as a header, so that a .netrc entry cannot override it.
        self._session.auth = self._add_bearer_token
        self._session.headers["User-Agent"] = f"fencepost-client/{__version__}"

    def close(self) -> None:
        """Close pooled connections."""
        self._session.close()

    def send_with_retries(
        self,
        method: str,
        path: str,
        *,
        is_creating: bool = False,
        **options: Any,  # noqa: ANN401
    ) -> requests.Response:
        """Send a request. Retry reads, publishes, creating calls and calls that had no effect."""
        is_safe_to_retry = (
            is_creating or method == "GET" or path.startswith(f"{API_PATH_PREFIX}/events")
        )
        attempt = 1
        while True:
            is_last = attempt == self._max_attempts
            retry_after = None
            try:
                response = self._send_once(method, path, options)
            except requests.RequestException as error:
                is_in_doubt = not _failed_to_connect(error)
                if is_last or (is_in_doubt and not is_safe_to_retry):
                    raise NoAnswerError(f"{method} {path}: {error}") from error
            else:
                if response.ok and not response.is_redirect:
                    return response
                api_error = error_from_response(response)
                retry_statuses = (
                    _RETRYABLE_STATUSES if is_safe_to_retry else _ALWAYS_RETRYABLE_STATUSES
                )
                if is_last or api_error.status not in retry_statuses:
                    raise api_error
                retry_after = response.headers.get("Retry-After")
            self._wait_before_retry(attempt, retry_after)
            attempt += 1

    def _wait_before_retry(self, attempt: int, retry_after: str | None) -> None:
        from fencepost.deliveries.retry import RetryPolicy, parse_retry_after

        policy = RetryPolicy(self._max_attempts, timedelta(seconds=0.25), timedelta(seconds=10))
        requested = parse_retry_after(retry_after, datetime.now(UTC)) or timedelta()
        wait = max(policy.delay_with_jitter(attempt, self._random), requested)
        threading.Event().wait(min(wait, _MAX_RETRY_DELAY).total_seconds())

    def _send_once(self, method: str, path: str, options: dict[str, Any]) -> requests.Response:
        for name, value in options.get("headers", {}).items():
            if not (value.isascii() and value.isprintable()):
                raise InvalidInputError(name, f"{name} must be printable ASCII")
        options = {"timeout": _CONNECT_READ_TIMEOUT_SECONDS, "allow_redirects": False, **options}
        host = urlsplit(self._url).hostname or ""
        if _LOOPBACK_HOST_PATTERN.fullmatch(host):
            # Use no HTTP proxy for localhost: the proxy would connect to its own machine.
            options["proxies"] = {"no_proxy": host}
        response = self._session.request(method, f"{self._url}{path}", **options)
        if response.status_code == HTTPStatus.OK and not response.content:
            raise requests.ConnectionError("the answer was cut off")
        return response

    def get(self, *segments: object, **params: object) -> ResponseJson:
        """GET the path made of ``segments``, such as ``"deliveries", id, "timeline"``."""
        for name, value in params.items():
            # requests would drop an empty list, which would silently remove that list filter.
            if isinstance(value, list | tuple | set | frozenset) and not value:
                raise InvalidInputError(name, f"{name} is empty; give a value, or leave it out")
        params = {name: _as_query_value(value) for name, value in params.items()}
        return self.send_with_retries("GET", _build_api_path(segments), params=params).json()

    def post(self, *segments: object, **fields: object) -> ResponseJson:
        """POST the fields that are not None. A response without a body gives an empty object."""
        response = self.send_with_retries(
            "POST", _build_api_path(segments), **_post_body_and_headers(fields)
        )
        return {} if response.status_code == HTTPStatus.NO_CONTENT else response.json()

    def create(self, *segments: object, **fields: object) -> ResponseJson:
        """Like ``post``, but also retry after a lost response, using the idempotency key."""
        response = self.send_with_retries(
            "POST", _build_api_path(segments), is_creating=True, **_post_body_and_headers(fields)
        )
        return response.json()

    def patch(self, *segments: object, **fields: object) -> ResponseJson:
        """PATCH the fields. None resets a field to its default."""
        return self.send_with_retries(
            "PATCH", _build_api_path(segments), json=_fields_as_json(fields)
        ).json()

    def delete(self, *segments: object) -> None:
        """DELETE a resource."""
        self.send_with_retries("DELETE", _build_api_path(segments))

    def list(self, *segments: object, **params: object) -> Iterator[ResponseJson]:
        """Iterate over all pages of a list. The first is small, since many callers read no more."""
        later_size = _DELIVERY_PAGE_SIZE if segments == ("deliveries",) else _PAGE_SIZE
        page_params: dict[str, object] = {"limit": _PAGE_SIZE}
        while True:
            page = self.get(*segments, **params, **page_params)
            yield from page["data"]
            if page["next"] is None:
                return
            page_params = {"limit": later_size, "after": page["next"]}

    def _add_bearer_token(self, request: requests.PreparedRequest) -> requests.PreparedRequest:
        request.headers["Authorization"] = f"Bearer {self._token}"
        return request


def _post_body_and_headers(fields: dict[str, object]) -> dict[str, Any]:
    """Return a POST's JSON body, without None fields, and the idempotency key for all retries."""
    body_fields = {name: value for name, value in fields.items() if value is not None}
    key = body_fields.pop("idempotency_key", new_idempotency_key())
    return {
        "json": _fields_as_json(body_fields),
        "headers": {"Idempotency-Key": str(id_as_text(key))},
    }


def _fields_as_json(fields: dict[str, object]) -> object:
    """Convert fields to JSON values, with numeric tenant ids, UUIDs and the like as strings."""
    return json.loads(encode_payload(with_ids_as_text(fields), JSON_CONTENT_TYPE))


def _as_query_value(value: object) -> object:
    """Convert a query value to text, since requests would send a lazy string letter by letter."""
    if isinstance(value, list | tuple | set | frozenset):
        return [id_as_text(each) for each in value]
    return id_as_text(value)


def _build_api_path(segments: Iterable[object]) -> str:
    return "/".join(
        [API_PATH_PREFIX, *(quote(str(id_as_text(part)), safe="") for part in segments)]
    )


def _failed_to_connect(error: requests.RequestException) -> bool:
    reason = getattr(error.args[0], "reason", None) if error.args else None
    return isinstance(error, requests.ConnectTimeout) or isinstance(reason, NewConnectionError)


class NoAnswerError(FencepostError):
    """No response arrived, even after any safe retries.

    An event with an idempotency key can be published again. For any other request, check whether it
    took effect.
    """


class ApiError(FencepostError):
    """Base class for error responses.

    Attributes:
        status: The HTTP status.
        code: A stable, machine-readable error code.
        field: The invalid field, parameter or header, if any.
        line: The invalid line of a batch, if any, starting at 1.
        request_id: Identifies the request in the server log.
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
    """The request is invalid. Retrying it unchanged will not help."""


class UnauthenticatedError(ApiError):
    """The token is missing, unknown, revoked or expired."""


class ForbiddenError(ApiError):
    """The token's role or scopes do not allow this request."""


class NotFoundError(ApiError):
    """The resource does not exist."""


class ConflictError(ApiError):
    """The resource's state does not allow this request. Nothing was changed."""


class TooManyRequestsError(ApiError):
    """The request was still rate limited after retrying."""


class UnavailableError(ApiError):
    """The server or its database was still unavailable after retrying."""


_ERROR_CLASS_BY_STATUS: Final[dict[int, type[ApiError]]] = {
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


def error_from_response(response: Response) -> ApiError:
    """Build an error from a problem document. Any other body gets the code ``http_error``."""
    kind = _ERROR_CLASS_BY_STATUS.get(response.status_code, ApiError)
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
    except ValueError, KeyError, TypeError, AttributeError:
        return kind(response.status_code, "http_error", response.reason or "no reason was given")


def new_idempotency_key() -> str:
    """Return a time-ordered idempotency key. Random keys would dirty pages all over the index."""
    return uuid7(time.time_ns() // 1_000_000, os.urandom(10)).hex
