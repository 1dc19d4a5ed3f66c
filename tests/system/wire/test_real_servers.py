"""The same requests go through ``native``, ``requests`` and curl to real servers.

Each test holds for all three, except where it names one of ``DIFFERENCES``.
"""

from contextlib import ExitStack
from math import inf

import pytest

from fencepost.deliveries import customer_wording
from fencepost.models import RECEIVER_CLOSED_EARLY_REASON, ErrorClass
from support.senders import AT_THE_LIMIT, NAMES, SMALL
from support.slow_link import SlowLink
from support.waiting import eventually
from support.web_servers import APPLICATIONS, PROXIES, RELOADS

DIFFERENCES = {
    "stops at an early success": (
        {"curl"},
        "curl 7.88 may stop sending once it has a whole 2xx. That would lose an event.",
    ),
    "gives up at a failed write": (
        {"curl"},
        "If the server hangs up, curl may exit with 55 and not read the response that says why.",
    ),
    "reads only after writing": (
        {"requests"},
        "http.client cannot do both at once, so an echo larger than all buffers times out.",
    ),
    "needs forward secrecy": (
        {"native", "requests"},
        "Like Go, we offer RSA key exchange only on request: a stolen key opens old traffic.",
    ),
    "takes 100 headers at most": (
        {"native", "requests"},
        "Responses are parsed on the sending thread and stored. http.client has the same limit.",
    ),
    "keeps no connection": ({"curl"}, "Each of its requests is a process of its own."),
}
VERSIONS = ["", "TLSv1.2", "TLSv1.3"]
SERVERS = [(kind, tls) for kind in [*PROXIES, *APPLICATIONS] for tls in VERSIONS]
SENDERS = pytest.mark.parametrize("name", NAMES)


def differs(name, how):
    return name in DIFFERENCES[how][0]


def assert_early_status(name, reply, status):
    has_given_up = differs(name, "gives up at a failed write") and "(55)" in str(reply.message)
    assert reply.status == status or has_given_up


def assert_written_whole_or_said(name, reply, link):
    is_written = link.carried > len(AT_THE_LIMIT)
    is_said = reply.detail.get("reason") == RECEIVER_CLOSED_EARLY_REASON
    assert is_written or is_said or differs(name, "stops at an early success")


@pytest.fixture(scope="module", params=SERVERS, ids="-".join)
def server(request, web_server):
    with web_server(*request.param) as running:
        yield running


@SENDERS
def test_requests_arrive_whole_one_after_the_other(server, sender, name):
    with sender(name) as client:
        for body in (SMALL, AT_THE_LIMIT, b"", AT_THE_LIMIT):
            result = client.post(server, "read", body)
            assert (result.reply.status, result.reply.message) == (200, None)
            assert result.arrived_whole()


@SENDERS
def test_a_request_arrives_whole_over_a_slow_link(server, sender, name):
    with SlowLink(server.port) as link, sender(name) as client:
        result = client.post(server, "read", AT_THE_LIMIT, via=link)
    assert (result.reply.status, result.reply.message) == (200, None)
    assert result.arrived_whole()


@SENDERS
def test_a_receiver_that_answers_first_gets_the_whole_request(server, sender, name):
    with SlowLink(server.port) as link, sender(name) as client:
        result = client.post(server, "answer-first", AT_THE_LIMIT, via=link)
        assert result.reply.status == 200
        # A proxy takes all of it, but may hang up on a backend that has answered, with any client.
        if server.kind in APPLICATIONS and not differs(name, "stops at an early success"):
            assert result.reply.message is None
            assert result.arrived_whole()
    assert_written_whole_or_said(name, result.reply, link)


@SENDERS
def test_after_an_early_200_the_body_is_fully_sent_or_reported_as_cut_off(server, sender, name):
    with SlowLink(server.port) as link, sender(name) as client:
        reply = client.post(server, "ignore", AT_THE_LIMIT, via=link).reply
    assert_early_status(name, reply, 200)
    assert_written_whole_or_said(name, reply, link)


@SENDERS
def test_early_413_is_reported_as_the_response_status(server, sender, name):
    with SlowLink(server.port) as link, sender(name) as client:
        reply = client.post(server, "refuse", AT_THE_LIMIT, via=link).reply
    assert_early_status(name, reply, 413)


@pytest.mark.parametrize("kind", RELOADS)
def test_server_reload_fails_neither_the_current_nor_the_next_request(web_server, sender, kind):
    with web_server(kind, "TLSv1.3") as server:
        for name in NAMES:
            with SlowLink(server.port, meanwhile=server.reload) as link, sender(name) as client:
                results = [client.post(server, "read", AT_THE_LIMIT, via=link), client.post(server)]
            assert [each.reply.status for each in results] == [200, 200], name
            assert all(each.arrived_whole() for each in results)


@pytest.mark.parametrize("kind", [*PROXIES, *APPLICATIONS])
def test_a_restart_ends_connections_and_sessions_but_fails_no_request(web_server, sender, kind):
    with web_server(kind, "TLSv1.2") as server, ExitStack() as stack:
        clients = [stack.enter_context(sender(name)) for name in NAMES]
        results = [client.post(server) for client in clients]
        server.restart()
        results += [client.post(server) for client in clients]
    assert [each.reply.status for each in results] == [200] * 6
    assert all(each.arrived_whole() for each in results)


@SENDERS
def test_a_receiver_that_echoes_while_it_reads_gets_the_whole_request(web_server, sender, name):
    with web_server("node", "") as server, sender(name) as client:
        assert client.post(server, "echo", AT_THE_LIMIT).arrived_whole()
        largest = AT_THE_LIMIT * 256  # the largest payload that the settings allow
        if differs(name, "reads only after writing"):
            assert (
                client.post(server, "echo", largest, deadline=1).reply.error is ErrorClass.TIMEOUT
            )
        else:
            assert client.post(server, "echo", largest).arrived_whole()


@pytest.mark.parametrize(
    "name", [each for each in NAMES if not differs(each, "keeps no connection")]
)
def test_pool_learns_haproxys_idle_timeout_despite_the_keep_alive_header(web_server, sender, name):
    closing_early = "timeout http-keep-alive 1s"
    with web_server("haproxy", "", extra=closing_early) as server, sender(name) as client:
        assert ("keep-alive", "timeout=5") in client.post(server).reply.headers
        (first,) = client.pool.expired_connections(inf)
        eventually(lambda: first.client is None)  # HAProxy has closed it
        client.post(server)
        (connection,) = client.pool.expired_connections(inf)
        pauses = [connection.idle_since + seconds for seconds in (0.2, 0.95)]
        assert [client.pool.find_reusable_connection(connection.key, at) for at in pauses] == [
            connection,
            None,
        ]


@SENDERS
@pytest.mark.parametrize("cipher", ["ECDHE-RSA-AES256-SHA", "AES256-GCM-SHA384", "AES128-SHA"])
def test_a_server_with_one_old_cipher_is_reached(web_server, sender, name, cipher):
    needs_setting = "DHE" not in cipher and differs(name, "needs forward secrecy")
    with web_server("nginx", "TLSv1.2", extra=f"ssl_ciphers {cipher};") as server:
        if needs_setting:
            with sender(name) as client:
                assert "FENCEPOST_LEGACY_CIPHERS=1" in client.post(server).reply.message
        with sender(name, legacy_ciphers=needs_setting) as client:
            assert client.post(server).arrived_whole()


@SENDERS
def test_wildcard_certificate_covers_one_label_even_with_an_underscore(web_server, sender, name):
    hosts = ["my_app.hooks.test", "a.my_app.hooks.test", "my_app.other.test", "my_hooks.test"]
    with web_server("nginx", "TLSv1.3") as server, sender(name) as client:
        statuses = [client.post(server, host=host).reply.status for host in hosts]
    assert statuses == [200, None, None, None]


@SENDERS
def test_response_with_150_headers_fails_with_advice_to_send_fewer(web_server, sender, name):
    with web_server("nginx", "", extra="add_header A b;" * 150) as server, sender(name) as client:
        reply = client.post(server).reply
    if differs(name, "takes 100 headers at most"):
        assert (
            customer_wording.suggest_fix_for_failure(None, reply.error, reply.message)
            == "Answer with fewer headers."
        )
    else:
        assert reply.status == 200
