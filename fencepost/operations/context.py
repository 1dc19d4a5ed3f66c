"""The caller's identity and database access, which the CLI or dashboard gives to each operation."""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.errors import ObjectInUse

from fencepost.access.identities import USER_ROLES
from fencepost.encryption.keyring import Keyring
from fencepost.errors import ConflictError, ForbiddenError, RateLimitedError
from fencepost.events import TENANT_WILDCARD, check_tenant_id
from fencepost.producer import Producer
from fencepost.settings import Settings
from fencepost.store.history.audit import read_replay_rate_limit_wait, write_audit_entry
from fencepost.subscriptions.states import ChangeCause

WRONG_TENANT_MESSAGE: Final = "Your access is limited to one tenant, and does not include this."

ALERT_ADDRESS_ROLE: Final = "admin"
"""The lowest role that sees where alerts and test messages go."""


@dataclass(frozen=True, slots=True)
class Caller:
    """The user or token that runs an operation. The CLI or dashboard has already checked its role.

    Attributes:
        name: for the audit log, such as ``user dana`` or ``cli root``.
        tenant: the only tenant that the caller can see, or None for an operator.
        is_customer: the caller may do only what the portal offers.
        scopes: the parts of the API that the caller's token covers, or None for all.
        role: decides what a result may show. The command line counts as an admin.
    """

    name: str
    tenant: str | None = None
    is_customer: bool = False
    scopes: Sequence[str] | None = None
    role: str = "admin"

    @property
    def may_see_alert_addresses(self) -> bool:
        """Whether results may name the operators' e-mail addresses, as the mail page does."""
        has_role = USER_ROLES.index(self.role) >= USER_ROLES.index(ALERT_ADDRESS_ROLE)
        return has_role and self.tenant is None

    @property
    def cause(self) -> ChangeCause:
        """The cause of a change that the caller makes to a subscription's state."""
        return ChangeCause.OPERATOR if self.tenant is None else ChangeCause.CUSTOMER

    def tenant_to_act_for(self, requested_tenant: str | None) -> str | None:
        """Return the tenant to act for. A tenant-bound caller may only ask for its own tenant."""
        if self.tenant is not None and requested_tenant not in (None, self.tenant):
            if requested_tenant != TENANT_WILDCARD:
                check_tenant_id(requested_tenant)
            raise ForbiddenError(WRONG_TENANT_MESSAGE)
        return self.tenant or requested_tenant


class OperationContext(ABC):
    """A caller's access to the database."""

    @property
    @abstractmethod
    def caller(self) -> Caller:
        """The user or token that runs the operation."""

    @property
    @abstractmethod
    def settings(self) -> Settings:
        """The program's settings."""

    @property
    @abstractmethod
    def keyring(self) -> Keyring:
        """The keys that decrypt payloads and references."""

    @property
    @abstractmethod
    def endpoint_keyring(self) -> Keyring:
        """The keys for endpoint URLs, headers and signing secrets."""

    @abstractmethod
    def producer(self) -> Producer:
        """Return a producer with the program's settings."""

    @property
    @abstractmethod
    def conn(self) -> Connection[Any]:
        """The connection. A bound caller sees only its tenant's rows."""

    @abstractmethod
    def transaction(self, *, timeout: str | None = None) -> AbstractContextManager[Connection[Any]]:
        """Yield ``conn``, then commit. ``timeout``, if given, overrides the statement timeout."""

    def release_connections(self) -> None:  # noqa: B027 - only pooled connections need releasing
        """Return connections to the pool before slow work. They are reacquired when needed."""

    def claim_idempotency_key(self, conn: Connection[Any]) -> None:  # noqa: B027 - optional, for HTTP
        """Claim the request's idempotency key in this transaction. Raise if it was used before."""

    @contextmanager
    def audited_transaction(
        self,
        action: str,
        target: UUID | str | None = None,
        *,
        request_params: Mapping[str, object] | None = None,
        timeout: str | None = None,
        is_limited: bool = True,
    ) -> Iterator[tuple[Connection[Any], str]]:
        """Open the transaction of an audited action. Yield its connection and the caller's name.

        The store logs successful actions itself. A ``ConflictError`` is logged here, in a separate
        transaction, and re-raised. The request's parameters are logged too, so pass no secrets.
        """
        try:
            with self.transaction(timeout=timeout) as conn:
                self.claim_idempotency_key(conn)
                try:
                    yield conn, self.caller.name
                except ObjectInUse as in_use:  # a conflict with rows that a bound caller cannot see
                    raise ConflictError(str(in_use.diag.message_primary)) from in_use
                if is_limited and action in {"delivery.replay", "replay.start"}:
                    self.check_replay_limit(conn)
        except ConflictError as error:
            self.audit_refused_action(action, target, str(error), request_params)
            raise

    def check_replay_limit(self, conn: Connection[Any], *, planned: int = 0) -> None:
        """Raise if a tenant's logged replays, with the planned ones, exceed its hourly limit."""
        maximum = self.settings.tenant_replays_per_hour
        if self.caller.tenant is None:
            return
        if not maximum:
            raise ForbiddenError("Replays are turned off.")
        wait = read_replay_rate_limit_wait(conn, self.caller.tenant, max(0, maximum - planned))
        if wait is not None:
            seconds = max(1, math.ceil(wait.total_seconds()))
            raise RateLimitedError(
                f"You have reached the limit on replays ({maximum:,} per hour)."
                f" Try again in {math.ceil(seconds / 60)} min.",
                retry_after=seconds,
            )

    def audit_refused_action(
        self,
        action: str,
        target: UUID | str | None,
        why: str,
        request_params: Mapping[str, object] | None = None,
    ) -> None:
        """Record in the audit log that an action was refused."""
        logged_params = {
            name: value for name, value in (request_params or {}).items() if value is not None
        }
        with self.transaction() as conn:
            write_audit_entry(
                conn,
                actor=self.caller.name,
                action=action,
                target="-" if target is None else str(target),
                params={**logged_params, "refused": why},
                affected=0,
                outcome="refused",
            )
