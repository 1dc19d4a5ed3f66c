"""``fencepost doctor``."""

from __future__ import annotations

import stat
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, Literal

import click
from psycopg import Connection

from fencepost import __version__
from fencepost.cli.root import FAILED, Command
from fencepost.cli.session import open_connection
from fencepost.cli.terminal import json_option, print_json
from fencepost.deliveries.explanation import format_duration
from fencepost.deliveries.models import SILENT_AFTER, ErrorClass
from fencepost.encryption.keyring import Keyring
from fencepost.encryption.kms import Purpose
from fencepost.errors import (
    FencepostError,
    KeyUnavailableError,
    SchemaError,
    SettingsError,
    UndecryptableError,
)
from fencepost.local.postgres import database
from fencepost.settings import Settings
from fencepost.settings.secrets import has_database
from fencepost.store import health, publishing
from fencepost.store.connections import is_lent
from fencepost.store.keys import KeyShelf
from fencepost.store.refused import read_refused
from fencepost.store.schema import check_revision, head, revision
from fencepost.store.settlements import read_keyless
from fencepost.store.workers import keyring_for_workers
from fencepost.text import format_moment


@click.command("doctor", cls=Command, examples=("fencepost doctor", "fencepost doctor --json"))
@json_option
@click.pass_context
def doctor_command(ctx: click.Context, *, as_json: bool) -> None:
    """Find what is wrong with this installation, and say how to mend it.

    Looks at settings, keys and their files, database, replication, clock, schema and guards,
    workers, outbox, leases, the way out, and bloat. Changes nothing. Exit status 1 when there is a
    problem; warnings alone are 0.
    """
    findings = list(_examine())
    if as_json:
        print_json({"data": [asdict(finding) for finding in findings]})
    else:
        for finding in findings:
            mend = "" if finding.mend is None else f". To mend it: {finding.mend}"
            click.echo(f"{finding.level:<7}  {finding.subject}: {finding.message}{mend}")
    if any(finding.level == "problem" for finding in findings):
        ctx.exit(FAILED)


def _examine() -> Iterator[Finding]:
    try:
        settings = Settings.load(require=("keys", "endpoint_keys", "secret_key"))
    except SettingsError as error:
        for fault in str(error).splitlines():
            yield Finding("problem", "settings", fault)
        return
    yield from check_settings(settings)
    if settings.is_embedded:
        if not has_database(settings.home):
            yield Finding(
                "problem", "database", f"there is none in {settings.home} yet", "fencepost up"
            )
            return
        yield from check_home(settings.home)
    try:
        with database(settings) as answering, open_connection(answering, "dashboard") as conn:
            yield from check_encryption(conn)
            yield from check_server(conn)
            yield from check_bell(conn)
            yield from check_replication(conn)
            yield from check_replica(answering)
            check_revision(conn)
            yield from check_schema(conn)
            yield from check_doors(conn, answering)
            yield from check_keys(conn, answering)
            yield from check_work(conn)
            yield from check_refused(conn)
            yield from check_way_out(conn)
            yield from check_room(conn)
    except SchemaError as error:
        yield Finding("problem", "schema", str(error))
    except FencepostError as error:
        yield Finding("problem", "database", " ".join(str(error).split()))


# The checks of ``fencepost doctor``: each finding is one line, with its mend.

_SKEW: Final = 5.0
_STUCK: Final = 60.0
_LONG: Final = 600.0
_OLDEST_SERVER: Final = 150000
_SECRETS: Final = ("keys", "endpoint_keys", "secret_key")


@dataclass(frozen=True, slots=True)
class Finding:
    """What was looked at and found.

    Attributes:
        level: ``problem`` makes the doctor exit with 1.
        subject: what was looked at.
        message: what was found.
        mend: what to do about it; None when there is nothing to do.
    """

    level: Literal["ok", "warning", "problem"]
    subject: str
    message: str
    mend: str | None = None


def check_settings(settings: Settings) -> Iterator[Finding]:
    """Look for settings that are legal, and still a trap."""
    yield from (Finding("warning", "settings", warning) for warning in settings.warnings)
    if settings.lease_seconds < settings.deadline_seconds:
        yield Finding(
            "warning",
            "lease",
            f"a lease of {settings.lease_seconds:g} s is shorter than an attempt may take"
            f" ({settings.deadline_seconds:g} s): heartbeats must carry it, and a stalled worker"
            " means a duplicate sooner",
            f"set FENCEPOST_LEASE_SECONDS to {2 * settings.deadline_seconds:g} or more",
        )
    if not is_loopback(settings.bind.host) and settings.proxy_hops == 0:
        yield Finding(
            "warning",
            "dashboard",
            f"it listens on {settings.bind} without a proxy in front: passwords travel in clear",
            "put a TLS proxy in front and set FENCEPOST_PROXY_HOPS=1, or bind to 127.0.0.1",
        )
    if settings.allow_networks:
        listed = ", ".join(map(str, settings.allow_networks))
        yield Finding(
            "warning",
            "endpoints",
            f"subscriptions may reach {listed}, and with it whatever listens there",
            "empty FENCEPOST_ALLOW_NETWORKS unless receivers really live there",
        )


def is_loopback(host: str) -> bool:
    """Say whether this name or address is the machine's own."""
    with suppress(ValueError):
        return ip_address(host).is_loopback
    return host == "localhost"


def check_home(home: Path) -> Iterator[Finding]:
    """Look at the modes of the secrets that the embedded database came with."""
    loose = False
    for path in (home / name for name in _SECRETS):
        with suppress(FileNotFoundError):
            if path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
                loose = True
                yield Finding("problem", "keys", f"others can read {path}", f"chmod 600 {path}")
    if not loose:
        yield Finding("ok", "keys", f"the secrets in {home} are their owner's alone")


def check_server(conn: Connection[Any]) -> Iterator[Finding]:
    """Look at the server's version, its clock and what its durability stands on."""
    before = time.time()
    server = health.read_server(conn)
    after = time.time()
    if server.version < _OLDEST_SERVER:
        yield Finding("problem", "database", "it is older than PostgreSQL 15", "upgrade it")
    traps = {
        "fsync": (server.fsync, "a crash of the server can lose or destroy everything"),
        "synchronous_commit": (
            server.synchronous_commit,
            "a crash of the server can lose events whose publishing was answered",
        ),
        "autovacuum": (server.autovacuum, "the tables will grow without end"),
    }
    for name, (value, means) in traps.items():
        if value == "off":
            mend = f"set {name} = on in postgresql.conf"
            yield Finding("problem", "database", f"{name} is off: {means}", mend)
    skew = max(before - server.clock, server.clock - after, 0.0)
    if skew > _SKEW:
        yield Finding(
            "warning",
            "clock",
            f"this machine and the database differ by {format_duration(skew * 1000)}; leases and"
            " signatures go by the database, so receivers may refuse the timestamps",
            "let both follow NTP",
        )
    else:
        yield Finding("ok", "clock", "this machine and the database agree")
    age = health.oldest_transaction(conn)
    if age > _LONG:
        yield Finding(
            "warning",
            "database",
            f"a transaction has been open for {format_duration(age * 1000)}: dead rows cannot be"
            " cleared away, and everything becomes slower",
            "find it in pg_stat_activity by its xact_start, and end it",
        )
    if not health.sees_transactions(conn):
        yield Finding(
            "warning",
            "database",
            "how long others' transactions are open is hidden from Fencepost: it cannot warn of one"
            " that was forgotten",
            "GRANT pg_read_all_stats TO fencepost_worker, fencepost_dashboard",
        )
    yield Finding("ok", "database", f"PostgreSQL {server.version // 10000} answers")


def check_bell(conn: Connection[Any]) -> Iterator[Finding]:
    """See whether a worker with this address hears a producer's commit."""
    if is_lent(conn):
        yield Finding(
            "warning",
            "doorbell",
            "the database is reached through a pooler: a worker hears no commit through one, and"
            " looks eight times a second instead",
            "give workers the database's own address in FENCEPOST_DATABASE_URL",
        )


def check_doors(conn: Connection[Any], settings: Settings) -> Iterator[Finding]:
    """Compare what the database tells the producers' doors with the settings here."""
    there = publishing.read(conn)
    for name, value in there._asdict().items():
        if getattr(settings, name) != value:
            yield Finding(
                "warning",
                "publishing",
                f"the database holds FENCEPOST_{name.upper()} = {value:d}, the settings here"
                f" {getattr(settings, name):d}; producers go by the database",
                "run: fencepost migrate, with the settings that are meant",
            )


def check_schema(conn: Connection[Any]) -> Iterator[Finding]:
    """Look at the guards and the partitions; the revision serves this version already."""
    found, needed = revision(conn) or "", head()
    if found > needed:
        yield Finding(
            "warning",
            "schema",
            f"it is at {found}, newer than this version needs ({needed}); it serves it still",
            "upgrade this installation, too",
        )
    weak = health.sleeping_guards(conn)
    for trigger in weak:
        table, _, name = trigger.partition(".")
        yield Finding(
            "problem",
            "schema",
            f"the guard {name} on {table} is not always on: illegal states can get in",
            f"ALTER TABLE {table} ENABLE ALWAYS TRIGGER {name}",
        )
    if not health.has_partition_of_tomorrow(conn):
        yield Finding(
            "warning",
            "schema",
            "the trail has no partition for tomorrow yet; a worker makes it",
            "run a worker: fencepost worker",
        )
    if not weak:
        yield Finding("ok", "schema", f"it is at {found}, its guards are on")


def check_refused(conn: Connection[Any]) -> Iterator[Finding]:
    """Report the rows that are set aside, with the database's reason."""
    for each in read_refused(conn):
        message = f"{each.summary} (see: fencepost {each.thing} show {each.example})"
        yield Finding("problem", "set aside", message, each.advice)


def check_work(conn: Connection[Any]) -> Iterator[Finding]:
    """See whether workers live, and whether something waits that should not."""
    workers = health.read_workers(conn)
    alive = [worker for worker in workers if worker.silent_seconds < SILENT_AFTER.total_seconds()]
    if alive:
        yield Finding("ok", "workers", f"{len(alive)} alive")
    else:
        heard = f"; {workers[0].worker_id} was the last" if workers else ""
        yield Finding(
            "problem", "workers", f"none is alive: nothing is sent{heard}", "fencepost worker"
        )
    for worker in alive:
        if worker.version != __version__:
            yield Finding(
                "warning",
                "workers",
                f"{worker.worker_id} runs {worker.version}, this is {__version__}",
                "restart it once the upgrade is done",
            )
        if abs(worker.clock_ahead or 0) > _SKEW:
            yield Finding(
                "warning",
                "clock",
                f"the clocks of {worker.worker_id} and of the database differ by"
                f" {format_duration(abs(worker.clock_ahead or 0) * 1000)}",
                "let both follow NTP",
            )
    waited = health.oldest_in_outbox(conn)
    if waited is not None and waited > _STUCK:
        yield Finding(
            "problem",
            "outbox",
            f"an event has waited {format_duration(waited * 1000)} for its fan-out",
            "run a worker; if one runs, its log says why",
        )
    else:
        yield Finding("ok", "outbox", "nothing waits for its fan-out")
    expired = health.oldest_expired_lease(conn)
    if expired is not None and expired > _STUCK:
        yield Finding(
            "problem",
            "leases",
            f"one ran out {format_duration(expired * 1000)} ago and nobody took it back",
            "run a worker; if one runs, its log says why",
        )


# What ``fencepost doctor`` finds about keys.


def check_keys(conn: Connection[Any], settings: Settings) -> Iterator[Finding]:
    """See whether what is stored can be opened with the keys that are set, and what seals."""
    shelf = KeyShelf(settings, "dashboard", is_for_looking=True)
    try:
        keyring, endpoint_keyring = settings.keyring(shelf), settings.endpoint_keyring(shelf)
    except SettingsError as error:
        yield Finding("problem", "keys", str(error))
        return
    rings = {"FENCEPOST_KEYS": keyring, "FENCEPOST_ENDPOINT_KEYS": endpoint_keyring}
    problems = [found for name, ring in rings.items() if (found := _without_kms(name, ring))]
    problems = problems or list(_lacking(conn, keyring, endpoint_keyring))
    problems += _unknown_to_workers(conn, {"payloads": keyring, "endpoints": endpoint_keyring})
    problems += [
        Finding(
            "problem",
            "keys",
            f"{waiting.count} deliveries wait for a key since {format_moment(waiting.since)}",
            waiting.why,
        )
        for waiting in read_keyless(conn)
    ]
    yield from problems or [
        Finding("ok", "keys", "they open every endpoint and what waits to be sent")
    ]
    for name, ring in rings.items():
        if ring.can_seal:
            others = ", ".join(key_id for key_id in ring.key_ids if key_id != ring.sealing_id)
            opens = f"; {others} opens, too" if others else ""
            yield Finding("ok", "keys", f"{name}: {ring.sealing_id} seals{opens}")


def _without_kms(name: str, ring: Keyring) -> Finding | None:
    if ring.can_seal:
        return None
    return Finding(
        "problem",
        "keys",
        f"{name}: {ring.trouble}. A program that starts now waits; one that has its keys goes on",
    )


def _unknown_to_workers(
    conn: Connection[Any], rings: Mapping[Purpose, Keyring]
) -> Iterator[Finding]:
    """Compare the keys here with those of the workers, which must open what these seal."""
    for purpose, ring in rings.items():
        try:
            keyring_for_workers(conn, ring, purpose)
        except KeyUnavailableError as error:
            message, _, mend = str(error).rpartition(": ")
            yield Finding("problem", "keys", message, mend)


def _lacking(
    conn: Connection[Any], keyring: Keyring, endpoint_keyring: Keyring
) -> Iterator[Finding]:
    missing = [key for key in health.waiting_key_ids(conn) if not keyring.has(key)]
    if missing:
        yield Finding(
            "problem",
            "keys",
            f"waiting payloads are sealed with keys that are not set: {', '.join(missing)}",
            "add them to FENCEPOST_KEYS, behind the first",
        )
    closed = []
    for found in health.read_sealed_endpoints(conn):
        try:
            endpoint_keyring.open(found.endpoint_sealed, context=("endpoint", str(found.id)))
        except (KeyUnavailableError, UndecryptableError):
            closed.append(found.name)
    if closed:
        more = f" and {len(closed) - 1} more" if len(closed) > 1 else ""
        yield Finding(
            "problem",
            "keys",
            f"the URL of subscription {closed[0]}{more} cannot be opened",
            "add the key that sealed it to FENCEPOST_ENDPOINT_KEYS, behind the first",
        )


# What ``fencepost doctor`` finds around Fencepost: PostgreSQL, the way to it, and the way out.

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
    if others := health.other_tables(conn):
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
    crowded = health.crowded_tables(conn)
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
    swollen = [] if crowded else health.swollen_indexes(conn)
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
    found = health.read_replication(conn)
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
    for slot in health.greedy_slots(conn):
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
            is_standby = health.read_replication(conn).is_standby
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
    ways = health.read_ways_out(conn)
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
