"""Runs all checks in order."""

from collections.abc import Iterator
from typing import Any

from psycopg import Connection

from fencepost.errors import SettingsError
from fencepost.local.postgres import ensure_database_running
from fencepost.operations.checks import database, schema, sending, workers
from fencepost.operations.checks.findings import DoctorFinding, errors_as_findings, problem, warning
from fencepost.operations.checks.keys import check_encryption_keys
from fencepost.operations.checks.rights import check_owners_and_grants
from fencepost.operations.checks.settings import (
    KEY_SETTING_NAMES,
    check_an_admin_has_password,
    check_environment_name,
    check_openid_provider,
    check_risky_settings,
    check_secret_file_modes,
    check_settings_in_force,
)
from fencepost.operations.checks.sources import check_sources
from fencepost.operations.connections import open_cli_connection
from fencepost.settings import Settings, host
from fencepost.settings.secrets import has_embedded_database
from fencepost.store.connections import schema_of
from fencepost.store.health.status import DatabaseStatus
from fencepost.store.installation import environment
from fencepost.store.installation.choices import read_choices
from fencepost.store.publishing.publish import require_publish_settings
from fencepost.store.repairs import describe_failed_restore
from fencepost.store.schema_version import check_schema_compatible


def run_all_checks() -> Iterator[DoctorFinding]:
    """Load the settings and check everything. An error that ends the checks is the last finding."""
    try:
        settings = Settings.load(require=KEY_SETTING_NAMES)
    except SettingsError as error:
        for fault in str(error).splitlines():
            yield problem("settings", fault)
        return
    yield from check_risky_settings(settings)
    yield from (warning("settings", *fault) for fault in host.find_environment_faults())
    yield from check_openid_provider(settings)
    if settings.is_embedded:
        if not has_embedded_database(settings.home):
            fix = host.advise_on_use() or "fencepost up"
            yield problem("database", f"there is none in {settings.home} yet", fix)
            return
        yield from check_secret_file_modes(settings.home)
    yield from errors_as_findings(_connect_and_check(settings))


def _connect_and_check(settings: Settings) -> Iterator[DoctorFinding]:
    with (
        ensure_database_running(settings) as resolved,
        open_cli_connection(resolved, "dashboard") as conn,
    ):
        yield from _check_database(conn, resolved)


def _check_database(conn: Connection[Any], settings: Settings) -> Iterator[DoctorFinding]:
    yield from database.check_database_tls(conn, settings)
    yield from database.check_postgres_server(conn, settings)
    yield from database.check_listen_notify(conn)
    yield from database.check_primary_and_standbys(conn)
    yield from database.check_replica_for_exports(settings)
    if damage := describe_failed_restore(conn, schema_of(conn)):
        yield problem("schema", *damage)
        return
    yield from check_owners_and_grants(conn, schema_of(conn))
    check_schema_compatible(conn)
    yield from schema.check_revision_and_triggers(conn)
    require_publish_settings(conn)
    environments = environment.read_accepted_environments(conn, settings.environment)
    yield from check_environment_name(environments)
    if environments is None or (environments.mismatch_message and not environments.is_sending):
        # The database may be a clone from another environment, such as production. Further checks
        # would only report symptoms of that, and ask for the original's encryption keys.
        return
    yield from check_encryption_keys(conn, settings, is_detached=environments.is_detached)
    status = DatabaseStatus(conn)
    yield from check_settings_in_force(status, settings)
    settings = settings.following(read_choices(conn))
    yield from workers.check_workers_and_queue(status)
    yield from workers.check_connection_budgets(status, settings)
    yield from sending.check_holds(status)
    yield from workers.check_background_jobs(status)
    yield from workers.check_retention(conn, settings.retention_days)
    yield from check_sources(status, settings)
    yield from sending.check_rows_database_refused(conn)
    yield from sending.check_outbound_connectivity(status)
    yield from sending.check_unsent_mail(conn)
    yield from sending.check_delivery_health(conn)
    yield from sending.check_tenant_urls_allowed(conn, settings)
    yield from sending.check_client_cert_expiry(conn)
    yield from sending.check_token_expiry(status)
    yield from sending.check_mail_tried_recently(conn, settings)
    yield from check_an_admin_has_password(conn, settings)
    yield from schema.check_schema_encoding_bloat(conn)
