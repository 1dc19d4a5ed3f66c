"""A minimal HTTP receiver: ``python responder.py --port N``.

It is run by path so that it imports nothing from Fencepost.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import resource
from typing import Final, cast

_LENGTH: Final = re.compile(rb"(?i)\r\ncontent-length: *(\d+)")
_END: Final = b"\r\n\r\n"
_FAILING: Final = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n"
NO_CONTENT: Final = b"HTTP/1.1 204 No Content\r\n\r\n"


def split_messages(unread: bytes) -> tuple[list[bytes], bytes]:
    """Return the complete HTTP messages in a buffer, and the rest. None may be chunked."""
    messages = []
    while (head := unread.find(_END)) >= 0:
        length = _LENGTH.search(unread, 0, head + 2)
        end = head + len(_END) + (int(length[1]) if length else 0)
        if len(unread) < end:
            break
        messages.append(unread[:end])
        unread = unread[end:]
    return messages, unread


class Responder(asyncio.Protocol):
    """Replies to each request on a connection with ``answer``, or hangs if that is None."""

    requests = 0  # across all connections

    def __init__(self, answer: bytes | None) -> None:
        self._answer = answer
        self._unread = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport."""
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Reply to every complete request in the buffer."""
        if self._answer is None:
            return
        requests, self._unread = split_messages(self._unread + data)
        self._transport.write(b"".join(map(self._answer_to, requests)))

    def _answer_to(self, request: bytes) -> bytes:
        Responder.requests += 1
        if request.startswith(b"GET /-/count "):
            body = b" 1 1 %d \n" % Responder.requests
            self._transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body))
            asyncio.get_running_loop().call_soon(self._transport.close)
            return body
        return self._answer or b""


async def serve(port: int, answer: bytes | None) -> None:
    """Serve forever."""
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: Responder(answer), "127.0.0.1", port, backlog=8192)
    await server.serve_forever()


def main() -> None:
    """Read the command line and serve."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--body", type=int, default=0, help="bytes of each answer")
    parser.add_argument("--hang", action="store_true", help="never answer")
    parser.add_argument("--fail", action="store_true", help="answer 503")
    args = parser.parse_args()
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    answer = NO_CONTENT
    if args.body:
        answer = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % args.body + b"x" * args.body
    if args.fail:
        answer = _FAILING
    asyncio.run(serve(args.port, None if args.hang else answer))


if __name__ == "__main__":
    main()
