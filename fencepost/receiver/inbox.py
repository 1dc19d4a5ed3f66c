"""Deduplicates events in the receiver's own database transaction."""

import hashlib
import json
from datetime import timedelta
from typing import ClassVar, Final, LiteralString

from fencepost import connections
from fencepost.receiver.signatures import (
    Headers,
    list_delivery_ids,
    list_verified_keys,
    message_id_of,
)
from fencepost.store.queries import load_named_statements

_SQL: Final = load_named_statements("inbox.sql")
_TABLE: Final = "webhook_inbox"


class Inbox:
    """The receiver's table of processed events.

    ``once`` records an event in the same transaction as its effects, so they commit or roll back
    together. A crash before the commit leaves nothing behind, and the retry counts as new.

    The inbox ignores ``Fencepost-Token``: the id is enough, and tokens go backwards if Fencepost's
    database is restored.

    Args:
        connection: Any that ``publish`` or ``apublish`` accepts. The inbox never commits.
        endpoint: The name of the endpoint that got the request. Each endpoint processes an event
            once. Without a name, the secrets that ``verify`` has matched tell endpoints apart.
    """

    ddl: ClassVar[LiteralString] = _SQL.create_inbox_table
    """SQL that creates ``webhook_inbox`` if it is missing. Run it in one of your migrations."""

    def __init__(
        self, connection: connections.AnyConnection, *, endpoint: str | None = None
    ) -> None:
        self._connection = connection
        self._endpoint = endpoint

    def once(self, headers: Headers) -> bool:
        """Record a verified request and return whether it is the first for its event.

        If another open transaction has recorded the event, this waits for it, then returns False if
        it committed and True if it rolled back. Requests from a worker that has lost its lease need
        no special handling: the event is still processed once.

        Args:
            headers: The request headers.

        Returns:
            True if you should process the event, False if it was already processed. Either way,
                commit and respond with 2xx.

        Raises:
            MissingHeaderError: ``webhook-id`` is missing.
            MalformedHeaderError: ``webhook-id`` is invalid.
            NotInTransactionError: No transaction is open.
            TypeError: The connection is unsupported or asynchronous.
        """
        parameters = self._record_request_params(headers)
        run = connections.join_transaction(self._connection, writes_to=_TABLE)
        ((is_first,),) = run(_SQL.record_request, parameters)
        return bool(is_first)

    async def aonce(self, headers: Headers) -> bool:
        """Like ``once``, for an asynchronous connection."""
        parameters = self._record_request_params(headers)
        run = await connections.join_transaction_async(self._connection, writes_to=_TABLE)
        ((is_first,),) = await run(_SQL.record_request, parameters)
        return bool(is_first)

    def purge(self, older_than: timedelta, *, limit: int = 10_000) -> int:
        """Delete events whose last request is older than ``older_than``, for all endpoints.

        A purged event counts as new if it arrives again. That can happen for as long as the sender
        keeps the delivery, because operators can replay dead and successful deliveries.

        Returns:
            The number deleted, at most ``limit`` to keep the transaction short. Commit and call
                again until it returns 0.
        """
        run = connections.join_transaction(self._connection, writes_to=_TABLE)
        ((count,),) = run(_SQL.purge, {"older_than": older_than, "limit": limit})
        return int(count)

    async def apurge(self, older_than: timedelta, *, limit: int = 10_000) -> int:
        """Like ``purge``, for an asynchronous connection."""
        run = await connections.join_transaction_async(self._connection, writes_to=_TABLE)
        ((count,),) = await run(_SQL.purge, {"older_than": older_than, "limit": limit})
        return int(count)

    def _record_request_params(self, headers: Headers) -> dict[str, object]:
        event = message_id_of(headers)
        if self._endpoint is None:
            names = _list_names_of_endpoint(headers)
        else:
            names = {str(self._endpoint)}
        return {
            "names": json.dumps(sorted(names), ensure_ascii=False).encode(),
            "webhook_id": event,
        }


def _list_names_of_endpoint(headers: Headers) -> set[str]:
    """Return the names under which to record a request. It is new only if all of them are.

    The keys tell endpoints apart, but change in a rotation. The delivery's id outlasts that, but is
    not signed, so it can only make a request a duplicate. Where either is missing, the request
    gets the empty name, which counts for all endpoints.
    """
    if not (keys := list_verified_keys(headers)):
        return {""}
    deliveries = list_delivery_ids(headers)
    names = {_name_by_hash("delivery", each.encode(errors="replace")) for each in deliveries}
    return (names or {""}) | {_name_by_hash("secret", key) for key in keys}


def _name_by_hash(kind: str, value: bytes) -> str:
    return f"{kind}:{hashlib.blake2s(value, digest_size=8).hexdigest()}"
