"""Checks that a machine could run the services, before anything on it is changed."""

import os
import pwd
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from fencepost.errors import SettingsError
from fencepost.local.units import program_path

_USER: Final = "fencepost"
_HIDDEN_FROM_SERVICES: Final = ("home", "root", "run/user", "tmp", "var/tmp")
"""The folders that ``ProtectHome`` and ``PrivateTmp`` hide."""
_FIRST_SYSTEMD: Final = 251  # the units name their credentials with %d
_SERVERS_LIBRARIES: Final = ("flask", "gunicorn", "jinja2", "requests", "sqlalchemy")
_RIGHTS_PATTERN: Final = re.compile(
    r"^\s*(User|Group|SupplementaryGroups|LoadCredential)\s*=", re.MULTILINE
)


def require_usable(root: Path) -> None:
    """Raise SettingsError unless systemd runs here, and its services could run this program."""
    if not (root / "run/systemd/system").is_dir():
        raise SettingsError(
            "systemd does not run this machine; see docs/guides/containers.md or platforms.md"
        )
    if (version := _read_systemd_version()) and version < _FIRST_SYSTEMD:
        raise SettingsError(
            f"systemd {version} cannot pass the keys to the services, which need {_FIRST_SYSTEMD};"
            " upgrade it, or see docs/guides/containers.md"
        )
    for path in (program_path(), Path(sys.executable), Path(__file__)):
        if any(path.resolve().is_relative_to(root / each) for each in _HIDDEN_FROM_SERVICES):
            raise SettingsError(
                f"the services cannot read {path.resolve()}; install Python and Fencepost into"
                " /opt, as in docs/guides/production.md"
            )
    require_readable(root, _list_program_files())


def require_readable(root: Path, files: Iterable[Path]) -> None:
    """Raise SettingsError if the services' user, who may not exist yet, could not read a file."""
    overrides = root.glob("etc/systemd/system/fencepost-*.d/*.conf")
    if any(_RIGHTS_PATTERN.search(each.read_text(errors="replace")) for each in overrides):
        return  # an administrator has given the services other rights
    paths = {
        each for file in files for path in (file, file.resolve()) for each in (path, *path.parents)
    }
    user, groups = _find_user()
    for path in sorted(paths):
        if root in path.parents and path.exists() and not _may_use(path, user, groups):
            fix = f"-R a+rX {sys.prefix}" if path.is_relative_to(sys.prefix) else f"a+rX {path}"
            raise SettingsError(
                f"the services run as the user {_USER}, who cannot read {path}, so nothing was"
                f" changed. Unless it holds a secret, run this and then setup again: chmod {fix}"
            )


def _read_systemd_version() -> int | None:
    with suppress(OSError, subprocess.SubprocessError):
        command = ["systemctl", "--version"]
        text = subprocess.check_output(command, text=True, timeout=30)  # noqa: S603 - ours
        if found := re.match(r"systemd (\d+)", text):
            return int(found[1])
    return None


def _list_program_files() -> Iterator[Path]:
    """Yield the program, its interpreter, its own files, and those of the libraries in use."""
    yield from (program_path(), Path(sys.executable))
    specs = (find_spec(name) for name in _SERVERS_LIBRARIES)
    yield from (Path(spec.origin) for spec in specs if spec and spec.origin)
    loaded = (vars(module).get("__file__") for module in [*sys.modules.values()] if module)
    yield from map(Path, filter(None, loaded))
    package = Path(__file__).parents[1]
    yield from (each for each in package.rglob("*") if "__pycache__" not in each.parts)


def _find_user() -> tuple[int | None, list[int]]:
    try:
        user = pwd.getpwnam(_USER)
    except KeyError:
        return None, []
    return user.pw_uid, os.getgrouplist(_USER, user.pw_gid)


def _may_use(path: Path, user: int | None, groups: list[int]) -> bool:
    """A folder must let the user through. With an access control list, assume that it does."""
    status = path.stat()
    rights = status.st_mode >> (6 if status.st_uid == user else 3 * (status.st_gid in groups))
    with suppress(OSError, AttributeError):
        if "system.posix_acl_access" in os.listxattr(path):
            return True
    return bool(rights & (os.X_OK if path.is_dir() else os.R_OK))
