"""Moving tenants to another node. That takes the login that migrates, so there is no context."""

import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from typing import Final, NamedTuple

import psycopg

from fencepost.errors import ConflictError, FencepostError, NotFoundError, SettingsError
from fencepost.operations.tenants import list_all_tenants
from fencepost.settings import Settings
from fencepost.store.configuration.tenants import get_tenant
from fencepost.store.connections import translate_database_errors
from fencepost.store.fleet.moves import TenantMover, list_unfinished_moves

_PROGRESS_INTERVAL_SECONDS: Final = 5


class MoveResult(NamedTuple):
    """How many events were moved, and for how long publishing was refused."""

    events: int
    refused_seconds: float | None


class MoveInterruptedError(Exception):
    """Ctrl-C stopped a move. The message says where that leaves the tenant."""


def move_tenants(
    settings: Settings,
    ids: Sequence[str],
    to: str,
    *,
    all_from: str | None,
    actor: str,
    say: Callable[[str], None],
    on_moved: Callable[[str, MoveResult | None], None],
) -> None:
    """Move these tenants, and those of the node ``all_from``, one after another.

    ``say`` gets progress and warnings. ``on_moved`` gets None for a tenant that was already
    there. A conflict skips only its tenant, and ConflictError is raised at the end.
    """
    if settings.database_url is None:
        raise SettingsError("FENCEPOST_DATABASE_URL: is not set; only a fleet has nodes")
    mover = TenantMover(settings.database_url, in_schema=settings.schema, actor=actor)
    unmoved = 0
    with closing(mover), translate_database_errors():
        mover.fleet.get_node(to)
        _require_tenants_exist(mover, ids)
        if all_from is not None:
            ids = [*ids, *_list_tenants_on_node(mover, all_from)]
        for tenant in dict.fromkeys(ids):
            try:
                on_moved(tenant, _move_tenant(mover, tenant, to, say))
            except ConflictError:
                unmoved += 1
    if not ids:
        say("There is no tenant to move.")
    if unmoved:
        raise ConflictError(f"tenants not moved: {unmoved:,}; run this again for them")


def _require_tenants_exist(mover: TenantMover, ids: Sequence[str]) -> None:
    for tenant in ids:
        try:
            get_tenant(mover.owner_connection, tenant)
        except NotFoundError as error:
            raise NotFoundError(
                f"{error} Nothing was moved. Place a new one with `tenant add --node`."
            ) from None


def _list_tenants_on_node(mover: TenantMover, node: str) -> list[str]:
    """Return the tenants that are leaving a node, then those that live on it."""
    mover.fleet.get_node(node)
    conn = mover.owner_connection
    leaving = [each.tenant for each in list_unfinished_moves(conn) if each.source == node]
    staying = [each.id for each in list_all_tenants(conn, with_removed=True) if each.node == node]
    return leaving + staying


def _move_tenant(
    mover: TenantMover, tenant: str, to: str, say: Callable[[str], None]
) -> MoveResult | None:
    transfer = None
    shown_at = time.monotonic()
    try:
        for transfer in mover.move_tenant(tenant, to):
            if time.monotonic() - shown_at > _PROGRESS_INTERVAL_SECONDS:
                shown_at = time.monotonic()
                say(f"{tenant}: {transfer.phase}; events so far: {transfer.events:,}")
    except FencepostError as error:
        if isinstance(error, ConflictError):
            say(f"{tenant}: {error}")
        _warn_if_unfinished(mover, tenant, say)
        raise
    except KeyboardInterrupt:
        if _warn_if_unfinished(mover, tenant, say):
            raise MoveInterruptedError(f"interrupted while moving {tenant}") from None
        home = get_tenant(mover.owner_connection, tenant).node or mover.fleet.owner.name
        raise MoveInterruptedError(
            f"interrupted; {tenant} lives on node {home}, and nothing is left unfinished"
        ) from None
    return MoveResult(transfer.events, transfer.refused_seconds) if transfer else None


def _warn_if_unfinished(mover: TenantMover, tenant: str, say: Callable[[str], None]) -> bool:
    """Warn and return True, unless the owner confirms that the move has ended."""
    with suppress(FencepostError, psycopg.Error):
        if not list_unfinished_moves(mover.owner_connection, tenant):
            return False
    say(
        f"{tenant}: the unfinished move can hold up its webhooks until a worker ends it,"
        " or you run this command again"
    )
    return True
