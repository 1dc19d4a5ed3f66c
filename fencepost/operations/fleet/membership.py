"""Joining and leaving a fleet. The settings must name the owner, with an administrator's login."""

from collections.abc import Callable

from fencepost.errors import SettingsError
from fencepost.settings import Settings
from fencepost.store.fleet import membership, replace_database_address


def add_node(
    settings: Settings, name: str, url: str, *, actor: str, **options: str | None
) -> list[str]:
    """Add or repair a node, and return warnings. ``options`` are fields of ``JoiningNode``."""
    owner_url = _require_owner_url(settings)
    node_url = replace_database_address(owner_url, url)
    node = membership.JoiningNode(name, node_url, owner_url, **options)
    keeps_all_wal = membership.join_fleet(node, in_schema=settings.schema, actor=actor)
    advice = "Set max_slot_wal_keep_size on the owner, or a node that is away can fill its disk."
    return [advice] if keeps_all_wal else []


def remove_node(
    settings: Settings,
    name: str,
    url: str | None,
    *,
    actor: str,
    is_lost: bool,
    confirm: Callable[[], object],
) -> list[str]:
    """Remove a node. For a lost one, call ``confirm`` first, and return its tenants."""
    owner_url = _require_owner_url(settings)
    if is_lost:
        confirm()
    url = url and replace_database_address(owner_url, url)
    return membership.leave_fleet(
        name, owner_url=owner_url, url=url, in_schema=settings.schema, actor=actor, is_lost=is_lost
    )


def _require_owner_url(settings: Settings) -> str:
    if settings.database_url is None:
        raise SettingsError("FENCEPOST_DATABASE_URL: is not set; a fleet needs your own servers")
    return settings.database_url
