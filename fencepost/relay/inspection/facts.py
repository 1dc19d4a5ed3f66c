"""What is known about an outbox table, and how findings write its names."""

import re
from collections.abc import Mapping, Sequence
from typing import Final, Literal, NamedTuple

from fencepost.text import quote_name

MAX_NAMES: Final = 10
"""A finding lists at most this many roles or schemas."""


class Column(NamedTuple):
    """A column. ``default`` is SQL, or empty. The rights are those of the relay's login."""

    name: str
    type: str
    default: str
    is_required: bool
    is_indexed: bool
    is_unique: bool
    can_read: bool
    can_update: bool

    @property
    def has_constant_default(self) -> bool:
        """Whether every row gets the same default."""
        return bool(re.fullmatch(r"\d+|'([^']|'')*'::[\w ]+", self.default))


class Policy(NamedTuple):
    """A policy of row-level security. ``command`` is the letter of ``pg_policy.polcmd``."""

    name: str
    command: str
    is_permissive: bool
    is_for_login: bool
    using: str | None
    check: str | None


class Grant(NamedTuple):
    """A role's right, the ``grantees`` through which it has it, and the policies that apply."""

    role: str
    privilege: Literal["INSERT", "SELECT"]
    grantees: Sequence[str]
    has_row_security: bool
    policies: Sequence[str]


class Hazard(NamedTuple):
    """Something on the table or a partition that can lose rows, or prevent their removal.

    The kinds ``deletes`` and ``updates`` are publications of a table without a replica identity.
    """

    kind: Literal[
        "unlogged",
        "cache",
        "cascade",
        "reference",
        "grant",
        "trigger",
        "rule",
        "deletes",
        "updates",
    ]
    schema: str
    table: str
    name: str
    definition: str


class Table(NamedTuple):
    """An outbox table as the relay's login sees it. ``kind`` is ``pg_class.relkind``."""

    oid: int
    schema: str
    kind: str
    login: str
    is_owner: bool
    can_write: bool
    supports_delete: bool
    has_row_security: bool
    columns: Mapping[str, Column]
    policies: Sequence[Policy]
    hazards: Sequence[Hazard]
    grants: Sequence[Grant]

    @property
    def name(self) -> str:
        """The table's name in SQL."""
        return f"{quote_name(self.schema)}.fencepost_outbox"

    @property
    def holds_rows(self) -> bool:
        """Whether it is a table of this database, rather than a view or a foreign table."""
        return self.kind in {"r", "p"}


class Finding(NamedTuple):
    """What is wrong, the SQL that fixes it, and whether the relay stops until then."""

    message: str
    sql: str = ""
    stops: bool = False

    def __str__(self) -> str:
        """Return the message, followed by its SQL."""
        return f"{self.message}; run there: `{self.sql}`" if self.sql else self.message


def list_names(names: Sequence[str]) -> str:
    """Join the first names, and say if there are more."""
    return ", ".join(names[:MAX_NAMES]) + (" and more" if len(names) > MAX_NAMES else "")
