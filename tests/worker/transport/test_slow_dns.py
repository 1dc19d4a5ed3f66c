"""A lookup may take as long as the system gives it, as when the first name server is silent."""

import threading

import pytest

from fencepost.models import ErrorClass
from fencepost.worker.transport import resolver
from fencepost.worker.transport.proxy import Proxy
from support.proxy import tinyproxy
from support.transports import OK, answering, resolving
from support.waiting import eventually

GLIBC_SECONDS = 5.1


def after_the_first_server():
    threading.Event().wait(GLIBC_SECONDS)
    return ["127.0.0.1"]


@pytest.mark.programs
def test_slow_dns_lookup_does_not_count_towards_the_connect_timeout(make_client, serve, tmp_path):
    def looks_up_itself(peer):
        peer.read_some(4096)
        after_the_first_server()
        peer.send(b"HTTP/1.1 200 OK\r\n\r\n")
        answering(OK)(peer)

    server, names = serve(answering(OK)), {"slow.test": after_the_first_server}
    by_name = f"http://slow.test:{server.port}"
    with tinyproxy(tmp_path, server.port) as proxy:
        routes = [
            (by_name, None),
            (server.url, Proxy.parse(proxy.url.replace("127.0.0.1", "slow.test"))),
            (by_name, Proxy.parse(serve(looks_up_itself).url, resolves=True)),
        ]
        sent = [make_client(names=names, proxy=via, deadline=15).start(url) for url, via in routes]
        assert [one.reply().status for one in sent] == [200] * 3


def test_dns_result_that_missed_the_deadline_is_used_by_the_retry(make_client, serve, monkeypatch):
    monkeypatch.setattr(resolver, "SLOW_LOOKUP_SECONDS", 0.1)
    gates = [first := threading.Event()]
    names = resolving({"slow.test": lambda: gates.pop().wait(30) and ["127.0.0.1"]})
    client = make_client(resolver=names, deadline=0.2)
    url = f"http://slow.test:{serve(answering(OK)).port}"
    late = client.post(url)
    assert (late.error, late.detail["cause"]) == (ErrorClass.DNS, ErrorClass.TIMEOUT)
    first.set()
    eventually(lambda: not names.running)
    client.transport.deadline = 10
    assert client.post(url).status == 200
