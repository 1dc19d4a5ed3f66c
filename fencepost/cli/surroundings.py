"""What ``fencepost doctor`` finds around Fencepost: PostgreSQL, the way to it, and the way out."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from psycopg import Connection

from fencepost.cli.checks import Finding, is_loopback
from fencepost.cli.session import open_connection
from fencepost.errors import FencepostError
from fencepost.model import ErrorClass
from fencepost.settings import Settings
from fencepost.store import surroundings

_MEGABYTE: Final = 1024**2


def check_encryption(conn: Connection[Any]) -> Iterator[Finding]:
    """See who could read or pretend to be a database that is on another machine."""
    host = conn.info.host
    if host.startswith("/") or is_loopback(host):
        return
    mend = "add sslmode=verify-full&sslrootcert=… to FENCEPOST_DATABASE_URL"
    if not conn.pgconn.ssl_in_use:
        yield Finding("warning", "database", f"nothing on the way to {host} is encrypted", mend)
    elif conn.info.get_parameters().get("sslmode") != "verify-full":
        message = (
            f"the way to {host} is encrypted, but nobody asks whether it is {host} that answers"
        )
        yield Finding("warning", "database", message, mend)
    else:
        yield Finding("ok", "database", f"the way to {host} is encrypted, and its certificate good")


def check_room(conn: Connection[Any]) -> Iterator[Finding]:
    """Check how the tables are stored: their schema, their encoding and their bloat."""
    if others := surroundings.other_tables(conn):
        yield Finding(
            "warning",
            "schema",
            f"it is shared with other tables ({', '.join(others)}): the application's generated"
            " migrations may drop Fencepost's",
            "give a new installation a schema of its own with FENCEPOST_SCHEMA=webhooks; for one in"
            ' use, exclude its tables (docs/operating.md, "Your application\'s migrations")',
        )
    encoding = conn.info.parameter_status("server_encoding")
    if encoding not in {"UTF8", "SQL_ASCII"}:
        yield Finding(
            "warning",
            "database",
            f"its encoding is {encoding}: names and messages with other characters are refused",
            "restore a dump into a database with ENCODING 'UTF8'",
        )
    yield from _check_bloat(conn)


def _check_bloat(conn: Connection[Any]) -> Iterator[Finding]:
    """See whether dead rows are cleared away, and what they have left behind."""
    crowded = surroundings.crowded_tables(conn)
    for table in crowded:
        yield Finding(
            "warning",
            "bloat",
            f"{table.name} has {table.dead:,} dead rows and {table.live:,} live ones: everything"
            " becomes slower",
            "end what holds them (transactions in pg_stat_activity, pg_prepared_xacts,"
            f" pg_replication_slots), then: VACUUM {table.name}",
        )
    # Dead rows still have their entries.
    swollen = [] if crowded else surroundings.swollen_indexes(conn)
    for index in swollen:
        yield Finding(
            "warning",
            "bloat",
            f"the index {index.name} takes {index.bytes // _MEGABYTE:,} MB, and needs a fifth of it"
            " or less",
            f"REINDEX INDEX CONCURRENTLY {index.name}",
        )
    if not crowded and not swollen:
        yield Finding("ok", "bloat", "tables and indexes have the size that they need")


def check_replication(conn: Connection[Any]) -> Iterator[Finding]:
    """See whether this is the primary, and whether a standby that is away holds it up."""
    found = surroundings.read_replication(conn)
    if found.is_standby:
        yield Finding(
            "problem",
            "replication",
            "this is a standby, which nothing can be written to",
            "name every server in FENCEPOST_DATABASE_URL, and add target_session_attrs=read-write",
        )
    if found.waits_for and not found.standbys:
        yield Finding(
            "problem",
            "replication",
            f"every commit waits for a standby ({found.waits_for}), and none is connected",
            "start it, or set synchronous_standby_names to '' and reload",
        )
    for slot in surroundings.greedy_slots(conn):
        yield Finding(
            "warning",
            "replication",
            f"the slot {slot.name} keeps {slot.bytes // _MEGABYTE:,} MB of WAL for somebody who is"
            " not there: the disk fills up",
            f"start its standby, or: SELECT pg_drop_replication_slot('{slot.name}')",
        )


def check_replica(settings: Settings) -> Iterator[Finding]:
    """See whether exports can be read from where they should."""
    if settings.replica_url is None:
        return
    try:
        with open_connection(settings.connected_to(settings.replica_url), "dashboard") as conn:
            is_standby = surroundings.read_replication(conn).is_standby
        fault = None if is_standby else "it is no standby"
    except FencepostError as error:
        fault = " ".join(str(error).split())
    if fault is None:
        yield Finding("ok", "replica", "exports are read from a standby")
    else:
        yield Finding(
            "warning",
            "replica",
            f"exports are read from the primary: {fault}",
            "let FENCEPOST_REPLICA_URL name a standby that runs",
        )


def check_way_out(conn: Connection[Any]) -> Iterator[Finding]:
    """Judge by the last hour's requests whether any can leave."""
    ways = surroundings.read_ways_out(conn)
    if any(way.error is None for way in ways):
        yield Finding("ok", "egress", "receivers answer")
    for way in ways:
        if way.error == ErrorClass.ADDRESS_FORBIDDEN:
            yield Finding(
                "warning",
                "egress",
                f"{way.deliveries} of the last deliveries, of {way.subscription} for one, lead to"
                " addresses that nothing may be sent to",
                "give the endpoint a public address, or its network to FENCEPOST_ALLOW_NETWORKS",
            )
        elif way.error is not None and all(other.error is not None for other in ways):
            yield Finding(
                "problem",
                "egress",
                f"no receiver answered within the last hour; {way.error!r} kept"
                f" {way.deliveries} of the last deliveries from it",
                "on the workers' hosts, see to name servers, firewall and proxy",
            )
