"""Requests queue per tenant, so that one tenant cannot use up the threads or sockets."""

import json
import resource
import socket
from contextlib import ExitStack
from functools import partial
from http.client import HTTPResponse
from pathlib import Path

import pytest
import requests

from fencepost.bench.machine import pid_and_child_pids
from fencepost.dashboard.server.admission import (
    ProcessAdmissionState,
    TenantQuotaKey,
    credential_cache_key,
)
from fencepost.dashboard.server.waiting_room import RequestWaitingRoom
from support.dashboard import start, stop
from support.ports import free_port

ACME, GLOBEX = (
    TenantQuotaKey("acme", is_publishing=False),
    TenantQuotaKey("globex", is_publishing=False),
)
WITH_FEW_FILES = (
    "import resource, runpy; resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024));"
    " runpy.run_module('fencepost.dashboard', run_name='__main__', alter_sys=True)"
)


def read(connection):
    response = HTTPResponse(connection)
    response.begin()
    return response


@pytest.mark.slow
def test_other_tenants_are_served_during_one_tenants_connection_flood(
    records, environ, db_url, tmp_path
):
    port = free_port()
    site = f"http://127.0.0.1:{port}"
    tokens = {name: f"Bearer {records.token('admin', tenant=name)}" for name in ("acme", "globex")}

    def ask(tenant, path, **body):
        method, headers = "POST" if body else "GET", {"Authorization": tokens.get(tenant)}
        return requests.request(method, site + path, headers=headers, timeout=30, **body)

    connect = partial(socket.create_connection, ("127.0.0.1", port), 30)
    settings = environ(db_url, bind=f"127.0.0.1:{port}", dashboard_processes=1)
    process = start(settings, tmp_path / "log", site, ("-c", WITH_FEW_FILES))
    page = f"GET /api/v1/replays HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: {tokens['acme']}"
    try:
        assert ask("acme", "/api/v1/replays").status_code == 200
        with ExitStack() as stack:
            limits = resource.getrlimit(resource.RLIMIT_NOFILE)
            stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2048), limits[1]))
            flood = [stack.enter_context(connect()) for _ in range(100)]  # they stay silent
            for _ in range(1200):
                flood.append(stack.enter_context(connect()))
                flood[-1].sendall(f"{page}\r\n\r\n".encode())
            assert ask(None, "/readyz").status_code == 200
            assert ask("globex", "/api/v1/subscriptions").status_code == 200
            for tenant in tokens:
                assert ask(tenant, "/api/v1/events/a.b", json={}).status_code == 202
            threads = [
                len(list(Path(f"/proc/{pid}/task").iterdir()))
                for pid in pid_and_child_pids(process.pid)
            ]
            assert max(threads) < 100
            refusal = next(each for each in map(read, flood[600:]) if each.will_close)
            assert (refusal.status, refusal.getheader("Retry-After")) == (429, "1")
            assert json.loads(refusal.read())["code"] == "too_many_requests"
    finally:
        stop(process)
    assert "Traceback" not in (tmp_path / "log").read_text()


class Room:
    """A waiting room for one page at a time, whose connections are names."""

    def __init__(self, places):
        self.served, self.refused = [], []
        self.room = RequestWaitingRoom(
            {False: 1, True: 2}, places=places, turn_away=self.refused.append
        )

    def enter(self, party, *names, size=100):
        for name in names:
            self.room.admit_or_queue(name, party, size, partial(self.served.append, name))


def test_each_quota_key_has_its_own_queue():
    at = Room(places=10)
    at.enter(ACME, "a1", "a2", "a3")
    at.enter(TenantQuotaKey("acme", is_publishing=True), "p1", "p2", "p3")
    at.enter(GLOBEX, "g1")
    at.enter(None, "n1", "n2")
    assert at.served == ["a1", "p1", "p2", "g1", "n1", "n2"]
    for name in ("g1", "n1", "a1", "a1"):
        at.room.finish_and_admit_next(name)
    assert at.served[6:] == ["a2"]
    at.room.finish_and_admit_next("a2")
    at.room.finish_and_admit_next("a3")
    at.enter(ACME, "a4", "a5")
    assert at.served[6:] == ["a2", "a3", "a4"]
    at.room.reject_all_waiting()
    assert sorted(at.refused) == ["a5", "p3"]


def test_full_waiting_room_rejects_from_the_longest_queue():
    at = Room(places=4)
    at.enter(ACME, "a1", "a2", "a3", "a4", "a5")
    at.enter(GLOBEX, "g1", "g2")
    assert at.refused == ["a2"]
    at.enter(ACME, "large", size=5000)
    assert at.refused == ["a2", "a3", "a4"]


@pytest.mark.parametrize(
    ("head", "party"),
    [
        ("GET /api/v1/events/7 HTTP/1.1\r\nauthorization:  Bearer a ", ACME),
        ("POST /api/v1/events HTTP/1.1\r\nAuthorization: Bearer a", ("acme", True)),
        ("POST /in/api/v1/events/a.b?x HTTP/1.1\r\nAuthorization: Bearer a", ("acme", True)),
        ("POST /api/v1/events/a.b HTTP/1.1\r\nAuthorization: Bearer viewer", ACME),
        ("GET /portal/ HTTP/1.1\r\nCookie: a=b; __Secure-fencepost_portal_session=g; c=d", GLOBEX),
        ("GET /portal/ HTTP/1.1\r\nAuthorization: x\r\nCookie: fencepost_portal_session=g", GLOBEX),
        ("GET /api/v1/replays HTTP/1.1\r\nAuthorization: Bearer unbound", None),
        ("POST /api/v1/events HTTP/1.1\r\nHost: h\r\n\r\n\r\nAuthorization: Bearer a", None),
    ],
)
def test_quota_key_is_parsed_from_the_raw_request_head(head, party):
    known = {
        credential_cache_key("Bearer a", in_portal=False): ("acme", True),
        credential_cache_key("Bearer viewer", in_portal=False): ("acme", False),
        credential_cache_key("g", in_portal=True): ("globex", False),
    }
    assert (
        ProcessAdmissionState(known=known).quota_key_for_raw_request(f"{head}\r\n\r\n".encode())
        == party
    )
