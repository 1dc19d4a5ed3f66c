"""What ``migrate`` checks as a platform's release step. If it fails, the old processes stay."""

from __future__ import annotations

from fencepost.cli.doctor_keys import check_missing_keys
from fencepost.cli.session import open_cli_connection
from fencepost.errors import SettingsError
from fencepost.settings import Settings
from fencepost.store.configuration.keys import DatabaseKeyStore
from fencepost.store.installation.environment import read_accepted_environments


def load_new_settings() -> Settings:
    """Return the settings of the processes that are about to start, or raise SettingsError."""
    settings = Settings.load(require=("keys", "endpoint_keys", "secret_key"))
    if settings.trusted_hosts == Settings.load({}).trusted_hosts:
        raise SettingsError(
            "FENCEPOST_DASHBOARD_URL: set it to the app's address, or the web process would refuse"
            " every request from the router"
        )
    return settings


def require_keys_in_use(settings: Settings) -> None:
    """Raise SettingsError if the new processes would lack a key that sending needs."""
    store = DatabaseKeyStore(settings, "dashboard", is_read_only=True)
    rings = settings.keyring(store), settings.endpoint_keyring(store)
    with open_cli_connection(settings, "dashboard") as conn:
        environments = read_accepted_environments(conn, settings.environment)
        if environments is None or not environments.is_accepted:
            return  # a copy sends nothing, and should not have the original's keys
        for finding in check_missing_keys(conn, *rings, is_detached=environments.is_detached):
            if finding.level == "problem":
                raise SettingsError(
                    f"{finding.message}: {(finding.mend or '').rstrip('.')}."
                    " If that key is lost, add --despite-missing-keys."
                )
