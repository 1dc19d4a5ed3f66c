"""A node that does not answer delays only the jobs that ask it."""

import threading

from fencepost.errors import DatabaseUnavailableError
from fencepost.worker.worker import Worker
from support.waiting import eventually
from support.workers import WorkerThread


def test_quick_jobs_go_on_while_others_wait_for_a_node(fleet, settings, monkeypatch):
    waiting = set()
    timed_out = threading.Event()

    def hang(*_, name, **__):
        if name != "fencepost worker holds":
            waiting.add(name)
            timed_out.wait()
        raise DatabaseUnavailableError("no answer")

    polls = []
    monkeypatch.setattr("fencepost.worker.jobs.fleet.connect", hang)
    monkeypatch.setattr("fencepost.worker.jobs.health.connect", hang)
    monkeypatch.setattr("fencepost.worker.sending.routes.ROUTE_POLL_SECONDS", 0.05)
    monkeypatch.setattr(
        "fencepost.worker.sending.routes.list_failing_routes", lambda conn: polls.append(conn) or []
    )
    worker = Worker(settings(fleet.b.url))
    with WorkerThread(worker):
        try:
            eventually(lambda: waiting == {"fencepost worker alerts", "fencepost worker reports"})
            with worker._upkeep_db.borrow():  # noqa: SLF001 - as a heavy job does
                polls.clear()
                eventually(lambda: polls)
        finally:
            timed_out.set()
