"""What lasts and should not."""

from __future__ import annotations

from typing import Annotated, Literal, TypedDict

from msgspec import Meta

from fencepost.shapes.values import Id, Moment
from fencepost.stats.alerts import AlertKind


class Alert(TypedDict):
    """An alert, as its events carry it."""

    id: Annotated[
        Id, Meta(description="the same in the event that opens it and the one that closes it")
    ]
    kind: Annotated[str, Meta(extra_json_schema={"enum": [*AlertKind]})]
    state: Literal["open", "closed"]
    summary: Annotated[str, Meta(description="what is or was wrong, for people")]
    subscription_id: Id | None
    value: Annotated[
        float, Meta(description="what was measured last: seconds, pieces, or a share of 1")
    ]
    since: Annotated[Moment, Meta(description="when it began to be wrong")]
    opened_at: Moment
    closed_at: Moment | None


class Alerts(TypedDict):
    """Alerts: first those that are open, then the others, the latest first."""

    data: list[Alert]
