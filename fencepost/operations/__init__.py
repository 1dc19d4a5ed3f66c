"""The use cases that the API, the pages, the portal and the command line share.

Each use case that writes is one function here, which opens its audited transaction.
"""

from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fencepost.operations import (
        accounts,
        audit,
        bulk,
        counted,
        dead_letters,
        deliveries,
        event_log,
        event_types,
        health,
        holds,
        incidents,
        logins,
        losses,
        mail,
        pauses,
        payloads,
        plans,
        publishing,
        reports,
        sources,
        subscriptions,
        tenants,
        tokens,
        users,
        workers,
    )

__all__ = [
    "accounts", "audit", "bulk", "counted", "dead_letters", "deliveries", "event_log",
    "event_types", "health", "holds", "incidents", "logins", "losses", "mail", "pauses",
    "payloads", "plans", "publishing", "reports", "sources", "subscriptions", "tenants", "tokens",
    "users", "workers",
]  # fmt: skip


def import_all() -> None:
    """Import what is otherwise left until first use. An upgrade may replace a server's files."""
    for name in __all__:
        import_module(f"{__name__}.{name}")
    for name in ("cryptography.x509", "idna", "urllib3.util"):
        import_module(name)


if not TYPE_CHECKING:  # or a type checker would accept any name

    def __getattr__(name: str) -> ModuleType:
        """Import a module on first use, since a command needs only one or two of them."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return import_module(f"{__name__}.{name}")
