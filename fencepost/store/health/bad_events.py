"""Tells an event's own failures from those of its endpoint.

An event is bad if its endpoint has accepted another since it began to fail. Its further failures
count toward no incident, unless most of the endpoint's events fail.
"""

from collections.abc import Mapping, Sequence
from datetime import timedelta
from http import HTTPStatus
from typing import Any, Final, cast
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.customer_wording import FILTER_OR_TRANSFORM_ERRORS
from fencepost.deliveries.reasons import RECEIVER_FAULT_CODES
from fencepost.health.incidents import DOWN_AFTER, FAILURES_TO_OPEN_INCIDENT, AttemptOutcome
from fencepost.store.queries import (
    encode_bigint_array,
    encode_timestamp_array,
    encode_uuid_array,
    load_named_statements,
)

_SQL = load_named_statements("health/bad_events.sql")

_BAD_EVENT_AGE: Final = timedelta(seconds=30)
"""As an outage begins, its first failures are mixed with the last successes."""
_ROWS_OF_FIRST_ATTEMPT: Final = 5  # from RECEIVED to FAILED


def mark_bad_events(
    conn: Connection[Any], outcomes: Mapping[UUID, Sequence[AttemptOutcome]]
) -> dict[UUID, Sequence[AttemptOutcome]]:
    """Return each subscription's outcomes, with ``is_bad`` and ``excused_by`` filled in."""
    failures = [each for of_sub in outcomes.values() for each in of_sub if _may_be_its_own(each)]
    if not failures:
        return dict(outcomes)
    params = {
        "subs": encode_uuid_array(each.subscription_id for each in failures),
        "times": encode_timestamp_array(each.at for each in failures),
        "ids": encode_uuid_array(cast("UUID", each.delivery_id) for each in failures),
        "seqs": encode_bigint_array(each.seq for each in failures),
        "causes": RECEIVER_FAULT_CODES,
        "latest": FAILURES_TO_OPEN_INCIDENT,
        "age": _BAD_EVENT_AGE,
        "outage": DOWN_AFTER,
    }
    rows = conn.execute(_SQL.list_failures_of_bad_events, params, binary=True)
    marks = {(id_, seq): (is_bad, excused_by) for id_, seq, is_bad, excused_by in rows}

    def mark(outcome: AttemptOutcome) -> AttemptOutcome:
        found = marks.get((outcome.delivery_id, outcome.seq))
        return outcome._replace(is_bad=found[0], excused_by=found[1]) if found else outcome

    return {sub: [*map(mark, of_sub)] for sub, of_sub in outcomes.items()}


def _may_be_its_own(outcome: AttemptOutcome) -> bool:
    """Return whether it may be a further failure, of a kind that its event alone can cause."""
    is_of_endpoint = outcome.status == HTTPStatus.GONE or outcome.rest
    is_of_expression = outcome.cause in FILTER_OR_TRANSFORM_ERRORS
    is_further = bool(outcome.cause) and outcome.seq > _ROWS_OF_FIRST_ATTEMPT
    return is_further and not (is_of_endpoint or is_of_expression)
