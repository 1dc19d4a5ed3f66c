"""What ``migrate`` checks as a platform's release step. If it fails, the old processes stay."""

from collections.abc import Callable, Iterator
from contextlib import suppress

from psycopg.errors import InsufficientPrivilege, UndefinedColumn, UndefinedFunction, UndefinedTable

from fencepost.encryption.keyring import Keyring
from fencepost.errors import SchemaError, SettingsError
from fencepost.operations.checks.findings import DoctorFinding
from fencepost.operations.checks.keys import check_stored_data, check_workers_can_decrypt
from fencepost.operations.connections import open_cli_connection
from fencepost.settings import Settings
from fencepost.store.configuration.keys import DatabaseKeyStore
from fencepost.store.installation.environment import judge_name
from fencepost.store.schema_version import current_revision, head_revision


def load_new_settings() -> Settings:
    """Return the settings of the processes that are about to start, or raise SettingsError."""
    settings = Settings.load(require=("keys", "endpoint_keys", "secret_key"))
    if settings.trusted_hosts == Settings.load({}).trusted_hosts:
        raise SettingsError(
            "FENCEPOST_DASHBOARD_URL: set it to the app's address, or the web process would refuse"
            " every request from the router"
        )
    return settings


def check_against_database(
    settings: Settings,
    *,
    despite_missing_keys: bool,
    beside_old_workers: bool = True,
    say: Callable[[str], object],
) -> None:
    """Raise SettingsError if the new processes could not send."""
    try:
        conn = open_cli_connection(settings, "owner")
    except SchemaError, SettingsError:
        return  # the roles are missing: the migration makes them, or says why it cannot
    # The tables may be missing, older than 0.5.0, or restored without their rights.
    with conn, suppress(UndefinedTable, UndefinedFunction, UndefinedColumn, InsufficientPrivilege):
        verdict = judge_name(conn, settings.environment)
        # A copy sends nothing, and should not have the original's keys.
        if verdict and verdict.is_accepted and not despite_missing_keys:
            rings = _load_keyrings(settings, say)
            _refuse_on(check_stored_data(conn, *rings, is_detached=verdict.is_detached))
            # An upgrade of the schema shuts the running workers out, so their keys do not matter.
            if beside_old_workers and current_revision(conn) == head_revision():
                _refuse_on(check_workers_can_decrypt(conn, *rings))


def _load_keyrings(settings: Settings, say: Callable[[str], object]) -> tuple[Keyring, Keyring]:
    store = DatabaseKeyStore(settings, "owner", is_read_only=True)
    rings = settings.keyring(store), settings.endpoint_keyring(store)
    for ring in rings:
        if not ring.can_seal:
            say(f"Warning: the keys are not fully checked: {ring.kms_load_error}")
    return rings


def _refuse_on(findings: Iterator[DoctorFinding]) -> None:
    if finding := next(findings, None):
        raise SettingsError(
            f"{finding.message}: {(finding.fix or '').rstrip('.')}."
            " To go on anyway, add --despite-missing-keys."
        )
