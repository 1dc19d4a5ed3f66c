"""The head of a response: its status, its headers, and whether the connection can be kept."""

from __future__ import annotations

import re
from itertools import chain
from typing import Final, Self

from fencepost.deliveries.retry import clean_bytes
from fencepost.worker.transport import errors
from fencepost.worker.transport.pool import with_margin

MAX_HEAD_BYTES: Final = 256 * 1024  # includes interim responses
MAX_LINE_BYTES: Final = 64 * 1024
MAX_HEADERS: Final = 100
MAX_NAME: Final = 100
MAX_VALUE: Final = 1000
_INTERIM_STATUSES: Final = frozenset(range(100, 200)) - {
    101
}  # no upgrade was requested, so 101 is final
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.(\S*)[ \t]+([1-9][0-9]{2})(?:[ \t].*)?\r?\n")
_HEADER_NAME: Final = re.compile(rb"([!-9;-~]+)[ \t]*:")
_WELL_FORMED_HEAD: Final = (
    re.compile(  # matches a head that is within every limit and needs no sanitising
        rb"HTTP/1\.1 ([2-5][0-9]{2})(?: [ -~]{0,200})?\r\n"
        rb"((?:[!-9;-~]{1,%d}: [!-~][ -~]{0,%d}(?<! )\r\n){0,%d})\r\n"
        % (MAX_NAME, MAX_VALUE - 1, MAX_HEADERS)
    )
)
_WELL_FORMED_HEADER: Final = re.compile(r"([^:]+): ([^\r]+)\r\n")
_KEEP_ALIVE: Final = re.compile(r"\btimeout\s*=\s*\"?([0-9]{1,9})", re.IGNORECASE)


class Head:
    """A response's status and headers. It never changes once it is complete."""

    def __init__(self) -> None:
        self.status: int | None = None
        self.is_complete = self._is_http_10 = False
        self._headers: dict[str, list[tuple[str, str]]] = {}  # by lower-case name
        # By lower-case name, with repeated values joined by commas.
        self._values: dict[str, str] = {}
        self.pairs: tuple[tuple[str, str], ...] = ()
        self.allows_reuse = False
        self.idle_seconds: float | None = None
        self.size = self._line_count = 0
        self._last_header: list[tuple[str, str]] | None = None

    @classmethod
    def of_ordinary(cls, data: bytes) -> Self | None:
        """Parse a complete, well-formed head, three times as fast as ``add``, or return None."""
        if not (match := _WELL_FORMED_HEAD.match(data)):
            return None
        head = cls()
        head.pairs = tuple(_WELL_FORMED_HEADER.findall(match[2].decode()))
        head._values = {name.lower(): value for name, value in head.pairs}
        if len(head._values) < len(head.pairs):
            return None
        head.status = int(match[1])
        head.size = match.end()
        head._complete()
        return head

    def add(self, lines: list[bytes]) -> None:
        """Record more lines. Interim responses and junk lines are skipped."""
        for line in lines:
            self.size += len(line)
            if len(line) > MAX_LINE_BYTES or self.size > MAX_HEAD_BYTES:
                raise errors.bad_response("its head is too long")
            if self.status is None:
                if not (match := _STATUS_LINE.fullmatch(line)):
                    raise errors.bad_response("it has no status line")
                self._is_http_10 = match[1] == b"0"
                self.status = int(match[2])
            elif line in {b"\r\n", b"\n"}:
                if self.status not in _INTERIM_STATUSES:
                    self._join_headers()
                    self._complete()
                    return
                self.status = None
                self._headers = {}
                self._line_count = 0
            else:
                self._line_count += 1
                if self._line_count > MAX_HEADERS:
                    raise errors.bad_response(f"it has more than {MAX_HEADERS} headers")
                key, name, value = _split(line)
                if key:
                    self._last_header = self._headers.setdefault(key, [])
                    self._last_header.append((name, value))
                elif value and self._last_header:
                    name, start = self._last_header[-1]
                    self._last_header[-1] = name, f"{start} {value}"[:MAX_VALUE]

    def header(self, key: str) -> str:
        """Return a header's values in lower case, joined by commas."""
        return self._values.get(key, "").lower()

    def _join_headers(self) -> None:
        self.pairs = tuple(chain.from_iterable(self._headers.values()))
        for key, headers in self._headers.items():
            self._values[key] = ", ".join([value for _, value in headers])

    def _complete(self) -> None:
        connection = self.header("connection")
        closes = "keep-alive" not in connection if self._is_http_10 else "close" in connection
        self.allows_reuse = not closes and self.status not in {101, 205} and self._is_delimited()
        self.idle_seconds = idle_seconds(self.header("keep-alive"))
        self.is_complete = True

    def _is_delimited(self) -> bool:
        length = self.header("content-length")
        coding = self.header("transfer-encoding")
        if self.status in {204, 304}:
            return not coding and length in {"", "0"}
        return coding == "chunked" and not length if coding else length.isdigit()


def _split(line: bytes) -> tuple[str, str, str]:
    """Return a header's key, name and value, safe to store. A folded line has only a value."""
    if match := _HEADER_NAME.match(line):
        name = match[1][:MAX_NAME].decode()
        line = line[match.end() :]
    else:
        name = ""
        line = line if line.startswith((b" ", b"\t")) else b""
    value = line.strip().decode("latin-1")
    if len(value) > MAX_VALUE or not (value.isascii() and value.isprintable()):
        value = clean_bytes(line.strip(), limit=MAX_VALUE)
    return name.lower(), name, value


def idle_seconds(keep_alive: str | None) -> float | None:
    """Return how long a connection may idle, if a Keep-Alive header says so."""
    match = keep_alive and _KEEP_ALIVE.search(keep_alive)
    return with_margin(int(match[1])) if match else None
