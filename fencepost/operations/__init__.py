"""The use cases that the API, the pages, the portal and the command line share.

A use case has a function here if it takes several steps or spans the nodes of a fleet. A single
write needs none: the interface calls the store inside ``OperationContext.audited_transaction``.
"""

from fencepost.operations import (
    accounts,
    audit,
    batches,
    bulk,
    dead_letters,
    deliveries,
    event_log,
    health,
    holds,
    incidents,
    mail,
    nodes,
    pauses,
    payloads,
    publishing,
    sources,
    statistics,
    subscriptions,
    tenants,
    workers,
)

__all__ = [
    "accounts", "audit", "batches", "bulk", "dead_letters", "deliveries", "event_log", "health",
    "holds", "incidents", "mail", "nodes", "pauses", "payloads", "publishing", "sources",
    "statistics", "subscriptions", "tenants", "workers",
]  # fmt: skip
