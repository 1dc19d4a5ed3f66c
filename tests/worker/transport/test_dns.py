"""Each connection has one DNS lookup, and goes only to addresses that passed the egress rules."""

import sys
import threading
from dataclasses import replace
from ipaddress import ip_network

import pytest

from fencepost.models import ErrorClass
from support.ports import free_port
from support.transports import (
    OK,
    RULES,
    MakeClient,
    PeerServer,
    Serve,
    answering,
    refusing,
    resolving,
    swallowing,
)

ALONE = replace(RULES, allow_networks=(ip_network("127.0.0.1"),))
"""Allows one address, so that 127.0.0.2 plays the part of a network that is forbidden."""
LOOPBACK = replace(RULES, allow_networks=(ip_network("127.0.0.0/8"), ip_network("::1")))


def test_a_name_that_does_not_exist_is_a_dns_failure(make_client: MakeClient) -> None:
    reply = make_client().post("https://none.test/")
    assert (reply.status, reply.error) == (None, ErrorClass.DNS)
    assert reply.message == "none.test could not be resolved: Name or service not known"


def test_a_name_without_addresses_is_a_dns_failure(make_client: MakeClient) -> None:
    reply = make_client(names={"empty.test": []}).post("https://empty.test/")
    assert reply.error is ErrorClass.DNS


@pytest.mark.bad_input(58)
@pytest.mark.parametrize(
    "answer",
    [
        ["127.0.0.2"],
        ["127.0.0.1", "127.0.0.2"],
        ["127.0.0.2", "127.0.0.1"],
        ["127.0.0.1", "::1"],
        ["127.0.0.1", "::ffff:127.0.0.2"],
        ["127.0.0.1", "::1%1"],
        ["127.0.0.1"] * 200 + ["127.0.0.2"],
        ["127.0.0.1", "127.0.0.02"],
    ],
)
def test_host_is_rejected_if_any_of_its_addresses_is_forbidden(
    make_client: MakeClient, serve: Serve, answer: list[str]
) -> None:
    allowed = serve(answering(OK))
    others = [
        serve(answering(OK), address=address, port=allowed.port) for address in ("127.0.0.2", "::1")
    ]
    client = make_client(names={"mixed.test": answer}, rules=ALONE)
    reply = client.post(f"http://mixed.test:{allowed.port}/")
    assert (reply.status, reply.error) == (None, ErrorClass.ADDRESS_FORBIDDEN)
    assert [server.connections for server in (allowed, *others)] == [0, 0, 0]


@pytest.mark.bad_input(60)
def test_allow_networks_applies_to_the_resolved_address(
    make_client: MakeClient, serve: Serve
) -> None:
    server = serve(answering(OK))
    closed = make_client(
        names={"a.test": ["127.0.0.1"]},
        rules=replace(RULES, allow_networks=(ip_network("127.0.0.2"),)),
    )
    assert closed.post(f"http://a.test:{server.port}/").error is ErrorClass.ADDRESS_FORBIDDEN
    opened = make_client(names={"a.test": ["127.0.0.1"]})
    assert opened.post(f"http://a.test:{server.port}/").status == 200


@pytest.mark.bad_input(61)
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "a.test"])
def test_fenceposts_own_port_is_forbidden_unless_allowed_by_exact_address(
    make_client: MakeClient, serve: Serve, host: str
) -> None:
    server, other = serve(answering(OK)), serve(answering(OK))
    names = {"a.test": ["127.0.0.1"]}
    rules = replace(RULES, own=frozenset({("127.0.0.1", server.port)}))
    client = make_client(names=names, rules=rules)
    reply = client.post(f"http://{host}:{server.port}/")
    assert reply.error in {ErrorClass.ADDRESS_FORBIDDEN, ErrorClass.INVALID_URL}
    assert "Fencepost's own" in str(reply.message)
    assert client.post(f"http://{host}:{other.port}/").status == 200
    alone = replace(rules, allow_networks=(ip_network("127.0.0.1"),))
    assert server.connections == 0
    assert make_client(names=names, rules=alone).post(f"http://{host}:{server.port}/").status == 200


@pytest.mark.bad_input(59)
def test_dns_rebinding_is_caught_by_checking_each_lookup(
    make_client: MakeClient, serve: Serve
) -> None:
    answers = [["127.0.0.1"], ["127.0.0.2"], ["127.0.0.1"]]
    server = serve(answering(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n"))
    forbidden = serve(answering(OK), address="127.0.0.2", port=server.port)
    client = make_client(names={"rebound.test": lambda: answers.pop(0)}, rules=ALONE)
    replies = [client.post(f"http://rebound.test:{server.port}/") for _ in range(3)]
    assert [reply.status for reply in replies] == [204, None, 204]
    assert replies[1].error is ErrorClass.ADDRESS_FORBIDDEN
    assert forbidden.connections == 0
    assert answers == []  # one look-up for each connection, none between check and dial


def test_connection_uses_the_checked_address_without_a_second_lookup(
    make_client: MakeClient,
) -> None:
    looked_up: list[str] = []

    def once() -> list[str]:
        looked_up.append("x")
        return ["127.0.0.1"]

    def tells(event: str, args: tuple[object, ...]) -> None:
        if event == "socket.getaddrinfo" and recording.is_set():
            looked_up.append(str(args[0]))

    recording = threading.Event()
    sys.addaudithook(tells)
    with PeerServer(answering(OK)) as server:
        client = make_client(names={"once.test": once})
        recording.set()
        assert client.post(f"http://once.test:{server.port}/").status == 200
        recording.clear()
        client.close()
    assert looked_up == ["x"]


def test_the_next_address_is_tried_when_one_refuses(make_client: MakeClient, serve: Serve) -> None:
    server = serve(answering(OK))
    client = make_client(names={"two.test": ["127.0.0.9", "127.0.0.1"]})
    with refusing(server.port, "127.0.0.9"):
        reply = client.post(f"http://two.test:{server.port}/")
    assert (reply.status, reply.detail["ip"]) == (200, "127.0.0.1")
    assert len(server.requests) == 1


@pytest.mark.slow
@pytest.mark.parametrize("connect", [1.0, 60.0])
def test_unresponsive_address_leaves_time_for_the_next_address(make_client, serve, connect):
    server = serve(answering(OK))
    names = {"two.test": ["::1", "127.0.0.1"]}
    client = make_client(names=names, rules=LOOPBACK, deadline=60.0, connect=connect)
    with swallowing(server.port, "::1"):
        reply = client.post(f"http://two.test:{server.port}/")
    assert (reply.status, reply.detail["ip"]) == (200, "127.0.0.1")
    assert 240 <= reply.detail["connect_ms"] < 2000
    assert len(server.requests) == 1


@pytest.mark.slow
def test_connection_refused_is_reported_over_a_timeout_at_another_address(make_client):
    port = free_port()
    client = make_client(names={"two.test": ["::1", "127.0.0.1"]}, rules=LOOPBACK, connect=1.0)
    with swallowing(port, "::1"), refusing(port, "127.0.0.1"):
        reply = client.post(f"http://two.test:{port}/")
    assert reply.message == f"127.0.0.1 port {port}: Connection refused"


@pytest.mark.slow
def test_fallback_address_is_checked_before_connecting(make_client, serve):
    server = serve(answering(OK), address="::1")
    careless = resolving({"two.test": ["127.0.0.1", "::1"]}, LOOPBACK)
    with swallowing(server.port, "127.0.0.1"):
        reply = make_client(resolver=careless).post(f"http://two.test:{server.port}/")
    assert (reply.error, server.connections) == (ErrorClass.ADDRESS_FORBIDDEN, 0)


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
@pytest.mark.parametrize("name", ["localhost", "hooks.localhost", "localhost."])
def test_localhost_is_each_loopback_address_without_a_look_up(
    make_client: MakeClient, serve: Serve, name: str, address: str
) -> None:
    server = serve(answering(OK), address=address)
    client = make_client(rules=LOOPBACK)
    with refusing(server.port, *({"127.0.0.1"} - {address})):
        reply = client.post(f"http://{name}:{server.port}/")
    assert (reply.status, reply.detail["ip"]) == (200, address)
    assert len(server.requests) == 1


def test_localhost_works_when_only_ipv4_loopback_is_allowed(
    make_client: MakeClient, serve: Serve
) -> None:
    server = serve(answering(OK))
    assert make_client(rules=ALONE).post(f"http://localhost:{server.port}/").status == 200


def test_ipv6_is_tried_when_many_ipv4_addresses_refuse(
    make_client: MakeClient, serve: Serve
) -> None:
    server = serve(answering(OK), address="::1")
    broken = [f"127.0.0.{number}" for number in range(2, 10)]
    client = make_client(names={"both.test": [*broken, "::1"]}, rules=LOOPBACK)
    with refusing(server.port, *broken):
        assert client.post(f"http://both.test:{server.port}/").status == 200


@pytest.mark.parametrize(
    ("name", "host"), [("my_service", "my_service"), ("web.shop.svc.", "web.shop.svc")]
)
def test_host_names_with_an_underscore_or_trailing_dot_work(
    make_client: MakeClient, serve: Serve, name: str, host: str
) -> None:
    server = serve(answering(OK))
    client = make_client(names={name: ["127.0.0.1"]})
    assert client.post(f"http://{name}:{server.port}/").status == 200
    assert f"\r\nHost: {host}:{server.port}\r\n".encode() in server.requests[0]
