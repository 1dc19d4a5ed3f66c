"""Assembles a worker from settings, runs it and drains it."""

import logging
import random
import secrets
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import timedelta
from functools import partial
from typing import Final

from psycopg.errors import ReadOnlySqlTransaction

from fencepost import __version__
from fencepost.encryption.keyring import Keyring
from fencepost.errors import DatabaseUnavailableError
from fencepost.expressions.lanes import EvaluationScheduler
from fencepost.models import CANNOT_RECORD_OUTCOMES
from fencepost.producer import Producer
from fencepost.settings import Settings
from fencepost.store.configuration.keys import DatabaseKeyStore
from fencepost.store.connection_budget import read_connection_limit
from fencepost.store.connections import STATEMENT_TIMEOUT
from fencepost.store.installation import environment
from fencepost.store.installation.choices import report_of_worker
from fencepost.store.schema_version import check_schema_compatible
from fencepost.store.sending.settlements import release_unused_leases
from fencepost.store.sending.workers import HeartbeatReport, record_heartbeat
from fencepost.systemd import SystemdNotifier
from fencepost.worker import metrics, schedule
from fencepost.worker.budget import divide_budget
from fencepost.worker.jobs import USUAL_PAUSE, BackgroundJobSupervisor, Job
from fencepost.worker.jobs.choices import SettingsInForce
from fencepost.worker.jobs.idle import IDLE_WORK_POLL_SECONDS, IdleDetector
from fencepost.worker.jobs.payload_checks import PayloadSchemaCheckStep
from fencepost.worker.jobs.reindex import RebuildIndexesStep
from fencepost.worker.loop import (
    MAX_BACKOFF_SECONDS,
    ReconnectingDbConnection,
    RoundRobinSteps,
    StepFunction,
    StepLoopThread,
    jittered_backoff_seconds,
)
from fencepost.worker.relay.intake import SharedRelayResources
from fencepost.worker.relay.leases import SourceLeasesStep
from fencepost.worker.sending.buckets import BucketSharing
from fencepost.worker.sending.claim import ClaimStep
from fencepost.worker.sending.expressions import ExpressionQueue
from fencepost.worker.sending.fanout import FanOutStep, NotifyListener, OutboxPollScheduler
from fencepost.worker.sending.heartbeat import (
    ExpiredLeaseReaper,
    HeartbeatStep,
)
from fencepost.worker.sending.in_flight import LeaseRegistry
from fencepost.worker.sending.oauth import TokenCache
from fencepost.worker.sending.payloads import PayloadMemoryBudget
from fencepost.worker.sending.prepare import DeliveryPreparer
from fencepost.worker.sending.routes import FailingRoutes
from fencepost.worker.sending.send import AttemptLogBuffer, DeliverySender
from fencepost.worker.sending.settle import OutcomeWriter
from fencepost.worker.sending.stalls import ProcessFreezeDetector
from fencepost.worker.sending.start import DeliveryStarter
from fencepost.worker.sending.throughput import RequestRateTracker
from fencepost.worker.transport import make_transport
from fencepost.worker.transport.base import Transport
from fencepost.worker.watchdog import SystemdWatchdogStep

log = logging.getLogger(__name__)

OUTCOME_WRITE_GRACE_SECONDS = 10.0
"""Seconds allowed after a request's deadline for writing its outcome."""

_STATUS_LINE_REFRESH_SECONDS: Final = 1.0

# Prefer Linux's CLOCK_BOOTTIME: it keeps counting while the machine is suspended, as leases do.
_MONOTONIC_CLOCK_ID: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


class Worker:
    """One worker process and its loops.

    ``name`` is the prefix of the worker id and defaults to the node name. Missing keys raise
    SettingsError.
    """

    def __init__(
        self, settings: Settings, *, name: str | None = None, transport: Transport | None = None
    ) -> None:
        self._in_force = SettingsInForce(settings)
        self.worker_id = f"{name or settings.node_name}-{secrets.token_hex(4)}"
        key_store = DatabaseKeyStore(settings, "worker")
        keyring = settings.keyring(key_store)
        endpoint_keyring = settings.endpoint_keyring(key_store)
        self._keyrings = (keyring, endpoint_keyring)
        self._key_checks = [
            *keyring.key_check_values("payloads"),
            *endpoint_keyring.key_check_values("endpoints"),
        ]
        self._assemble(settings, transport)

    def _assemble(self, settings: Settings, transport: Transport | None = None) -> None:
        self._settings = settings
        keyring, endpoint_keyring = self._keyrings
        self._lease = timedelta(seconds=settings.lease_seconds)
        self._rng = random.SystemRandom()
        self._connections: list[ReconnectingDbConnection] = []
        self._send_db = self._make_step_connection("send", prefers_indexes=True)
        self._fan_out_db = self._make_step_connection("fanout", prefers_indexes=True)
        self._upkeep_db = self._make_step_connection("upkeep", patience=0.1)
        self._relay_db = self._make_step_connection("relay", prefers_indexes=True, patience=0.01)
        self._idle_detector = IdleDetector(
            self._upkeep_db, while_quiet=self._close_idle_db_connections, clock=monotonic_seconds
        )
        self._jobs = BackgroundJobSupervisor(settings.environment)
        self._state = "running"
        self._is_stopping = threading.Event()
        self._lease_renewal_seconds = settings.deadline_seconds + OUTCOME_WRITE_GRACE_SECONDS
        self._transport = transport or make_transport(settings)
        self.in_flight = LeaseRegistry(
            concurrency=settings.concurrency,
            share=settings.max_in_flight_per_subscription,
            backlog=4 * settings.concurrency,
            clock=monotonic_seconds,
        )
        self._throughput = RequestRateTracker(monotonic_seconds)
        self._attempt_log = AttemptLogBuffer()
        self._lanes = EvaluationScheduler()
        self._outcome_writer = OutcomeWriter(
            self._send_db,
            worker_id=self.worker_id,
            in_flight=self.in_flight,
            throughput=self._throughput,
            on_taken=self._attempt_log.flush_to_log,
            on_settled=self._on_outcomes_written,
            settle_and_lease=lambda *batch: self._claim_step.settle_and_lease(*batch),  # noqa: PLW0108 - made below
            clock=monotonic_seconds,
        )
        stalls = ProcessFreezeDetector(monotonic_seconds)
        self._stalls_loop = self._make_step_thread("stalls", stalls)
        self._failing_routes = FailingRoutes(self._upkeep_db, self._rng)
        self._heartbeat = HeartbeatStep(
            self._make_step_connection("heartbeat", statement_limit=self._lease / 3),
            worker_id=self.worker_id,
            lease=self._lease,
            in_flight=self.in_flight,
            abort=self._transport.abort_request,
            describe=self._build_heartbeat_report,
            on_environments=self._jobs.pause_if_wrong_environment,
            clock=monotonic_seconds,
        )
        self._claim_step = ClaimStep(
            self._send_db,
            worker_id=self.worker_id,
            lease=self._lease,
            in_flight=self.in_flight,
            starter=self._make_starter(keyring, endpoint_keyring, stalls),
            may_claim=self._may_claim,
            environment=settings.environment,
            clock=monotonic_seconds,
            rng=self._rng,
        )
        self._claim_loop = self._make_step_thread(
            "claim", self._jobs.track_failures("claim", self._make_claim_step())
        )
        self._settle_loop = self._make_step_thread(
            "settle", self._jobs.track_failures("settle", self._outcome_writer)
        )
        self._heartbeat_loop = self._make_step_thread("heartbeat", self._heartbeat)
        self._service = SystemdNotifier()
        self._watched_loops = (self._claim_loop, self._settle_loop, self._heartbeat_loop)
        self._watchdog_loop = self._make_step_thread(
            "watchdog",
            SystemdWatchdogStep(self._service, self._watched_loops, clock=monotonic_seconds),
        )
        self._payload_checks = PayloadSchemaCheckStep(
            self._upkeep_db, keyring=keyring, clock=monotonic_seconds
        )
        self._rebuilds = RebuildIndexesStep(
            self._upkeep_db,
            url=settings.database_url or "",
            schema=settings.schema,
            clock=monotonic_seconds,
        )
        self._sources = self._make_source_leases(keyring, endpoint_keyring)
        job_loops = self._make_job_loops(self._list_jobs(keyring))
        self._sources.wake = job_loops["sources"].wake
        self._loops_stopped_first = [
            self._claim_loop,
            self._make_fan_out_loop(keyring, on_unchecked=job_loops["checks"].wake),
            *self._lane_loops.values(),
            *job_loops.values(),
        ]
        if self._service.is_run_by_systemd:
            self._loops_stopped_first.insert(0, self._make_step_thread("status", self._send_status))
        mail_jobs = schedule.list_mail_jobs(settings, self._upkeep_db)
        self._mail_loops = self._make_job_loops(mail_jobs).values()

    def _make_starter(
        self, keyring: Keyring, endpoint_keyring: Keyring, stalls: ProcessFreezeDetector
    ) -> DeliveryStarter:
        settings = self._settings
        tokens = TokenCache(
            self._transport,
            in_flight=self.in_flight,
            on_answer=self._wake_claim_loop,
            clock=monotonic_seconds,
        )
        sender = DeliverySender(
            self._transport,
            in_flight=self.in_flight,
            settle=self._outcome_writer.queue_outcome,
            endpoint_keyring=endpoint_keyring,
            keep_responses=settings.keep_responses,
            rng=self._rng,
            report=self._attempt_log.buffer_attempt,
            on_free=self._on_slot_freed,
            drop_token=tokens.record_missing_or_rejected,
            clock=monotonic_seconds,
            excuse=stalls.mark_as_worker_fault_if_stalled,
            excuse_route=self._failing_routes.excuse,
        )
        return DeliveryStarter(
            worker_id=self.worker_id,
            lease=self._lease,
            in_flight=self.in_flight,
            preparer=DeliveryPreparer(
                settings,
                keyring=keyring,
                endpoint_keyring=endpoint_keyring,
                clock=monotonic_seconds,
            ),
            payloads=PayloadMemoryBudget(self.in_flight, budget=settings.max_bytes_in_flight),
            expressions=self._make_expression_queue(keyring),
            tokens=tokens,
            sender=sender,
            settle=self._outcome_writer.queue_outcome,
            is_stopping=self._is_stopping.is_set,
            patience=self._lease_renewal_seconds,
            clock=monotonic_seconds,
        )

    def _list_jobs(self, keyring: Keyring) -> list[Job]:
        reaper = ExpiredLeaseReaper(
            self._upkeep_db,
            worker_id=self.worker_id,
            lease=self._lease,
            may_reap=lambda: self._heartbeat.has_recent_heartbeat,
            kept=self.in_flight.leases_to_renew,
            on_new=self._wake_claim_loop,
            rng=self._rng,
        )
        return schedule.list_jobs(
            self._settings,
            self._upkeep_db,
            worker_id=self.worker_id,
            keyring=keyring,
            clock=monotonic_seconds,
            in_flight=self.in_flight,
            on_due=self._wake_claim_loop,
            checks=self._payload_checks,
            choices=self._reread_choices,
            failing_routes=self._failing_routes,
            idle_check=self._idle_detector,
            reaper=reaper,
            rebuilds=self._rebuilds,
            sources=self._sources,
        )

    def _reread_choices(self) -> float:
        with self._upkeep_db.borrow() as conn:
            self._in_force.refresh(conn, may_store=not self._jobs.wrong_environment)
        return USUAL_PAUSE

    def _make_job_loops(self, jobs: list[Job]) -> dict[str, StepLoopThread]:
        loops = {}
        for thread in dict.fromkeys(job.thread for job in jobs):
            steps = [self._make_job_step(job) for job in jobs if job.thread == thread]
            if thread in schedule.SHARED_THREADS:
                step: StepFunction = RoundRobinSteps(*steps, clock=monotonic_seconds)
            else:
                (step,) = steps
            loops[thread] = self._make_step_thread(thread, step)
        return loops

    def _make_job_step(self, job: Job) -> StepFunction:
        step = self._idle_detector.run_less_often_when_idle(job.run, job.idle, job.is_busy)
        if job.in_any_environment:
            return self._jobs.track_failures(job.name, step)
        return self._jobs.make_supervised_step(job.name, step)

    def _make_source_leases(self, keyring: Keyring, endpoint_keyring: Keyring) -> SourceLeasesStep:
        settings = self._settings
        context = SharedRelayResources(
            db=self._relay_db,
            producer=Producer(keyring, settings.schema),
            environment=settings.environment,
            retention=timedelta(days=settings.retention_days),
            clock=monotonic_seconds,
        )
        return SourceLeasesStep(
            self._upkeep_db,
            context,
            worker_id=self.worker_id,
            lease=self._lease,
            endpoint_keyring=endpoint_keyring,
            make_loop=self._make_step_thread,
        )

    def _make_claim_step(self) -> StepFunction:
        throttled_step = self._idle_detector.run_less_often_when_idle(
            self._claim_step, IDLE_WORK_POLL_SECONDS
        )

        def claim_step() -> float:
            if self._claim_step.has_recent_or_upcoming_work:
                self._idle_detector.mark_active()
            return throttled_step()

        return claim_step

    def _may_claim(self) -> bool:
        # Claim nothing without encryption keys, because responses must be stored encrypted.
        has_keys = all(ring.can_seal for ring in self._keyrings)
        return has_keys and self.is_healthy and not self._jobs.wrong_environment

    def _make_expression_queue(self, keyring: Keyring) -> ExpressionQueue:
        expressions = ExpressionQueue(
            self._lanes,
            keyring=keyring,
            in_flight=self.in_flight,
            wake=lambda is_slow: self._lane_loops[is_slow].wake(),
            on_done=self._wake_claim_loop,
            clock=monotonic_seconds,
        )
        self._lane_loops: dict[bool, StepLoopThread] = {}
        for name, is_slow in (("quick_lane", False), ("slow_lane", True)):
            step = partial(expressions.evaluate_next_batch, self._send_db, is_slow=is_slow)
            self._lane_loops[is_slow] = self._make_step_thread(name, step)
        return expressions

    def _make_fan_out_loop(
        self, keyring: Keyring, *, on_unchecked: Callable[[], None]
    ) -> StepLoopThread:
        db = self._fan_out_db
        listener: NotifyListener
        idle_wait = OutboxPollScheduler(
            is_listening=lambda: listener.is_notify_working,
            clock=monotonic_seconds,
            is_quiet=lambda: self._idle_detector.is_idle,
            on_work=self._idle_detector.mark_active,
        )
        listener = NotifyListener(
            db,
            self._send_db,
            on_notify=idle_wait.record_notification,
            clock=monotonic_seconds,
            is_stopping=self._is_stopping.is_set,
        )
        self._idle_detector.is_notified = lambda: listener.is_notify_working
        fan_out = FanOutStep(
            db,
            keyring=keyring,
            worker_id=self.worker_id,
            on_new=self._wake_claim_loop,
            idle_wait=idle_wait,
            direct=self._claim_step.fan_out_and_lease,
            lanes=self._lanes,
            on_unchecked=on_unchecked,
            turn=self.in_flight.fan_out_turn,
            busy_count=self.in_flight.take_busy_count,
            choose_share=BucketSharing(self.worker_id, monotonic_seconds).choose_share,
        )
        loop = self._make_step_thread("fanout", self._jobs.make_supervised_step("fan-out", fan_out))
        if self._settings.doorbell:
            loop.listen = lambda pause: listener.wait_for_notification(
                pause, is_wanted=idle_wait.wants_notifications
            )
        return loop

    def run(self, stop: threading.Event) -> int:
        """Work until ``stop`` is set, then drain and return the exit status.

        The status is 1 if an outage left outcomes unwritten; their leases expire and are reaped.

        Raises:
            SchemaError: the database schema does not match this version. If a migration causes that
                while the worker runs, it drains first.
            SettingsError: likewise, if the worker cannot follow the installation's choices.
        """
        while (status := self._run_until_settings_change(stop)) is None:
            log.info("worker.reloaded worker=%s", self.worker_id)
            self._watchdog_loop.stop()
            self._assemble(self._in_force.current)
        return status

    def _run_until_settings_change(self, stop: threading.Event) -> int | None:
        """Return the exit status, or None if the installation has chosen other settings."""
        at_exit = ExitStack()
        try:
            if not self._wait_for_db_and_check_schema(stop):
                return 0
            if self._in_force.error:
                raise self._in_force.error
            if self._in_force.current != self._settings:
                return None
            self._start_threads_and_metrics(at_exit)
            # Wake every second, because Python runs signal handlers only in this thread. After
            # SIGCONT the kernel may deliver a pending SIGTERM to another thread, which would not
            # end the wait.
            while not stop.wait(1):
                if error := self._heartbeat.schema_error or self._in_force.error:
                    self._drain_for_shutdown()
                    raise error
                if self._in_force.current != self._settings:
                    status = self._drain()
                    return status if stop.is_set() else None
            return self._drain_for_shutdown()
        finally:
            self._transport.close(wait=0)
            self._stalls_loop.stop()
            self._lanes.close()
            self._payload_checks.close()
            self._rebuilds.close()
            for db in self._connections:
                db.close()
            at_exit.close()

    def _start_threads_and_metrics(self, at_exit: ExitStack) -> None:
        metrics.SLOTS_IN_USE_GAUGE.set_function(lambda: self.in_flight.slots_used)
        if self._settings.worker_bind is not None:
            bind = self._settings.worker_bind
            server = metrics.start_metrics_server(
                bind.host, bind.port, is_healthy=lambda: self.is_healthy
            )
            at_exit.callback(server.server_close)
            at_exit.callback(server.shutdown)
        self._service.set_status(self._status_line(), "READY=1")
        for loop in (
            self._stalls_loop,
            self._heartbeat_loop,
            self._settle_loop,
            *self._loops_stopped_first,
            *self._mail_loops,
        ):
            loop.start()
        if self._service.watchdog_seconds:
            self._watchdog_loop.start()
        log.info("worker.started worker=%s version=%s", self.worker_id, __version__)

    @property
    def is_healthy(self) -> bool:
        """Whether the worker can renew leases and write outcomes."""
        return self._heartbeat.has_recent_heartbeat and self._outcome_writer.is_well

    def _wait_for_db_and_check_schema(self, stop: threading.Event) -> bool:
        """Wait for the database and check its schema. Return False if stopped while waiting."""
        failures = 0
        reason: str | None = None
        while not stop.is_set():
            try:
                with self._upkeep_db.borrow() as conn:
                    check_schema_compatible(conn)
                    self._apply_budget(
                        self._settings.connection_limit or read_connection_limit(conn)
                    )
                    # A read-only standby cannot record this worker's environment. The first
                    # heartbeat after the standby's promotion records it instead.
                    with suppress(ReadOnlySqlTransaction):
                        names = environment.record_environment_if_accepted(
                            conn, self._settings.environment
                        )
                        self._jobs.pause_if_wrong_environment(names)
                    self._in_force.refresh(conn, may_store=not self._jobs.wrong_environment)
            except DatabaseUnavailableError as error:
                previous_reason = reason
                reason = str(error)
                if reason != previous_reason:
                    log.warning("database.away loop=start error=%s", reason)
                    self._service.set_status(f"Waiting: {reason}")
                failures += 1
                stop.wait(jittered_backoff_seconds(failures, self._rng))
            else:
                return True
        return False

    def _apply_budget(self, limit: int) -> None:
        budget = divide_budget(limit)
        log.info("worker.budget connections=%d limit=%d", budget.total(), limit)
        self._send_db.limit_to(budget["send"])
        self._upkeep_db.limit_to(budget["upkeep"])
        self._relay_db.limit_to(budget["relay"])
        if not budget["relay"]:
            self._sources.relay_through(self._send_db)
        self._rebuilds.has_connection = bool(budget["rebuild"])

    def _drain_for_shutdown(self) -> int:
        self._service.notify("STOPPING=1", "STATUS=Finishing requests in flight")
        return self._drain()

    def _drain(self) -> int:
        """Stop claiming, release unsent deliveries and wait for open requests."""
        log.info(
            "worker.draining worker=%s in_flight=%d", self.worker_id, self.in_flight.slots_used
        )
        self._state = "draining"
        self._is_stopping.set()
        mail_deadline = monotonic_seconds() + self._lease_renewal_seconds
        for loop in (*self._loops_stopped_first, *self._mail_loops):
            loop.stop()
        for loop in self._loops_stopped_first:
            loop.join(self._lease_renewal_seconds)
        with suppress(DatabaseUnavailableError):  # in an outage, the sources' leases expire instead
            self._sources.stop()
        if not self._claim_step.is_drained:
            finish = self._make_step_thread("finish", self._claim_step.drain_for_shutdown)
            finish.start()
            self._claim_step.is_finished.wait(self._lease_renewal_seconds)
            finish.stop()
            finish.join(OUTCOME_WRITE_GRACE_SECONDS)
        self._heartbeat_loop.wake()
        is_empty = self.in_flight.wait_until_no_leases(
            max(self._lease_renewal_seconds, self.in_flight.seconds_to_last_deadline())
        )
        self._transport.close(wait=0)
        self._settle_loop.stop()
        self._settle_loop.join(OUTCOME_WRITE_GRACE_SECONDS)
        self._attempt_log.flush_to_log()
        for loop in self._mail_loops:  # last, so that a slow mail server delays no delivery
            loop.join(max(0, mail_deadline - monotonic_seconds()))
        self._heartbeat_loop.stop()
        self._heartbeat_loop.join(OUTCOME_WRITE_GRACE_SECONDS)
        self._state = "stopped"
        if not is_empty:
            log.error("worker.left_work worker=%s", self.worker_id)
            return 1
        try:
            self._record_stop()
        except DatabaseUnavailableError:  # harmless: every outcome is already written
            log.warning("database.away loop=stop")
        log.info("worker.stopped worker=%s", self.worker_id)
        return 0

    def _record_stop(self) -> None:
        with self._upkeep_db.borrow() as conn:
            release_unused_leases(conn, worker_id=self.worker_id)
            record_heartbeat(conn, self._build_heartbeat_report())

    def _make_step_thread(self, name: str, step: StepFunction) -> StepLoopThread:
        # Cap the pause after a step fails: after a database outage, outcomes and heartbeats must be
        # written before other workers start ending this worker's expired leases.
        max_backoff = min(MAX_BACKOFF_SECONDS, self._settings.lease_seconds / 6)
        return StepLoopThread(name, step, rng=self._rng, longest_pause=max_backoff)

    def _make_step_connection(
        self,
        name: str,
        *,
        statement_limit: timedelta = STATEMENT_TIMEOUT,
        prefers_indexes: bool = False,
        patience: float = 0,
    ) -> ReconnectingDbConnection:
        if self._settings.database_url is None:
            raise ValueError("a worker needs a database URL")
        db = ReconnectingDbConnection(
            self._settings.database_url,
            schema=self._settings.schema,
            name=f"fencepost worker {name}",
            statement_limit=statement_limit,
            prefers_indexes=prefers_indexes,
            patience=patience,
            max_connections=1,
        )
        self._connections.append(db)
        return db

    def _close_idle_db_connections(self) -> None:
        # Keep one of each, since the database may have no more to give when work arrives.
        self._send_db.close(keep=1)
        self._upkeep_db.close(keep=1)

    def _build_heartbeat_report(self) -> HeartbeatReport:
        per_minute, p95_ms = self._throughput.rate_and_p95_latency()
        return HeartbeatReport(
            worker_id=self.worker_id,
            node=self._settings.node_name,
            version=__version__,
            transport=self._settings.transport,
            concurrency=self._settings.concurrency,
            in_flight=self.in_flight.slots_used,
            state=self._state,
            attempts_per_minute=per_minute,
            p95_ms=p95_ms,
            trouble=self._describe_trouble(),
            clock=time.time(),
            key_checks=self._key_checks,
            settings=report_of_worker(self._settings),
            environment=self._settings.environment,
            failing_jobs=dict(self._jobs.failing),
            sends_mail=bool(self._settings.smtp_url),
        )

    def _describe_trouble(self) -> str | None:
        if self._jobs.wrong_environment:
            return self._jobs.wrong_environment
        if why := self._outcome_writer.explain_delay(OUTCOME_WRITE_GRACE_SECONDS):
            return f"{CANNOT_RECORD_OUTCOMES}: {why}"
        if any(db.is_shut_out for db in (self._send_db, self._fan_out_db, self._upkeep_db)):
            return "the database has no connection left for it; close some of the application's"
        return next(filter(None, (ring.kms_load_error for ring in self._keyrings)), None)

    def _status_line(self) -> str:
        """Return the line of ``systemctl status``, with the first reason for waiting."""
        outages = (loop.outage for loop in self._watched_loops)
        reason = next(filter(None, outages), None) or self._describe_trouble()
        return f"Waiting: {reason}" if reason else f"Delivering as {self.worker_id}"

    def _send_status(self) -> float:
        self._service.set_status(self._status_line())
        return _STATUS_LINE_REFRESH_SECONDS

    def _on_outcomes_written(self, has_retries: bool) -> None:  # noqa: FBT001 - a callback
        self._idle_detector.mark_active()
        if has_retries or self._claim_step.is_waiting_for_capacity:
            self._claim_loop.wake()

    def _on_slot_freed(self) -> None:
        if self._claim_step.is_waiting_for_capacity:
            self._claim_loop.wake()

    def _wake_claim_loop(self) -> None:
        self._idle_detector.mark_active()
        self._claim_step.expect_new_deliveries()
        self._claim_loop.wake()


def monotonic_seconds() -> float:
    """Return monotonic seconds, for durations. The time of day comes from the database."""
    return time.clock_gettime(_MONOTONIC_CLOCK_ID)
