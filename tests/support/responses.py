"""Runs the response parser without a socket, for the property test and the fuzzer."""

from itertools import pairwise
from uuid import UUID

from fencepost.models import Lease
from fencepost.worker.transport.call import (
    MAX_RESPONSE_BODY_READ_BYTES,
    HttpExchange,
    RequestKeepingLongResponse,
    UploadProgress,
)
from fencepost.worker.transport.errors import TransportError
from fencepost.worker.transport.framing import ResponseReader

REQUEST = RequestKeepingLongResponse(Lease(UUID(int=0), "worker", 1), "http://a.test/", (), b"")
SAMPLES = [
    b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nKeep-Alive: timeout=5\r\n\r\nok",
    b"HTTP/1.0 202 \nConnection: keep-alive\nX-Folded: a\n b\n\nuntil the end",
    b"HTTP/1.1 103 Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 204 No\r\nConnection: close\r\n\r\n",
    (
        b"HTTP/1.1 500\r\nTransfer-Encoding: chunked\r\n\r\n"
        b"2;a=b\r\nno\r\nA\r\n0123456789\r\n0\r\nA: b\r\n\r\n"
    ),
    b"HTTP/1.1 302 \xff\r\nContent-Length: 1, 1\r\nLocation: \x00\r\nno colon\r\n\r\nxHTTP/1.1",
]


def parse(pieces):
    """Return all that a transport learns from these reads, followed by the connection's end."""
    call = HttpExchange(REQUEST, done=None)
    call.upload = UploadProgress.ACKNOWLEDGED
    answer = ResponseReader(call)
    pieces = filter(None, pieces)
    error = None
    excess = None  # what follows the response on a connection that can be kept
    try:
        if not any(map(answer.feed_bytes, pieces)):
            answer.handle_connection_close()
        elif call.allows_connection_reuse():
            excess = answer.unread + b"".join(pieces)
    except TransportError as raised:
        error = raised
    reply = call.build_attempt_result(error)
    reply.latency_ms = 0
    reply.detail.pop("first_byte_ms", None)
    return reply, excess, call.head.idle_seconds


def check(data, cuts):
    """Assert that the result can be stored, and is the same if the bytes are cut at ``cuts``."""
    whole = parse([data])
    bounds = pairwise([0, *sorted(cuts), None])
    assert parse(data[start:end] for start, end in bounds) == whole
    reply = whole[0]
    assert (reply.status is None) != (reply.error is None)
    assert len(reply.body) <= MAX_RESPONSE_BODY_READ_BYTES
    assert all((name + value).isprintable() for name, value in reply.headers)
    assert (reply.message or "").isprintable()
