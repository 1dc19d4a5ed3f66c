"""A narrow, distant network path to a port on loopback, for one connection."""

import socket
import threading
from contextlib import suppress

DELAY = 0.06
FIRST_FLIGHT = 24_000  # bytes that pass before the delay: a handshake and a whole TLS record


class SlowLink:
    """Has small segments and buffers, and delays a large request after its first bytes."""

    def __init__(self, to_port, *, meanwhile=lambda: None):
        self.carried = 0  # bytes that the link has acknowledged
        self._to_port = to_port
        self._meanwhile = meanwhile
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        self._listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 536)
        self._listener.settimeout(30)
        self.port = self._listener.getsockname()[1]
        self._thread = threading.Thread(target=self._run)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        """Wait until both ends have closed."""
        self._thread.join()
        self._listener.close()

    def _run(self):
        client, _ = self._listener.accept()
        with client, socket.create_connection(("127.0.0.1", self._to_port)) as server:
            for end in (client, server):
                end.settimeout(30)
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            responses = threading.Thread(target=self._pass_responses, args=(server, client))
            responses.start()
            self._pass_requests(client, server)
            responses.join()
            client.setblocking(False)
            with suppress(
                OSError
            ):  # a peek leaves it unread, so that closing resets the connection
                self.carried += len(client.recv(1 << 20, socket.MSG_PEEK))

    def _pass_requests(self, client, server):
        with suppress(OSError):
            while data := client.recv(4096):
                if self.carried <= FIRST_FLIGHT < self.carried + len(data):
                    threading.Event().wait(DELAY)
                    self._meanwhile()
                self.carried += len(data)
                server.sendall(data)
        with suppress(OSError):
            server.shutdown(socket.SHUT_WR)

    def _pass_responses(self, server, client):
        with suppress(OSError):
            while data := server.recv(4096):
                client.sendall(data)
        with suppress(OSError):
            client.shutdown(socket.SHUT_WR)
