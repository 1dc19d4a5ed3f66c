"""The only place where real clocks, connections, threads and chance are made."""

from __future__ import annotations

import logging
import os
import random
import secrets
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Final

from fencepost import __version__
from fencepost.deliveries.models import Lease
from fencepost.errors import DatabaseUnavailableError
from fencepost.settings import Settings
from fencepost.store.connections import STATEMENT_LIMIT
from fencepost.store.keys import KeyShelf
from fencepost.store.schema import check_revision
from fencepost.store.workers import Beat, beat
from fencepost.worker import metrics
from fencepost.worker.claim import Claim, ReplayThrottle
from fencepost.worker.fanout import FanOut, IdleWait, NotifyListener
from fencepost.worker.heartbeat import Heartbeat, Reaper
from fencepost.worker.in_flight import InFlight, Throughput
from fencepost.worker.loop import LONGEST_PAUSE, Loop, Step, StepConnection, pause_after
from fencepost.worker.prepare import Preparer
from fencepost.worker.send import AttemptLog, Sender
from fencepost.worker.settle import Settle
from fencepost.worker.transport.base import Transport
from fencepost.worker.transport.choice import make_transport
from fencepost.worker.upkeep import large_steps, small_steps

log = logging.getLogger(__name__)

DRAIN_MARGIN = 10.0
"""Seconds beyond the deadline of the last request in which its outcome must be written."""


class Worker:
    """One worker process: its loops, and how they begin and end.

    Args:
        settings: with a database URL.
        name: in front of the random suffix of its worker id; None: the node's.
        transport: what sends the requests; None: what the settings name.

    Raises:
        SettingsError: keys are missing.
    """

    def __init__(
        self, settings: Settings, *, name: str | None = None, transport: Transport | None = None
    ) -> None:
        self._settings = settings
        self.worker_id = f"{name or settings.node_name}-{secrets.token_hex(4)}"
        shelf = KeyShelf(settings, "worker")
        keyring, endpoint_keyring = settings.keyring(shelf), settings.endpoint_keyring(shelf)
        self._keyrings = (keyring, endpoint_keyring)
        self._key_checks = [*keyring.checks("payloads"), *endpoint_keyring.checks("endpoints")]
        lease = timedelta(seconds=settings.lease_seconds)
        chance = self._chance = random.SystemRandom()
        self._links: list[StepConnection] = []
        self._state = "running"
        self._is_stopping = threading.Event()
        self._patience = settings.deadline_seconds + DRAIN_MARGIN
        self._transport = transport or make_transport(settings)
        self.roster = InFlight(
            concurrency=settings.concurrency,
            share=settings.max_in_flight_per_subscription,
            backlog=4 * settings.concurrency,
            clock=elapsed,
        )
        self._pace = Throughput(elapsed)
        self._attempt_log = AttemptLog()
        self._settle = Settle(
            self._link("settle"),
            worker_id=self.worker_id,
            roster=self.roster,
            pace=self._pace,
            on_taken=self._attempt_log.write,
            on_settled=self._wake_claim,
            clock=elapsed,
        )
        sender = Sender(
            self._transport,
            roster=self.roster,
            settle=self._settle.put,
            endpoint_keyring=endpoint_keyring,
            keep_responses=settings.keep_responses,
            chance=chance,
            report=self._attempt_log.note,
            on_free=self._wake_claim,
        )
        self._heartbeat = Heartbeat(
            self._link("heartbeat", statement_limit=lease / 3),
            worker_id=self.worker_id,
            lease=lease,
            roster=self.roster,
            abort=self._abort,
            describe=self._describe,
            clock=elapsed,
        )
        trickle = ReplayThrottle(elapsed)
        self._claim = Claim(
            self._link("claim"),
            worker_id=self.worker_id,
            lease=lease,
            roster=self.roster,
            preparer=Preparer(
                settings, keyring=keyring, endpoint_keyring=endpoint_keyring, clock=elapsed
            ),
            sender=sender,
            settle=self._settle.put,
            trickle=trickle,
            # What comes of a request is sealed: without keys none may leave.
            may_claim=lambda: self.is_well and keyring.can_seal and endpoint_keyring.can_seal,
            is_stopping=self._is_stopping.is_set,
            patience=self._patience,
            clock=elapsed,
            chance=chance,
        )
        bell = NotifyListener(
            self._link("bell"),
            self._link("ringer"),
            on_ring=self._wake_fan_out,
            clock=elapsed,
        )
        fan_out = FanOut(
            self._link("fanout"),
            keyring=keyring,
            worker_id=self.worker_id,
            on_new=self._wake_claim,
            doze=IdleWait(bell_works=lambda: bell.works, clock=elapsed),
        )
        self._fan_out_loop = self._loop("fanout", fan_out)
        reaper = Reaper(
            self._link("reaper"),
            worker_id=self.worker_id,
            lease=lease,
            may_reap=lambda: self._heartbeat.is_fresh,
            kept=self.roster.to_renew,
            on_new=self._wake_claim,
        )
        background = large_steps(
            self._link("background"),
            settings,
            worker_id=self.worker_id,
            trickle=trickle,
            on_new=self._wake_claim,
            clock=elapsed,
        )
        upkeep = small_steps(self._link("upkeep"), settings, keyring=keyring, clock=elapsed)
        self._claim_loop = self._loop("claim", self._claim)
        self._settle_loop = self._loop("settle", self._settle)
        self._heartbeat_loop = self._loop("heartbeat", self._heartbeat)
        self._service = Service()
        watched = (self._claim_loop, self._settle_loop, self._heartbeat_loop)
        self._watchdog_loop = self._loop(
            "watchdog", Watchdog(self._service, watched, clock=elapsed)
        )
        self._intake = [
            self._claim_loop,
            self._fan_out_loop,
            *([self._loop("bell", bell)] if settings.doorbell else []),
            self._loop("reaper", reaper),
            self._loop("background", background),
            self._loop("upkeep", upkeep),
        ]

    def run(self, stop: threading.Event) -> int:
        """Work until ``stop`` is set, then finish what is in flight.

        Returns:
            The exit status: 0, or 1 when outcomes were left unwritten because the
            database stayed away; their leases run out and are taken back.

        Raises:
            SchemaError: the database has another schema than this version needs.
        """
        if not self._check_schema(stop):
            return 0
        metrics.IN_FLIGHT.set_function(lambda: self.roster.in_flight)
        if self._settings.worker_bind is not None:
            bind = self._settings.worker_bind
            metrics.serve(bind.host, bind.port, is_healthy=lambda: self.is_well)
        for loop in (self._heartbeat_loop, self._settle_loop, *self._intake):
            loop.start()
        if self._service.watchdog_seconds:
            self._watchdog_loop.start()
        log.info("worker.started worker=%s version=%s", self.worker_id, __version__)
        self._service.tell("READY=1", f"STATUS=Delivering as {self.worker_id}")
        stop.wait()
        self._service.tell("STOPPING=1", "STATUS=Letting requests in flight end")
        try:
            return self._drain()
        finally:
            for link in self._links:
                link.close()

    @property
    def is_well(self) -> bool:
        """Whether it can keep what it claims, and write what comes of it."""
        return self._heartbeat.is_fresh and self._settle.is_well

    def _check_schema(self, stop: threading.Event) -> bool:
        """Wait for the database, however long it takes; False: told to stop before it came."""
        link, failures = self._link("start"), 0
        while not stop.is_set():
            try:
                with link.use() as conn:
                    check_revision(conn)
            except DatabaseUnavailableError as error:
                if not failures:
                    log.warning("database.away loop=start error=%s", error)
                stop.wait(pause_after(failures := failures + 1, self._chance))
            else:
                link.close()
                return True
        return False

    def _drain(self) -> int:
        """Claim no more, give back what has not left, let what has left end."""
        log.info("worker.draining worker=%s in_flight=%d", self.worker_id, self.roster.in_flight)
        self._state = "draining"
        self._is_stopping.set()
        for loop in self._intake:
            loop.stop()
        for loop in self._intake:
            loop.join(self._patience)
        if not self._claim.is_done:
            finish = self._loop("finish", self._claim.finish)
            finish.start()
            self._claim.is_finished.wait(self._patience)
            finish.stop()
            finish.join(DRAIN_MARGIN)
        self._heartbeat_loop.wake()
        is_empty = self.roster.wait_empty(self._patience)
        self._transport.close(wait=0)
        self._settle_loop.stop()
        self._settle_loop.join(DRAIN_MARGIN)
        self._attempt_log.write()
        self._heartbeat_loop.stop()
        self._heartbeat_loop.join(DRAIN_MARGIN)
        self._state = "stopped"
        if not is_empty:
            log.error("worker.left_work worker=%s", self.worker_id)
            return 1
        try:
            with self._link("stop").use() as conn:
                beat(conn, self._describe())
        except DatabaseUnavailableError:  # nothing is left undone: the registry is for people
            log.warning("database.away loop=stop")
        log.info("worker.stopped worker=%s", self.worker_id)
        return 0

    def _loop(self, name: str, step: Step) -> Loop:
        # After an outage answers and heartbeats must be written before a reaper stops waiting.
        longest = min(LONGEST_PAUSE, self._settings.lease_seconds / 6)
        return Loop(name, step, chance=self._chance, longest_pause=longest)

    def _link(self, name: str, *, statement_limit: timedelta = STATEMENT_LIMIT) -> StepConnection:
        if self._settings.database_url is None:
            raise ValueError("a worker needs a database URL")
        link = StepConnection(
            self._settings.database_url,
            schema=self._settings.schema,
            name=f"fencepost worker {name}",
            statement_limit=statement_limit,
        )
        self._links.append(link)
        return link

    def _describe(self) -> Beat:
        per_minute, p95_ms = self._pace.read()
        return Beat(
            worker_id=self.worker_id,
            node=self._settings.node_name,
            version=__version__,
            transport=self._settings.transport,
            concurrency=self._settings.concurrency,
            in_flight=self.roster.in_flight,
            state=self._state,
            attempts_per_minute=per_minute,
            p95_ms=p95_ms,
            trouble=next((why for ring in self._keyrings if (why := ring.trouble)), None),
            clock=time.time(),
            key_checks=self._key_checks,
        )

    def _wake_fan_out(self) -> None:
        self._fan_out_loop.wake()

    def _wake_claim(self) -> None:
        self._claim_loop.wake()

    def _abort(self, lease: Lease) -> None:
        self._transport.abort(lease)


# The local clock: for durations, never for the time of day, which is the database's.

# It goes on while the machine sleeps, as leases do; elsewhere than on Linux, the best there is.
_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def elapsed() -> float:
    """Give seconds that only rise."""
    return time.clock_gettime(_CLOCK)


# What a service manager is told: ready, still alive, stopping.


class Service:
    """Speaks systemd's notify protocol; silent where no manager listens.

    Args:
        environ: ``NOTIFY_SOCKET``, ``WATCHDOG_USEC`` and ``WATCHDOG_PID``, as systemd sets them.

    Source: sd_notify(3), sd_watchdog_enabled(3).
    """

    def __init__(self, environ: Mapping[str, str] = os.environ) -> None:
        self._address = environ.get("NOTIFY_SOCKET", "")
        if self._address.startswith("@"):  # the abstract namespace
            self._address = "\0" + self._address[1:]
        is_ours = environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        microseconds = environ.get("WATCHDOG_USEC", "") if is_ours else ""
        self.watchdog_seconds = int(microseconds) / 1e6 if microseconds.isdecimal() else 0.0
        """How long the manager waits for a sign of life; 0: it wants none."""

    def tell(self, *lines: str) -> None:
        """Send lines such as ``READY=1``; a manager that does not listen is no fault of ours."""
        if not self._address:
            return
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            try:
                sock.sendto("\n".join(lines).encode(), self._address)
            except OSError as error:
                log.warning("service.unheard error=%s", error)


class Watchdog:
    """The watchdog step: says that the worker is alive for as long as all its loops turn.

    A loop turns also while the database is away: that is waited for, and no reason to restart.

    Args:
        service: the manager.
        loops: those without which nothing is delivered.
        clock: seconds that only rise.
    """

    def __init__(
        self, service: Service, loops: Sequence[Loop], *, clock: Callable[[], float]
    ) -> None:
        self._service = service
        self._clock = clock
        self._seen = {loop: (loop.turns, clock()) for loop in loops}

    def __call__(self) -> float:
        """Look at each loop; tell the manager, or keep silent about one that hangs."""
        now, patience = self._clock(), self._service.watchdog_seconds / 2
        for loop, (turns, _) in self._seen.items():
            if loop.turns != turns:
                self._seen[loop] = loop.turns, now
        hanging = [
            loop.name
            for loop, (_, since) in self._seen.items()
            if now - since > patience and not loop.is_stopping
        ]
        if hanging:
            log.error("worker.hangs loops=%s", ",".join(hanging))
        else:
            self._service.tell("WATCHDOG=1")
        return patience / 3
