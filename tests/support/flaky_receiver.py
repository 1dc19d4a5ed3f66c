"""A receiver with TLS that logs each request and then fails at random.

``python tests/support/flaky_receiver.py --log FILE --root FILE --seed 7`` writes its authority to
the root file and prints its URL. SIGUSR1 stops the failures. Before responding it logs the
delivery, ``webhook-id``, attempt, token, status (0 for no response) and path.
"""

import argparse
import asyncio
import random
import re
import signal
import ssl
from pathlib import Path
from typing import IO, Final, cast

import trustme

MEAN_SECONDS: Final = 0.02
"""Mean response delay, which keeps some requests in flight at all times."""

_END: Final = b"\r\n\r\n"
_HEADER: Final = re.compile(rb"^([\w-]+): *([^\r]*)", re.MULTILINE)
_NAMES: Final = (b"fencepost-delivery", b"webhook-id", b"fencepost-attempt", b"fencepost-token")
_ANSWERS: Final = {
    204: b"HTTP/1.1 204 No Content\r\n\r\n",
    503: b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n",
}


class FlakyConnection(asyncio.Protocol):
    """One connection to the receiver."""

    chance: random.Random | None = None

    def __init__(self, log: IO[bytes]) -> None:
        self._log = log
        self._unread = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport."""
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Respond to every complete request in the buffer."""
        self._unread += data
        while (head := self._unread.find(_END)) >= 0:
            found = {name.lower(): value for name, value in _HEADER.findall(self._unread[:head])}
            end = head + len(_END) + int(found[b"content-length"])
            if len(self._unread) < end:
                return
            path, self._unread = self._unread.split(b" ", 2)[1], self._unread[end:]
            self._answer([found[name] for name in _NAMES], path)

    def _answer(self, told: list[bytes], path: bytes) -> None:
        """Accept most requests, reject some, and drop the response to a few."""
        status, is_lost, after = 204, False, 0.0
        if self.chance is not None:
            drawn = self.chance.random()
            status, is_lost = (503 if drawn < 0.03 else 204), 0.03 <= drawn < 0.04
            after = self.chance.expovariate(1 / MEAN_SECONDS)
        self._log.write(b" ".join([*told, b"%d" % (0 if is_lost else status), path]) + b"\n")
        self._log.flush()
        asyncio.get_running_loop().call_later(after, self._end, None if is_lost else status)

    def _end(self, status: int | None) -> None:
        if status is None:
            self._transport.abort()
        else:
            self._transport.write(_ANSWERS[status])


async def serve(log: Path, root: Path, seed: int) -> None:
    """Listen until killed."""
    FlakyConnection.chance = random.Random(seed)
    authority, tls = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    authority.cert_pem.write_to_path(root)
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGUSR1, lambda: setattr(FlakyConnection, "chance", None))
    with log.open("ab") as file:
        server = await loop.create_server(
            lambda: FlakyConnection(file), "127.0.0.1", 0, backlog=1024, ssl=tls
        )
        print(f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}", flush=True)
        await server.serve_forever()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--log", type=Path, required=True)
    parser.add_argument("--root", type=Path, required=True)
    parser.add_argument("--seed", type=int, required=True)
    chosen = parser.parse_args()
    asyncio.run(serve(chosen.log, chosen.root, chosen.seed))
