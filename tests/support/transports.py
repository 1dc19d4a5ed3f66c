"""A blocking client for each HTTP transport, and raw socket servers to test it against."""

import errno
import socket
import ssl
import struct
import threading
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import ip_network
from typing import Protocol, Self

import trustme

from fencepost.models import AttemptResult, Lease, OutgoingRequest
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.worker.transport.base import Transport
from fencepost.worker.transport.native import NativeTransport
from fencepost.worker.transport.requests import RequestsTransport
from fencepost.worker.transport.resolver import DnsResolver

RULES = EndpointEgressRules(allow_http=True, allow_networks=(ip_network("127.0.0.0/8"),))
PATIENCE = 20.0
"""How many seconds to wait for a request's result before the test fails."""

Names = Mapping[str, Sequence[str] | Callable[[], Sequence[str]]]


TRANSPORTS: Mapping[str, Callable[..., Transport]] = {
    "requests": RequestsTransport,
    "native": NativeTransport,
}


class Sent:
    """A request in flight, and its result once it has finished."""

    def __init__(self, outgoing: OutgoingRequest) -> None:
        self.outgoing = outgoing
        self._replies: list[AttemptResult] = []
        self._is_done = threading.Event()

    def done(self, outgoing: OutgoingRequest, reply: AttemptResult) -> None:
        assert outgoing is self.outgoing
        self._replies.append(reply)
        self._is_done.set()

    @property
    def is_done(self) -> bool:
        return self._is_done.is_set()

    def reply(self) -> AttemptResult:
        assert self._is_done.wait(PATIENCE), "no reply"
        (reply,) = self._replies
        return reply


class Client:
    """Sends through a transport and waits."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self._sent: list[Sent] = []

    def start(
        self,
        url: str,
        *,
        headers: Mapping[str, str] | None = None,
        body: bytes = b'{"a":1}',
        **options: object,
    ) -> Sent:
        lease = Lease(uuid.uuid4(), "worker", 1)
        ours = {"User-Agent": "Fencepost/test", "Content-Type": "application/json"}
        sent = Sent(
            OutgoingRequest(
                lease, url, tuple((ours | dict(headers or {})).items()), body, **options
            )
        )
        self._sent.append(sent)
        self.transport.send(sent.outgoing, sent.done)
        return sent

    def post(
        self, url: str, *, headers: Mapping[str, str] | None = None, body: bytes = b'{"a":1}'
    ) -> AttemptResult:
        return self.start(url, headers=headers, body=body).reply()

    def close(self) -> None:
        self.transport.close(wait=0)
        for sent in self._sent:
            sent.reply()


class MakeClient(Protocol):
    """Makes a client, which allows loopback and plain HTTP by default.

    ``trust`` is a file with a CA certificate to trust instead of the default CAs.
    """

    def __call__(
        self,
        *,
        names: Names | None = None,
        resolver: DnsResolver | None = None,
        rules: EndpointEgressRules = RULES,
        **options: object,
    ) -> Client: ...


class Serve(Protocol):
    """Starts a raw server that lives as long as the test."""

    def __call__(
        self,
        play: Callable[[Peer], None],
        *,
        tls: ssl.SSLContext | None = None,
        address: str = "127.0.0.1",
        port: int = 0,
    ) -> PeerServer: ...


def resolving(names: Names, rules: EndpointEgressRules = RULES, **options: float) -> DnsResolver:
    """Make a resolver that knows these names and no other."""

    def answer(host: str) -> Sequence[str]:
        if host not in names:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        found = names[host]
        return found() if callable(found) else found

    return DnsResolver(rules, look_up=answer, **options)  # type: ignore[arg-type]


def server_context(certificate: trustme.LeafCert) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    certificate.configure_cert(context)
    return context


# Raw socket servers, whose every byte the test scripts

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


class Peer:
    """One connection, seen from the server."""

    def __init__(self, server: PeerServer, connection: socket.socket, number: int) -> None:
        self.number = number
        self._server = server
        self._socket = connection
        self._stream = connection.makefile("rb")

    def read_request(self) -> bytes:
        """Read one whole request; empty when the client has closed the connection."""
        head = self.read_head()
        return head and head + self.read_body(head)

    def read_head(self) -> bytes:
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            line = self._stream.readline()
            if not line:
                return b""
            head += line
        return head

    def read_body(self, head: bytes) -> bytes:
        length = next(
            int(line.partition(b":")[2])
            for line in head.lower().split(b"\r\n")
            if line.startswith(b"content-length:")
        )
        body = self._stream.read(length)
        self._server.requests.append(head + body)
        return body

    def stop_sending(self) -> None:
        socket.socket.shutdown(self._socket, socket.SHUT_WR)

    def certificate(self):
        return self._socket.getpeercert()

    def ask_for_certificate(self) -> None:
        """Ask after the handshake, as TLS 1.3 allows, and wait for the client's."""
        self._socket.verify_client_post_handshake()
        self._socket.do_handshake()
        self._socket.settimeout(0.02)
        while not self._server.is_over.is_set():
            with suppress(TimeoutError):
                self._socket.recv(1)
            with suppress(ValueError):  # the exchange is under way
                if self.certificate():
                    return

    def read_some(self, size: int) -> bytes:
        return self._socket.recv(size)

    def send(self, data: bytes) -> None:
        self._socket.sendall(data)

    def drip(self, data: bytes, *, every: float = 0.02) -> None:
        """Send one byte at a time, until the client disconnects or the test ends."""
        for byte in data:
            self.send(bytes([byte]))
            if self.pause(every):
                return

    def pause(self, seconds: float = 30) -> bool:
        """Wait, and return whether the test has ended."""
        return self._server.is_over.wait(seconds)

    def reset(self) -> None:
        """Close with RST."""
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()

    def close(self) -> None:
        self._stream.close()
        self._socket.close()


class PeerServer:
    """Listens on loopback and calls ``play`` on every connection, each in its own thread."""

    def __init__(
        self,
        play: Callable[[Peer], None],
        *,
        tls: ssl.SSLContext | None = None,
        address: str = "127.0.0.1",
        port: int = 0,
    ) -> None:
        self.requests: list[bytes] = []
        self.connections = 0
        self.ended = 0
        self.is_over = threading.Event()
        self._open: list[socket.socket] = []
        self._play = play
        self._tls = tls
        if not port and address != "127.0.0.1":  # tests may want the same port there too
            with socket.socket() as probe:
                probe.bind(("127.0.0.1", 0))
                port = probe.getsockname()[1]
        is_v6 = ":" in address
        family = socket.AF_INET6 if is_v6 else socket.AF_INET
        self._listener = socket.create_server((address, port), family=family, backlog=128)
        self.port: int = self._listener.getsockname()[1]
        shown = f"[{address}]" if is_v6 else address
        self.url = f"{'https' if tls else 'http'}://{shown}:{self.port}"
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    def with_small_buffer(self) -> Self:
        """Make later connections acknowledge little more than the server has read."""
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        return self

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError as error:
                if error.errno == errno.EMFILE and not self.is_over.wait(0.01):
                    continue  # a test has taken all descriptors for a moment
                return
            self.connections += 1
            thread = threading.Thread(
                target=self._serve, args=(connection, self.connections), daemon=True
            )
            self._threads.append(thread)
            thread.start()

    def _serve(self, connection: socket.socket, number: int) -> None:
        connection.settimeout(30)
        with suppress(OSError), connection:
            connection.setsockopt(
                socket.IPPROTO_TCP, socket.TCP_NODELAY, 1
            )  # or a reset drops data
            if self._tls is None:
                served = connection
            else:
                served = self._tls.wrap_socket(connection, server_side=True)
            self._open.append(served)
            with served:
                peer = Peer(self, served, number)
                with suppress(OSError):
                    self._play(peer)
                peer.close()
        self.ended += 1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.is_over.set()
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for connection in self._open:
            with suppress(OSError):
                socket.socket.shutdown(connection, socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(10)


@contextmanager
def refusing(port: int, *addresses: str) -> Iterator[None]:
    """Hold a port at IPv4 addresses of this machine so that each refuses connections."""
    with ExitStack() as stack:
        for address in addresses:
            stack.enter_context(socket.socket()).bind((address, port))
        yield


@contextmanager
def swallowing(port: int, address: str) -> Iterator[socket.socket]:
    """Listen with a full backlog, which answers no SYN, as a filtered port does."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with ExitStack() as stack:
        listener = socket.create_server((address, port), family=family, backlog=0)
        stack.enter_context(listener)
        for _ in range(4):
            filler = stack.enter_context(socket.socket(family))
            filler.setblocking(False)
            filler.connect_ex(listener.getsockname())
        yield listener


def answering(answer: bytes) -> Callable[[Peer], None]:
    """Send this response to every request, and keep the connection open."""

    def play(peer: Peer) -> None:
        while peer.read_request():
            peer.send(answer)

    return play


def answering_once(answer: bytes) -> Callable[[Peer], None]:
    """Send one response, then close the connection."""

    def play(peer: Peer) -> None:
        peer.read_request()
        peer.send(answer)

    return play
