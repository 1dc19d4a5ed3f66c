"""Real workers lose their proxy or their resolver, and crash during a hold."""

import signal
import socketserver
import sys
import threading
from contextlib import ExitStack, contextmanager

import pytest

from support.factories import subscribe
from support.invariants import check
from support.programs import Running, command_as
from support.proxy import tinyproxy
from support.receiver import Answer, Receiver
from support.waiting import eventually

CUSTOMERS = 6
WORKER_WITH_RESOLVER = """
import os, socket, sys
from fencepost.worker.__main__ import main
look_up = socket.getaddrinfo
def resolve(host, *args, **options):
    if host.endswith(".example") and os.path.exists({broken!r}):
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
    return look_up("127.0.0.1", *args, **options)
socket.getaddrinfo = resolve
sys.exit(main([]))
"""


@contextmanager
def proxy_that_answers_503():
    class Refusal(socketserver.BaseRequestHandler):
        def handle(self):
            self.request.recv(4096)
            self.request.sendall(b"HTTP/1.1 503 Service Unavailable\r\n\r\n")

    class Server(socketserver.TCPServer):
        allow_reuse_address = True
        request_queue_size = 128

    with Server(("127.0.0.1", 0), Refusal) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def count(db, rows):
    return db.execute(f"SELECT count(*) FROM {rows}").fetchone()[0]


def set_clock_ahead(db, seconds):
    db.execute(
        "CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql"
        f" AS $$ SELECT clock_timestamp() + interval '{seconds} seconds' $$"
    )


@pytest.mark.parametrize("route", ["proxy", "resolver"])
def test_failure_of_our_proxy_or_resolver_leaves_no_endpoint_incident(
    db, db_url, environ, endpoint_keyring, tmp_path, route
):
    broken = tmp_path / "broken"
    with ExitStack() as stack, ExitStack() as fault:
        receiver = stack.enter_context(Receiver())
        if route == "proxy":
            port = fault.enter_context(proxy_that_answers_503())
            settings = environ(db_url, outgoing_proxy=f"http://dana:s3cret@127.0.0.1:{port}")
        else:
            broken.touch()
            fault.callback(broken.unlink)
            settings = environ(db_url)
        for n in range(CUSTOMERS):
            url = f"http://h{n}.example:{receiver.port}/"
            delays = {"backoff_base_seconds": 2, "backoff_cap_seconds": 2}
            subscribe(db, endpoint_keyring, url, tenant=f"t{n}", max_attempts=100, **delays)
        db.execute("SELECT webhook_publish('a.b', '{}', tenant => id) FROM webhook_tenants")
        command = [sys.executable, "-P", "-c", WORKER_WITH_RESOLVER.format(broken=str(broken))]
        for name in "ab":
            stack.enter_context(Running(command, settings, tmp_path / f"{name}.log"))
        eventually(lambda: count(db, "webhook_releases WHERE reason = 'local_error'") == CUSTOMERS)
        eventually(lambda: count(db, "webhook_incidents") == 0)
        log = tmp_path / "doctor.log"
        with Running([sys.executable, "-P", "-m", "fencepost", "doctor"], settings, log) as doctor:
            assert doctor.wait() == 1
        assert f"{route} fails for nearly all hosts" in " ".join(log.read_text().split())

        fault.close()
        if route == "proxy":
            stack.enter_context(tinyproxy(tmp_path, receiver.port, port=port))
        set_clock_ahead(db, 100)
        receiver.wait_for(CUSTOMERS)
        eventually(lambda: count(db, "webhook_routes WHERE failing_since IS NOT NULL") == 0)
        eventually(lambda: count(db, "webhook_deliveries WHERE current_state <> 'DELIVERED'") == 0)
        check(db, receiver.requests)


def test_a_hold_outlasts_a_crash_with_requests_in_flight(
    db, db_url, environ, endpoint_keyring, start, tmp_path
):
    with Receiver(Answer(hold=True)) as receiver:
        subscribe(db, endpoint_keyring, receiver.url, max_in_flight=2)
        db.execute("SELECT webhook_publish('bad.one', '{}') FROM generate_series(1, 20)")
        first = start("a", lease_seconds=2, deadline_seconds=60)
        receiver.wait_for(2)
        log = tmp_path / "hold.log"
        command_as(
            environ(db_url), log, "hold", "start", "--event-type", "bad.*", "--reason", "deploy"
        )
        first.send(signal.SIGKILL)
        first.wait()
        receiver.release()
        start("b", lease_seconds=2)
        db.execute("SELECT webhook_publish('good.one', '{}')")
        eventually(lambda: count(db, "webhook_deliveries WHERE deferred_for = 'hold'") == 20)
        types = [each.header("Fencepost-Event-Type") for each in receiver.wait_for(3)]
        assert types.count("bad.one") == 2

        (hold,) = db.execute("SELECT id::text FROM webhook_sending_holds").fetchone()
        command_as(environ(db_url), log, "hold", "release", hold)
        eventually(lambda: count(db, "webhook_deliveries WHERE current_state <> 'DELIVERED'") == 0)
        assert len({each.header("webhook-id") for each in receiver.requests}) == 21
        check(db, receiver.requests)
