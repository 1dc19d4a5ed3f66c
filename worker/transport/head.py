"""The head of a response: its status, its headers, and whether the connection can be kept."""

from __future__ import annotations

import re
from functools import lru_cache
from itertools import chain
from typing import Final

from fencepost.deliveries.retry import clean_bytes
from fencepost.worker.transport import errors
from fencepost.worker.transport.pool import with_margin

MAX_HEAD_BYTES: Final = 256 * 1024  # includes interim responses
MAX_LINE_BYTES: Final = 64 * 1024
MAX_HEADERS: Final = 100
MAX_NAME: Final = 100
MAX_VALUE: Final = 1000
_INTERIM: Final = frozenset(range(100, 200)) - {101}  # no upgrade was requested, so 101 is final
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.(\S*)[ \t]+([1-9][0-9]{2})(?:[ \t].*)?\r?\n")
_HEADER_NAME: Final = re.compile(rb"([!-9;-~]+)[ \t]*:")
_KEEP_ALIVE: Final = re.compile(r"\btimeout\s*=\s*\"?([0-9]{1,9})", re.IGNORECASE)


class Head:
    """A response's status and headers. It never changes once it is complete."""

    def __init__(self) -> None:
        self.status: int | None = None
        self.is_complete = self._is_http_10 = False
        self.headers: dict[str, list[tuple[str, str]]] = {}  # by lower-case name
        self.pairs: tuple[tuple[str, str], ...] = ()
        self.allows_reuse = False
        self.idle_seconds: float | None = None
        self._size = self._line_count = 0
        self._last_header: list[tuple[str, str]] | None = None

    def add(self, lines: list[bytes]) -> None:
        """Record more lines. Interim responses and junk lines are skipped."""
        for line in lines:
            self._size += len(line)
            if len(line) > MAX_LINE_BYTES or self._size > MAX_HEAD_BYTES:
                raise errors.bad_response("its head is too long")
            if self.status is None:
                if not (match := _STATUS_LINE.fullmatch(line)):
                    raise errors.bad_response("it has no status line")
                self._is_http_10, self.status = match[1] == b"0", int(match[2])
            elif line in {b"\r\n", b"\n"}:
                if self.status not in _INTERIM:
                    self._complete()
                    return
                self.status, self.headers, self._line_count = None, {}, 0
            else:
                self._line_count += 1
                if self._line_count > MAX_HEADERS:
                    raise errors.bad_response(f"it has more than {MAX_HEADERS} headers")
                key, name, value = _split_cached(line) if len(line) < MAX_VALUE else _split(line)
                if key:
                    self._last_header = self.headers.setdefault(key, [])
                    self._last_header.append((name, value))
                elif value and self._last_header:
                    name, start = self._last_header[-1]
                    self._last_header[-1] = name, f"{start} {value}"[:MAX_VALUE]

    def header(self, key: str) -> str:
        """Return a header's values in lower case, joined by commas."""
        headers = self.headers.get(key)
        return ", ".join([value for _, value in headers]).lower() if headers else ""

    def _complete(self) -> None:
        self.pairs = tuple(chain.from_iterable(self.headers.values()))
        connection = self.header("connection")
        closes = "keep-alive" not in connection if self._is_http_10 else "close" in connection
        self.allows_reuse = not closes and self.status not in {101, 205} and self._is_delimited()
        self.idle_seconds = idle_seconds(self.header("keep-alive"))
        self.is_complete = True

    def _is_delimited(self) -> bool:
        length, coding = self.header("content-length"), self.header("transfer-encoding")
        if self.status in {204, 304}:
            return not coding and length in {"", "0"}
        return coding == "chunked" and not length if coding else length.isdigit()


def _split(line: bytes) -> tuple[str, str, str]:
    """Return a header's key, name and value, safe to store. A folded line has only a value."""
    if match := _HEADER_NAME.match(line):
        name, line = match[1][:MAX_NAME].decode(), line[match.end() :]
    else:
        name, line = "", line if line.startswith((b" ", b"\t")) else b""
    value = line.strip().decode("latin-1")
    if len(value) > MAX_VALUE or not (value.isascii() and value.isprintable()):
        value = clean_bytes(line.strip(), limit=MAX_VALUE)
    return name.lower(), name, value


_split_cached = lru_cache(maxsize=4096)(_split)  # receivers repeat most of their headers


def idle_seconds(keep_alive: str | None) -> float | None:
    """Return how long a connection may idle, if a Keep-Alive header says so."""
    match = keep_alive and _KEEP_ALIVE.search(keep_alive)
    return with_margin(int(match[1])) if match else None
