"""Runs filters, transformations and schema checks in a child process.

Customers write expressions, and the CEL library can be neither interrupted nor limited. An
expression that uses too much time or memory therefore kills only the child process.
"""

import logging
import math
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from types import MappingProxyType
from typing import Any, Final, Literal, NamedTuple
from uuid import UUID

import msgspec

from fencepost.child_processes import ChildProcess
from fencepost.events import type_test_event_is_sent_as
from fencepost.expressions.source import FieldsReadByExpression, find_fields_read

log = logging.getLogger(__name__)

MAX_CPU_SECONDS_PER_JOB: Final = 0.1
"""The most processor time that one expression may use on one event."""
MAX_EVALUATOR_MEMORY_BYTES: Final = 256 * 1024 * 1024
MAX_RESULT_BYTES: Final = 1024 * 1024

_MAX_LOAD_OR_DIAGNOSE_SECONDS: Final = 5.0
"""The separate time limit for loading a large payload, and for finding the cause of a failure."""
# Payload bytes sent to the evaluator in one batch.
_MAX_BATCH_PAYLOAD_BYTES: Final = 4 * 1024 * 1024

_EVENT_FIELD_GETTERS: Final[Mapping[str, Callable[[InputEvent], object]]] = {
    "id": lambda event: event.id,
    "tenant": lambda event: event.tenant,
    "time": lambda event: event.created_at,
    "type": lambda event: type_test_event_is_sent_as(event.event_type) or event.event_type,
}

ExpressionKind = Literal["filter", "transform"]


class InputEvent(NamedTuple):
    """The event that an expression is about. ``payload`` and ``refs`` are empty if not read."""

    id: UUID
    event_type: str
    tenant: str | None
    created_at: datetime
    payload: bytes
    refs: Mapping[str, str] = MappingProxyType({})


class EvaluationJob(NamedTuple):
    """An expression or schema to run on an event. ``owner`` is the tenant charged for the time."""

    purpose: ExpressionKind | Literal["check filter", "check transform", "schema"]
    text: str
    subject: InputEvent
    owner: str | None = None
    content_type: str | None = None  # the subscription's transform_content_type


@dataclass(frozen=True, slots=True)
class FilterMatched:
    """The filter is true, or the schema or expression check has passed."""


@dataclass(frozen=True, slots=True)
class FilterNotMatched:
    """A filter is false, or a payload breaks its schema. ``condition`` says which part failed."""

    condition: str


@dataclass(frozen=True, slots=True)
class TransformedBody:
    """The result of a transformation."""

    content_type: str
    data: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class EvaluationFailed:
    """The expression has no result for this event. The message contains nothing of the payload."""

    message: str


@dataclass(frozen=True, slots=True)
class EvaluationPostponed:
    """The expression was not evaluated, for a temporary reason."""

    why: str
    delay: timedelta = timedelta(seconds=30)


EvaluationResult = (
    FilterMatched | FilterNotMatched | TransformedBody | EvaluationFailed | EvaluationPostponed
)

CPU_LIMIT_EXCEEDED_RESULT: Final = EvaluationFailed(
    f"it takes longer than {MAX_CPU_SECONDS_PER_JOB * 1000:.0f} ms; avoid nested loops, and map()"
    " or filter() on long lists"
)
OUT_OF_MEMORY_RESULT: Final = EvaluationFailed(
    f"it needs more than {MAX_EVALUATOR_MEMORY_BYTES >> 20} MB of memory; build smaller values"
)
EVALUATOR_DOWN_RESULT: Final = EvaluationPostponed(
    "the process that evaluates expressions does not run; see the log"
)
FILTER_MATCHED_RESULT: Final = FilterMatched()


def build_event_variable(
    subject: InputEvent, fields_used: FieldsReadByExpression
) -> dict[str, object]:
    """Return the variable ``event``, with the fields that an expression reads."""
    names = _EVENT_FIELD_GETTERS if fields_used.event_fields is None else fields_used.event_fields
    event = {
        name: _EVENT_FIELD_GETTERS[name](subject) for name in names if name in _EVENT_FIELD_GETTERS
    }
    if fields_used.reads_refs:
        event["refs"] = dict(subject.refs)
    return event


class _EvaluatorProcess(ChildProcess):
    """The evaluator's process."""

    def __init__(self, *, is_gentle: bool) -> None:
        limits = MAX_EVALUATOR_MEMORY_BYTES, MAX_RESULT_BYTES
        super().__init__("fencepost.expressions.evaluator", *limits, is_gentle=is_gentle)

    def run_job_batch(
        self, jobs: Sequence[EvaluationJob], budget: float, limits: tuple[float, float]
    ) -> Iterator[tuple[str, Any, float]]:
        """Yield responses for the jobs that ran. Raise OSError if the process dies or hangs."""
        payloads: dict[int, tuple[int, bytes]] = {}
        encoded: list[object] = []
        size = 0
        for purpose, text, subject, _, content_type in jobs:
            if id(subject.payload) not in payloads:
                size += len(subject.payload)
                if size > _MAX_BATCH_PAYLOAD_BYTES and encoded:
                    break
                payloads[id(subject.payload)] = len(payloads), subject.payload
            expression = "" if purpose == "schema" else text
            fields_used = find_fields_read(expression)
            payload_index, _ = payloads[id(subject.payload)]
            event = build_event_variable(subject, fields_used)
            encoded.append(
                (purpose, text, fields_used.payload_fields, event, content_type, payload_index)
            )
        batch = budget, limits, [data for _, data in payloads.values()], encoded
        self.send(msgspec.msgpack.encode(batch))
        for _ in encoded:
            kind, value, seconds = msgspec.msgpack.decode(self.receive())
            if kind != "late":
                yield kind, value, seconds
            if kind not in {"ok", "error"}:
                return


class Sandbox:
    """Evaluates batches of jobs in a child process, which starts on first use. Thread-safe.

    ``is_gentle`` gives the process a low scheduling priority.
    """

    def __init__(self, *, is_gentle: bool = False) -> None:
        self._is_gentle = is_gentle
        self._lock = threading.Lock()
        self._processes: list[_EvaluatorProcess] = []  # the child process; empty if none is running
        weakref.finalize(self, _close_child_processes, self._processes)

    def close(self) -> None:
        """End the process. A later batch starts another."""
        with self._lock:
            _close_child_processes(self._processes)

    def run_within_time_budget(
        self,
        jobs: Sequence[EvaluationJob],
        *,
        budget: float = math.inf,
        limit: float = MAX_CPU_SECONDS_PER_JOB,
        spare: float = _MAX_LOAD_OR_DIAGNOSE_SECONDS,
    ) -> list[tuple[EvaluationResult, float]]:
        """Return the results of the first jobs, at least one, each with its processor time.

        No job begins after ``budget`` seconds of that time, or takes more than ``limit``.
        """
        results: list[tuple[EvaluationResult, float]] = []
        with self._lock:
            if self._processes and not self._processes[0].is_running:
                _close_child_processes(self._processes)
            try:
                if not self._processes:
                    self._processes.append(_EvaluatorProcess(is_gentle=self._is_gentle))
                for kind, value, seconds in self._processes[0].run_job_batch(
                    jobs, budget, (limit, spare)
                ):
                    result = _result_from_reply(kind, value)
                    hit_limit = result in (CPU_LIMIT_EXCEEDED_RESULT, OUT_OF_MEMORY_RESULT)
                    charged_seconds = limit if hit_limit else seconds
                    results.append((result, charged_seconds))
            except OSError as error:
                status = self._processes.pop().close() if self._processes else None
                log.error("evaluator.failed status=%s error=%r", status, error)  # noqa: TRY400
                results += [(EVALUATOR_DOWN_RESULT, 0.0)] * (len(jobs) - len(results))
            except BaseException:
                # End the child process, or the next batch would read this batch's responses.
                _close_child_processes(self._processes)
                raise
        return results


def _close_child_processes(running: list[_EvaluatorProcess]) -> None:
    while running:
        running.pop().close()


def _result_from_reply(kind: str, value: Any) -> EvaluationResult:  # noqa: ANN401 - as the evaluator sent it
    if kind != "ok":
        return {"slow": CPU_LIMIT_EXCEEDED_RESULT, "memory": OUT_OF_MEMORY_RESULT}.get(
            kind
        ) or EvaluationFailed(value)
    if value is None:
        return FILTER_MATCHED_RESULT
    return FilterNotMatched(value) if isinstance(value, str) else TransformedBody(*value)
