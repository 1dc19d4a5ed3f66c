"""Act on an event once, however often its request comes: a record beside the effect."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, ClassVar, Final, LiteralString

from fencepost import connections
from fencepost.receiver.signatures import Headers, message_id_of
from fencepost.store.queries import load

_SQL: Final = load("inbox.sql")


class Inbox:
    """The receiver's table of the events that it has acted on.

    ``once`` records the event in the caller's transaction, which is the effect's as well. So both
    are there after its commit, and neither is after its rollback: a crash between the effect and
    the commit leaves nothing behind, and the request that comes again finds the event unknown.

    Args:
        connection: a psycopg connection, an SQLAlchemy Session or Connection on psycopg, or a
            Django connection to PostgreSQL. Nothing here commits.
        endpoint: a name of the endpoint, where several with one database have to act on the
            same event.
    """

    ddl: ClassVar[LiteralString] = _SQL.ddl
    """Makes the table ``webhook_inbox``, unless it is there: for a migration of the receiver."""

    def __init__(
        self,
        connection: Any,  # noqa: ANN401  # it may come from a library that is not here
        *,
        endpoint: str = "",
    ) -> None:
        self._connection = connection
        self._endpoint = endpoint

    def once(self, headers: Headers) -> bool:
        """Record a request that was verified, and tell whether it is the first for its event.

        A request for an event that another transaction has recorded waits for the end of that
        transaction: it is the second after a commit, and the first after a rollback.

        A worker that has lost the delivery may be the one that asks. Nothing needs to be refused
        for that: what is recorded is done, and its answer the same for all.

        Args:
            headers: the request's, of which ``webhook-id`` is read.

        Returns:
            True: act, and commit. False: the effect is there; commit, and answer 2xx as before.

        Raises:
            MissingHeaderError: there is no ``webhook-id``.
            MalformedHeaderError: it cannot be read.
            NotInTransactionError: there is no transaction to record it in.
            TypeError: the connection is none of these, or is asynchronous.
        """
        parameters = self._read(headers)
        ((is_first,),) = connections.join(self._connection)(_SQL.record_request, parameters)
        return bool(is_first)

    async def aonce(self, headers: Headers) -> bool:
        """Do what ``once`` does, on an asynchronous connection of psycopg or SQLAlchemy."""
        parameters = self._read(headers)
        run = await connections.join_async(self._connection)
        ((is_first,),) = await run(_SQL.record_request, parameters)
        return bool(is_first)

    def purge(self, older_than: timedelta, *, limit: int = 10_000) -> int:
        """Forget events whose last request is older than that, of every endpoint.

        An event that is forgotten is new if it comes again. It can for as long as its delivery is
        kept: an operator may replay what is dead, or was delivered.

        Returns:
            How many were forgotten: at most ``limit``, so that no transaction is long. Call it
            again, after a commit, until it is 0.
        """
        run = connections.join(self._connection)
        ((count,),) = run(_SQL.purge, {"older_than": older_than, "limit": limit})
        return int(count)

    def _read(self, headers: Headers) -> dict[str, object]:
        return {"endpoint": str(self._endpoint).encode(), "webhook_id": message_id_of(headers)}
