"""Checks a payload against its type's schema before it is sent, with a producer's limits."""

from typing import Final
from uuid import UUID

from fencepost.caches import put_with_eviction
from fencepost.catalogue.json_schemas import (
    CheckerUnavailableError,
    find_schema_violation,
    load_stored_schema,
)
from fencepost.errors import InvalidInputError
from fencepost.expressions.sandbox import (
    FILTER_MATCHED_RESULT,
    EvaluationJob,
    EvaluationPostponed,
    EvaluationResult,
    FilterNotMatched,
)

_MAX_RESULTS_KEPT: Final = 1000


def is_proven_valid_at_once(schema_text: str, payload: bytes) -> bool:
    """Return whether a check that needs no child process proves a payload valid."""
    schema = load_stored_schema(schema_text)
    try:
        return schema.is_checked_in_process(payload) and schema.is_quickly_valid(payload)
    except InvalidInputError:
        return False


class SchemaChecks:
    """Runs schema jobs, once for all deliveries of an event. For one thread at a time."""

    def __init__(self) -> None:
        self._results: dict[tuple[UUID, int], EvaluationResult] = {}

    def run(self, job: EvaluationJob) -> EvaluationResult:
        """Return a job's result, which can take seconds."""
        key = job.subject.id, hash(job.text)
        if key in self._results:
            return self._results[key]
        try:
            violation = find_schema_violation(load_stored_schema(job.text), job.subject.payload)
        except CheckerUnavailableError as error:
            return EvaluationPostponed(str(error))
        except InvalidInputError:  # a broken schema refuses nothing, as in a producer
            violation = None
        result = FilterNotMatched(violation) if violation else FILTER_MATCHED_RESULT
        put_with_eviction(self._results, key, result, limit=_MAX_RESULTS_KEPT)
        return result
