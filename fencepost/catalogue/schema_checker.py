"""The child processes that compile JSON Schemas and check payloads under limits, and their pool."""

import atexit
import json
import os
import sys
from contextlib import suppress
from functools import cache
from importlib import import_module
from queue import Empty, LifoQueue
from typing import Any, Final, Literal, NamedTuple

from fencepost import child_processes
from fencepost.catalogue.schema_validator import NOT_JSON_VIOLATION, UnlimitedSchema
from fencepost.child_processes import ChildProcess, ParentProcess, set_cpu_time_limit
from fencepost.errors import InvalidInputError
from fencepost.events import parse_json

MAX_COMPILE_SECONDS: Final = 3.0
MAX_MEMORY_BYTES: Final = 256 * 1024 * 1024
MEMORY_PER_PAYLOAD_BYTE: Final = 50  # for the parsed payload, on top of MAX_MEMORY_BYTES

_MAX_PARSE_SECONDS: Final = 30.0  # parsing is linear, and a payload may have 64 MiB
_MAX_CHECKERS: Final = 4


class CheckerJob(NamedTuple):
    """One request to a checker. ``seconds`` limits the action, but not parsing or compiling."""

    action: Literal["compile", "decide", "explain"]
    schema_digest: str
    seconds: float = 0
    schema_text: str | None = None  # only for ``compile``; the checker then keeps the schema
    exact: bool = True
    may_quote_keys: bool = False


class CheckerReply(NamedTuple):
    """A job's result. ``unknown`` means that the checker must compile the schema first."""

    kind: Literal["ok", "invalid", "unknown", "slow", "memory"]
    value: Any = None


class CheckerPool:
    """A few checkers, each started on first use, so that a slow check holds up no other thread."""

    def __init__(self) -> None:
        self._idle: LifoQueue[ChildProcess | None] = LifoQueue()
        for _ in range(_MAX_CHECKERS):
            self._idle.put(None)

    def run(self, job: CheckerJob, schema_text: str, payload: bytes) -> CheckerReply:
        """Run a job, compiling its schema first if needed. Raise OSError if no checker runs.

        The reply to a failed compilation is ``invalid``, whatever the job.
        """
        checker = self._idle.get()
        try:
            if checker and not checker.is_running:
                checker.close()
                checker = None
            checker = checker or ChildProcess(__name__)
            return _compile_and_run(checker, job, schema_text, payload)
        except BaseException:
            # End the checker, or the next job would read this job's reply.
            if checker:
                checker.close()
                checker = None
            raise
        finally:
            self._idle.put(checker)

    def close(self) -> None:
        """End the idle checkers. A later job starts another."""
        checkers = []
        with suppress(Empty):
            while True:
                checkers.append(self._idle.get_nowait())
        for checker in checkers:
            if checker:
                checker.close()
            self._idle.put(None)


def shared_pool() -> CheckerPool:
    """Return this process's pool. A fork gets its own, or it would read its parent's replies."""
    return _pool_of_process(os.getpid())


@cache
def _pool_of_process(_pid: int) -> CheckerPool:
    return CheckerPool()


atexit.register(lambda: shared_pool().close())


def _compile_and_run(
    checker: ChildProcess, job: CheckerJob, schema_text: str, payload: bytes
) -> CheckerReply:
    while (reply := _exchange(checker, job, payload)).kind == "unknown":
        compiled = _exchange(checker, CheckerJob("compile", job.schema_digest, 0, schema_text), b"")
        if compiled.kind == "invalid":
            return compiled
        if compiled.kind in {"slow", "memory"}:
            return CheckerReply("invalid")
    return reply


def _exchange(checker: ChildProcess, job: CheckerJob, payload: bytes) -> CheckerReply:
    checker.send(json.dumps(job).encode() + b"\n" + payload)
    return CheckerReply(*json.loads(checker.receive()))


# The child's end


def _encode_reply(kind: str, value: object = None) -> bytes:
    return json.dumps((kind, value)).encode()


def _serve_jobs(parent: ParentProcess) -> None:
    """Run jobs, and return to be replaced by a new fork."""
    schemas: dict[str, UnlimitedSchema] = {}
    while True:
        child_processes.set_memory_limit(sys.maxsize)  # the last job's may not fit this payload
        head, _, payload = parent.receive().partition(b"\n")
        job = CheckerJob(*json.loads(head))
        if job.schema_digest not in schemas and job.schema_text is None:
            parent.send(_encode_reply("unknown"))
            # Restart if memory is filling up, so that earlier schemas do not count against this.
            if schemas and child_processes.peak_memory_bytes() > MAX_MEMORY_BYTES // 4:
                return
            continue
        child_processes.set_memory_limit(MAX_MEMORY_BYTES + MEMORY_PER_PAYLOAD_BYTE * len(payload))
        with parent.running_job():
            reply = _run_job(job, payload, schemas)
        parent.send(_encode_reply(*reply))
        if reply.kind == "memory":
            return


def _run_job(job: CheckerJob, payload: bytes, schemas: dict[str, UnlimitedSchema]) -> CheckerReply:
    set_cpu_time_limit(MAX_COMPILE_SECONDS)
    try:
        if job.schema_text is not None:
            schemas[job.schema_digest] = UnlimitedSchema(job.schema_text)
        if job.action == "compile":
            return CheckerReply("ok")
        return CheckerReply("ok", _check_payload(job, payload, schemas[job.schema_digest]))
    except InvalidInputError as error:
        return CheckerReply("invalid", str(error))
    except BaseException:  # noqa: BLE001 - the library panics if Python cannot allocate
        return CheckerReply("memory")


def _check_payload(job: CheckerJob, payload: bytes, schema: UnlimitedSchema) -> bool | str | None:
    if job.action == "explain":
        schema.compile_for_explaining()
    set_cpu_time_limit(_MAX_PARSE_SECONDS)
    try:
        document = parse_json(payload, exact=job.exact)
    except InvalidInputError:
        return False if job.action == "decide" else NOT_JSON_VIOLATION
    set_cpu_time_limit(job.seconds)
    if job.action == "decide":
        return schema.is_valid(document)
    return schema.explain(payload, document, may_quote_keys=job.may_quote_keys)


if __name__ == "__main__":
    import_module("jsonschema_rs")  # before forking, so that every fork has it
    child_processes.serve_from_forks(_serve_jobs, _encode_reply, niceness=int(sys.argv[1]))
