"""Reads from Svix's HTTP API, for ``fencepost import svix``. It never writes to Svix."""

from collections.abc import Iterator
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import quote

import requests
from urllib3.util import Retry

from fencepost.catalogue.importing.parsing import parse_json
from fencepost.errors import FencepostError
from fencepost.text import escape_to_one_line, mask_url
from fencepost.trust.adapter import SystemTrustAdapter

MAX_HTTP_CONNECTIONS: Final = 8
MAX_ANSWER_BYTES: Final = 64_000_000
_PAGE_SIZE: Final = 250
_CONNECT_READ_TIMEOUT_SECONDS: Final = (10, 60)


class SvixError(FencepostError):
    """Svix could not be read. The message never includes a secret."""

    def __init__(self, message: str, status: int | None = None, code: str = "") -> None:
        super().__init__(message)
        self.status = status
        self.code = code


class SvixClient:
    """A session with one Svix server, which threads may share.

    It retries after a 429 and other transient failures, for about a minute in total.
    """

    def __init__(self, url: str, token: str, *, first_wait: float = 0.25) -> None:
        if not (token.isascii() and token.isprintable()):
            raise SvixError("the token file must hold the token alone, on one line")
        self._url = url.strip().rstrip("/").removesuffix("/api/v1")
        self._token = token
        retry = Retry(
            total=9,
            connect=2,
            other=0,
            status_forcelist=(408, 429, 500, 502, 503, 504),
            backoff_factor=first_wait,
            backoff_max=15,
            raise_on_status=False,
        )
        self._session = requests.Session()
        # Pass the token as auth, not as a header, so that a .netrc entry cannot override it.
        self._session.auth = self._add_bearer_token
        for scheme in ("https://", "http://"):
            self._session.mount(
                scheme, SystemTrustAdapter(max_retries=retry, pool_maxsize=MAX_HTTP_CONNECTIONS)
            )

    def close(self) -> None:
        """Close pooled connections."""
        self._session.close()

    def _add_bearer_token(self, request: requests.PreparedRequest) -> requests.PreparedRequest:
        request.headers["Authorization"] = f"Bearer {self._token}"
        return request

    def get(self, *segments: str, **params: str | int) -> dict[str, Any]:
        """GET a path below ``/api/v1``, and return the JSON object in the response."""
        path = "/api/v1/" + "/".join(quote(each, safe="") for each in segments)
        request_label = f"{mask_url(self._url)}, GET {path}"
        try:
            with self._session.get(
                self._url + path,
                params=params,
                timeout=_CONNECT_READ_TIMEOUT_SECONDS,
                allow_redirects=False,
                stream=True,
            ) as response:
                data = _read_answer(response, request_label)
        except (requests.RequestException, ValueError) as error:
            inner: BaseException = error
            while cause := inner.__cause__ or inner.__context__:
                inner = cause
            raise SvixError(escape_to_one_line(f"{request_label}: no answer: {inner}")) from None
        try:
            body = parse_json(data.decode("utf-8-sig"))
        except ValueError:
            body = None
        status = response.status_code
        if status == HTTPStatus.OK and isinstance(body, dict):
            return body
        code = str(body.get("code", ""))[:60] if isinstance(body, dict) else ""
        problem = f"it answered {status} {code}".strip()
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            problem += "; the token must be an API key of this environment, and --url its region"
        elif status < HTTPStatus.BAD_REQUEST or status == HTTPStatus.NOT_FOUND:
            problem += "; --url must be Svix's API, such as https://api.eu.svix.com"
        raise SvixError(escape_to_one_line(f"{request_label}: {problem}"), status, code)

    def iter_list_pages(
        self, *segments: str, **params: str | int
    ) -> Iterator[list[dict[str, Any]]]:
        """Yield each page of one of Svix's paginated lists, oldest items first."""
        params |= {"limit": _PAGE_SIZE, "order": "ascending"}
        seen = {None}
        while True:
            page = self.get(*segments, **params)
            yield page["data"]
            if page["done"]:
                return
            if page["iterator"] in seen:
                raise SvixError(f"the list {'/'.join(segments)} neither ends nor goes on")
            seen.add(page["iterator"])
            params["iterator"] = page["iterator"]


def _read_answer(response: requests.Response, request_label: str) -> bytearray:
    data = bytearray()
    for chunk in response.iter_content(1 << 16):
        data += chunk
        if len(data) > MAX_ANSWER_BYTES:
            problem = f"the answer is larger than {MAX_ANSWER_BYTES:,} bytes"
            raise SvixError(escape_to_one_line(f"{request_label}: {problem}"))
    return data
