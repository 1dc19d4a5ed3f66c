"""Adapts the current Flask request to the ``OperationContext`` that the operations layer takes."""

from contextlib import AbstractContextManager
from typing import Any, Final, cast

from flask import g
from psycopg import Connection

from fencepost import operations
from fencepost.dashboard import idempotency
from fencepost.dashboard.db import database
from fencepost.dashboard.db.models import db
from fencepost.dashboard.runtime import process_services
from fencepost.encryption.keyring import Keyring
from fencepost.operations.context import Caller, OperationContext
from fencepost.producer import Producer
from fencepost.settings import Settings

operations.import_all()


class RequestContext(OperationContext):
    """A stateless context that uses the request's database session, and so its tenant binding."""

    @property
    def caller(self) -> Caller:
        return cast("Caller", g.actor.as_caller)

    @property
    def settings(self) -> Settings:
        return process_services().settings

    @property
    def keyring(self) -> Keyring:
        return process_services().keyring

    @property
    def endpoint_keyring(self) -> Keyring:
        return process_services().endpoint_keyring

    def producer(self) -> Producer:
        return process_services().producer()

    @property
    def conn(self) -> Connection[Any]:
        return database.current_request_connection()

    def transaction(self, *, timeout: str | None = None) -> AbstractContextManager[Connection[Any]]:
        return database.request_transaction(timeout=timeout)

    def release_connections(self) -> None:
        db.session.close()

    def claim_idempotency_key(self, conn: Connection[Any]) -> None:
        idempotency.claim_request_key(conn)


ctx: Final = RequestContext()
