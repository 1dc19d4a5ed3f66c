"""The variables of a hosting platform, which count only with ``FENCEPOST_PLATFORM=1``."""

from collections.abc import Collection, Mapping
from typing import Any, Final

from fencepost.settings.database_url import parse_database_url
from fencepost.settings.values import ListenAddress, integer_parser

# Render has Cloudflare before its balancer, and Fly adds the app's own address.
_HOPS_BY_PLATFORMS_VARIABLE: Final = {"RENDER": 3, "FLY_APP_NAME": 2}
# Heroku's router keeps an idle connection for 90 seconds, and Render advises 120.
_KEEPALIVE_SECONDS: Final = 125


def read_platform_values(
    environ: Mapping[str, str], given: Collection[str], bind: ListenAddress, errors: list[str]
) -> dict[str, Any]:
    """Return the settings that the platform decides. ``given`` names those that the user set."""
    values: dict[str, Any] = {"is_embedded": False}
    if "FENCEPOST_PROXY_HOPS" not in given:
        hops = (count for name, count in _HOPS_BY_PLATFORMS_VARIABLE.items() if environ.get(name))
        values["proxy_hops"] = next(hops, 1)
    if "FENCEPOST_KEEPALIVE_SECONDS" not in given:
        values["keepalive_seconds"] = _KEEPALIVE_SECONDS
    if "FENCEPOST_DATABASE_URL" not in given:
        try:
            values["database_url"] = parse_database_url(environ.get("DATABASE_URL", "").strip())
        except ValueError as error:
            errors.append(f"DATABASE_URL: {error}; or set FENCEPOST_DATABASE_URL")
    host = bind.host if "FENCEPOST_BIND" in given else "0.0.0.0"  # noqa: S104  # for the router
    # PORT beats the port of FENCEPOST_BIND, which our container image sets.
    port = environ.get("PORT", "").strip() or str(bind.port)
    try:
        values["bind"] = ListenAddress(host, integer_parser(0, 65535)(port))
    except ValueError as error:
        errors.append(f"PORT: {error}")
    return values
