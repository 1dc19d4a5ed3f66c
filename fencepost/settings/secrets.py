"""Generated secrets, stored next to the embedded database."""

import os
import secrets
import shlex
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Final

from fencepost.errors import SettingsError
from fencepost.settings import host

POSTGRES_DATA_FOLDER: Final = "postgres"
"""The embedded PostgreSQL's data directory, inside ``FENCEPOST_HOME``."""

_GROUP_OR_OTHER_MODE_BITS: Final = stat.S_IRWXG | stat.S_IRWXO


def has_embedded_database(home: Path) -> bool:
    """Return whether ``home`` contains an embedded database."""
    return (home / POSTGRES_DATA_FOLDER).is_dir()


def wrong_home_folder_advice(home: Path) -> str:
    """Return advice for a program that does not find the embedded database in ``home``."""
    nearby = (folder / ".fencepost" for folder in home.absolute().parents)
    if nearby_home := next(filter(_has_readable_embedded_database, nearby), None):
        return (
            f"to use that of `fencepost up`: export FENCEPOST_HOME={shlex.quote(str(nearby_home))}"
        )
    if advice := host.advise_on_use():
        return advice
    return "if `fencepost up` runs in another DIRECTORY: export FENCEPOST_HOME=DIRECTORY/.fencepost"


def missing_secret_advice(name: str, home: Path | None, *, is_embedded: bool) -> str:
    """Return the error for a missing secret. If workers have a key already, it must be copied."""
    setting = f"FENCEPOST_{name.upper()}"
    if home is not None and is_embedded:
        return (
            f"{setting}: is not set, and there is no embedded database in {home};"
            f" {wrong_home_folder_advice(home)}; with your own database, export"
            " FENCEPOST_CONFIG=FILE if its settings are in a file, or copy the setting from the"
            " workers"
        )
    how = "make one" if name == "secret_key" else "copy it from the workers, or make the first"
    advice = f"{how} with: openssl rand -hex 32"
    if home is not None and _has_readable_embedded_database(home):
        advice = f"to use the database in {home}: unset FENCEPOST_DATABASE_URL; otherwise {advice}"
    return f"{setting}: is not set; {advice}"


def read_or_create_secret(path: Path, generate: Callable[[], str]) -> str:
    """Read a secret from a private file, creating it if necessary, or raise SettingsError.

    The file is linked into place atomically, so racing processes all get the winner's secret.
    """
    try:
        if not path.exists():
            _create_secret_file(path, generate())
        return _read_owner_only_file(path)
    except OSError as error:
        raise SettingsError(f"{path}: {error.strerror}") from error


def _has_readable_embedded_database(home: Path) -> bool:
    try:
        return has_embedded_database(home)
    except PermissionError:  # the folder belongs to another user
        return False


def _create_secret_file(path: Path, text: str) -> None:
    temp_path = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    handle = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        with os.fdopen(handle, "w", encoding="utf-8") as file:
            file.write(text + "\n")
            file.flush()
            os.fsync(file.fileno())
        try:
            os.link(temp_path, path)
        except FileExistsError:
            return
        _fsync_folder(path.parent)
    finally:
        temp_path.unlink()


def _read_owner_only_file(path: Path) -> str:
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC), "rb") as file:
        status = os.fstat(file.fileno())
        if status.st_mode & _GROUP_OR_OTHER_MODE_BITS or status.st_uid != os.geteuid():
            raise SettingsError(
                f"{path}: others can read this secret, or it belongs to another user: "
                "chmod 600 it, or run as its owner"
            )
        return file.read().decode("utf-8", "replace").strip()


def _fsync_folder(folder: Path) -> None:
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
