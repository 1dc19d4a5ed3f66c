"""``fencepost doctor``: read-only checks of an installation, each with a suggested fix."""

from __future__ import annotations

import stat
import time
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from datetime import timedelta
from ipaddress import ip_address
from itertools import chain
from pathlib import Path
from typing import Any, Final

import click
import psycopg
from psycopg import Connection

from fencepost import __version__
from fencepost.cli.doctor_holds import check_holds
from fencepost.cli.doctor_keys import check_encryption_keys
from fencepost.cli.doctor_rights import check_owners_and_grants
from fencepost.cli.doctor_sources import check_sources
from fencepost.cli.findings import DoctorFinding
from fencepost.cli.root import EXIT_CODE_FAILURE, CommandWithExamples
from fencepost.cli.session import Session, open_cli_connection, settings_for_node
from fencepost.cli.terminal import json_option, print_json
from fencepost.deliveries.explanation import format_duration
from fencepost.deliveries.reasons import REASON_BY_CODE, ResponsibleParty
from fencepost.errors import (
    FencepostError,
    InvalidInputError,
    KeyUnavailableError,
    SchemaError,
    SettingsError,
    UndecryptableError,
)
from fencepost.local.postgres import ensure_database_running
from fencepost.models import WORKER_HEARTBEAT_TIMEOUT, ErrorClass
from fencepost.settings import Settings
from fencepost.settings.secrets import has_embedded_database
from fencepost.store.access import accounts
from fencepost.store.configuration.keys import DatabaseKeyStore
from fencepost.store.fleet import (
    REPLICATION_TIMEOUT_SECONDS,
    Fleet,
    Node,
    nodes,
    read_fleet,
    write_replication_mark,
)
from fencepost.store.fleet.membership import replication_slot_name
from fencepost.store.fleet.moves import list_unfinished_moves
from fencepost.store.fleet.nodes import NodeConnections, NodeHealth, NodeProblemKind
from fencepost.store.health import diagnoses, mail
from fencepost.store.history import retention
from fencepost.store.installation import bloat, environment
from fencepost.store.installation import checks as database_checks
from fencepost.store.pooling import is_transaction_pooled
from fencepost.store.publishing import compression, publish
from fencepost.store.schema import check_schema_compatible, current_revision, head_revision
from fencepost.store.sending.refused_rows import read_refused_row_groups
from fencepost.store.sending.workers import (
    find_settings_mismatches,
    keyring_workers_can_decrypt,
    list_failing_jobs,
)
from fencepost.subscriptions.urls import check_url
from fencepost.text import escape_to_one_line, format_timestamp, quote_for_shell

_MAX_HOST_DB_SKEW_SECONDS: Final = 5.0
_QUEUE_STUCK_AFTER_SECONDS: Final = 60.0
_LONG_TRANSACTION_SECONDS: Final = 600.0
_MAX_NODE_CLOCK_SKEW_SECONDS: Final = 1.0
_MIN_POSTGRES_VERSION: Final = 150000
_MAX_NAMES_PER_FINDING: Final = 3
_KEY_SETTING_NAMES: Final = ("keys", "endpoint_keys", "secret_key")
_MEGABYTE: Final = 1024**2


@click.command(
    "doctor", cls=CommandWithExamples, examples=("fencepost doctor", "fencepost doctor --json")
)
@json_option
@click.pass_context
def doctor_command(ctx: click.Context, *, as_json: bool) -> None:
    """Diagnose problems with this installation.

    Checks settings, keys, database, rights, environment, replication, clocks, schema, workers and
    their jobs, sources, outbox, leases, the health of subscriptions, outbound connections, client
    certificates, single sign-on and table bloat, and suggests fixes. Changes nothing. In a fleet it
    checks every node, and sets one mark on the owner to see that it arrives.

    Exits with 1 if it finds a problem, and with 0 if there are only warnings.
    """
    findings = list(_run_all_checks())
    if as_json:
        print_json({"data": [finding.as_json for finding in findings]})
    else:
        for finding in findings:
            fix = "" if finding.mend is None else f". Fix: {finding.mend}"
            node = "" if finding.node is None else f"node {finding.node}: "
            line = f"{finding.level:<7}  {node}{finding.subject}: {finding.message}{fix}"
            click.echo(escape_to_one_line(line))
    if any(finding.level == "problem" for finding in findings):
        ctx.exit(EXIT_CODE_FAILURE)


def _run_all_checks() -> Iterator[DoctorFinding]:
    try:
        settings = Settings.load(require=_KEY_SETTING_NAMES)
    except SettingsError as error:
        for fault in str(error).splitlines():
            yield DoctorFinding("problem", "settings", fault)
        return
    yield from check_risky_settings(settings)
    yield from check_openid_provider(settings)
    if settings.is_embedded:
        if not has_embedded_database(settings.home):
            yield DoctorFinding(
                "problem", "database", f"there is none in {settings.home} yet", "fencepost up"
            )
            return
        yield from check_secret_file_modes(settings.home)
    yield from _errors_as_findings(_check_all_databases(settings))


def _errors_as_findings(findings: Iterator[DoctorFinding]) -> Iterator[DoctorFinding]:
    """Yield the findings, and turn an error that aborts the checks into a final finding."""
    try:
        yield from findings
    except SchemaError as error:
        yield DoctorFinding("problem", "schema", str(error))
    except (FencepostError, psycopg.Error) as error:
        yield DoctorFinding("problem", "database", " ".join(str(error).split()))


def _check_all_databases(settings: Settings) -> Iterator[DoctorFinding]:
    with (
        ensure_database_running(settings) as resolved,
        open_cli_connection(resolved, "dashboard") as conn,
    ):
        fleet = Fleet()
        # Ignore an outdated schema or missing privileges here: _check_single_database reports both.
        with suppress(psycopg.errors.UndefinedTable, psycopg.errors.InsufficientPrivilege):
            fleet = read_fleet(conn)
        if not fleet:
            yield from _check_single_database(conn, resolved)
            return
        with closing(Session(conn, resolved, "dashboard")) as db:
            connections = db.connect_to_all_nodes()
            for node in fleet:
                findings = _errors_as_findings(
                    _run_fleet_node_checks(connections, node, settings_for_node(resolved, node))
                )
                yield from (replace(finding, node=node.name) for finding in findings)
            yield from _errors_as_findings(check_fleet(connections, resolved))


def _run_fleet_node_checks(
    connections: NodeConnections, node: Node, settings: Settings
) -> Iterator[DoctorFinding]:
    if node.name in connections.away:
        fix = f"start it, and check that this login may connect to {node.address}"
        yield DoctorFinding(
            "problem", "database", f"it is away: {connections.away[node.name]}", fix
        )
        return
    conn = connections.conns[node.name]
    # Suggest --all-nodes, because nodes must be migrated in order, the owner last.
    if (current := current_revision(conn) or "") < head_revision():
        message = f"it is at {current}, and this version needs {head_revision()}"
        yield DoctorFinding("problem", "schema", message, "fencepost migrate --all-nodes")
        return
    if not node.is_here:
        settings = replace(settings, replica_url=None)
    yield from _check_single_database(
        conn,
        settings,
        our_slots=[replication_slot_name(each) for each in connections.fleet],
        with_configuration=node.is_here,
        owner=connections.conns.get(connections.fleet.owner.name),
    )
    yield from check_node_triggers_and_owner(conn, node, connections.fleet)


def _check_single_database(
    conn: Connection[Any],
    settings: Settings,
    *,
    our_slots: Collection[str] = (),
    with_configuration: bool = True,
    owner: Connection[Any] | None = None,
) -> Iterator[DoctorFinding]:
    yield from check_database_tls(conn)
    yield from check_postgres_server(conn)
    yield from check_listen_notify(conn)
    yield from check_primary_and_standbys(conn, our_slots)
    yield from check_replica_for_exports(settings)
    yield from check_owners_and_grants(conn, settings.schema)
    check_schema_compatible(conn)
    yield from check_primary_keys(conn)
    yield from check_revision_and_triggers(conn)
    yield from check_publish_limits_match(conn, settings)
    environments = environment.read_accepted_environments(conn, settings.environment)
    yield from check_environment_name(environments)
    if environments is None or (environments.mismatch_message and not environments.is_sending):
        # The database may be a clone from another environment, such as production. Further checks
        # would only report symptoms of that, and ask for the original's encryption keys.
        return
    yield from check_encryption_keys(conn, settings, is_detached=environments.is_detached)
    yield from check_workers_and_queue(conn)
    yield from check_holds(conn)
    yield from check_background_jobs(conn)
    yield from check_retention(conn, settings.retention_days)
    yield from check_sources(conn, settings)
    yield from check_worker_headers_match(conn, settings)
    yield from check_rows_database_refused(conn)
    yield from check_outbound_connectivity(conn)
    yield from check_unsent_mail(conn)
    yield from check_delivery_health(conn, with_pauses=with_configuration, owner=owner)
    if with_configuration:  # the configuration is the same on every node, so check it once
        yield from check_compression_chosen(conn)
        yield from check_tenant_urls_allowed(conn, settings)
        yield from check_client_cert_expiry(conn)
        yield from check_mail_tried_recently(owner or conn, settings)
        yield from check_an_admin_has_password(conn, settings)
    yield from check_schema_encoding_bloat(conn)


# Settings, server, schema and workers


def check_risky_settings(settings: Settings) -> Iterator[DoctorFinding]:
    """Warn about settings that are valid but risky."""
    yield from (DoctorFinding("warning", "settings", warning) for warning in settings.warnings)
    if settings.lease_seconds < settings.deadline_seconds:
        yield DoctorFinding(
            "warning",
            "lease",
            f"a lease of {settings.lease_seconds:g} s is shorter than an attempt may take"
            f" ({settings.deadline_seconds:g} s): a late heartbeat can cause a duplicate",
            f"set FENCEPOST_LEASE_SECONDS to {2 * settings.deadline_seconds:g} or more",
        )
    if not is_loopback_host(settings.bind.host) and settings.proxy_hops == 0:
        yield DoctorFinding(
            "warning",
            "dashboard",
            f"it listens on {settings.bind} without a proxy in front: passwords are not encrypted",
            "put a TLS proxy in front and set FENCEPOST_PROXY_HOPS=1, or bind to 127.0.0.1",
        )
    if settings.allow_networks:
        networks = ", ".join(map(str, settings.allow_networks))
        yield DoctorFinding(
            "warning",
            "endpoints",
            f"subscriptions may reach {networks}, including any internal service there",
            "unset FENCEPOST_ALLOW_NETWORKS unless your receivers are in these networks",
        )
    if settings.tenant_allow_networks:
        networks = ", ".join(map(str, settings.tenant_allow_networks))
        yield DoctorFinding(
            "warning",
            "tenants",
            f"customers can send requests to {networks} and read the answers",
            "unset FENCEPOST_TENANT_ALLOW_NETWORKS unless these networks hold only their receivers",
        )


def is_loopback_host(host: str) -> bool:
    """Return whether a host name or address is loopback."""
    with suppress(ValueError):
        return ip_address(host).is_loopback
    return host == "localhost"


def check_secret_file_modes(home: Path) -> Iterator[DoctorFinding]:
    """Check the file permissions of the generated secrets."""
    exposed = False
    for path in (home / name for name in _KEY_SETTING_NAMES):
        with suppress(FileNotFoundError):
            if path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
                exposed = True
                yield DoctorFinding(
                    "problem",
                    "keys",
                    f"others can read {path}",
                    f"chmod 600 {quote_for_shell(str(path))}",
                )
    if not exposed:
        yield DoctorFinding("ok", "keys", f"only the owner can read the secrets in {home}")


def check_postgres_server(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Check the server's version, durability settings, clock and long transactions."""
    before = time.time()
    server = database_checks.read_postgres_server_info(conn)
    after = time.time()
    if server.version < _MIN_POSTGRES_VERSION:
        yield DoctorFinding("problem", "database", "it is older than PostgreSQL 15", "upgrade it")
    required = {
        "fsync": (server.fsync, "a server crash can corrupt the database"),
        "autovacuum": (server.autovacuum, "the tables will keep growing"),
    }
    for name, (value, risk) in required.items():
        if value == "off":
            fix = f"set {name} = on in postgresql.conf"
            yield DoctorFinding("problem", "database", f"{name} is off: {risk}", fix)
    skew = max(before - server.clock, server.clock - after, 0.0)
    if skew > _MAX_HOST_DB_SKEW_SECONDS:
        yield DoctorFinding(
            "warning",
            "clock",
            f"this machine and the database differ by {format_duration(skew * 1000)}; leases and"
            " signatures use the database's clock, so receivers may reject the timestamps",
            "sync both with NTP",
        )
    else:
        yield DoctorFinding("ok", "clock", "this machine and the database agree")
    age = database_checks.oldest_transaction_age(conn)
    if age > _LONG_TRANSACTION_SECONDS:
        yield DoctorFinding(
            "warning",
            "database",
            f"a transaction has been open for {format_duration(age * 1000)}: it blocks vacuum,"
            " which slows down queries",
            "find it in pg_stat_activity by its xact_start, and end it",
        )
    if not database_checks.can_see_all_transactions(conn):
        yield DoctorFinding(
            "warning",
            "database",
            "Fencepost cannot see other roles' transactions, so it cannot warn about long ones",
            "GRANT pg_read_all_stats TO fencepost_worker, fencepost_dashboard",
        )
    yield DoctorFinding("ok", "database", f"PostgreSQL {server.version // 10000} is reachable")


def check_listen_notify(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Check that LISTEN/NOTIFY works on this connection."""
    if is_transaction_pooled(conn):
        yield DoctorFinding(
            "warning",
            "doorbell",
            "the database is reached through a pooler: workers get no commit notifications and"
            " poll eight times a second instead",
            "point the workers' FENCEPOST_DATABASE_URL directly at the database",
        )


def check_publish_limits_match(
    conn: Connection[Any], settings: Settings
) -> Iterator[DoctorFinding]:
    """Compare the publishing limits stored in the database with the local settings."""
    stored = publish.read_publish_settings(conn)
    for name, value in stored._asdict().items():
        if getattr(settings, name) != value:
            yield DoctorFinding(
                "warning",
                "publishing",
                f"the database holds FENCEPOST_{name.upper()} = {value:d}, the settings here"
                f" {getattr(settings, name):d}; producers use the database's value",
                "run: fencepost migrate, with the intended settings",
            )


def check_compression_chosen(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Suggest compression to an upgraded installation, until somebody turns it on or off."""
    if compression.read_choice(conn) is None:
        yield DoctorFinding(
            "warning",
            "compression",
            "payloads are stored uncompressed, which takes more disk and WAL",
            "once you will not return to 0.5.0, run: fencepost compression on (or off, to decline)",
        )


def check_primary_keys(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Report tables without a primary key, which a restore with errors leaves behind."""
    if tables := database_checks.list_tables_without_primary_key(conn):
        yield DoctorFinding(
            "problem",
            "schema",
            f"rows may be doubled, because these tables have no primary key: {', '.join(tables)}",
            "if a restore reported errors, repeat it into an empty database",
        )


def check_revision_and_triggers(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Report disabled triggers, and a schema that is compatible but newer than this version."""
    current = current_revision(conn) or ""
    needed = head_revision()
    if current > needed:
        yield DoctorFinding(
            "warning",
            "schema",
            f"it is at {current}, newer than this version needs ({needed}) but compatible",
            "upgrade this installation, too",
        )
    disabled = database_checks.list_disabled_triggers(conn)
    for trigger in disabled:
        table, _, name = trigger.partition(".")
        yield DoctorFinding(
            "problem",
            "schema",
            f"the guard {name} on {table} is not always on: illegal states can be written",
            f"ALTER TABLE {table} ENABLE ALWAYS TRIGGER {name}",
        )
    if not disabled:
        yield DoctorFinding("ok", "schema", f"it is at {current}, its guards are on")


def check_environment_name(
    environments: environment.AcceptedEnvironments | None,
) -> Iterator[DoctorFinding]:
    """Check that the database belongs to this environment, and that a copy would not send."""
    if environments is None:
        yield DoctorFinding("problem", "environment", "it is not recorded", "fencepost migrate")
        return
    names = environments.names or [environments.name]
    message = f"this database belongs to {environment.format_environment_names(*names)}"
    if environments.mismatch_message:
        yield DoctorFinding(
            "problem",
            "environment",
            environments.mismatch_message,
            environment.ENVIRONMENT_MISMATCH_ADVICE,
        )
    elif "" in environments.names and any(environments.names):
        yield DoctorFinding(
            "warning",
            "environment",
            f"{message}, so a worker without a name would send from a copy",
            "once all workers have the name: fencepost environment confirm --only",
        )
    else:
        yield DoctorFinding("ok", "environment", message)


def check_background_jobs(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Report the workers' background jobs that keep failing."""
    for job in list_failing_jobs(conn):
        message = f"the job {job.name!r} keeps failing: {job.error}"
        yield DoctorFinding(
            "problem", "jobs", message, f"see loop.failed in the log of {job.worker_id}"
        )


def check_retention(conn: Connection[Any], days: int) -> Iterator[DoctorFinding]:
    """Warn if the deletion of old events is far behind."""
    lag = retention.read_retention_lag(conn, timedelta(days=days))
    if lag > retention.FAR_BEHIND:
        yield DoctorFinding(
            "warning",
            "retention",
            f"the deletion of old events is {format_duration(1000 * lag.total_seconds())} behind",
            "running workers catch up by themselves; if it grows, see retention.shrunk in their"
            " logs, and the database's load",
        )


def check_rows_database_refused(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Report the deliveries and events that were set aside because the database refused them."""
    for group in read_refused_row_groups(conn):
        message = f"{group.summary} (see: fencepost {group.row_kind} show {group.example})"
        yield DoctorFinding("problem", "set aside", message, group.advice)


def check_delivery_health(
    conn: Connection[Any], *, with_pauses: bool = True, owner: Connection[Any] | None = None
) -> Iterator[DoctorFinding]:
    """Report why deliveries fail or wait. Causes that are not our fault are only warnings."""
    survey = diagnoses.survey_subscription_health(conn, maximum=None)
    totals = diagnoses.count_total_and_paused(conn)
    if owner is not None and owner is not conn:
        survey = diagnoses.refresh_survey_from_owner(owner, survey)
    for reason, affected in survey.problems_by_reason().items():
        _, problem = affected[0]
        names = ", ".join(
            f"{each.subscription_full_name} is {each.health}"
            for each, _ in affected[:_MAX_NAMES_PER_FINDING]
        )
        unnamed_count = len(affected) - _MAX_NAMES_PER_FINDING
        others = f", and {unnamed_count:,} more have this" if unnamed_count > 0 else ""
        example_hint = (
            f" (see: fencepost delivery show {problem.example_id})" if problem.example_id else ""
        )
        is_ours = reason.whose is ResponsibleParty.SENDER and reason.stops
        message = f"{names}{others}: {problem.detail}{example_hint}"
        advice = reason.advice_for_operator
        yield DoctorFinding("problem" if is_ours else "warning", "subscriptions", message, advice)
    if with_pauses:
        for code in ("paused", "tenant_paused"):
            if count := getattr(totals, code):
                reason = REASON_BY_CODE[code]
                verb = "is" if count == 1 else "are"
                message = (
                    f"{count:,} {verb} paused: {reason.detail} (see: fencepost subscription list)"
                )
                yield DoctorFinding("warning", "subscriptions", message, reason.advice)
        if totals.gone:
            verb = "is" if totals.gone == 1 else "are"
            message = f"{totals.gone:,} {verb} off after a 410 (see: fencepost subscription list)"
            advice = "turn on what should get events, and remove the rest"
            yield DoctorFinding("warning", "subscriptions", message, advice)
    if not survey.found:
        yield DoctorFinding("ok", "subscriptions", "none is failing or late")


def check_worker_headers_match(
    conn: Connection[Any], settings: Settings
) -> Iterator[DoctorFinding]:
    """Check that all workers use the same header names and conventions as this command."""
    for worker, names in find_settings_mismatches(conn, settings.conventions).items():
        yield DoctorFinding(
            "problem",
            "workers",
            f"{worker} differs from this command in {', '.join(names)}",
            "give workers, dashboards and commands the same settings, and restart them",
        )


def check_workers_and_queue(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Check that workers are alive and that the outbox and leases are not stuck."""
    workers = database_checks.read_worker_heartbeats(conn)
    alive = [
        worker
        for worker in workers
        if worker.silent_seconds < WORKER_HEARTBEAT_TIMEOUT.total_seconds()
    ]
    if alive:
        yield DoctorFinding("ok", "workers", f"{len(alive)} alive")
    else:
        last = f"; {workers[0].worker_id} was the last" if workers else ""
        yield DoctorFinding(
            "problem", "workers", f"none is alive: nothing is sent{last}", "fencepost worker"
        )
    for worker in alive:
        if worker.version != __version__:
            yield DoctorFinding(
                "warning",
                "workers",
                f"{worker.worker_id} runs {worker.version}, this is {__version__}",
                "restart it once the upgrade is done",
            )
        if abs(worker.clock_ahead or 0) > _MAX_HOST_DB_SKEW_SECONDS:
            yield DoctorFinding(
                "warning",
                "clock",
                f"the clocks of {worker.worker_id} and of the database differ by"
                f" {format_duration(abs(worker.clock_ahead or 0) * 1000)}",
                "sync both with NTP",
            )
    outbox_age = database_checks.oldest_outbox_event_age(conn)
    if outbox_age is not None and outbox_age > _QUEUE_STUCK_AFTER_SECONDS:
        message = f"an event has waited {format_duration(outbox_age * 1000)} for its fan-out"
        if diagnoses.has_embargo(conn):
            fix = REASON_BY_CODE["node_behind"].advice
        else:
            fix = "start a worker, or check the log of the running one"
        yield DoctorFinding("problem", "outbox", message, fix)
    else:
        yield DoctorFinding("ok", "outbox", "no event is stuck")
    expired_lease_age = database_checks.oldest_expired_lease_age(conn)
    if expired_lease_age is not None and expired_lease_age > _QUEUE_STUCK_AFTER_SECONDS:
        yield DoctorFinding(
            "problem",
            "leases",
            f"a lease expired {format_duration(expired_lease_age * 1000)} ago and has not been"
            " reclaimed",
            "start a worker, or check the log of the running one",
        )


# Single sign-on


def check_openid_provider(settings: Settings) -> Iterator[DoctorFinding]:
    """Check that the OpenID provider publishes usable metadata and keys."""
    if not settings.oidc_issuer:
        return
    from fencepost.access import oidc  # noqa: PLC0415  # only needed with single sign-on

    try:
        oidc.check_provider_is_usable(settings)
    except oidc.ProviderError as error:
        fix = "check FENCEPOST_OIDC_ISSUER and the provider; passwords still work"
        yield DoctorFinding("problem", "single sign-on", f"{settings.oidc_issuer}: {error}", fix)
    else:
        yield DoctorFinding("ok", "single sign-on", f"{settings.oidc_issuer} answers and has keys")
    if role := settings.oidc_default_role:
        yield DoctorFinding(
            "warning",
            "single sign-on",
            f"anyone whom the provider lets in gets the role {role}",
            "unset FENCEPOST_OIDC_DEFAULT_ROLE unless the provider limits who may use this client",
        )


def check_an_admin_has_password(
    conn: Connection[Any], settings: Settings
) -> Iterator[DoctorFinding]:
    """Check that an admin can log in while the OpenID provider is down."""
    if settings.oidc_issuer and not any(
        user.role == "admin" and user.issuer is None and user.disabled_at is None
        for user in accounts.list_users(conn)
    ):
        yield DoctorFinding(
            "warning",
            "single sign-on",
            "no admin has a password, so none can log in while the provider is down",
            "fencepost user add NAME --role admin",
        )


# Network, storage and replication


def check_database_tls(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Check that the connection to a remote database uses verified TLS."""
    host = conn.info.host
    if host.startswith("/") or is_loopback_host(host):
        return
    fix = "add sslmode=verify-full&sslrootcert=… to FENCEPOST_DATABASE_URL"
    if not conn.pgconn.ssl_in_use:
        yield DoctorFinding(
            "warning", "database", f"the connection to {host} is not encrypted", fix
        )
    elif conn.info.get_parameters().get("sslmode") != "verify-full":
        message = f"the connection to {host} is encrypted, but the server is not verified"
        yield DoctorFinding("warning", "database", message, fix)
    else:
        yield DoctorFinding("ok", "database", f"the connection to {host} is encrypted and verified")


def check_schema_encoding_bloat(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Check how the tables are stored: their schema, their encoding and their bloat."""
    if shared := database_checks.describe_shared_schema(conn):
        fix = database_checks.SHARED_SCHEMA_ADVICE
        yield DoctorFinding("warning", "schema", f"it {shared}", fix)
    encoding = conn.info.parameter_status("server_encoding")
    if encoding not in {"UTF8", "SQL_ASCII"}:
        yield DoctorFinding(
            "warning",
            "database",
            f"its encoding is {encoding}: names and messages with other characters are refused",
            "restore a dump into a database with ENCODING 'UTF8'",
        )
    yield from _check_table_and_index_bloat(conn)


def _check_table_and_index_bloat(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Check for dead rows and oversized indexes."""
    unvacuumed_tables = database_checks.list_under_vacuumed_tables(conn)
    for table in unvacuumed_tables:
        yield DoctorFinding(
            "warning",
            "bloat",
            f"{table.name} has {table.dead:,} dead rows and {table.live:,} live ones",
            "end whatever blocks vacuum (see pg_stat_activity, pg_prepared_xacts,"
            f" pg_replication_slots), then: VACUUM {table.name}",
        )
    # Index sizes are misleading until dead rows have been vacuumed.
    bloated_indexes = [] if unvacuumed_tables else database_checks.list_bloated_indexes(conn)
    for index in bloated_indexes:
        yield DoctorFinding(
            "warning",
            "bloat",
            f"the index {index.name} takes {index.bytes // _MEGABYTE:,} MB, at least 80% of it"
            " bloat",
            f"REINDEX INDEX CONCURRENTLY {index.name}",
        )
    abandoned_indexes = bloat.list_abandoned_indexes(conn)
    for name in abandoned_indexes:
        yield DoctorFinding(
            "warning",
            "bloat",
            f"an interrupted rebuild has left the index {name}, which slows writes",
            f"DROP INDEX CONCURRENTLY {name}",
        )
    if not (unvacuumed_tables or bloated_indexes or abandoned_indexes):
        yield DoctorFinding("ok", "bloat", "tables and indexes are not bloated")


def check_primary_and_standbys(
    conn: Connection[Any], our_slots: Collection[str] = ()
) -> Iterator[DoctorFinding]:
    """Check that the server is a primary, and that no absent standby blocks commits or pins WAL."""
    replication = database_checks.read_standby_status(conn)
    if replication.is_standby:
        yield DoctorFinding(
            "problem",
            "replication",
            "this is a standby, which is read-only",
            "name every server in FENCEPOST_DATABASE_URL, and add target_session_attrs=read-write",
        )
    if replication.waits_for and not replication.standbys:
        yield DoctorFinding(
            "problem",
            "replication",
            f"every commit waits for a standby ({replication.waits_for}), and none is connected",
            "start it, or set synchronous_standby_names to '' and reload",
        )
    for slot in database_checks.list_stalled_slots(conn):
        if slot.name in our_slots:  # check_fleet reports the slots of the fleet's nodes
            continue
        yield DoctorFinding(
            "warning",
            "replication",
            f"the slot {slot.name} keeps {slot.bytes // _MEGABYTE:,} MB of WAL but is inactive:"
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
            is_standby = database_checks.read_standby_status(conn).is_standby
        fault = None if is_standby else "it is not a standby"
    except FencepostError as error:
        fault = " ".join(str(error).split())
    if fault is None:
        yield DoctorFinding("ok", "replica", "exports are read from a standby")
    else:
        yield DoctorFinding(
            "warning",
            "replica",
            f"exports are read from the primary: {fault}",
            "point FENCEPOST_REPLICA_URL at a running standby",
        )


def check_tenant_urls_allowed(conn: Connection[Any], settings: Settings) -> Iterator[DoctorFinding]:
    """Check tenants' endpoints against the URL rules, as far as possible without DNS lookups."""
    rules = settings.endpoint_url_rules.with_tenant_allowlist()
    refusals = []
    for origin in database_checks.list_tenant_ip_url_origins(conn):
        try:
            check_url(origin, rules)
        except InvalidInputError as error:
            refusals.append(f"{origin}: {error}")
    if refusals:
        yield DoctorFinding(
            "warning",
            "tenants",
            f"nothing is sent to {len(refusals)} of their servers, such as {refusals[0]}",
            "change these URLs or that setting, then replay their dead letters",
        )


def check_client_cert_expiry(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Warn of client certificates that have expired, or will within 30 days."""
    for name, tenant, expires_at, is_past in database_checks.list_expiring_certificates(conn):
        owner = name if tenant is None else f"{name} (tenant {tenant})"
        verb = "expired" if is_past else "expires"
        yield DoctorFinding(
            "warning",
            "certificates",
            f"the client certificate of {owner} {verb} at {format_timestamp(expires_at)}",
            "give the subscription a renewed certificate and its key",
        )


def check_unsent_mail(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Warn of e-mail that the mail server has not accepted."""
    count, error = mail.read_send_failure_summary(conn)
    if count:
        noun_and_verb = "e-mail was" if count == 1 else "e-mails were"
        yield DoctorFinding(
            "warning",
            "mail",
            f"{count} {noun_and_verb} not sent: {error}",
            "check FENCEPOST_SMTP_URL and the address, then run: fencepost mail test ADDRESS;"
            f" workers try for {mail.GIVE_UP_ON_MAIL_AFTER.days} days, unless the address is"
            " unknown or the message is a test",
        )


def check_mail_tried_recently(conn: Connection[Any], settings: Settings) -> Iterator[DoctorFinding]:
    """Warn if no e-mail was tried lately. Only workers can reach the mail server to test it."""
    if settings.mail_from and not mail.was_any_mail_attempted(conn):
        yield DoctorFinding(
            "warning",
            "mail",
            "no e-mail has been tried lately, so it is not known whether the mail server works",
            "fencepost mail test ADDRESS",
        )


def check_outbound_connectivity(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Check outbound connectivity, based on the last hour's requests."""
    outcomes = database_checks.count_by_network_error(conn)
    if any(outcome.error is None for outcome in outcomes):
        yield DoctorFinding("ok", "egress", "receivers answer")
    for outcome in outcomes:
        if outcome.error == ErrorClass.ADDRESS_FORBIDDEN:
            if outcome.is_blocked_for_tenants:
                setting = "FENCEPOST_TENANT_ALLOW_NETWORKS"
            else:
                setting = "FENCEPOST_ALLOW_NETWORKS"
            yield DoctorFinding(
                "warning",
                "egress",
                f"{outcome.deliveries} recent deliveries, such as those of {outcome.subscription},"
                " were blocked because the address is not allowed",
                f"use a public address, or add the endpoint's network to {setting}",
            )
        elif outcome.error is not None and all(other.error is not None for other in outcomes):
            yield DoctorFinding(
                "problem",
                "egress",
                f"no receiver answered within the last hour; {outcome.deliveries} recent deliveries"
                f" failed with {outcome.error!r}",
                "check DNS, firewall and proxy on the workers' hosts",
            )


# Fleets


def check_node_triggers_and_owner(
    conn: Connection[Any], node: Node, fleet: Fleet
) -> Iterator[DoctorFinding]:
    """Check a node's triggers. On the owner, also check tenant moves and the WAL limit."""
    if missing := nodes.list_missing_fleet_triggers(conn, node):
        node_to_rejoin = fleet.nodes[-1] if node.is_owner else node
        yield DoctorFinding(
            "problem",
            "schema",
            f"triggers are missing or off, so it may accept what it must not: {', '.join(missing)}",
            _advice_to_rejoin_node(node_to_rejoin.name),
        )
    if node.is_owner and database_checks.has_no_wal_retention_limit(conn):
        yield DoctorFinding(
            "warning",
            "replication",
            "max_slot_wal_keep_size is not set: a node that is away can fill this disk",
            "ALTER SYSTEM SET max_slot_wal_keep_size = '10GB' (what it can spare), and reload",
        )
    if node.is_owner:
        for move in list_unfinished_moves(conn):
            yield DoctorFinding("ok" if move.is_running else "problem", "tenants", move.summary)


def check_fleet(connections: NodeConnections, settings: Settings) -> Iterator[DoctorFinding]:
    """Check replication, and compare each node with the owner or else the first reachable node."""
    owner = connections.conns.get(connections.fleet.owner.name)
    mark = None if owner is None else write_replication_mark(owner)
    behind: Collection[str] = []
    if mark is not None:
        behind = connections.wait_for_replication(mark, seconds=REPLICATION_TIMEOUT_SECONDS)
    for health in connections.read_health_of_each_node()[1:]:
        for finding in _check_node_replication(health, is_behind=health.node.name in behind):
            yield replace(finding, node=health.node.name)
    usable = {name: conn for name, conn in connections.conns.items() if not conn.closed}
    for name, conn in usable.items():
        first, reference = next(iter(usable.items()))
        findings = _check_node_has_owners_keys(conn, reference, settings)
        if name != first:
            findings = chain(
                _compare_revision_limits_clock(conn, reference, first, is_owner=reference is owner),
                findings,
            )
        yield from (replace(finding, node=name) for finding in _errors_as_findings(findings))


def _advice_to_rejoin_node(name: str) -> str:
    return f"run on the owner: fencepost node join {name} URL"


def _check_node_replication(health: NodeHealth, *, is_behind: bool) -> Iterator[DoctorFinding]:
    problems = health.problems
    fix = _advice_to_rejoin_node(health.node.name)
    if lost := problems.get(NodeProblemKind.SLOT_LOST):
        yield DoctorFinding("problem", "replication", f"its {lost}, so it gets no changes", fix)
    elif health.status and health.slot is None:
        age = format_duration((health.status.mark_age or 0) * 1000)
        yield DoctorFinding(
            "warning", "replication", f"without the owner, its copies are {age} old"
        )
    elif health.status and is_behind:
        message = f"a change has not reached it within {REPLICATION_TIMEOUT_SECONDS:g} s"
        yield DoctorFinding("problem", "replication", message, f"read its server's log, or {fix}")
    elif health.status:
        yield DoctorFinding("ok", "replication", "its copies are up to date")
    if held := problems.get(NodeProblemKind.WAL_HELD):
        fix = f"bring it back, or give it up: fencepost node leave {health.node.name} --lost"
        yield DoctorFinding("warning", "replication", f"it {held}", fix)


def _compare_revision_limits_clock(
    conn: Connection[Any], other: Connection[Any], name: str, *, is_owner: bool
) -> Iterator[DoctorFinding]:
    """Compare a node's revision, publishing limits and clock with those of the node ``name``."""
    ours = current_revision(conn) or ""
    theirs = current_revision(other) or ""
    if ours != theirs:
        is_stalling = is_owner and ours < theirs
        risk = ": copies may stall" if is_stalling else ""
        yield DoctorFinding(
            "problem" if is_stalling else "warning",
            "schema",
            f"it is at {ours}, and node {name} at {theirs}{risk}",
            "fencepost migrate --all-nodes",
        )
    if publish.read_publish_settings(conn) != publish.read_publish_settings(other):
        yield DoctorFinding(
            "warning",
            "publishing",
            f"its limits differ from those of node {name}, so they accept different events",
            "run: fencepost migrate --all-nodes, with the intended settings",
        )
    can_compress = min(ours, theirs) >= compression.REVISION
    if can_compress and bool(compression.read_choice(conn)) != bool(compression.read_choice(other)):
        yield DoctorFinding(
            "warning",
            "compression",
            f"it is on for only one of this node and node {name}",
            "run: fencepost compression on (or off)",
        )
    before = database_checks.read_postgres_server_info(other).clock
    clock = database_checks.read_postgres_server_info(conn).clock
    after = database_checks.read_postgres_server_info(other).clock
    skew = max(before - clock, clock - after)
    if skew > _MAX_NODE_CLOCK_SKEW_SECONDS:
        yield DoctorFinding(
            "warning",
            "clock",
            f"it differs from that of node {name} by {format_duration(skew * 1000)}; lists are"
            " merged by time, and a tenant that moves takes its due times along",
            "sync both with NTP",
        )


def _check_node_has_owners_keys(
    conn: Connection[Any], owner: Connection[Any], settings: Settings
) -> Iterator[DoctorFinding]:
    """Check that a node's workers have the keys with which the owner encrypts endpoints."""
    try:
        ring = settings.endpoint_keyring(DatabaseKeyStore(settings, "dashboard", is_read_only=True))
        sealing_id = keyring_workers_can_decrypt(owner, ring, "endpoints").sealing_key_id
    except (SettingsError, KeyUnavailableError):  # check_encryption_keys has reported this error
        return
    needed = {sealing_id}
    for endpoint in database_checks.read_sealed_endpoint_urls(owner):
        with suppress(KeyUnavailableError, UndecryptableError):
            needed.add(ring.key_id_of_blob(endpoint.endpoint_sealed))
    workers = database_checks.read_worker_key_checksums(conn)
    for check in ring.key_check_values("endpoints"):
        key_id = check.split(":")[1]
        if key_id in needed and any(check not in checks for checks in workers):
            yield DoctorFinding(
                "problem",
                "keys",
                f"its workers lack key {key_id}, which seals endpoints: their deliveries wait",
                "give the workers of every node the same FENCEPOST_ENDPOINT_KEYS",
            )
