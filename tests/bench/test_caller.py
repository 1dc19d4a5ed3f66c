"""The benchmark's HTTP client, and the arithmetic on its results."""

import socket
import threading
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import repeat

import pytest
from compare import cells

from fencepost.bench.caller import ApiCaller, ApiCallError
from fencepost.bench.plan import BenchmarkPlan
from fencepost.bench.responder import split_http_messages
from fencepost.bench.results import LatencyPercentiles

ACCEPTED = b"HTTP/1.1 202 Accepted\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}"


@contextmanager
def calling(respond):
    class Api(BaseHTTPRequestHandler):
        def do_POST(self):
            self.wfile.write(respond(self.rfile.read(int(self.headers["Content-Length"]))))

    with ThreadingHTTPServer(("127.0.0.1", 0), Api) as api:
        threading.Thread(target=api.serve_forever, args=(0.01,)).start()
        try:
            with closing(ApiCaller(api.server_port, "token")) as caller:
                yield caller
        finally:
            api.shutdown()


def test_paced_calls_do_not_wait_for_earlier_ones():
    all_called = threading.Barrier(3, timeout=30)

    def deliver(body):
        all_called.wait()
        with socket.create_connection(("127.0.0.1", caller.port)) as sock:
            sock.sendall(b"POST / HTTP/1.1\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
            sock.recv(100)
        return ACCEPTED

    with calling(deliver) as caller:
        latencies = caller.measure_webhook_latency(
            "events/a", {n: BenchmarkPlan().event_payload(n) for n in range(3)}, rate=1000
        )
    assert len(latencies) == 3
    assert min(latencies) > 0


@pytest.mark.parametrize(
    ("response", "says"), [(ACCEPTED.replace(b"202", b"503"), "503"), (b"", "without responding")]
)
def test_a_failed_call_ends_the_run(response, says):
    with calling(lambda _: response) as caller, pytest.raises(ApiCallError, match=says):
        caller.call_at_full_speed(
            repeat(caller.build_request("events/a", b"{}")), 0.01, connections=1
        )


def test_an_incomplete_message_stays_in_the_buffer():
    for cut in range(len(ACCEPTED)):
        assert split_http_messages(ACCEPTED + ACCEPTED[:cut]) == ([ACCEPTED], ACCEPTED[:cut])


def test_percentiles_are_by_nearest_rank():
    assert LatencyPercentiles.from_latencies(range(200, 0, -1)) == LatencyPercentiles(
        p50=100, p95=190, p99=198
    )
    assert LatencyPercentiles.from_latencies([7]) == LatencyPercentiles(p50=7, p95=7, p99=7)


def test_a_ratio_is_the_median_of_the_ratios_of_neighbouring_runs():
    assert cells([1, 2, 10], [3, 8, 5]) == ["2 (1 to 10)", "5 (3 to 8)", "3 (0.5 to 4)"]
    assert cells([], [3]) == ["", "3", ""]
