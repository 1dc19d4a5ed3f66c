"""Fixtures for real web servers, their certificates, and the clients that send to them."""

from functools import partial

import pytest
import trustme

from support.senders import Sender
from support.web_servers import WebServer


@pytest.fixture(scope="session")
def authority():
    return trustme.CA()


@pytest.fixture(scope="session")
def folder(tmp_path_factory, authority):
    """Holds the certificates, and the receivers' reports."""
    folder = tmp_path_factory.mktemp("wire")
    authority.cert_pem.write_to_path(folder / "authority.pem")
    leaf = authority.issue_cert("*.hooks.test", key_type=trustme.KeyType.RSA)
    leaf.private_key_and_cert_chain_pem.write_to_path(folder / "server.pem")
    return folder


@pytest.fixture(scope="session")
def web_server(tmp_path_factory, folder):
    def make(kind, tls, **options):
        own = tmp_path_factory.mktemp(kind)
        return WebServer(
            kind, tls, folder=own, pem=folder / "server.pem", reports=folder, **options
        )

    with make("node", "") as backend:
        yield partial(make, backend=backend)


@pytest.fixture(scope="session")
def sender(folder):
    return partial(Sender, trusted=folder / "authority.pem", reports=folder)
