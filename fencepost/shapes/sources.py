"""The shapes of sources and their refused rows."""

from typing import (
    Annotated,
    Literal,
    TypedDict,
)

from msgspec import Meta

from fencepost.shapes.common import Id, Moment
from fencepost.shapes.queries import Window

RefusalCode = Annotated[
    Literal[
        "invalid", "too_large", "invalid_json", "schema_mismatch", "key_reused", "not_encrypted",
        "key_missing", "undecryptable", "tenant_removed",
    ],
    Meta(description="why a row was refused"),
]  # fmt: skip


class Source(TypedDict):
    """A database whose outbox table is relayed."""

    name: str
    state: Annotated[
        Literal["relaying", "behind", "failing", "unread", "paused"],
        Meta(description="`unread` if no worker has its lease, or has read it in the last 10 s"),
    ]
    address: Annotated[str, Meta(description="its host, port and database")]
    schema: Annotated[str, Meta(description="the schema of its outbox table")]
    keep_seconds: Annotated[int, Meta(description="how long relayed rows stay in it")]
    backlog: Annotated[
        int | None, Meta(description="the rows that waited at the last read; null before the first")
    ]
    lag_seconds: Annotated[float, Meta(description="the longest that a row may have waited")]
    refused: Annotated[int, Meta(description="the rows that wait for a retry or a discard")]
    problem: Annotated[str | None, Meta(description="why it cannot be relayed")]
    worker_id: Annotated[str | None, Meta(description="the worker that has its lease")]
    warnings: Annotated[
        list[str], Meta(description="what is wrong with its table, but does not stop the relay")
    ]


class Sources(TypedDict):
    """All sources, by name."""

    data: list[Source]


class RefusedRow(TypedDict):
    """A source's row that could not become an event. It has the id that the event would have."""

    id: Id
    event_type: Annotated[str | None, Meta(description="its type; null if that is invalid")]
    tenant: Annotated[str | None, Meta(description="its tenant; null if it has no valid one")]
    code: RefusalCode
    reason: Annotated[str, Meta(description="the same in words")]
    is_retrying: Annotated[bool, Meta(description="whether a retry has been asked for")]
    published_at: Moment
    refused_at: Annotated[Moment, Meta(description="when it was last refused")]


class RefusedRowQuery(Window, total=False):
    """Parameters for listing refused rows."""

    code: RefusalCode


class RowChoice(TypedDict, total=False):
    """Which refused rows. Give exactly one of these."""

    ids: Annotated[list[Id], Meta(description="the rows' ids")]
    code: RefusalCode
    all: Annotated[bool, Meta(description="true for all of the source's refused rows")]


class ChosenRows(TypedDict):
    """How many refused rows were retried or discarded."""

    count: int
