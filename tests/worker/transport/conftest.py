"""Fixtures: a client of each transport, raw servers to send to, and certificates."""

import gc
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import trustme

from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.worker.transport.resolver import DnsResolver
from support.transports import (
    RULES,
    TRANSPORTS,
    Client,
    MakeClient,
    Names,
    Peer,
    PeerServer,
    Serve,
    resolving,
    server_context,
)


@pytest.fixture(autouse=True)
def _no_garbage_collection() -> Iterator[None]:
    """A full collection of pytest's heap can stop all threads for longer than a test's deadline."""
    gc.disable()
    yield
    gc.enable()


@pytest.fixture(params=TRANSPORTS)
def make_client(request: pytest.FixtureRequest) -> Iterator[MakeClient]:
    with ExitStack() as stack:

        def make(
            *,
            names: Names | None = None,
            resolver: DnsResolver | None = None,
            rules: EndpointEgressRules = RULES,
            **options: object,
        ) -> Client:
            chosen: dict[str, object] = {
                "deadline": 10.0,
                "connect": 5.0,
                "concurrency": 8,
                **options,
            }
            made = TRANSPORTS[request.param](
                resolver or resolving(names or {}, rules), rules, **chosen
            )
            client = Client(made)
            stack.callback(client.close)
            return client

        yield make


@pytest.fixture
def client(make_client: MakeClient) -> Client:
    return make_client()


@pytest.fixture
def hasty(make_client: MakeClient) -> Client:
    """A client whose deadline is half a second, for tests of timeouts."""
    return make_client(deadline=0.5, connect=0.4)


@pytest.fixture
def serve() -> Iterator[Serve]:
    with ExitStack() as stack:

        def start(
            play: Callable[[Peer], None],
            *,
            tls: ssl.SSLContext | None = None,
            address: str = "127.0.0.1",
            port: int = 0,
        ) -> PeerServer:
            return stack.enter_context(PeerServer(play, tls=tls, address=address, port=port))

        yield start


@pytest.fixture(scope="session")
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.fixture(scope="session")
def trusted(authority: trustme.CA, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The file that a client is given to trust the test's authority."""
    path = tmp_path_factory.mktemp("tls") / "authority.pem"
    authority.cert_pem.write_to_path(path)
    return path


@pytest.fixture(scope="session")
def valid(authority: trustme.CA) -> ssl.SSLContext:
    """A server's TLS context with a valid certificate for 127.0.0.1 and receiver.test."""
    return server_context(authority.issue_cert("127.0.0.1", "receiver.test"))
