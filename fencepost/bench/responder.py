"""A minimal HTTP receiver: ``python responder.py --port N``.

It is run by path so that it imports nothing from Fencepost.
"""

import argparse
import asyncio
import itertools
import re
import resource
from typing import Final, cast

_CONTENT_LENGTH_PATTERN: Final = re.compile(rb"(?i)\r\ncontent-length: *(\d+)")
_END_OF_HEADERS: Final = b"\r\n\r\n"
FAILURE_RESPONSE_HEAD: Final = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n"
_SUCCESS_RESPONSE_HEAD: Final = b"HTTP/1.1 204 No Content\r\n"

REALISTIC_RESPONSE_HEADERS: Final = (
    "Date: Tue, 01 Dec 2026 12:00:00 GMT\r\n"
    "Server: cloudflare\r\n"
    "Connection: keep-alive\r\n"
    "Cache-Control: no-cache\r\n"
    "Vary: Origin\r\n"
    "Strict-Transport-Security: max-age=63072000; includeSubDomains\r\n"
    "X-Content-Type-Options: nosniff\r\n"
    "X-Frame-Options: SAMEORIGIN\r\n"
    "Referrer-Policy: strict-origin-when-cross-origin\r\n"
    "X-Request-Id: req_ID\r\n"
    "X-Amzn-Trace-Id: Root=1-6930f1c0-ID\r\n"
    "CF-Ray: ID-FRA\r\n\r\n"
)
"""Every receiver's response headers. "ID" is replaced per request, so no two responses match."""

_ENCODED_RESPONSE_HEADERS: Final = REALISTIC_RESPONSE_HEADERS.encode()
_request_id_counter: Final = itertools.count()


def build_response(status: bytes = _SUCCESS_RESPONSE_HEAD, body: bytes = b"") -> bytes:
    """Return a response with a new request id. ``status`` is the status line and first headers."""
    return (
        status
        + _ENCODED_RESPONSE_HEADERS.replace(b"ID", b"%016x" % next(_request_id_counter))
        + body
    )


def split_http_messages(buffer: bytes) -> tuple[list[bytes], bytes]:
    """Return the complete HTTP messages in a buffer, and the rest. Chunking is unsupported."""
    messages = []
    while (headers_end := buffer.find(_END_OF_HEADERS)) >= 0:
        length = _CONTENT_LENGTH_PATTERN.search(buffer, 0, headers_end + 2)
        body_length = int(length[1]) if length else 0
        end = headers_end + len(_END_OF_HEADERS) + body_length
        if len(buffer) < end:
            break
        messages.append(buffer[:end])
        buffer = buffer[end:]
    return messages, buffer


class FixedResponseProtocol(asyncio.Protocol):
    """Replies to each request on a connection with ``status``, or hangs if that is None."""

    requests = 0  # the number of requests received, across all connections

    def __init__(self, status: bytes | None, body: bytes) -> None:
        self._status = status
        self._body = body
        self._receive_buffer = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport, to write responses to it later."""
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Reply to every complete request in the buffer."""
        if self._status is None:
            return
        requests, self._receive_buffer = split_http_messages(self._receive_buffer + data)
        self._transport.write(b"".join(map(self._handle_request, requests)))

    def _handle_request(self, request: bytes) -> bytes:
        FixedResponseProtocol.requests += 1
        if request.startswith(b"GET /-/count "):
            body = b" 1 1 %d \n" % FixedResponseProtocol.requests
            self._transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body))
            asyncio.get_running_loop().call_soon(self._transport.close)
            return body
        return build_response(self._status or b"", self._body)


async def serve(port: int, status: bytes | None, body: bytes) -> None:
    """Serve forever."""
    server = await asyncio.get_running_loop().create_server(
        lambda: FixedResponseProtocol(status, body), "127.0.0.1", port, backlog=8192
    )
    await server.serve_forever()


def main() -> None:
    """Read the command line and serve."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--body", type=int, default=0, help="bytes of each answer")
    parser.add_argument("--hanging", action="store_true", help="never answer")
    parser.add_argument("--failing", action="store_true", help="answer 503")
    args = parser.parse_args()
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    status: bytes | None = _SUCCESS_RESPONSE_HEAD
    if args.body:
        status = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n" % args.body
    if args.failing:
        status = FAILURE_RESPONSE_HEAD
    if args.hanging:
        status = None
    asyncio.run(serve(args.port, status, b"x" * args.body))


if __name__ == "__main__":
    main()
