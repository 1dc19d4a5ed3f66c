"""Checks the files that a database URL names, which libpq opens only when it connects.

Without this check, a program would take an unreadable certificate for an outage and wait for ever.
"""

import os
import re
import stat
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from psycopg.conninfo import conninfo_to_dict

_ENV_VAR_BY_LIBPQ_OPTION: Final = {
    "host": "PGHOST",
    "hostaddr": "PGHOSTADDR",
    "password": "PGPASSWORD",
    "sslmode": "PGSSLMODE",
    "sslrootcert": "PGSSLROOTCERT",
    "sslcert": "PGSSLCERT",
    "sslkey": "PGSSLKEY",
    "sslcrl": "PGSSLCRL",
}
"""The environment variable that libpq reads for each option that the URL omits.

``PGPASSFILE`` is left out: it may be meant for another program.
"""
_LIBPQ_FILE_OPTIONS: Final = ("sslrootcert", "sslcert", "sslkey", "sslcrl", "passfile")
_NON_FILE_OPTION_PATTERN: Final = re.compile(r"sslrootcert=system|passfile=/dev/null|sslkey=\w+:.*")
"""Values that name no file to check: the system's CAs, /dev/null, or a key in an OpenSSL engine."""
_GROUP_OR_OTHER_MODE_BITS: Final = stat.S_IRWXG | stat.S_IRWXO


class LibpqFileProblem(NamedTuple):
    """A problem with a file that libpq opens. If not fatal, libpq connects without the file."""

    message: str
    is_fatal: bool


def find_file_problems(url: str) -> Iterator[LibpqFileProblem]:
    """Yield the problems that this process would have with the files that a database URL names."""
    options = {
        name: os.environ[key] for name, key in _ENV_VAR_BY_LIBPQ_OPTION.items() if os.getenv(key)
    }
    options |= {name: str(value) for name, value in conninfo_to_dict(url).items() if value}
    for name in _LIBPQ_FILE_OPTIONS:
        path = options.get(name)
        if (
            path is None
            or _NON_FILE_OPTION_PATTERN.fullmatch(f"{name}={path}")
            or not _will_libpq_open(name, options)
        ):
            continue
        if problem := _describe_file_problem(name, Path(path)):
            yield LibpqFileProblem(f"{name}={path} {problem}", _is_needed_to_connect(name, options))


def _will_libpq_open(name: str, options: Mapping[str, str]) -> bool:
    if name == "passfile":
        return "password" not in options
    hosts = (options.get("hostaddr") or options.get("host", "")).split(",")
    is_tcp = any(host and host[0] not in "/@" for host in hosts)
    return is_tcp and options.get("sslmode") != "disable"


def _is_needed_to_connect(name: str, options: Mapping[str, str]) -> bool:
    if name == "passfile":
        return not _is_file_missing(options[name])  # a missing passfile may be written later
    mode = "verify-full" if options.get("sslrootcert") == "system" else options.get("sslmode")
    if mode not in {"require", "verify-ca", "verify-full"} or name == "sslcrl":
        return False
    if name == "sslkey":
        return "sslcert" in options and not _is_file_missing(options["sslcert"])
    return not _is_file_missing(options[name]) or (name == "sslrootcert" and mode != "require")


def _is_file_missing(path: str) -> bool:
    try:
        Path(path).stat()
    except OSError as error:
        return not isinstance(error, PermissionError)
    return False


def _describe_file_problem(name: str, path: Path) -> str | None:
    try:
        status = path.stat()
        if not stat.S_ISREG(status.st_mode):
            return "is not a file"
        path.open("rb").close()
    except PermissionError:
        fix = {
            "sslkey": "give it to root and this user's group, with mode 640",
            "passfile": "give it to this user, with mode 600",
        }.get(name, "chmod 644 it")
        return f"cannot be read by this process's user: {fix}, and let the user into its folder"
    except OSError as error:
        return f"cannot be read: {error.strerror}"
    allowed = stat.S_IRGRP if name == "sslkey" and status.st_uid == 0 else 0
    if name in {"sslkey", "passfile"} and status.st_mode & _GROUP_OR_OTHER_MODE_BITS & ~allowed:
        mode = "640" if allowed else "600"
        return f"is open to others, so libpq refuses it: chmod {mode} it"
    return None
