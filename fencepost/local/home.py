"""``FENCEPOST_HOME``: the folder of private state, which is often inside the user's repository."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from fencepost.errors import SettingsError

# Not "*": FENCEPOST_HOME may name a folder that also has files of the user.
_IGNORE_HEADING: Final = "# Fencepost's database, keys and logs"
_OWN_FILES: Final = (
    "postgres", "postgres.new", "run", "logs", "demo.json", "in-use.lock", "start.lock",
    "keys", "endpoint_keys", "secret_key", "database_password",
    "database_port", "practice_port", "shop_port",
)  # fmt: skip


def prepare_home(home: Path) -> None:
    """Create the folder if needed, and make git ignore our files in it. Raises SettingsError."""
    # Under root, the embedded server runs as another user, who must be able to traverse the folder.
    mode = 0o711 if os.geteuid() == 0 else 0o700
    try:
        home.mkdir(mode=mode, parents=True, exist_ok=True)
    except FileExistsError:
        raise SettingsError(f"FENCEPOST_HOME: {home} is not a folder") from None
    except OSError as error:
        raise unwritable_home_error(error.filename, error.strerror) from error
    if not os.access(home, os.W_OK, effective_ids=True):
        raise unwritable_home_error(home, "it is read-only, or belongs to another user")
    with suppress(OSError):  # the user's own .gitignore may be read-only, or a link
        if not is_open_to_others(home):
            _hide_from_git(home)


def is_open_to_others(home: Path) -> bool:
    """Return whether the folder is another user's, or anyone's to write. Keys never go there."""
    status = home.stat()
    return status.st_uid not in {os.geteuid(), 0} or bool(status.st_mode & 0o002)


def unwritable_home_error(path: object, reason: str | None) -> SettingsError:
    """Return the error for a path in ``FENCEPOST_HOME`` that this process cannot write."""
    return SettingsError(
        f"FENCEPOST_HOME: {path}: {reason}; give this user a folder of its own, or run as the"
        " folder's owner"
    )


def _hide_from_git(home: Path) -> None:
    flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW
    with os.fdopen(os.open(home / ".gitignore", flags, 0o644), "r+b") as file:
        before = file.read()
        if _IGNORE_HEADING.encode() in before:
            return
        lines = [_IGNORE_HEADING, *(f"/{name}" for name in _OWN_FILES)]
        if before:
            lines.insert(0, "")
        elif not (home / ".git").exists():
            lines.append("/.gitignore")
        file.write("".join(f"{line}\n" for line in lines).encode())
