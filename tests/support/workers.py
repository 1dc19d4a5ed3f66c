"""Runs a whole worker in the test's process, either in a thread or step by step."""

import random
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Self
from unittest.mock import patch

from fencepost.models import AttemptResult, ErrorClass, Lease, OutgoingRequest
from fencepost.settings import Settings
from fencepost.store.installation import environment
from fencepost.store.sending.fanout import FAN_OUT_WITHOUT_LEASING
from fencepost.store.sending.leases import read_endpoints_by_subscription, read_sealed_payloads
from fencepost.worker.jobs import Job
from fencepost.worker.loop import ReconnectingDbConnection, StepFunction, StepLoopThread
from fencepost.worker.transport.call import ResultCallback
from fencepost.worker.worker import Worker


class WorkerThread:
    """Runs a worker inside a ``with`` block, and waits for it to drain on exit."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self.stop = threading.Event()
        self.status: int | None = None
        self.error: Exception | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)

    def _run(self) -> None:
        try:
            self.status = self.worker.run(self.stop)
        except Exception as error:  # noqa: BLE001 - raised by ``end``
            self.error = error

    def end(self) -> int | None:
        """Stop the worker and return its exit status."""
        self.stop.set()
        self._thread.join(60)
        assert not self._thread.is_alive()
        if self.error is not None:
            raise self.error
        return self.status

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.end()


# A whole worker without its threads: a test calls its steps one by one, on the test's own clock.
#
# ``SteppedWorker(settings, link, …).steps["claim"]()`` does what the claim's loop would do next.
# Its requests stay in ``transport.open`` until the test responds to them.


class FakeTransport:
    """A fake transport, whose requests stay open until the test calls ``answer``.

    Args:
        on_request: called with each request as it is sent.
    """

    capacity = 1000

    def __init__(self, on_request: Callable[[OutgoingRequest], None]) -> None:
        self._on_request = on_request
        self.open: dict[Lease, tuple[OutgoingRequest, ResultCallback]] = {}

    def send(self, outgoing: OutgoingRequest, done: ResultCallback) -> None:
        self._on_request(outgoing)
        self.open[outgoing.lease] = outgoing, done

    def answer(self, lease: Lease, reply: AttemptResult) -> None:
        outgoing, done = self.open.pop(lease)
        done(outgoing, reply)

    def abort_request(self, lease: Lease) -> None:
        if lease in self.open:
            self.answer(lease, AttemptResult(None, ErrorClass.RESET, "lease lost"))

    def close(self, *, wait: float) -> None:
        del wait
        for lease in list(self.open):
            self.abort_request(lease)


class SteppedWorker(Worker):
    """A real worker whose steps the test calls, with a fake transport and clock.

    Args:
        settings: with a database URL.
        link: the database connection that all steps share.
        clock: returns monotonic seconds.
        rng: the source of retry jitter and claim order.
        follows_choices: whether it stores its settings, and takes those that it lacks.
        on_request: as for ``FakeTransport``.
    """

    def __init__(
        self,
        settings: Settings,
        link: ReconnectingDbConnection,
        *,
        name: str,
        clock: Callable[[], float],
        rng: random.Random,
        on_request: Callable[[OutgoingRequest], None],
        follows_choices: bool = False,
    ) -> None:
        self.steps: dict[str, StepFunction] = {}
        self.jobs: dict[str, Job] = {}
        self.transport = FakeTransport(on_request)
        self.link = link
        with (
            patch("fencepost.worker.worker.monotonic_seconds", clock),
            patch("fencepost.worker.worker.random.SystemRandom", lambda: rng),
        ):
            super().__init__(settings, name=name, transport=self.transport)
            if follows_choices:
                with link.borrow() as conn:
                    self._in_force.refresh(conn, may_store=True)
                if self._in_force.current != settings:
                    self._assemble(self._in_force.current, self.transport)
        with link.borrow() as conn:
            environment.record_environment_if_accepted(conn, settings.environment)

    @property
    def is_waiting_for_capacity(self) -> bool:
        return self._claim_step.is_waiting_for_capacity

    def close(self) -> None:
        """End the evaluators that its steps have started."""
        self._lanes.close()
        self._payload_checks.close()

    def fan_out_without_room(self) -> None:
        """Fan out as a busy worker does, which leaves every delivery to a claim."""
        with patch.object(
            self._claim_step, "_capacity_for_fan_out", lambda: FAN_OUT_WITHOUT_LEASING.room
        ):
            self.steps["fanout"]()

    def stop_claiming(self) -> None:
        """Act on a signal that arrives during a step."""
        self._state = "draining"
        self._is_stopping.set()

    def begin_to_drain(self) -> None:
        """Stop claiming, and release the deliveries that have not been sent."""
        self.stop_claiming()
        self._claim_step.drain_for_shutdown()

    def say_goodbye(self) -> None:
        """Record a last heartbeat, with the state ``stopped``."""
        self._state = "stopped"
        self._record_stop()

    def _make_job_step(self, job: Job) -> StepFunction:
        self.jobs[job.name] = job
        return super()._make_job_step(job)

    def _make_step_thread(self, name: str, step: StepFunction) -> StepLoopThread:
        self.steps[name] = step
        return super()._make_step_thread(name, step)

    def _make_step_connection(
        self, name: str, *, statement_limit: timedelta = timedelta(), **_options: object
    ) -> ReconnectingDbConnection:
        del name, statement_limit
        return self.link


def prepare_claimed(preparer, conn, claims):
    """Read what claimed deliveries need, and return those that can be sent and the others."""
    payloads = read_sealed_payloads(conn, {claimed.event_id for claimed in claims})
    endpoints = read_endpoints_by_subscription(
        conn, {claimed.subscription_id for claimed in claims}
    )
    return preparer.prepare_deliveries(conn, claims, payloads, endpoints)
