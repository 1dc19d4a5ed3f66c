"""Checks of the settings, the files with secrets, and single sign-on."""

import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

from psycopg import Connection

from fencepost.models import DEFAULT_RETENTION
from fencepost.operations.checks.findings import DoctorFinding, ok, problem, warning
from fencepost.settings import Settings, choices, is_same_choice
from fencepost.store.access import identities
from fencepost.store.health.status import DatabaseStatus
from fencepost.store.installation import environment
from fencepost.store.installation.choices import read_choices
from fencepost.text import quote_for_shell

KEY_SETTING_NAMES: Final = ("keys", "endpoint_keys", "secret_key")


def check_risky_settings(settings: Settings) -> Iterator[DoctorFinding]:
    """Warn about settings that are valid but risky."""
    yield from (warning("settings", text) for text in settings.warnings)
    if settings.lease_seconds < settings.deadline_seconds:
        yield warning(
            "lease",
            f"a lease of {settings.lease_seconds:g} s is shorter than an attempt may take"
            f" ({settings.deadline_seconds:g} s): a late heartbeat can cause a duplicate",
            f"set FENCEPOST_LEASE_SECONDS to {2 * settings.deadline_seconds:g} or more",
        )
    if not is_loopback_host(settings.bind.host) and settings.proxy_hops == 0:
        yield warning(
            "dashboard",
            f"it listens on {settings.bind} without a proxy in front: passwords are not encrypted",
            "put a TLS proxy in front and set FENCEPOST_PROXY_HOPS=1, or bind to 127.0.0.1",
        )
    if settings.allow_networks:
        networks = ", ".join(map(str, settings.allow_networks))
        yield warning(
            "endpoints",
            f"subscriptions may reach {networks}, including any internal service there",
            "unset FENCEPOST_ALLOW_NETWORKS unless your receivers are in these networks",
        )
    if settings.tenant_allow_networks:
        networks = ", ".join(map(str, settings.tenant_allow_networks))
        yield warning(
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
    for path in (home / name for name in KEY_SETTING_NAMES):
        with suppress(FileNotFoundError):
            if path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
                exposed = True
                yield problem(
                    "keys", f"others can read {path}", f"chmod 600 {quote_for_shell(str(path))}"
                )
    if not exposed:
        yield ok("keys", f"only the owner can read the secrets in {home}")


def check_settings_in_force(status: DatabaseStatus, settings: Settings) -> Iterator[DoctorFinding]:
    """Show the installation's choices, and name whoever was given another value."""
    stored = {"retention_days": str(DEFAULT_RETENTION.days)} | read_choices(status.conn)
    in_force = {name: text for name, text in stored.items() if text != choices.DEFAULT_WORD}
    reports = [worker.settings for worker in status.running_workers]
    for name in choices.LIMITS_OF_ONE_WORKER:
        if limits := [str(report[name]) for report in reports if name in report]:
            in_force[name] = min(limits, key=int)
    for name, text in sorted(in_force.items()):
        yield ok("settings", f"FENCEPOST_{name.upper()} is {text}")
    for worker in status.running_workers:
        for difference in _describe_differences(stored, worker.settings):
            fix = "give it the same value or none, and restart it"
            yield problem("workers", f"{worker.worker_id} has {difference}", fix)
    for difference in _describe_differences(stored, settings.own_choices):
        fix = "to choose this value, run fencepost migrate and restart the services"
        yield warning("settings", f"this command has {difference}", fix)


def _describe_differences(stored: choices.Choices, given: Mapping[str, object]) -> Iterator[str]:
    for name in sorted(given.keys() & choices.REMEMBERED):
        chosen = stored.get(name, choices.DEFAULT_WORD)
        if not is_same_choice(name, str(given[name]), chosen):
            yield f"FENCEPOST_{name.upper()}={given[name]}, but the installation has {chosen}"


def check_environment_name(
    environments: environment.AcceptedEnvironments | None,
) -> Iterator[DoctorFinding]:
    """Check that the database belongs to this environment, and is no unconfirmed copy."""
    if environments is None:
        yield problem("environment", "it is not recorded", "fencepost migrate")
        return
    names = environments.names or [environments.name]
    message = f"this database belongs to {environment.format_environment_names(*names)}"
    if environments.mismatch_message:
        yield problem(
            "environment", environments.mismatch_message, environment.ENVIRONMENT_MISMATCH_ADVICE
        )
    else:
        yield ok("environment", message)


def check_openid_provider(settings: Settings) -> Iterator[DoctorFinding]:
    """Check that the OpenID provider publishes usable metadata and keys."""
    if not settings.oidc_issuer:
        return
    from fencepost.access import oidc  # noqa: PLC0415  # only needed with single sign-on

    try:
        oidc.check_provider_is_usable(settings)
    except oidc.ProviderError as error:
        fix = "check FENCEPOST_OIDC_ISSUER and the provider; passwords still work"
        yield problem("single sign-on", f"{settings.oidc_issuer}: {error}", fix)
    else:
        yield ok("single sign-on", f"{settings.oidc_issuer} answers and has keys")
    if role := settings.oidc_default_role:
        yield warning(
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
        for user in identities.list_users(conn)
    ):
        yield warning(
            "single sign-on",
            "no admin has a password, so none can log in while the provider is down",
            "fencepost user add NAME --role admin",
        )
