"""Checks of the PostgreSQL server, the connection to it, and its standbys."""

import os
import time
from collections.abc import Iterator
from typing import Any, Final

from psycopg import Connection

from fencepost.errors import FencepostError
from fencepost.operations.checks.findings import MEGABYTE, DoctorFinding, ok, problem, warning
from fencepost.operations.checks.settings import is_loopback_host
from fencepost.operations.connections import open_cli_connection
from fencepost.settings import Settings
from fencepost.store.installation import checks
from fencepost.store.pooling import is_transaction_pooled
from fencepost.text import format_duration

# These two warn well before the alerts clock.wrong and transaction.old open.
MAX_HOST_DB_SKEW_SECONDS: Final = 5.0
_LONG_TRANSACTION_SECONDS: Final = 600.0
_MIN_POSTGRES_VERSION: Final = 150000


def check_database_tls(conn: Connection[Any], settings: Settings) -> Iterator[DoctorFinding]:
    """Check that the connection to a remote database uses verified TLS."""
    host = conn.info.host
    # A platform decides how its own database is reached, and rewrites that variable.
    is_attached = settings.platform and settings.database_url == os.environ.get("DATABASE_URL")
    if host.startswith("/") or is_loopback_host(host) or is_attached:
        return
    fix = "add sslmode=verify-full&sslrootcert=… to FENCEPOST_DATABASE_URL"
    if not conn.pgconn.ssl_in_use:
        yield warning("database", f"the connection to {host} is not encrypted", fix)
    elif conn.info.get_parameters().get("sslmode") != "verify-full":
        message = f"the connection to {host} is encrypted, but the server is not verified"
        yield warning("database", message, fix)
    else:
        yield ok("database", f"the connection to {host} is encrypted and verified")


def check_postgres_server(conn: Connection[Any], settings: Settings) -> Iterator[DoctorFinding]:
    """Check the server's version, durability settings, clock and long transactions."""
    before = time.time()
    server = checks.read_postgres_server_info(conn)
    after = time.time()
    if server.version < _MIN_POSTGRES_VERSION:
        yield problem("database", "it is older than PostgreSQL 15", "upgrade it")
    required = {
        "fsync": (server.fsync, "a server crash can corrupt the database"),
        "autovacuum": (server.autovacuum, "the tables will keep growing"),
    }
    for name, (value, risk) in required.items():
        if value == "off":
            fix = f"set {name} = on in postgresql.conf"
            yield problem("database", f"{name} is off: {risk}", fix)
    skew = max(before - server.clock, server.clock - after, 0.0)
    if skew > MAX_HOST_DB_SKEW_SECONDS:
        yield warning(
            "clock",
            f"this machine and the database differ by {format_duration(skew * 1000)}; leases and"
            " signatures use the database's clock, so receivers may reject the timestamps",
            "sync both with NTP",
        )
    else:
        yield ok("clock", "this machine and the database agree")
    can_check = checks.can_check_transactions(conn)
    age = checks.oldest_transaction_age(conn) if can_check else 0.0
    if age > _LONG_TRANSACTION_SECONDS:
        yield warning(
            "database",
            f"a transaction has been open for {format_duration(age * 1000)}: it blocks vacuum,"
            " which slows down queries",
            "find it in pg_stat_activity by its xact_start, and end it",
        )
    reachable = f"PostgreSQL {server.version // 10000}.{server.version % 10000} is reachable"
    if can_check and not checks.can_see_all_transactions(conn):
        reachable += "; without pg_read_all_stats, other logins' long transactions are not checked"
    yield ok("database", reachable)
    if settings.is_embedded:
        message = "the embedded PostgreSQL gets security releases late"
        if settings.is_server:
            yield warning("database", message, "move to a PostgreSQL of your own")
        else:
            yield ok("database", f"{message}, which is fine for development")


def check_listen_notify(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Check that LISTEN/NOTIFY works on this connection."""
    if is_transaction_pooled(conn):
        yield warning(
            "doorbell",
            "the database is reached through a pooler: workers get no commit notifications and"
            " poll eight times a second instead",
            "point the workers' FENCEPOST_DATABASE_URL directly at the database",
        )


def check_primary_and_standbys(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Check that the server is a primary, and that no absent standby blocks commits or pins WAL."""
    replication = checks.read_standby_status(conn)
    if replication.is_standby:
        yield problem(
            "replication",
            "this is a standby, which is read-only",
            "name every server in FENCEPOST_DATABASE_URL, and add target_session_attrs=read-write",
        )
    elif replication.is_read_only:
        yield problem(
            "database",
            "it is read-only, so workers can neither send nor record outcomes",
            "turn off default_transaction_read_only; some providers set it when the disk is full",
        )
    if replication.waits_for and not replication.standbys:
        yield problem(
            "replication",
            f"every commit waits for a standby ({replication.waits_for}), and none is connected",
            "start it, or set synchronous_standby_names to '' and reload",
        )
    for slot in checks.list_stalled_slots(conn):
        yield warning(
            "replication",
            f"the slot {slot.name} keeps {slot.bytes // MEGABYTE:,} MB of WAL but is inactive:"
            " the disk will fill up",
            f"start its standby, or: SELECT pg_drop_replication_slot('{slot.name}')",
        )


def check_replica_for_exports(settings: Settings) -> Iterator[DoctorFinding]:
    """Check that the replica used for exports is a reachable standby."""
    if settings.replica_url is None:
        return
    try:
        with open_cli_connection(
            settings.with_database_url(settings.replica_url), "dashboard"
        ) as conn:
            is_standby = checks.read_standby_status(conn).is_standby
        fault = None if is_standby else "it is not a standby"
    except FencepostError as error:
        fault = " ".join(str(error).split())
    if fault is None:
        yield ok("replica", "exports are read from a standby")
    else:
        yield warning(
            "replica",
            f"exports are read from the primary: {fault}",
            "point FENCEPOST_REPLICA_URL at a running standby",
        )
