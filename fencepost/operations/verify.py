"""Checking the stored data against the invariants."""

import threading
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from fencepost.operations.context import OperationContext
from fencepost.store.history.verify import (
    INVARIANT_RULES,
    ProgressBarFactory,
    VerificationResult,
    verify_database,
)
from fencepost.store.rows import read_database_time
from fencepost.store.schema_version import check_schema_compatible

_PAUSE_TO_WORK_RATIO: Final = 0.5  # pause after each statement, as a fraction of its duration


class Verification(NamedTuple):
    """A result, with the rules that were checked."""

    result: VerificationResult
    rules: Mapping[str, str]
    since: datetime | None


def verify_installation(
    ctx: OperationContext,
    *,
    since: datetime | timedelta | None,
    maximum: int | None,
    watch: ProgressBarFactory,
) -> Verification:
    """Check the data. Without ``since``, tables of over ``maximum`` rows are sampled."""
    check_schema_compatible(ctx.conn)
    start = read_database_time(ctx.conn) - since if isinstance(since, timedelta) else since
    rules = {rule.name: rule.says for rule in INVARIANT_RULES.values()}
    result = verify_database(
        ctx.conn,
        since=start,
        maximum=maximum,
        watch=lambda what, total: watch(f"Checking {what}", total),
        rest=lambda took: threading.Event().wait(_PAUSE_TO_WORK_RATIO * took),
    )
    return Verification(result, rules, start)
