"""Turns a database's URL, as frameworks and providers write it, into the one that libpq reads."""

import re
from contextlib import suppress
from typing import Final
from urllib.parse import unquote

from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import Conninfo

_DEFAULT_POSTGRESQL_PORT: Final = 5432
_PORT_LIST_PATTERN: Final = re.compile(r"[0-9,]*")
_AS_COPIED_PATTERN: Final = re.compile(
    r"""(?: (?:export\ +)? \w+\ *=\ * | psql\ + )? (?P<quote>["']?) (?P<url>.*) (?P=quote)""",
    re.VERBOSE | re.DOTALL,
)
_URL_PATTERN: Final = re.compile(
    r"""(?P<scheme>postgres(?:ql)?|postgis|pgsql|psql|timescale(?:gis)?) (?:\+\w+)? ://
        (?=.) (?P<address>(?:[^@/]*@)?[^?]*) (?:\?(?P<query>.*))?""",
    re.VERBOSE | re.DOTALL,
)
_OF_THE_APPLICATION: Final = {"schema", "schema_search_path", "encoding"}
"""These say nothing about how to connect. They do not choose our schema either."""
_SSL_MODES: Final = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
_TRANSLATIONS: Final = {
    **{f"ssl={mode}": f"sslmode={mode}" for mode in _SSL_MODES},
    **dict.fromkeys(("ssl=True", "ssl=1", "sslmode=no-verify"), "sslmode=require"),
    **dict.fromkeys(("ssl=false", "ssl=False", "ssl=0"), "sslmode=disable"),
}
_TLS_ADVICE: Final = (
    "; to verify the server, write sslmode=verify-full and its authority's file as sslrootcert"
)
_POOLER_ADVICE: Final = "; if it leads to a pooler in transaction mode, use the direct address"


def parse_database_url(text: str) -> str:
    """Return the URL for libpq. libpq's errors are hidden because they can quote the password."""
    copied = _AS_COPIED_PATTERN.fullmatch(text)
    if not (copied and (found := _URL_PATTERN.fullmatch(copied["url"]))):
        raise ValueError("must be a URL such as postgresql://user:password@host:5432/database")
    if not found[0].isprintable() or " " in found[0]:
        raise ValueError("contains a space or a control character; percent-encode it, as in %20")
    scheme = "postgres" if found["scheme"] == "postgres" else "postgresql"
    address = f"{scheme}://{found['address']}"
    _require_readable(address)
    query = "&".join(_translate_query(found["query"] or ""))
    url = f"{address}?{query}" if query else address
    _require_readable(url)
    return url


def _translate_query(query: str) -> list[str]:
    """Return libpq's parameters. One about TLS or pooling is refused rather than dropped."""
    parameters = [
        (unquote(each.partition("=")[0]), _translate_parameter(each))
        for each in query.split("&")
        if each
    ]
    names = {name for name, _ in parameters}
    known = {option.keyword.decode() for option in Conninfo.get_defaults()}
    if any("?" in each for name, each in parameters if name in _OF_THE_APPLICATION):
        raise ValueError("has a second ?; write & between its parameters")
    if "sslmode" in names and any(name == "ssl" and "sslmode" in each for name, each in parameters):
        raise ValueError("has both sslmode and ssl; remove ssl")
    if {"schema", "sslcert"} <= names and "sslkey" not in names:  # Prisma's name for the authority
        known.discard("sslcert")
    foreign = sorted(names - known - _OF_THE_APPLICATION - {"ssl", "requiressl"})
    if foreign and "@" not in query:  # or they may be the end of a password
        tls = _TLS_ADVICE * any("ssl" in name.lower() for name in foreign)
        pooler = _POOLER_ADVICE * bool({"pgbouncer", "supa"}.intersection(foreign))
        raise ValueError(f"has parameters to remove: {', '.join(foreign)}{tls}{pooler}")
    return [each for name, each in parameters if name not in _OF_THE_APPLICATION]


def _translate_parameter(parameter: str) -> str:
    name, _, value = parameter.partition("=")
    if name == "options":  # frameworks leave = as it is, and write a space as +
        return "options=" + re.sub(r"(?<=-c)\+|\+(?=-[c-])", "%20", value.replace("=", "%3D"))
    return _TRANSLATIONS.get(parameter, parameter)


def _require_readable(url: str) -> None:
    parts = {"host": "@"}
    with suppress(ProgrammingError):
        parts = {name: str(value) for name, value in conninfo_to_dict(url).items()}
    # With an unescaped password, libpq may parse its tail as the host or port.
    if "@" in parts.get("host", "") or not _PORT_LIST_PATTERN.fullmatch(parts.get("port", "")):
        raise ValueError(
            "cannot be read: in a password write % as %25, / as %2F and @ as %40; the query may"
            " only contain libpq parameters"
        )
    if parts.get("sslmode", "prefer") not in _SSL_MODES:
        raise ValueError(f"needs one of these as its sslmode: {', '.join(_SSL_MODES)}")


def database_hosts_and_ports(url: str) -> set[tuple[str, int]]:
    """Return the TCP hosts and ports in a database URL."""
    parts = conninfo_to_dict(url)
    ports = [
        int(port or _DEFAULT_POSTGRESQL_PORT) for port in str(parts.get("port") or "").split(",")
    ]
    return {
        (host, ports[min(index, len(ports) - 1)])
        for name in ("host", "hostaddr")
        for index, host in enumerate(str(parts.get(name) or "").split(","))
        if host and not host.startswith("/")
    }
