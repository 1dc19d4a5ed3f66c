"""The use cases that the API, the pages, the portal and the command line share.

Each use case that writes is one function here, which opens its audited transaction.
"""

from fencepost.operations import (
    accounts,
    audit,
    bulk,
    dead_letters,
    deliveries,
    event_log,
    event_types,
    health,
    holds,
    incidents,
    logins,
    mail,
    pauses,
    payloads,
    publishing,
    sources,
    statistics,
    subscriptions,
    tenants,
    tokens,
    users,
    workers,
)

__all__ = [
    "accounts", "audit", "bulk", "dead_letters", "deliveries", "event_log",
    "event_types", "health", "holds", "incidents", "logins", "mail", "pauses", "payloads",
    "publishing", "sources", "statistics", "subscriptions", "tenants", "tokens", "users", "workers",
]  # fmt: skip
