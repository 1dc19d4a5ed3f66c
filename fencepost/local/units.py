"""The systemd units: writing them, and running systemd's own commands."""

import shlex
import subprocess
import sysconfig
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from fencepost.errors import FencepostError, SettingsError
from fencepost.resources import resource_path

_COMMAND_TIMEOUT_SECONDS: Final = 180


class SystemdError(FencepostError):
    """A command of systemd failed."""


def program_path() -> Path:
    """Return the path of this installation's command."""
    return Path(sysconfig.get_path("scripts")) / "fencepost"


def write_units(root: Path) -> Iterator[Path]:
    """Write the units and the definition of their user, and yield each path."""
    program = _escape_path(program_path())
    for unit in sorted(resource_path("deploy/systemd").iterdir()):
        if unit.suffix == ".sysusers":
            target = root / "etc/sysusers.d/fencepost.conf"
        else:
            target = root / "etc/systemd/system" / unit.name
        text = unit.read_text(encoding="utf-8").replace("/opt/fencepost/bin/fencepost", program)
        try:
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(text, encoding="utf-8")
        except OSError as error:
            raise SettingsError(f"cannot write {target}: {error.strerror}") from None
        yield target


def _escape_path(path: Path) -> str:
    """Escape a program's path for systemd, which splits at spaces and expands ``%``."""
    text = str(path).replace("%", "%%")
    return f'"{text}"' if " " in text else text


def are_installed(root: Path) -> bool:
    """Return whether the units have been written."""
    return (root / "etc/systemd/system/fencepost-worker@.service").exists()


def list_enabled_services(root: Path) -> list[str]:
    """Return the services that start with the machine."""
    return [
        each.stem
        for name in ("worker@*", "dashboard")
        for each in sorted(root.glob(f"etc/systemd/system/*.wants/fencepost-{name}.service"))
    ]


def list_first_services(root: Path, *, workers: int) -> list[str]:
    """Return the services of a new machine, but for those that an administrator has masked."""
    folder = root / "etc/systemd/system"
    masked = {each.stem for each in folder.glob("fencepost-*") if each.is_char_device()}
    numbers = () if "fencepost-worker@" in masked else range(1, workers + 1)
    names = (*(f"fencepost-worker@{number}" for number in numbers), "fencepost-dashboard")
    return [name for name in names if name not in masked]


def run(command: Sequence[str]) -> None:
    """Run a command of systemd, or raise SystemdError."""
    try:
        subprocess.run(command, check=True, timeout=_COMMAND_TIMEOUT_SECONDS)  # noqa: S603 - ours
    except (OSError, subprocess.SubprocessError) as error:
        raise SystemdError(
            f"`{shlex.join(command)}` did not succeed; see why with: systemctl status 'fencepost-*'"
        ) from error
