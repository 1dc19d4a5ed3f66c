"""Just enough HTTP for a load generator that shares the CPU with what it measures."""

import asyncio
import json
import re

LENGTH = re.compile(rb"(?i)\r\ncontent-length: *(\d+)")
CLOSING = re.compile(rb"(?i)\r\nconnection: *close")


def request(method: str, path: str, headers: str, payload: object = None) -> bytes:
    """Return a request with a JSON body, or none. Each of the ``headers`` ends with CRLF."""
    body = "" if payload is None else json.dumps(payload)
    if body:
        headers += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
    return f"{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n{headers}\r\n{body}".encode()


async def read_message(reader: asyncio.StreamReader) -> tuple[bytes, bytes]:
    """Return the head and the body of a message that is not chunked."""
    head = await reader.readuntil(b"\r\n\r\n")
    length = LENGTH.search(head)
    return head, await reader.readexactly(int(length[1]) if length else 0)


class Client:
    """One connection to a loopback port, which is opened again when the server closes it."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def send(self, message: bytes) -> str:
        """Send a request, and return the status or ``no answer``."""
        head = b""
        try:
            self._streams = self._streams or await asyncio.open_connection("127.0.0.1", self._port)
            self._streams[1].write(message)
            head, _ = await read_message(self._streams[0])
        except OSError, EOFError:
            return "no answer"
        finally:
            if not head or CLOSING.search(head):
                self.close()
        return head[9:12].decode()

    def close(self) -> None:
        """Close the connection."""
        if self._streams:
            self._streams[1].close()
        self._streams = None
