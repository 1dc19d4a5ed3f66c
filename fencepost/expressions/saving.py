"""The check of an expression before it is saved."""

from datetime import UTC, datetime
from typing import Final
from uuid import UUID

from fencepost.errors import ConflictError, InvalidInputError
from fencepost.expressions import lanes
from fencepost.expressions.sandbox import (
    CPU_LIMIT_EXCEEDED_RESULT,
    OUT_OF_MEMORY_RESULT,
    EvaluationFailed,
    EvaluationJob,
    EvaluationPostponed,
    ExpressionKind,
    InputEvent,
)

MAX_EXPRESSION_LENGTH: Final = 4000

_SAMPLE_EVENT: Final = InputEvent(UUID(int=0), "a.b", "a", datetime(2000, 1, 1, tzinfo=UTC), b"{}")


def check_expression(purpose: ExpressionKind, text: str) -> None:
    """Raise InvalidInputError if an expression is malformed, or would fail on every event."""
    if len(text) > MAX_EXPRESSION_LENGTH:
        raise InvalidInputError(
            purpose, f"{purpose} must be at most {MAX_EXPRESSION_LENGTH} characters long"
        )
    # The scheduler shares out time by `owner`, usually a tenant. Give each expression its own, so
    # that a slow check cannot starve others.
    trial = EvaluationJob(purpose, text, _SAMPLE_EVENT, owner=str(hash(text)))
    check = trial._replace(purpose="check filter" if purpose == "filter" else "check transform")
    for job in (check, trial):
        (result,) = lanes.shared_scheduler.run_jobs_and_wait([job])
        if isinstance(result, EvaluationPostponed):
            raise ConflictError(f"The {purpose} cannot be checked: {result.why}.")
        hit_limit = result in (CPU_LIMIT_EXCEEDED_RESULT, OUT_OF_MEMORY_RESULT)
        if isinstance(result, EvaluationFailed) and (job is check or hit_limit):
            raise InvalidInputError(purpose, f"{purpose}: {result.message}")
