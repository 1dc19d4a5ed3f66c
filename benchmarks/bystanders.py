"""The tenants whose delays ``fairness.py`` measures, and their receiver, in one process."""

import asyncio
import itertools
import math
import random
import re
import statistics
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field

from disturbances import Installation, subscribe
from wire import Client, read_message, request

from fencepost.bench.payloads import generate_payloads
from fencepost.bench.responder import build_response

EXPRESSIONS = {
    "plain": {},
    "light": {"filter": "payload.text != ''", "transform": '{"number": payload.number}'},
}
NUMBER = re.compile(rb'"number": ?(\d+)')
TIMEOUT_SECONDS = 30


@dataclass
class Delays:
    """A bystander's milliseconds from call to receiver, infinite if an event did not arrive."""

    ms: list[float] = field(default_factory=list)
    statuses: Counter[str] = field(default_factory=Counter)

    @property
    def median(self) -> float:
        """The median delay."""
        return statistics.median(self.ms)

    @property
    def lost(self) -> int:
        """How many events were refused or came too late."""
        return self.ms.count(math.inf)


class Bystanders:
    """Publishes at a steady rate. No call waits for an earlier one, which would hide stalls."""

    def __init__(self, site: Installation, *, rate: float) -> None:
        self._port, self._rate, self._runner = site.port, rate, asyncio.Runner()
        self._numbers, self._rng = itertools.count(), random.Random(1)  # noqa: S311 - no secret
        self._arrivals: dict[int, asyncio.Future[float]] = {}
        self._idle: list[Client] = []
        self._server = self._runner.run(asyncio.start_server(self._receive, "127.0.0.1", 0))
        url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}/"
        with site.conn.transaction():
            for name, expressions in EXPRESSIONS.items():
                subscribe(site.db, site.conn, name, url, **expressions)
        self._headers = {name: site.headers(name, "operator") for name in EXPRESSIONS}

    def close(self) -> None:
        """Close all sockets."""
        self._server.close()
        self._close_idle_clients()
        self._runner.close()

    def measure(self, seconds: float, *, warm_up: float) -> dict[str, Delays]:
        """Return each bystander's delays. Of the warm-up, only the statuses count."""
        self._close_idle_clients()  # connecting is part of the measurement
        return self._runner.run(self._measure(seconds, warm_up))

    def _close_idle_clients(self) -> None:
        while self._idle:
            self._idle.pop().close()

    async def _measure(self, seconds: float, warm_up: float) -> dict[str, Delays]:
        found = {name: Delays() for name in EXPRESSIONS}
        step, began = 1 / self._rate / len(found), time.perf_counter()
        turns = zip(range(math.ceil((warm_up + seconds) / step)), itertools.cycle(found))
        async with asyncio.TaskGroup() as calls:
            for index, name in turns:
                # The jitter keeps the calls from falling in step with a worker's timers.
                due = (index + self._rng.random() / 2) * step
                await asyncio.sleep(began + due - time.perf_counter())
                calls.create_task(self._publish(name, found[name], is_timed=due >= warm_up))
        return found

    async def _publish(self, name: str, delays: Delays, *, is_timed: bool) -> None:
        number, status, arrived = next(self._numbers), "no answer", math.inf
        arrival = self._arrivals[number] = asyncio.get_running_loop().create_future()
        payload = {"number": number, "text": generate_payloads(500)[0]}
        call = request("POST", "/api/v1/events/bench.small", self._headers[name], payload)
        client, began = self._idle.pop() if self._idle else Client(self._port), time.perf_counter()
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                status = await client.send(call)
                self._idle.append(client)
                if status == "202":
                    arrived = await arrival
        delays.statuses[status] += 1
        if is_timed:
            delays.ms.append((arrived - began) * 1000)

    async def _receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, EOFError, asyncio.CancelledError):
            while True:
                _, body = await read_message(reader)
                arrival = self._arrivals[int(NUMBER.findall(body)[0])]
                if not arrival.done():
                    arrival.set_result(time.perf_counter())
                writer.write(build_response())
        writer.close()
