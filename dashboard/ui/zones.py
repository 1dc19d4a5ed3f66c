"""The reader's time zone, which every page, chart and form follows."""

from datetime import UTC, tzinfo
from functools import cache
from typing import Final, cast
from zoneinfo import ZoneInfo, available_timezones

from flask import has_request_context, request

from fencepost.dashboard.runtime import cookie_name_prefix

_TIME_ZONE_ENVIRON_KEY: Final = "fencepost.zone"
_RELATIVE_TIMES_ENVIRON_KEY: Final = "fencepost.is_relative"
TIME_ZONE_HEADER: Final = "X-Time-Zone"
"""The header in which htmx sends the page's time zone, so that a fragment uses the same zone."""


@cache
def known_zone_names() -> frozenset[str]:
    """Return the IANA names of all zones. Without a tz database that is only UTC."""
    return frozenset(available_timezones() - {"localtime", "Factory"} | {"UTC"})


def zone_by_name(name: str) -> tzinfo:
    """Return the time zone with this name, which must be in ``known_zone_names()``."""
    return UTC if name == "UTC" else ZoneInfo(name)


def request_time_zone() -> tzinfo:
    """Return the zone for this request."""
    if not has_request_context():
        return UTC
    # Cache the zone in the request, because one page needs it hundreds of times.
    environ = request.environ
    if _TIME_ZONE_ENVIRON_KEY not in environ:
        environ[_TIME_ZONE_ENVIRON_KEY] = _zone_from_header_or_cookie()
    return cast("tzinfo", environ[_TIME_ZONE_ENVIRON_KEY])


def _zone_from_header_or_cookie() -> tzinfo:
    if (name := request.headers.get(TIME_ZONE_HEADER, "")) in known_zone_names():
        return zone_by_name(name)
    return UTC if _read_cookie("times") == "UTC" else zone_by_name(preferred_zone_name())


def preferred_zone_name() -> str:
    """Return the name of the zone chosen in the settings, or else the browser's, or else UTC."""
    for name in map(_read_cookie, ("zone", "browser_zone")):
        if name in known_zone_names():
            return name
    return "UTC"


def wants_relative_times() -> bool:
    """Return whether the reader wants recent times as ``12 s ago``."""
    if not has_request_context():
        return True
    environ = request.environ
    if _RELATIVE_TIMES_ENVIRON_KEY not in environ:
        environ[_RELATIVE_TIMES_ENVIRON_KEY] = _read_cookie("times") not in {"local", "UTC"}
    return bool(environ[_RELATIVE_TIMES_ENVIRON_KEY])


def _read_cookie(name: str) -> str:
    return request.cookies.get(cookie_name_prefix() + name, "")
