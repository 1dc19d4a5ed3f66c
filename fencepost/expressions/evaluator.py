"""The child process that evaluates expressions and schemas under CPU and memory limits.

It exchanges MessagePack on standard input; see ``sandbox.py`` for the parent's side. Its error
messages never contain a value from a payload.
"""

import sys
import time
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, Final

import msgspec

from fencepost.child_processes import (
    ParentProcess,
    peak_memory_bytes,
    serve_from_forks,
    set_cpu_time_limit,
    set_memory_limit,
)
from fencepost.errors import InvalidInputError
from fencepost.expressions import advice
from fencepost.expressions.bodies import encode_request_body
from fencepost.expressions.checking import check_statically
from fencepost.expressions.functions import REGISTERED_CEL_FUNCTIONS
from fencepost.expressions.library import cel
from fencepost.expressions.programs import (
    FailureCauseFinder,
    check_syntax_and_parse,
    compile_subexpression,
)
from fencepost.expressions.syntax import ExpressionError, Node
from fencepost.expressions.values import payload_to_cel_value

_EXTRA_LOAD_TIME_ABOVE_BYTES: Final = 16_384
_COMPILE_GRACE_SECONDS = 0.01
"""This much compile time is not charged to a job, because later jobs reuse the compiled program."""
_MAX_COMPILE_SECONDS = 0.25


@lru_cache(maxsize=4096)
def _compile_expression_parts(
    purpose: str, text: str, *, has_large: bool
) -> list[tuple[Node, cel.Program]]:
    """Compile a transformation, or each condition of a filter's outermost ``&&``."""
    tree = check_syntax_and_parse(text)
    nodes = tree.parts if purpose == "filter" and tree.name == "&&" else (tree,)
    return [(node, compile_subexpression(node, has_large=has_large)) for node in nodes]


class Evaluator:
    """Evaluates jobs within limits of processor time and result size."""

    def __init__(self, result_bytes: int) -> None:
        self._max_result_bytes = result_bytes
        self._context = cel.Context(functions=REGISTERED_CEL_FUNCTIONS)
        self._variables: dict[str, object] = {}
        self._payload: bytes | None = None
        self._fields: list[str] | None = None
        self._has_large_ints = False

    def run_job(
        self, job: Sequence[Any], payload: bytes, limits: Sequence[float]
    ) -> tuple[str, object, float]:
        """Return ``ok``, ``error`` or ``memory``, a value, and the seconds to charge.

        ``limits`` are time limits: for the job itself, and for loading a large payload or finding
        the cause of a failure.
        """
        purpose, text, fields, event, content_type = job
        seconds, overhead_seconds = limits
        began = time.thread_time()
        try:
            compile_limit = overhead_seconds if purpose == "schema" else _MAX_COMPILE_SECONDS
            set_cpu_time_limit(compile_limit)
            work = self._compile_payload_function(purpose, text, content_type, overhead_seconds)
            began = min(began + _COMPILE_GRACE_SECONDS, time.thread_time())
            is_large = len(payload) > _EXTRA_LOAD_TIME_ABOVE_BYTES
            load_limit = overhead_seconds if is_large else seconds
            set_cpu_time_limit(load_limit)
            if purpose in {"filter", "transform"}:
                self._load_event_and_payload(event, payload, fields)
            if is_large:
                set_cpu_time_limit(seconds)
            kind = "ok"
            value = work(payload)
        except ExpressionError as error:
            kind = "error"
            value = error.describe(text)
        except InvalidInputError as error:
            kind = "error"
            value = str(error)
        except RecursionError:
            kind = "error"
            value = "it is nested too deeply"
        except MemoryError:
            kind = "memory"
            value = None
        except BaseException as error:  # noqa: BLE001 - a Rust panic is not an Exception
            kind = "error"
            value = f"it cannot be evaluated ({type(error).__name__})"
        set_cpu_time_limit(0)
        return kind, value, time.thread_time() - began

    def _compile_payload_function(
        self, purpose: str, text: str, content_type: str | None, overhead_seconds: float
    ) -> Callable[[bytes], object]:
        if purpose == "schema":
            from fencepost.catalogue import schema_validator  # noqa: PLC0415  # slow to import

            return schema_validator.compile_without_limits(text).find_violation
        if purpose.startswith("check "):
            check_syntax_and_parse(text)
            return lambda _: check_statically(purpose.removeprefix("check "), text)
        _compile_expression_parts(purpose, text, has_large=False)
        if purpose == "filter":
            return lambda _: self._evaluate_filter(text, overhead_seconds)
        return lambda _: self._evaluate_transform(text, content_type, overhead_seconds)

    def _load_event_and_payload(
        self, event: dict[str, Any], payload: bytes, fields: list[str] | None
    ) -> None:
        """Set ``event`` and ``payload``, skipping the costly conversion if they are unchanged."""
        if event != self._variables.get("event"):
            self._set_cel_variable("event", event)
        if fields == []:
            return
        is_loaded = payload is self._payload and self._fields in (None, fields)
        if not is_loaded:
            self._payload = None
            value, self._has_large_ints = payload_to_cel_value(payload, fields)
            self._set_cel_variable("payload", value)
            self._payload = payload
            self._fields = fields

    def _set_cel_variable(self, name: str, value: object) -> None:
        self._context.add_variable(name, value)
        self._variables[name] = value

    def _evaluate_filter(self, text: str, overhead_seconds: float) -> str | None:
        """Return the first false condition, or None. As in CEL, false wins over errors."""
        failed_node = None
        is_boolean = True
        for node, condition in _compile_expression_parts(
            "filter", text, has_large=self._has_large_ints
        ):
            try:
                value = condition.execute(self._context)
            except Exception:  # noqa: BLE001 - the cause is looked for below
                failed_node = failed_node or node
                continue
            if value is False:
                return node.source_text
            is_boolean &= value is True
        if failed_node:
            raise self._find_failure_cause(failed_node, overhead_seconds)
        if not is_boolean:
            raise ExpressionError(advice.NOT_A_CONDITION_MESSAGE)
        return None

    def _evaluate_transform(
        self, text: str, configured_type: str | None, overhead_seconds: float
    ) -> tuple[str, bytes]:
        """Run a transformation, and return the content type and body of the request."""
        ((node, transformation),) = _compile_expression_parts(
            "transform", text, has_large=self._has_large_ints
        )
        try:
            value = transformation.execute(self._context)
        except Exception:  # noqa: BLE001 - the library raises many kinds
            raise self._find_failure_cause(node, overhead_seconds) from None
        content_type, body = encode_request_body(value, configured_type)
        if len(body) > self._max_result_bytes:
            raise ExpressionError(f"the result is larger than {self._max_result_bytes:,} bytes")
        return content_type, body

    def _find_failure_cause(self, node: Node, overhead_seconds: float) -> ExpressionError:
        set_cpu_time_limit(overhead_seconds)
        return FailureCauseFinder(self._variables, has_large=self._has_large_ints).find_cause(node)


def _encode_result(kind: str, value: object = None, seconds: float = 0) -> bytes:
    return msgspec.msgpack.encode((kind, value, seconds))


def _serve_job_batches(parent: ParentProcess, evaluator: Evaluator, max_memory_bytes: int) -> None:
    """Run each batch's jobs until its time budget is spent. Return to be replaced by a new fork."""
    while True:
        budget, limits, payloads, jobs = msgspec.msgpack.decode(parent.receive())
        until = time.thread_time() + budget
        for n, (*job, payload_index) in enumerate(jobs):
            if n and time.thread_time() > until:
                parent.send(_encode_result("late"))
                break
            with parent.running_job():
                kind, value, seconds = evaluator.run_job(job, payloads[payload_index], limits)
            parent.send(_encode_result(kind, value, seconds))
            if kind == "memory":
                return
        # Restart once half of the memory limit is used, so that caches filled by earlier jobs
        # do not count against a later expression.
        if peak_memory_bytes() > max_memory_bytes // 2:
            return


def main(memory_bytes: int, result_bytes: int, niceness: int) -> None:
    """Serve the parent until it closes its socket."""
    set_memory_limit(memory_bytes)
    sys.setrecursionlimit(5000)  # a sum of 1,000 terms parses into a tree 1,000 levels deep
    evaluator = Evaluator(result_bytes)
    # Run a dummy filter before forking, so that every fork starts with the CEL library warmed up.
    evaluator.run_job(("filter", "payload.a.size() > 0", None, {}, None), b"{}", (0, 0))
    serve_from_forks(
        lambda parent: _serve_job_batches(parent, evaluator, memory_bytes), _encode_result, niceness
    )


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
