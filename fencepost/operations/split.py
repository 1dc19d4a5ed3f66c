"""Making a node of a fleet, which 0.8.0 could run, an installation of its own.

A run changes only its own node, and in one transaction. It reads all the others first, because once
one node has left, 0.8.0 can no longer finish a move or repair a copy.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, Final

from psycopg import Connection
from psycopg.errors import InsufficientPrivilege

from fencepost.errors import ConflictError, DatabaseUnavailableError, SettingsError
from fencepost.relay.sources import SourceSettings
from fencepost.settings import Settings
from fencepost.store.configuration.keys import DatabaseKeyStore
from fencepost.store.connections import schema_of
from fencepost.store.installation import ddl
from fencepost.store.installation import split as store
from fencepost.store.installation.migration import is_fleet
from fencepost.store.installation.migration_lock import connect_with_migration_lock
from fencepost.store.installation.split import Node, StoredSource
from fencepost.store.relay.outbox import SourceError
from fencepost.store.relay.sources import decrypt_url
from fencepost.store.relay.visits import visit_sources
from fencepost.store.schema_version import current_revision

_REVISION_OF_0_8: Final = "0134"
_SOURCE_TIMEOUT_SECONDS: Final = 120


class SplitRefusedError(ConflictError):
    """The fleet is not ready to be split."""

    def __init__(self, why: str) -> None:
        super().__init__(f"Nothing was changed: {why}")


@dataclass(frozen=True, slots=True)
class _Fleet:
    """A connection to every node, the owner first, and to those that have not left yet."""

    conns: Mapping[Node, Connection[Any]]
    members: Mapping[Node, Connection[Any]]

    @property
    def owner(self) -> Node:
        return next(iter(self.conns))

    @property
    def here(self) -> Node:
        return next(node for node in self.conns if node.is_here)


def split_fleet(settings: Settings, *, actor: str, echo: Callable[[str], object]) -> None:
    """Take the configured database out of its fleet, and say where each tenant lives."""
    if (url := settings.database_url) is None:
        raise SettingsError("FENCEPOST_DATABASE_URL: set it to the node that you want to split")
    patience = ddl.TOTAL_LOCK_RETRY_TIME
    with (
        connect_with_migration_lock(url, settings.schema, patience) as conn,
        ExitStack() as stack,
    ):
        try:
            if is_fleet(conn):
                _split(_connect_to_nodes(conn, url, schema_of(conn), stack), settings, actor, echo)
            else:
                echo("This database is in no fleet, so there is nothing to split.")
        except InsufficientPrivilege as error:
            raise SettingsError(
                f"The login {conn.info.user!r} lacks a right ({error.diag.message_primary})."
                " Split the fleet with the login that added its nodes, or as a superuser."
            ) from error


def _connect_to_nodes(conn: Connection[Any], url: str, in_schema: str, stack: ExitStack) -> _Fleet:
    conns = {}
    for node in store.list_nodes(conn):
        try:
            conns[node] = (
                conn if node.is_here else stack.enter_context(store.read_node(node, url, in_schema))
            )
        except DatabaseUnavailableError as error:
            raise SplitRefusedError(
                f"node {node.name} does not answer at {node.address}. Start it. If it is gone for"
                f" good, run with 0.8.0: fencepost node remove {node.name} --lost\n{error}"
            ) from error
        if not store.try_migration_lock(conns[node]):
            raise SplitRefusedError(
                f"node {node.name} is being split or migrated. Take one node at a time."
            )
    return _Fleet(conns, {node: each for node, each in conns.items() if is_fleet(each)})


def _split(fleet: _Fleet, settings: Settings, actor: str, echo: Callable[[str], object]) -> None:
    _check_nodes(fleet)
    here = fleet.here
    conn = fleet.conns[here]
    owner = fleet.conns[fleet.owner]
    homes = dict.fromkeys(store.list_tenants_with_events(owner), fleet.owner.name)
    listed = store.read_homes(conn)
    homes = {tenant: home for tenant, home in (homes | listed).items() if home}
    relayers = dict(_choose_relayers(fleet, listed, settings))
    # Say it now, because a run that is repeated after the commit no longer knows.
    for line in _describe_split(fleet, homes, relayers):
        echo(line)

    def leave() -> None:
        for source, node in relayers.items():
            if here.is_owner and node != here:
                store.delete_source(conn, source)
            elif node == here and not here.is_owner:
                store.copy_source(conn, owner, source)
        foreign_homes = {tenant: home for tenant, home in homes.items() if home != here.name}
        store.leave_fleet(conn, fleet.owner, foreign_homes, actor=actor)
        store.drop_slots(conn, list(fleet.conns))

    ddl.run_transaction_with_retries(conn, leave)
    echo(f"Node {here.name} is now an installation of its own.")


def _check_nodes(fleet: _Fleet) -> None:
    for node, conn in fleet.conns.items():
        if (current_revision(conn) or "") < _REVISION_OF_0_8:
            raise SplitRefusedError(
                f"node {node.name} lacks the schema of 0.8.0."
                " With 0.8.0, run: fencepost migrate --all-nodes"
            )
    for node, conn in fleet.members.items():
        _check_is_at_rest(node, conn)
    if (owner := fleet.members.get(fleet.owner)) is None:
        return
    copies = {node: conn for node, conn in fleet.members.items() if not node.is_owner}
    for node, conn in copies.items():
        if store.is_lagging(conn, owner):
            raise SplitRefusedError(
                f"node {node.name}'s copy of the configuration lags. With 0.8.0, run the workers"
                f" for a minute. If that does not help, run: fencepost node add {node.name} URL"
            )
    if fleet.here.is_owner and copies:
        names = ", ".join(node.name for node in copies)
        raise SplitRefusedError(f"the owner is split last. First run this on: {names}")


def _check_is_at_rest(node: Node, conn: Connection[Any]) -> None:
    if store.has_running_programs(conn):
        raise SplitRefusedError(
            f"a worker or a dashboard is connected to node {node.name}. Stop them on all nodes."
            " Behind a pooler, close its idle connections too."
        )
    if tenant := store.find_moving_tenant(conn):
        raise SplitRefusedError(
            f"the tenant {tenant!r} is being moved. With 0.8.0, finish that by the command"
            " `fencepost tenant move` that `fencepost doctor` prints."
        )
    if name := store.find_subscription_with_stray_deliveries(conn):
        raise SplitRefusedError(
            f"the subscription {name!r} has waiting deliveries or dead letters on node"
            f" {node.name}, where its tenant does not live. With 0.8.0, send or discard them."
        )


def _choose_relayers(
    fleet: _Fleet, homes: Mapping[str, str | None], settings: Settings
) -> Iterator[tuple[StoredSource, Node]]:
    """Yield each of the owner's sources with the node that relays it after the split."""
    if (owner := fleet.members.get(fleet.owner)) is None:
        return
    # The owner is listed first, so a node that has taken a source replaces it here.
    holders = {
        source.id: node for node, conn in fleet.conns.items() for source in store.list_sources(conn)
    }
    candidates = {node.name: node for node in fleet.members}
    for source in store.list_sources(owner):
        relayer = holders[source.id]
        if relayer.is_owner and not fleet.here.is_owner:
            relayer = candidates.get(_find_home(source, fleet, homes, settings), relayer)
        yield source, relayer


def _find_home(
    source: StoredSource, fleet: _Fleet, homes: Mapping[str, str | None], settings: Settings
) -> str:
    """Return the name of the node where a source's tenants live, or refuse if there are several.

    The application may add rows between two runs, when it is too late to refuse. So the source's
    oldest trace decides. A row without a listed tenant counts for the owner.
    """
    tenants = [
        *store.list_tenants_of_refused_rows(fleet.conns[fleet.owner], source),
        *_read_waiting_tenants(source, settings),
    ]
    names = [
        *(
            node.name
            for node, conn in fleet.conns.items()
            if store.has_relayed_events(conn, source)
        ),
        *filter(None, (homes.get(tenant or "", fleet.owner.name) for tenant in tenants)),
    ]
    if len(set(names)) > 1 and fleet.members == fleet.conns:
        raise SplitRefusedError(
            f"the source {source.name} has tenants of the nodes {' and '.join(sorted(set(names)))}."
            " With 0.8.0, bring them to one node by `fencepost tenant move`. If it has rows without"
            " a tenant, that must be the owner."
        )
    return next(iter(names), fleet.owner.name)


def _read_waiting_tenants(source: StoredSource, settings: Settings) -> list[str | None]:
    keyring = settings.endpoint_keyring(DatabaseKeyStore(settings, "owner", is_read_only=True))
    spec = SourceSettings(
        name=source.name,
        url=decrypt_url(keyring, source.id, source.url_sealed),
        schema=source.schema,
        keep_seconds=source.keep_seconds,
    )
    (tenants,) = visit_sources(
        [spec],
        lambda _, outbox: store.list_tenants_of_waiting_rows(outbox),
        seconds=_SOURCE_TIMEOUT_SECONDS,
    ).values()
    if isinstance(tenants, SourceError):
        raise SplitRefusedError(
            f"the source {source.name} cannot be read, so its tenants are unknown: {tenants}."
            f" If it is gone for good, run with 0.8.0: fencepost source remove {source.name}"
        )
    return tenants


def _describe_split(
    fleet: _Fleet, homes: Mapping[str, str], relayers: Mapping[StoredSource, Node]
) -> Iterator[str]:
    for node in fleet.conns:
        yield f"These tenants live on node {node.name}, at {node.address}:"
        yield from sorted(f"  {tenant}" for tenant, home in homes.items() if home == node.name)
    if others := [node.name for node in fleet.conns if not node.is_owner]:
        yield (
            f"For the tenants of {' and '.join(others)}, these need the address of that node's own"
            " dashboard or database: producers that use HTTP or `fencepost publish`, other calls of"
            " the API, and portal links. Producers in SQL or Python keep their address."
        )
    for source, node in relayers.items():
        yield (
            f"Node {node.name} relays the source {source.name}, so its new tenants belong there."
        )
