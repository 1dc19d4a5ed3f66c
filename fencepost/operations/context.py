"""The caller's identity and database access, which the CLI or dashboard gives to each operation."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.errors import ObjectInUse

from fencepost.access.identities import USER_ROLES
from fencepost.encryption.keyring import Keyring
from fencepost.errors import (
    ConflictError,
    ForbiddenError,
    NodeUnreachableError,
    NotFoundError,
    RateLimitedError,
    WrongNodeError,
)
from fencepost.events import TENANT_WILDCARD, check_tenant_id
from fencepost.producer import Producer
from fencepost.settings import Settings
from fencepost.store.fleet import (
    Fleet,
    Node,
    edits,
)
from fencepost.store.history.audit import read_replay_rate_limit_wait, write_audit_entry
from fencepost.subscriptions.states import ChangeCause

WRONG_TENANT_MESSAGE: Final = "Your access is limited to one tenant, and does not include this."

ALERT_ADDRESS_ROLE: Final = "admin"
"""The lowest role that sees where alerts and test messages go."""

_EDIT_ACTION_PREFIXES: Final = (
    "subscription.", "tenant.", "event_type.", "user.", "token.", "configuration.",
)  # fmt: skip
_NON_EDIT_ACTIONS: Final = frozenset(
    {"subscription.test", "subscription.try", "subscription.reveal_secret"}
)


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
    """A caller's access to one database, or to the nodes of a fleet.

    One node is the current one, which ``conn`` and ``transaction`` use. A single database has no
    nodes, and every method just uses its connection.
    """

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

    # The current node

    @property
    @abstractmethod
    def conn(self) -> Connection[Any]:
        """The connection to the current node. A bound caller sees only its tenant's rows."""

    @abstractmethod
    def transaction(self, *, timeout: str | None = None) -> AbstractContextManager[Connection[Any]]:
        """Yield ``conn``, then commit. ``timeout``, if given, overrides the statement timeout."""

    def release_connections(self) -> None:  # noqa: B027 - only pooled connections need releasing
        """Return connections to the pool before slow work. They are reacquired when needed."""

    def claim_idempotency_key(self, conn: Connection[Any]) -> None:  # noqa: B027 - optional, for HTTP
        """Claim the request's idempotency key in this transaction. Raise if it was used before."""

    # The fleet

    @property
    @abstractmethod
    def fleet(self) -> Fleet:
        """All nodes. On a single database the fleet is empty, and so falsy."""

    @abstractmethod
    def refresh_fleet(self) -> Fleet:
        """Reload the list of nodes, in case a node has just joined."""

    @property
    @abstractmethod
    def current_node(self) -> Node | None:
        """The current node."""

    @property
    @abstractmethod
    def unreachable_node_names(self) -> set[str]:
        """The names of the unreachable nodes, whose data is missing from results."""

    @property
    def may_see_node_names(self) -> bool:
        """Whether the caller may be told the names of nodes."""
        return self.caller.tenant is None

    @abstractmethod
    def nodes_to_query(self, tenant: str | None = None) -> Sequence[Node]:
        """Return the nodes that may have the caller's or ``tenant``'s rows, home node first."""

    @abstractmethod
    def run_on_each_node[T](
        self, work: Callable[[Connection[Any]], T], among: Sequence[Node] | None = None
    ) -> list[T]:
        """Run ``work`` on each reachable node of ``among``, or of all; return the results in order.

        The calls may run concurrently, and need a ``transaction`` to write. Raises
        NodeUnreachableError if no node is reachable.
        """

    @abstractmethod
    def using_node(self, node: Node | None) -> AbstractContextManager[None]:
        """Switch to a node for the length of a ``with`` block. Raises NodeUnreachableError."""

    @abstractmethod
    def switch_to_node(self, node: Node | None) -> None:
        """Make a node the current one from now on. Raises NodeUnreachableError."""

    @abstractmethod
    def make_node_connector(self) -> edits.NodeConnector:
        """Return a thread-safe function that provides a node's connection, bound to no tenant."""

    @abstractmethod
    def node_unreachable_error(self, *names: str) -> NodeUnreachableError:
        """Return the error that says that these nodes are needed but unreachable."""

    @abstractmethod
    def warn_of_lagging_nodes(self, outcome: edits.EditPropagationResult) -> None:
        """Tell the caller which nodes have not yet received its configuration change."""

    def switch_to_owner_node(self) -> None:
        """In a fleet, make the owner the current node. Raises NodeUnreachableError."""
        if self.fleet:
            self.switch_to_node(self.fleet.owner)

    def using_owner_node(self) -> AbstractContextManager[None]:
        """Like ``switch_to_owner_node``, for the length of a ``with`` block."""
        return self.using_node(self.fleet.owner if self.fleet else None)

    def transact_on_each_node[T](
        self,
        work: Callable[[Connection[Any]], T],
        among: Sequence[Node] | None = None,
        *,
        timeout: str | None = None,
    ) -> list[T]:
        """Like ``run_on_each_node``, with each call in a ``transaction``."""

        def transact(_: Connection[Any]) -> T:
            with self.transaction(timeout=timeout) as conn:
                return work(conn)

        return self.run_on_each_node(transact, among)

    def run_configuration_query[T](self, work: Callable[[Connection[Any]], T]) -> T:
        """Run a query of the configuration, which any node can answer from its copy."""
        return work(self.conn)

    def cache_tenant_nodes(self, homes: Mapping[str | None, Node | None]) -> None:  # noqa: B027 - optional
        """Cache which node accepted each tenant's events. None clears a tenant's entry."""

    def find_node_where(self, lookup: Callable[[Connection[Any]], object]) -> Node | None:
        """Return the first node where the lookup finds something and raises no NotFoundError.

        Without a match, return None, or raise NodeUnreachableError if a node was unreachable.
        """

        def current_node_if_matches(conn: Connection[Any]) -> Node | None:
            with suppress(NotFoundError):
                return self.current_node if lookup(conn) else None
            return None

        if not self.nodes_to_query():
            return None
        unreachable_before = set(self.unreachable_node_names)
        node = next(filter(None, self.run_on_each_node(current_node_if_matches)), None)
        if node is not None:
            self.unreachable_node_names.intersection_update(unreachable_before)
        elif self.unreachable_node_names:
            raise self.node_unreachable_error(*sorted(self.unreachable_node_names))
        return node

    # Audited actions and configuration edits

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

        In a fleet, an edit of the configuration runs on the owner, and is then propagated to the
        other nodes.
        """
        caller = self.caller
        is_fleet_edit = is_configuration_change(action) and bool(self.fleet)
        if is_fleet_edit:
            self.switch_to_owner_node()
        try:
            with self.transaction(timeout=timeout) as conn:
                self.claim_idempotency_key(conn)
                try:
                    yield conn, caller.name
                except ObjectInUse as in_use:  # a conflict with rows that a bound caller cannot see
                    raise ConflictError(str(in_use.diag.message_primary)) from in_use
                if is_limited and action in {"delivery.replay", "replay.start"}:
                    self.check_replay_limit(conn)
                subjects = edits.list_ids_edited_in_transaction(conn) if is_fleet_edit else []
        except WrongNodeError:
            raise  # not audited as a refusal, because the request is retried on the right node
        except ConflictError as error:
            self.audit_refused_action(action, target, str(error), request_params)
            raise
        # Propagate even an edit that changed nothing: it may repeat an earlier edit that a node
        # still lacks.
        if is_fleet_edit:
            self.warn_of_lagging_nodes(self.propagate_edits(subjects or [str(target)]))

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

    def propagate_edits(self, subjects: Sequence[str] = ()) -> edits.EditPropagationResult:
        """Propagate all committed configuration edits to the other nodes. This never raises.

        The result covers the edits of the objects in ``subjects``, or all edits if that is empty.
        """
        return edits.replicate_or_embargo(self.fleet, self.make_node_connector(), subjects)


def is_configuration_change(action: str) -> bool:
    """Return whether an action changes the configuration, which the nodes of a fleet copy."""
    return action.startswith(_EDIT_ACTION_PREFIXES) and action not in _NON_EDIT_ACTIONS
