"""Whether workers may send from this database, or it may be a copy.

A restored dump gives itself away, and sends nothing under any name. A physical clone looks like a
promoted standby, which must go on sending. But it still lists the original's values of
``FENCEPOST_ENVIRONMENT``, so workers of another environment send nothing from it.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from psycopg import Connection, sql

from fencepost.models import WORKER_HEARTBEAT_TIMEOUT
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_one, fetch_value

_SQL: Final = load_named_statements("installation/environment.sql")

ENVIRONMENT_MISMATCH_ADVICE: Final = (
    "if this is the same installation, run: fencepost environment confirm;"
    " if it is a copy: fencepost environment detach"
)
_RESTORED_MESSAGE: Final = (
    "this database appears to be a restored dump or another copy, so it sends no request and no"
    " mail"
)


@dataclass(frozen=True, slots=True)
class AcceptedEnvironments:
    """The environments that a database accepts, as seen from environment ``name`` (may be empty).

    Attributes:
        is_restored: it is a copy that nobody has confirmed or detached, so no worker may send.
        is_accepted: a worker of environment ``name`` may send.
        wrong_environments: the environments of the running workers that may not send.
        is_sending: a worker that may send is running on this database, not just on its original.
    """

    name: str
    names: Sequence[str]
    is_detached: bool
    is_restored: bool
    is_accepted: bool
    wrong_environments: Sequence[str]
    is_sending: bool

    @property
    def mismatch_message(self) -> str | None:
        """Why workers are not allowed to send, or None if they are."""
        if self.is_restored:
            return _RESTORED_MESSAGE
        if self.wrong_environments:
            return explain_environment_mismatch(self.wrong_environments[0], self.names)
        if self.is_accepted or self.is_sending:
            return None
        return explain_environment_mismatch(self.name, self.names)


class NameVerdict(NamedTuple):
    """Whether a database accepts a name, restored or not, and whether it was ever detached."""

    is_accepted: bool
    is_detached: bool


class SubscriptionAndUnsentCounts(NamedTuple):
    """Counts of the subscriptions, and of the events, deliveries and mails waiting to be sent."""

    subscriptions: int
    events: int
    deliveries: int
    mails: int

    def __str__(self) -> str:
        return (
            f"Subscriptions: {self.subscriptions:,}. Waiting events: {self.events:,},"
            f" deliveries: {self.deliveries:,}, e-mails: {self.mails:,}."
        )


def format_environment_names(*names: str) -> str:
    """Format environment names for use in a sentence."""
    return " and ".join(f'"{name}"' if name else "an unnamed environment" for name in names)


def explain_environment_mismatch(name: str, names: Sequence[str] | None) -> str:
    """Return why a worker of environment ``name`` may not send, while those of ``names`` may."""
    if names is None:
        return (
            "the database has no record of its environment; unless it is being restored, run:"
            " fencepost migrate"
        )
    if not names:
        return _RESTORED_MESSAGE
    return (
        f"this database belongs to {format_environment_names(*names)} and may be a copy, so"
        f" workers of {format_environment_names(name)} (FENCEPOST_ENVIRONMENT) send no request and"
        " no mail"
    )


def record_environment_if_accepted(conn: Connection[Any], name: str) -> Sequence[str] | None:
    """Record an environment name if the database accepts it, and return the names that may send.

    A restored database has none. The result is None if a restore has not written them yet.
    """
    return fetch_value(conn, _SQL.record_environment_if_accepted, {"name": name})


def is_unconfirmed_copy(conn: Connection[Any]) -> bool:
    """Return whether the database is a copy that nobody has confirmed or detached."""
    return bool(fetch_value(conn, _SQL.is_unconfirmed_copy))


def list_stored_names(conn: Connection[Any], schema: str) -> list[str]:
    """Return an installation's names. This works before a migration, with the owner's rights."""
    query = sql.SQL(_SQL.list_stored_names).format(schema=sql.Identifier(schema))
    return [name for (name,) in conn.execute(query)]


def judge_name(conn: Connection[Any], name: str) -> NameVerdict | None:
    """Return what the database says to a name. This works before a migration, as the owner."""
    return fetch_one(conn, NameVerdict, _SQL.judge_name, {"name": name})


def read_accepted_environments(conn: Connection[Any], name: str) -> AcceptedEnvironments | None:
    """Return the accepted environments, or None if a restore has not written them yet."""
    return fetch_one(
        conn,
        AcceptedEnvironments,
        _SQL.read_accepted_environments,
        {"name": name, "silence": WORKER_HEARTBEAT_TIMEOUT},
    )


def count_subscriptions_and_unsent(conn: Connection[Any]) -> SubscriptionAndUnsentCounts:
    """Count the subscriptions and what waits to be sent."""
    return fetch_all(conn, SubscriptionAndUnsentCounts, _SQL.count_subscriptions_and_unsent)[0]


def accept_environment(conn: Connection[Any], name: str, *, is_only: bool) -> None:
    """Let workers whose ``FENCEPOST_ENVIRONMENT`` is ``name`` send from this database.

    It no longer counts as restored. With ``is_only``, no other name stays accepted. It needs the
    owner role.
    """
    conn.execute(_SQL.draw_origin_if_missing)
    conn.execute(_SQL.accept_environment, {"name": name, "is_only": is_only})


def isolate_cloned_database(conn: Connection[Any], name: str) -> None:
    """Stop a copied database from contacting customers, and assign it to environment ``name``."""
    conn.execute(_SQL.isolate_cloned_database)
    accept_environment(conn, name, is_only=True)
