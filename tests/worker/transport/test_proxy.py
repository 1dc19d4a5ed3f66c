"""Requests go through the outgoing proxy, and the address guard stays in force."""

import base64
from ipaddress import ip_network

import pytest

from fencepost.models import ErrorClass
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.worker.transport.proxy import Proxy
from support.ports import free_port
from support.proxy import tinyproxy
from support.transports import OK, answering, refusing, swallowing
from support.waiting import eventually

NAMES = {"receiver.test": ["127.0.0.1"], "proxy.test": ["127.0.0.3", "127.0.0.1"]}
OPEN = b"HTTP/1.1 200 OK\r\n\r\n"


def scripted(heard, *parts, then=None):
    """A proxy that answers CONNECT with these parts, and then plays the endpoint itself."""

    def play(peer):
        heard.append(peer.read_some(4096))
        for part in parts:
            peer.pause(0.02)
            peer.send(part)
        if then:
            then(peer)

    return play


@pytest.mark.programs
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_the_proxy_gets_the_checked_address_and_its_tunnel_is_reused(
    make_client, serve, valid, trusted, tmp_path, scheme
):
    server = serve(answering(OK), tls=valid if scheme == "https" else None)
    with tinyproxy(tmp_path, server.port) as proxy:
        by_name = Proxy.parse(proxy.url.replace("127.0.0.1", "proxy.test"))
        client = make_client(names=NAMES, trust=trusted, proxy=by_name)
        first, again = (client.post(f"{scheme}://receiver.test:{server.port}/a") for _ in "12")
        assert proxy.targets == [f"127.0.0.1:{server.port}"]
    assert (first.status, again.status) == (200, 200)
    assert {"reused": True, "ip": "127.0.0.1", "proxy": True}.items() <= again.detail.items()
    assert b"Host: receiver.test:" in server.requests[0]
    assert b"proxy" not in server.requests[0].lower()


@pytest.mark.programs
def test_only_the_proxy_may_have_a_forbidden_address(make_client, serve, tmp_path):
    rules = EndpointEgressRules(allow_http=True, allow_networks=(ip_network("127.0.0.2/32"),))
    inside, outside = serve(answering(OK)), serve(answering(OK), address="127.0.0.2")
    with tinyproxy(tmp_path, inside.port, outside.port) as proxy:
        client = make_client(names=NAMES, rules=rules, proxy=Proxy.parse(proxy.url))
        refused = client.post(f"http://receiver.test:{inside.port}/")
        assert (refused.error, proxy.targets) == (ErrorClass.ADDRESS_FORBIDDEN, [])
        assert client.post(outside.url).status == 200


def test_a_proxy_that_resolves_gets_names_but_no_forbidden_address(make_client, serve):
    heard = []
    server = serve(scripted(heard, OPEN[:9], OPEN[9:], then=answering(OK)))
    proxy = Proxy.parse(f"http://a%40b:c%2Fd@127.0.0.1:{server.port}", resolves=True)
    client = make_client(proxy=proxy, rules=EndpointEgressRules(allow_http=True))
    assert client.post("http://unknown.test/").status == 200
    for url in (server.url, f"http://localhost:{server.port}", "http://unknown.test:5432/"):
        assert client.post(url).error is ErrorClass.INVALID_URL
    (request,) = heard
    assert request.startswith(b"CONNECT unknown.test:80 HTTP/1.1\r\n")
    assert b"Proxy-Authorization: Basic " + base64.b64encode(b"a@b:c/d") in request


def test_bypassed_hosts_are_reached_directly(make_client, serve):
    proxy = Proxy("127.0.0.1", free_port(), bypass=(".test", "exact.example"))
    reply = make_client(names=NAMES, proxy=proxy).post(
        f"http://receiver.test:{serve(answering(OK)).port}"
    )
    assert reply.status == 200
    hosts = ("test", "a.b.test.", "exact.example", "latest", "not.exact.example")
    assert [proxy.is_used_for_host(host) for host in hosts] == [False, False, False, True, True]


@pytest.mark.programs
def test_unreachable_or_misconfigured_proxy_is_a_local_error(make_client, serve, tmp_path):
    server, down = serve(answering(OK)), free_port()
    with tinyproxy(tmp_path, server.port) as proxy, refusing(down, "127.0.0.1"):
        for url, why in (
            (f"http://127.0.0.1:{proxy.port}", "user and password (407)"),
            (proxy.url.replace("s3cret", "wr0ng"), "user and password"),
            (f"http://127.0.0.1:{down}", "Connection refused"),
            ("http://nowhere.test:3128", "could not be resolved"),
            (serve(scripted([])).url, "no HTTP answer"),
            (serve(scripted([], b"SSH-2.0\r\n")).url, "no HTTP answer"),
        ):
            reply = make_client(proxy=Proxy.parse(url)).post(server.url)
            assert reply.error is ErrorClass.LOCAL_ERROR
            assert why in reply.message
            assert "wr0ng" not in reply.message
    assert server.connections == 0


@pytest.mark.programs
def test_a_target_that_the_proxy_refuses_or_misses_is_the_endpoints_failure(
    make_client, serve, tmp_path
):
    server, down = serve(answering(OK)), free_port()
    names = {"both.test": ["127.0.0.2", "127.0.0.1"]}
    with tinyproxy(tmp_path, server.port, down) as proxy, refusing(down, "127.0.0.1"):
        client = make_client(names=names, proxy=Proxy.parse(proxy.url))
        for url, why in (
            (serve(answering(OK)).url, "the proxy refuses it (403)"),
            (f"http://127.0.0.1:{down}", "the proxy could not reach it (500)"),
        ):
            reply = client.post(url)
            assert (reply.error, reply.message.partition(": ")[2]) == (ErrorClass.CONNECT, why)
        with refusing(server.port, "127.0.0.2"):
            assert client.post(f"http://both.test:{server.port}").detail["ip"] == "127.0.0.1"
    silent = Proxy.parse(serve(scripted([], then=lambda peer: peer.pause())).url)
    assert make_client(proxy=silent, connect=0.4).post(server.url).error is ErrorClass.TIMEOUT


def answer(status, *headers):
    return "\r\n".join([f"HTTP/1.1 {status}", *headers, "", ""]).encode()


SMOKESCREEN = "X-Smokescreen-Error: "
DENIED = f"{SMOKESCREEN}Egress proxying is denied to host 'a.test:80': "
UNEXPECTED = f"{SMOKESCREEN}An unexpected error occurred: "
CHALLENGE = answer(
    407, 'Proxy-Authenticate: Basic realm="a"', "X-Squid-Error: ERR_CACHE_ACCESS_DENIED 0"
)
ANSWERS = [
    (answer(407, f"{DENIED}Deny: Private Range (10.1.2.3)"), "connect", "refuses it (407)"),
    (answer(407, f"{DENIED}Client role cannot be determined."), "local_error", "this worker"),
    (answer(502, f"{SMOKESCREEN}Failed to resolve remote hostname"), "dns", "not resolve it (502)"),
    (answer(504, f"{SMOKESCREEN}Timed out connecting"), "connect", "not reach it (504)"),
    (answer(429, f"{SMOKESCREEN}too many tunnels"), "local_error", "overloaded"),
    (answer(403, "X-Squid-Error: ERR_ACCESS_DENIED 0"), "connect", "refuses it (403)"),
    (answer(503, "X-Squid-Error: ERR_DNS_FAIL 0"), "dns", "not resolve it (503)"),
    (answer(503, "X-Squid-Error: ERR_CONNECT_FAIL 111"), "connect", "not reach it (503)"),
    (CHALLENGE, "local_error", "password"),
    (answer(407), "connect", "refuses it (407)"),
    (answer("403 Filtered", "Server: tinyproxy/1.11"), "connect", "refuses it (403)"),
    (answer("403 Access denied", "Server: tinyproxy/1.11"), "local_error", "this worker"),
    (answer(404, "server: envoy"), "connect", "refuses it (404)"),
    (answer(503, "server: envoy"), "connect", "not reach it (503)"),
    (answer(503, "x-envoy-overloaded: true"), "local_error", "overloaded"),
    (answer(502, "Proxy-Status: a; error=dns_error"), "dns", "not resolve it (502)"),
    (answer(503, "Retry-After: 1") + b"Proxy overloaded.", "local_error", "overloaded"),
    (answer(503, "server: envoy") + b"envoy overloaded", "local_error", "overloaded"),
    (answer(502, f"{SMOKESCREEN}socket: too many open files"), "local_error", "its own"),
    (answer(504, f"{SMOKESCREEN}Timed out: lookup a.test: i/o timeout"), "dns", "not resolve"),
    (answer(500, f"{UNEXPECTED}no IPs resolved"), "dns", "not resolve"),
    (answer(500, f"{UNEXPECTED}no context"), "local_error", "has failed"),
    (answer(407, DENIED.replace("a.test", "err_shutting_down.test")), "connect", "refuses"),
    (answer(500, "X-Squid-Error: ERR_SOCKET_FAILURE 12"), "local_error", "its own"),
    (answer(503, "X-Squid-Error: ERR_CONNECT_FAIL 24"), "local_error", "its own"),
    (answer(503, "X-Squid-Error: ERR_CANNOT_FORWARD 0"), "local_error", "has failed"),
    (answer(500, "Proxy-Status: a; error=proxy_internal_error"), "local_error", "its own"),
    (answer(500, "Proxy-Status: a; error=proxy_configuration_error"), "local_error", "its own"),
    (answer(503, "Proxy-Status: a; error=connection_limit_reached"), "local_error", "its own"),
    (
        answer(503, "Retry-After: 9", "Proxy-Status: a; error=destination_unavailable"),
        "connect",
        "not reach",
    ),
]


@pytest.mark.slow
def test_errors_of_known_proxies_map_to_the_right_error_class(make_client, serve):
    server = serve(lambda peer: scripted([], ANSWERS[peer.number - 1][0])(peer))
    client = make_client(proxy=Proxy.parse(server.url, resolves=True))
    for raw, error, why in ANSWERS:
        reply = client.post("http://a.test/")
        assert (reply.error, why in reply.message) == (error, True), (raw, reply)


def test_proxy_error_text_is_hidden_from_tenants(make_client, serve):
    url = serve(scripted([], ANSWERS[0][0])).url.replace("//", "//dana:s3cret@")
    client = make_client(proxy=Proxy.parse(url, resolves=True))
    own, tenants = (client.start("http://a.test/", is_to_tenant=x).reply() for x in (False, True))
    assert own.error is tenants.error is ErrorClass.CONNECT
    assert ("10.1.2.3" in own.message, "10.1.2.3" in tenants.message) == (True, False)


def test_a_login_that_the_proxy_repeats_is_masked(make_client, serve):
    refusal = answer(403, f"{SMOKESCREEN}Basic ZGFuYTpzM2NyZXQ= (dana:s3cret) is denied")
    url = serve(scripted([], refusal)).url.replace("//", "//dana:s3cret@")
    reply = make_client(proxy=Proxy.parse(url, resolves=True)).post("http://a.test/")
    for text in (reply.message, reply.detail["summary"]):
        assert text.endswith("basic *** (dana:***) is denied")


@pytest.mark.parametrize("denial", [CHALLENGE, b"", answer(500, UNEXPECTED)])
def test_proxy_denial_counts_against_the_target_once_another_succeeds(make_client, serve, denial):
    def play(peer):
        is_allowed = b"allowed.test" in peer.read_some(4096)
        peer.send(OPEN if is_allowed else denial)
        if is_allowed:
            answering(OK)(peer)

    client = make_client(proxy=Proxy.parse(serve(play).url, resolves=True))
    hosts = ["denied", "denied", "allowed", "denied"]
    errors = [client.post(f"http://{host}.test/").error for host in hosts]
    assert errors == ["local_error", "local_error", None, "connect"]


@pytest.mark.slow
def test_unresponsive_proxy_address_or_tunnel_falls_back_to_the_next(make_client, serve):
    def play(peer):
        if b"127.0.0.2" not in peer.read_some(4096):
            peer.send(OPEN)
        answering(OK)(peer)

    server = serve(play)
    names = {"proxy.test": ["::1", "127.0.0.1"], "two.test": ["127.0.0.2", "127.0.0.1"]}
    proxy = Proxy("proxy.test", server.port)
    client = make_client(names=names, proxy=proxy, deadline=60.0, connect=60.0)
    with swallowing(server.port, "::1"):
        reply = client.post("http://two.test/")
    assert (reply.status, reply.detail["ip"]) == (200, "127.0.0.1")
    assert reply.latency_ms < 3000
    eventually(lambda: server.ended == 1, within=10)  # the tunnel that lost
    assert len(server.requests) == 1
