"""Checks of the settings, the files with secrets, and single sign-on."""

import stat
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

from psycopg import Connection

from fencepost.operations.checks.findings import DoctorFinding, ok, problem, warning
from fencepost.settings import Settings
from fencepost.store.access import identities
from fencepost.store.installation import environment
from fencepost.store.publishing import publish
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


def check_publish_limits_match(
    conn: Connection[Any], settings: Settings
) -> Iterator[DoctorFinding]:
    """Compare the publishing limits stored in the database with the local settings."""
    stored = publish.read_publish_settings(conn)
    for name, value in stored._asdict().items():
        if getattr(settings, name) != value:
            yield warning(
                "publishing",
                f"the database holds FENCEPOST_{name.upper()} = {value:d}, the settings here"
                f" {getattr(settings, name):d}; producers use the database's value",
                "run: fencepost migrate, with the intended settings",
            )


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
