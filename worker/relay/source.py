"""The relay's one connection to its source."""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final

import psycopg

from fencepost.encryption.keyring import Keyring
from fencepost.store.connections import connect_to_source
from fencepost.store.relay.inspection import list_relayed_schemas
from fencepost.store.relay.outbox import (
    STATEMENT_TIMEOUT_SECONDS,
    SourceError,
    SourceOutboxTable,
    to_source_error,
)
from fencepost.store.relay.sources import SourceLease, decrypt_url
from fencepost.worker.relay.claim import ClaimPendingError, TableClaim
from fencepost.worker.relay.intake import SharedRelayResources
from fencepost.worker.relay.link import AbortableConnection

_MAX_STATEMENT_TIMEOUT_SECONDS: Final = 160.0
# How much longer than the statement timeout to wait, so that PostgreSQL can report that timeout.
_CLIENT_TIMEOUT_MARGIN_SECONDS: Final = 2.0
# libpq gives no SQLSTATE for a failed connection. These are PostgreSQL's and PgBouncer's words.
_REFUSED_LOGIN_PATTERN: Final = re.compile(
    r"authentication failed|no password supplied|pg_hba\.conf|not permitted to log in"
    r'|role ".*" does not exist|permission denied for database|no such user|login rejected'
)


class LoginRefusedError(SourceError):
    """A source refuses the login. Trying again soon would fill its log, or lock the account."""


class SourceConnection:
    """Connects on demand. A statement that times out doubles the time limit, for a slow source.

    Attributes:
        claim: no statement gets the table until this is granted.
        link: the open connection, if any.
        warnings: what the last inspection found that does not stop the relay.
    """

    def __init__(
        self,
        context: SharedRelayResources,
        lease: SourceLease,
        endpoint_keyring: Keyring,
        *,
        on_connect: Callable[[], None],
    ) -> None:
        self.claim = TableClaim(context, lease)
        self.link: AbortableConnection | None = None
        self.warnings: Sequence[str] | None = None
        self._read_url = partial(decrypt_url, endpoint_keyring, lease.source_id, lease.url_sealed)
        self._schema = lease.schema
        self._source_id = lease.source_id
        self._db = context.db
        self._on_connect = on_connect
        self._clock = context.clock
        self._outbox: SourceOutboxTable | None = None
        self._timeout = STATEMENT_TIMEOUT_SECONDS

    @contextmanager
    def borrow_outbox(self) -> Iterator[SourceOutboxTable]:
        """Yield the outbox table for one statement. On error, disconnect and raise SourceError."""
        try:
            if self.link is None:
                self.link = AbortableConnection(
                    connect_to_source(self._read_url()), clock=self._clock
                )
            with self.link.use_with_deadline(
                self._timeout + _CLIENT_TIMEOUT_MARGIN_SECONDS
            ) as conn:
                if self._outbox is None:
                    self._outbox = SourceOutboxTable(conn, self._schema, clock=self._clock)
                    self._outbox.check_usable()
                    self.claim.start_on(self._outbox)
                    self._on_connect()
                self._outbox.timeout = self._timeout
                if not self.claim.is_granted:
                    self.claim.renew(self._outbox)
                yield self._outbox
        except ClaimPendingError:
            raise
        except SourceError:
            self.close()
            raise
        except psycopg.Error as error:
            raise self._disconnect_and_convert_error(error) from error

    def check(self) -> None:
        """Inspect the table and its readers again, since either can hide rows without any error."""
        with self.borrow_outbox() as outbox:
            self.warnings = [*outbox.check_usable(self._list_relayed_schemas), *self.claim.warnings]
        with self.borrow_outbox() as outbox:
            self.claim.renew(outbox)

    def reset_statement_timeout(self) -> None:
        """Restore the default statement timeout, which earlier timeouts may have doubled."""
        self._timeout = STATEMENT_TIMEOUT_SECONDS

    def close(self) -> None:
        """Disconnect. The next use connects again."""
        if self.link is not None:
            self.link.close()
        self.link = None
        self._outbox = None

    def _list_relayed_schemas(self) -> list[str]:
        with self._db.borrow() as conn:
            return list_relayed_schemas(conn, self._source_id)

    def _disconnect_and_convert_error(self, error: psycopg.Error) -> SourceError:
        if self.link is None and _REFUSED_LOGIN_PATTERN.search(str(error)):
            return LoginRefusedError(str(to_source_error(error)))
        was_cut = self.link is not None and self.link.was_cut
        self.close()
        timeout = self._timeout
        if was_cut or isinstance(error, psycopg.errors.QueryCanceled):
            self._timeout = min(2 * timeout, _MAX_STATEMENT_TIMEOUT_SECONDS)
        if was_cut:
            return SourceError(f"it has not answered for {timeout:g} s")
        return to_source_error(error)
