"""What a check reports."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final, Literal

import psycopg

from fencepost.errors import FencepostError, SchemaError
from fencepost.store.connection_budget import is_limit_reached

MAX_NAMES_PER_FINDING: Final = 3
MEGABYTE: Final = 1024**2


@dataclass(frozen=True, slots=True)
class DoctorFinding:
    """The result of a check."""

    level: Literal["ok", "warning", "problem"]
    subject: str
    message: str
    fix: str | None = None
    script: tuple[str, ...] = ()
    """The lines of SQL that the fix introduces."""


ok: Final = partial(DoctorFinding, "ok")
warning: Final = partial(DoctorFinding, "warning")
problem: Final = partial(DoctorFinding, "problem")


def errors_as_findings(findings: Iterator[DoctorFinding]) -> Iterator[DoctorFinding]:
    """Yield the findings, and turn an error that aborts the checks into a final finding."""
    try:
        yield from findings
    except SchemaError as error:
        yield problem("schema", str(error))
    except (FencepostError, psycopg.Error) as error:
        fix = "close some of the application's connections, or raise the database's limit"
        message = " ".join(str(error).split())
        yield problem("database", message, fix if is_limit_reached(error) else None)
