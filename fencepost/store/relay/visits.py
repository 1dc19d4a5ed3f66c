"""Runs a command's or a page's work on sources, without waiting for one that hangs."""

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from typing import Final

import psycopg

from fencepost.relay.sources import SourceSettings
from fencepost.store.connections import connect_to_source
from fencepost.store.relay.outbox import SourceError, SourceOutboxTable, to_source_error

_MAX_CONNECTIONS: Final = 16


def visit_sources[T](
    specs: Sequence[SourceSettings],
    work: Callable[[SourceSettings, SourceOutboxTable], T],
    *,
    seconds: float,
) -> dict[str, T | SourceError]:
    """Return by name what ``work`` returns on each source within the time, or why it does not."""
    futures: dict[str, Future[T | SourceError]] = {spec.name: Future() for spec in specs}
    connections = threading.Semaphore(_MAX_CONNECTIONS)

    def visit(spec: SourceSettings) -> None:
        future = futures[spec.name]
        with connections:
            if not future.set_running_or_notify_cancel():
                return
            try:
                with connect_to_source(spec.url) as conn:
                    outbox = SourceOutboxTable(conn, spec.schema, clock=time.monotonic)
                    outbox.timeout = seconds
                    result = work(spec, outbox)
                future.set_result(result)
            except psycopg.Error as error:
                future.set_result(to_source_error(error))
            except SourceError as error:
                future.set_result(error)
            except Exception as error:  # noqa: BLE001 - raised in the caller's thread
                future.set_exception(error)

    # An executor's threads would keep the process from ending.
    for spec in specs:
        threading.Thread(target=visit, args=(spec,), daemon=True).start()
    _, late = wait(futures.values(), seconds)
    for future in late:
        future.cancel()
    silence = SourceError(f"it has not answered for {seconds:g} s")
    return {name: silence if each in late else each.result() for name, each in futures.items()}
