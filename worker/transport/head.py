"""The head of a response: its status, its headers, and whether the connection can be kept."""

import re
from itertools import chain
from typing import Final, Self

from fencepost.deliveries.retry import bytes_to_printable_text
from fencepost.worker.transport import errors
from fencepost.worker.transport.pool import idle_seconds_safe_for_reuse

MAX_HEAD_BYTES: Final = 256 * 1024  # limit on all status lines and headers, 1xx responses included
MAX_HEAD_LINE_BYTES: Final = 64 * 1024
MAX_RESPONSE_HEADERS: Final = 100
MAX_HEADER_NAME_LENGTH: Final = 100
MAX_HEADER_VALUE_LENGTH: Final = 1000
# 101 Switching Protocols counts as a final response, because no request asks for an upgrade.
_INTERIM_STATUSES: Final = frozenset(range(100, 200)) - {101}
_STATUS_LINE_PATTERN: Final = re.compile(rb"HTTP/1\.(\S*)[ \t]+([1-9][0-9]{2})(?:[ \t].*)?\r?\n")
_HEADER_NAME_PATTERN: Final = re.compile(rb"([!-9;-~]+)[ \t]*:")
# Matches a response's status line and headers if they are within all limits and need no sanitising.
_WELL_FORMED_HEAD_PATTERN: Final = re.compile(
    rb"HTTP/1\.1 ([2-5][0-9]{2})(?: [ -~]{0,200})?\r\n"
    rb"((?:[!-9;-~]{1,%d}: [!-~][ -~]{0,%d}(?<! )\r\n){0,%d})\r\n"
    % (MAX_HEADER_NAME_LENGTH, MAX_HEADER_VALUE_LENGTH - 1, MAX_RESPONSE_HEADERS)
)
_WELL_FORMED_HEADER_PATTERN: Final = re.compile(r"([^:]+): ([^\r]+)\r\n")
_KEEP_ALIVE_TIMEOUT_PATTERN: Final = re.compile(r"\btimeout\s*=\s*\"?([0-9]{1,9})", re.IGNORECASE)


class ResponseHead:
    """A response's status and headers. It never changes once it is complete."""

    def __init__(self) -> None:
        self.status: int | None = None
        self.is_complete = False
        self._is_http_10 = False
        self._headers: dict[str, list[tuple[str, str]]] = {}  # by lower-case name
        # Header values by lower-case name. A repeated header's values are joined by commas.
        self._values: dict[str, str] = {}
        self.pairs: tuple[tuple[str, str], ...] = ()
        self.allows_reuse = False
        self.idle_seconds: float | None = None
        self.size = 0
        self._line_count = 0
        self._last_header: list[tuple[str, str]] | None = None

    @classmethod
    def parse_if_well_formed(cls, data: bytes) -> Self | None:
        """Parse a complete, well-formed head, or return None. Thrice as fast as line by line."""
        if not (match := _WELL_FORMED_HEAD_PATTERN.match(data)):
            return None
        head = cls()
        head.pairs = tuple(_WELL_FORMED_HEADER_PATTERN.findall(match[2].decode()))
        head._values = {name.lower(): value for name, value in head.pairs}
        if len(head._values) < len(head.pairs):
            return None
        head.status = int(match[1])
        head.size = match.end()
        head._finish_parsing()
        return head

    def parse_lines(self, lines: list[bytes]) -> None:
        """Parse more lines of the head. Interim (1xx) responses and malformed lines are skipped."""
        for line in lines:
            self.size += len(line)
            if len(line) > MAX_HEAD_LINE_BYTES or self.size > MAX_HEAD_BYTES:
                raise errors.bad_response_error("its head is too long")
            if self.status is None:
                if not (match := _STATUS_LINE_PATTERN.fullmatch(line)):
                    raise errors.bad_response_error("it has no status line")
                self._is_http_10 = match[1] == b"0"
                self.status = int(match[2])
            elif line in {b"\r\n", b"\n"}:
                if self.status not in _INTERIM_STATUSES:
                    self._merge_repeated_headers()
                    self._finish_parsing()
                    return
                self.status = None
                self._headers = {}
                self._line_count = 0
            else:
                self._line_count += 1
                if self._line_count > MAX_RESPONSE_HEADERS:
                    raise errors.bad_response_error(
                        f"it has more than {MAX_RESPONSE_HEADERS} headers"
                    )
                key, name, value = _split_header_line(line)
                if key:
                    self._last_header = self._headers.setdefault(key, [])
                    self._last_header.append((name, value))
                elif value and self._last_header:
                    name, start = self._last_header[-1]
                    self._last_header[-1] = name, f"{start} {value}"[:MAX_HEADER_VALUE_LENGTH]

    def header_value(self, key: str) -> str:
        """Return a header's values in lower case, joined by commas."""
        return self._values.get(key, "").lower()

    def _merge_repeated_headers(self) -> None:
        self.pairs = tuple(chain.from_iterable(self._headers.values()))
        for key, headers in self._headers.items():
            self._values[key] = ", ".join([value for _, value in headers])

    def _finish_parsing(self) -> None:
        connection = self.header_value("connection")
        closes = "keep-alive" not in connection if self._is_http_10 else "close" in connection
        self.allows_reuse = (
            not closes and self.status not in {101, 205} and self._is_body_end_unambiguous()
        )
        self.idle_seconds = parse_keep_alive_seconds(self.header_value("keep-alive"))
        self.is_complete = True

    def _is_body_end_unambiguous(self) -> bool:
        length = self.header_value("content-length")
        coding = self.header_value("transfer-encoding")
        if self.status in {204, 304}:
            return not coding and length in {"", "0"}
        if coding:
            return coding == "chunked" and not length
        return length.isdigit()


def _split_header_line(line: bytes) -> tuple[str, str, str]:
    """Return a header's key, name and value, safe to store. A folded line has only a value."""
    if match := _HEADER_NAME_PATTERN.match(line):
        name = match[1][:MAX_HEADER_NAME_LENGTH].decode()
        line = line[match.end() :]
    else:
        name = ""
        line = line if line.startswith((b" ", b"\t")) else b""
    value = line.strip().decode("latin-1")
    if len(value) > MAX_HEADER_VALUE_LENGTH or not (value.isascii() and value.isprintable()):
        value = bytes_to_printable_text(line.strip(), limit=MAX_HEADER_VALUE_LENGTH)
    return name.lower(), name, value


def parse_keep_alive_seconds(keep_alive: str | None) -> float | None:
    """Return how long a connection may idle, if a Keep-Alive header says so."""
    match = keep_alive and _KEEP_ALIVE_TIMEOUT_PATTERN.search(keep_alive)
    return idle_seconds_safe_for_reuse(int(match[1])) if match else None
