"""Parses one HTTP/1.1 response incrementally, however its bytes are split across reads."""

import re
from typing import Final

from fencepost.worker.transport import errors
from fencepost.worker.transport.call import HttpExchange
from fencepost.worker.transport.head import MAX_HEAD_BYTES, MAX_HEAD_LINE_BYTES, ResponseHead

_LINE_PATTERN: Final = re.compile(rb"[^\n]*\n")
_BLANK_LINE_PATTERN: Final = re.compile(rb"(?:^|\n)\r?\n")
_CHUNK_SIZE_LINE_PATTERN: Final = re.compile(rb"([0-9A-Fa-f]{1,16})[ \t]*(?:;.*)?\r?\n")
_CONTENT_LENGTH_PATTERN: Final = re.compile(r"[0-9]{1,18}")
_STATUSES_WITHOUT_BODY: Final = frozenset({101, 204, 304})


def truncated_body_error() -> errors.TransportError:
    """Create the error for a body that ends early, or whose chunked encoding is malformed."""
    return errors.TransportError("the answer was cut off")


class ResponseReader:
    """Passes a response's head and body to its call, and finds where it ends."""

    def __init__(self, call: HttpExchange) -> None:
        self._call = call
        self.unread = b""
        # Bytes left in the body or chunk; None if the body ends when the connection closes.
        self._body_bytes_left: int | None = None
        self._is_chunked = False
        self._in_trailers = False
        self._framing_bytes = 0

    def handle_connection_close(self, send_error: OSError | None = None) -> None:
        """Handle the connection's close. Raise an error unless that completes the response."""
        if self._call.status is None:
            raise send_error or errors.TransportError("the connection was closed without an answer")
        if self._body_bytes_left is not None:
            raise truncated_body_error()

    def feed_bytes(self, data: bytes) -> bool:
        """Parse more bytes. Return whether the response is complete or has hit the size limit."""
        self.unread += data
        if self._call.status is None and not self._read_head():
            return False
        while self._read_body():
            if not self._is_chunked:
                return self._body_bytes_left == 0
            line = None if self._body_bytes_left else self._take_line()
            if line is None:
                return False
            if self._parse_chunk_size_or_trailer(line):
                return True
        return True

    def _read_head(self) -> bool:
        call = self._call
        if not call.has_response_started:
            head = ResponseHead.parse_if_well_formed(self.unread)
            if head:
                self.unread = self.unread[head.size :]
                call.record_response_head(head)
        while call.status is None:
            end = self.unread.rfind(b"\n") + 1
            if not end:
                if len(self.unread) > MAX_HEAD_LINE_BYTES:
                    raise errors.bad_response_error("its head is too long")
                return False
            if blank := _BLANK_LINE_PATTERN.search(self.unread):
                end = blank.end()
            lines = _LINE_PATTERN.findall(self.unread, 0, end)
            self.unread = self.unread[end:]
            call.add_response_head_lines(lines)
        self._choose_framing()
        return True

    def _choose_framing(self) -> None:
        call = self._call
        if call.status in _STATUSES_WITHOUT_BODY:
            self._body_bytes_left = 0
        elif coding := call.response_header("transfer-encoding"):
            if coding.rpartition(",")[2].strip() == "chunked":
                self._is_chunked = True
                self._body_bytes_left = 0
        else:
            length, *others = {
                value.strip() for value in call.response_header("content-length").split(",")
            }
            if others:
                call.status = None
                raise errors.bad_response_error("it has conflicting lengths")
            self._body_bytes_left = (
                int(length) if _CONTENT_LENGTH_PATTERN.fullmatch(length) else None
            )

    def _read_body(self) -> bool:
        """Pass the buffered bytes of the body or chunk to the call. Return whether to read on."""
        data = self.unread[: self._body_bytes_left]
        self.unread = self.unread[len(data) :]
        if self._body_bytes_left:
            self._body_bytes_left -= len(data)
        return not data or self._call.add_response_body_chunk(data)

    def _take_line(self) -> bytes | None:
        end = self.unread.find(b"\n") + 1
        self._framing_bytes += end
        partial_line_bytes = 0 if end else len(self.unread)
        if self._framing_bytes + partial_line_bytes > MAX_HEAD_BYTES:
            raise truncated_body_error()
        line = self.unread[:end]
        self.unread = self.unread[end:]
        return line or None

    def _parse_chunk_size_or_trailer(self, line: bytes) -> bool:
        """Read a chunk's size or end, or a trailer. Return whether the response is complete."""
        if line in {b"\r\n", b"\n"}:
            return self._in_trailers
        if not self._in_trailers:
            if not (size := _CHUNK_SIZE_LINE_PATTERN.fullmatch(line)):
                raise truncated_body_error()
            self._body_bytes_left = int(size[1], 16)
            self._in_trailers = not self._body_bytes_left
        return False
