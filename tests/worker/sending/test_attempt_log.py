"""AttemptLogBuffer writes one log line per attempt, in batches."""

import io
import logging
from collections.abc import Iterator
from datetime import UTC, datetime
from unittest import mock
from uuid import uuid4

import pytest

from fencepost.deliveries.states import Cause, State
from fencepost.logs import SingleLineFormatter
from fencepost.models import ErrorClass, Lease
from fencepost.store.sending.leases import AttemptStartResult, ClaimedDelivery
from fencepost.store.sending.settlements import LeaseOutcome
from fencepost.worker.sending.prepare import PreparedDelivery
from fencepost.worker.sending.send import AttemptLogBuffer, SentAttemptContext


@pytest.fixture
def written() -> Iterator[io.StringIO]:
    """Capture the worker's log output."""
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.setFormatter(SingleLineFormatter())
    log = logging.getLogger("fencepost.worker.sending.send")
    log.addHandler(handler)
    log.setLevel(logging.INFO)
    yield stream
    log.removeHandler(handler)
    log.setLevel(logging.NOTSET)


def ended(
    token: int, cause: Cause, error: ErrorClass | None = None
) -> tuple[SentAttemptContext, LeaseOutcome]:
    lease = Lease(uuid4(), "w", token)
    claimed = ClaimedDelivery(
        lease, uuid4(), "invoice.paid", uuid4(), 0, 0, 5, None, is_suspect=False
    )
    now = datetime(2026, 1, 1, tzinfo=UTC)
    flight = SentAttemptContext(
        PreparedDelivery(claimed, mock.sentinel.endpoint, "application/json", b"secret"),
        AttemptStartResult(lease.delivery_id, 1, now, now, is_repeat=False),
    )
    status = None if error else 204
    return flight, LeaseOutcome(lease, State.ATTEMPTED, cause, status=status, error=error)


def test_each_attempt_is_a_line_with_its_own_time_and_level(written: io.StringIO) -> None:
    log = AttemptLogBuffer()
    log.buffer_attempt(*ended(7, Cause.SUCCEED))
    log.buffer_attempt(*ended(8, Cause.RETRY, ErrorClass.TIMEOUT))
    log.flush_to_log()
    first, second = written.getvalue().splitlines()
    for line in (first, second):
        at, level, event = line.split()[:3]
        assert datetime.fromisoformat(at.removeprefix("time=")).tzinfo is UTC
        assert (level, event) == ("level=info", "msg=delivery.attempted")
    assert " token=7 cause=SUCCEED status=204 error=None " in first
    assert " token=8 cause=RETRY status=None error=timeout " in second


def test_attempt_is_logged_once_on_flush_without_its_payload(written: io.StringIO) -> None:
    log = AttemptLogBuffer()
    log.buffer_attempt(*ended(1, Cause.SUCCEED))
    assert not written.getvalue()
    log.flush_to_log()
    once = written.getvalue()
    log.flush_to_log()
    assert written.getvalue() == once
    assert "secret" not in once


def test_ordinary_log_records_are_written_without_a_flush(written: io.StringIO) -> None:
    logging.getLogger("fencepost.worker.sending.send").warning("worker.odd reason=%s", "none")
    assert written.getvalue().endswith(" level=warning msg=worker.odd reason=none\n")
