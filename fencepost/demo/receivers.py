"""The customers' servers: one HTTP server on loopback, with a page that repairs the broken one."""

import html
import json
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final

from fencepost.demo.customers import (
    BRIEF_OUTAGE,
    DOWN_ENDPOINT,
    ENDPOINTS,
    RETURNING_ENDPOINT,
    DemoEndpoint,
    SimulatedResponse,
    evenly_spread_fractions,
)

_ENDPOINT_BY_PATH: Final = {endpoint.url_path: endpoint for endpoint in ENDPOINTS}
_REPAIR_PAGE_HTML: Final = """<!doctype html><html lang="en"><meta charset="utf-8">
<title>{title}</title>
<meta name="viewport" content="width=device-width"><link rel="icon" href="data:,">
<style>:root {{ color-scheme: light dark; font: 16px/1.5 system-ui }}
main {{ max-width: 32em; margin: 18vh auto; padding: 0 1em }} h1 {{ font-size: 1.4em }}
button {{ padding: .5em 1em; font: inherit; cursor: pointer }}</style>
<main><h1>{title}</h1>
<p>This page stands for the customer's own server, and is not part of Fencepost.
Fencepost notices a change by the answers that it gets, within about half a minute.</p>
<p><a href="{back_url}">See its incident</a></p>
<form method="post" action="{action}"><button>{label}</button></form></main>"""


class ReceiverServer(ThreadingHTTPServer):
    """Serves every endpoint of the demo.

    The file ``memory`` saves the port, and whether the broken endpoint is down, for the next run.
    """

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, memory: Path | None) -> None:
        self._state_file = memory
        port = 0
        self.is_down = True
        self.has_returned = False  # whether the outage of RETURNING_ENDPOINT is over
        with suppress(OSError, ValueError, TypeError):
            if memory:
                port, self.is_down = json.loads(memory.read_bytes())
        try:
            super().__init__(("127.0.0.1", port), _ReceiverRequestHandler)
        except OSError:
            super().__init__(("127.0.0.1", 0), _ReceiverRequestHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        # The link from the page that repairs DOWN_ENDPOINT back to its incident in the dashboard.
        self.back_url = "/"
        self.stopping = threading.Event()
        self._lock = threading.Lock()
        self._rolls = {endpoint: evenly_spread_fractions() for endpoint in ENDPOINTS}
        self._roll_by_event: dict[tuple[DemoEndpoint, str], float] = {}
        # The "customer" field of each received payload, by the endpoint's tenant and the event id.
        self._customers: dict[tuple[str, str], str] = {}

    def save_port_and_down_flag(self) -> None:
        """Save the port and ``is_down`` for the next run."""
        if self._state_file is not None:
            self._state_file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._state_file.write_text(json.dumps([self.server_port, self.is_down]))

    def simulate_response(
        self, endpoint: DemoEndpoint, event_id: str, attempt: int, body: bytes
    ) -> SimulatedResponse:
        """Record a request, and return its response."""
        with self._lock:
            # The payload of an event that the user published may have no "customer" field.
            with suppress(ValueError, LookupError, TypeError):
                self._customers[endpoint.tenant, event_id] = str(json.loads(body)["customer"])
            if (endpoint, event_id) not in self._roll_by_event:
                self._roll_by_event[endpoint, event_id] = next(self._rolls[endpoint])
            roll = self._roll_by_event[endpoint, event_id]
        if endpoint is DOWN_ENDPOINT and endpoint.outage and self.is_down:
            return endpoint.outage.answer
        if endpoint is RETURNING_ENDPOINT and not self.has_returned:
            return BRIEF_OUTAGE.answer
        return endpoint.simulate_response(roll, attempt)

    def count_events_by_customer(self, tenant: str) -> Counter[str]:
        """Count the events that reached a tenant's endpoints, by the customer that they name."""
        with self._lock:
            return Counter(whose for (to, _), whose in self._customers.items() if to == tenant)


@contextmanager
def run_receivers(memory: Path | None = None) -> Iterator[ReceiverServer]:
    """Run the receivers for the duration of the block."""
    with ReceiverServer(memory) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.1,), name="receivers")
        thread.start()
        try:
            yield server
        finally:
            server.stopping.set()
            server.shutdown()
            thread.join()


class _ReceiverRequestHandler(BaseHTTPRequestHandler):
    server: ReceiverServer
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True  # headers and body are separate writes, which Nagle would delay
    timeout = 60  # seconds an idle connection stays open

    def do_GET(self) -> None:
        state = "up"
        action = "/break"
        label = "Break it again"
        if self.server.is_down:
            state = "down"
            action = "/repair"
            label = "Repair it"
        page = _REPAIR_PAGE_HTML.format(
            title=f"The server of {DOWN_ENDPOINT.tenant_name}/{DOWN_ENDPOINT.name} is {state}",
            back_url=html.escape(self.server.back_url),
            action=action,
            label=label,
        ).encode()
        headers = {"Content-Type": "text/html", "Cache-Control": "no-store"}
        self._send_reply(HTTPStatus.OK, page, headers)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        if self.path in {"/repair", "/break"}:
            self.server.is_down = self.path == "/break"
            self.server.save_port_and_down_flag()
            location = "/" if self.server.is_down else self.server.back_url
            self._send_reply(HTTPStatus.SEE_OTHER, b"done\n", {"Location": location})
            return
        # An endpoint that the user added always succeeds.
        response = SimulatedResponse(HTTPStatus.OK, b"")
        if endpoint := _ENDPOINT_BY_PATH.get(self.path):
            attempt = int(self.headers.get("Fencepost-Attempt") or 1)
            response = self.server.simulate_response(
                endpoint, self.headers.get("webhook-id", ""), attempt, body
            )
        self.server.stopping.wait(response.delay)
        self._send_reply(response.status, response.body, {})

    def _send_reply(self, status: int, body: bytes, headers: dict[str, str]) -> None:
        with suppress(ConnectionError):  # the worker has already closed the connection
            self.send_response(status)
            for name, value in (headers | {"Content-Length": str(len(body))}).items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_: Any) -> None:  # noqa: ANN401
        """Suppress the access log."""
