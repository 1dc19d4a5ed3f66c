"""The form of the table of settings: each line is a dataclass field and what is said of it."""

from __future__ import annotations

import codecs
import dataclasses
import difflib
import os
import stat
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Final

from fencepost.errors import SettingsError


@dataclass(frozen=True, slots=True)
class Setting:
    """One line of the table."""

    name: str
    """The environment variable."""
    default: str | None
    """As it would be written; None: what stands in ``shown`` happens."""
    shown: str
    """The default in words, for people."""
    unit: str
    """Of the value; empty where the name says it all."""
    help: str
    is_secret: bool
    """May be given as ``NAME_FILE``; never shown."""
    parse: Callable[[str], Any]

    @property
    def field(self) -> str:
        """The field that holds it."""
        return self.name.removeprefix(PREFIX).lower()

    def read(self, text: str | None, faults: list[str]) -> Any:  # noqa: ANN401  # any field's
        """Parse a text; None where there is none, or it has a fault, which is added to them."""
        if text is None or text == UNREADABLE:
            return None
        try:
            return self.parse(text)
        except SettingsError as error:
            faults.append(str(error))
        except ValueError as error:
            faults.append(f"{self.name}: {error}")
        return None


def setting(
    parse: Callable[[str], Any],
    help_text: str,
    *,
    default: str | None = None,
    shown: str | None = None,
    unit: str = "",
    secret: bool = False,
) -> Any:  # noqa: ANN401  # a dataclass field stands for a value of any type
    """Make a field of the table.

    Args:
        parse: reads the text; ValueError says what is wrong with it.
        help_text: what it is for.
        default: as it would be written; None: ``shown`` says what happens.
        shown: the default in words.
        unit: of the value.
        secret: it is never shown.
    """
    if shown is None:
        shown = f"`{default}`" if default else "empty"
    about = {
        "parse": parse,
        "help": help_text,
        "default": default,
        "shown": shown,
        "unit": unit,
        "is_secret": secret,
    }
    return dataclasses.field(repr=not secret, metadata=about)


def settings_of(table: type) -> tuple[Setting, ...]:
    """Read the lines of a table, in its order."""
    return tuple(
        Setting(name=PREFIX + found.name.upper(), **found.metadata)
        for found in fields(table)
        if found.metadata
    )


# Where the text of the settings comes from: the environment, a file, and ``NAME_FILE``.

PREFIX: Final = "FENCEPOST_"
CONFIG: Final = "FENCEPOST_CONFIG"
UNREADABLE: Final = "\0"
"""Stands for the text of a file that cannot be read: set, and its fault is told already."""
_FILE: Final = "_FILE"


@dataclass(frozen=True, slots=True)
class Gathered:
    """What the sources hold.

    Attributes:
        texts: by name of the setting; never empty.
        faults: one line each.
        warnings: likewise, of what is accepted and may be a mistake.
    """

    texts: dict[str, str] = field(default_factory=dict)
    faults: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def gather(
    environ: Mapping[str, str], *, names: Collection[str], secrets: Collection[str]
) -> Gathered:
    """Collect the text of every setting that is set.

    The environment wins over the file that ``FENCEPOST_CONFIG`` names, setting by setting.
    An empty value is no value. Names that are unknown are faults in the file alone: others write
    into the environment, too, such as Kubernetes for a Service named ``fencepost``.

    Args:
        environ: the environment; what does not begin with ``FENCEPOST_`` is ignored.
        names: all settings.
        secrets: those that may also be given as ``NAME_FILE``.

    Raises:
        SettingsError: the settings file cannot be read.
    """
    gathered = Gathered()
    known = {*names, *(name + _FILE for name in secrets)}
    ours = {
        name: text.strip()
        for name, text in environ.items()
        if name.startswith(PREFIX) and text.strip()
    }
    if config := ours.pop(CONFIG, None):
        found = _read_config(config, gathered.faults)
        if any(name in found for name in secrets):
            _check_mode(
                config, f"{CONFIG}: {config} holds secrets and others can read it", gathered
            )
        _take(found, known, gathered, unknown=gathered.faults, where=f"{config}: ")
    _take(ours, known, gathered, unknown=gathered.warnings)
    return gathered


def _take(
    found: Mapping[str, str],
    known: Collection[str],
    gathered: Gathered,
    *,
    unknown: list[str],
    where: str = "",
) -> None:
    """Add the settings of one source, and read the file that each ``NAME_FILE`` names."""
    for name, text in sorted(found.items()):
        target = name.removesuffix(_FILE)
        if name not in known:
            unknown.append(f"{where}{name}: there is no such setting{_suggestion(name, known)}")
        elif target == name:
            gathered.texts[name] = text
        elif target in found:
            gathered.faults.append(f"{where}{name}: {target} is set as well; keep one of the two")
        else:
            gathered.texts[target] = _read_secret(text, f"{where}{name}", gathered)


def _suggestion(name: str, known: Collection[str]) -> str:
    close = difflib.get_close_matches(name, sorted(known), n=1)
    return f"; is {close[0]} meant?" if close else ""


def _read_config(path: str, faults: list[str]) -> dict[str, str]:
    """Read ``KEY=VALUE`` lines, with ``#`` or ``;`` comments and optional quotes."""
    try:
        lines = read_text(path).split("\n")
    except (OSError, ValueError) as error:
        raise SettingsError(f"{CONFIG}: cannot read {path!r}: {_reason(error)}") from None
    found: dict[str, str] = {}
    for number, raw in enumerate(lines, start=1):
        line = raw.strip()
        if not line or line[0] in "#;":
            continue
        name, equals, value = line.partition("=")
        name, value = name.rstrip(), _unquote(value.strip())
        if not equals or not name.startswith(PREFIX) or line.endswith("\\"):
            faults.append(f"{path}:{number}: expected FENCEPOST_NAME=value, all of it on one line")
        elif name == CONFIG:
            faults.append(f"{path}:{number}: one settings file cannot name another")
        elif name in found:
            faults.append(f"{path}:{number}: {name} is set twice; several values take commas")
        elif value:
            found[name] = value
    return found


def _unquote(value: str) -> str:
    if len(value) > 1 and value[0] == value[-1] and value[0] in "\"'":
        return value[1:-1].strip()
    return value


def _read_secret(path: str, name: str, gathered: Gathered) -> str:
    """Read a secret's file; nothing of it reaches a message."""
    try:
        text = read_text(path).strip()
        _check_mode(path, f"{name}: others can read {path}", gathered)
    except (OSError, ValueError) as error:
        gathered.faults.append(f"{name}: cannot read {path!r}: {_reason(error)}")
        return UNREADABLE
    if not text:
        gathered.faults.append(f"{name}: {path} is empty")
    return text or UNREADABLE


def _check_mode(path: str, message: str, gathered: Gathered) -> None:
    """Refuse a file with secrets that others can read, unless its mode is not ours to change."""
    if not is_open_to_others(Path(path)):
        return
    if can_change_mode(Path(path)):
        gathered.faults.append(f"{message}: chmod 600 it")
    else:
        gathered.warnings.append(f"{message}: mount it for this program's user or group alone")


def _reason(error: OSError | ValueError) -> str:
    if isinstance(error, PermissionError):
        return "permission denied: let this process's user read it, and enter its folder"
    return str(getattr(error, "strerror", None) or error)


# Files that people write settings and secrets into: how they were saved, and who can read them.

_UTF_16: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


def read_text(path: str | Path) -> str:
    """Read a text file and ``decode`` it.

    Raises:
        OSError: it cannot be read.
        ValueError: it has another encoding.
    """
    return decode(Path(path).read_bytes())


def decode(data: bytes) -> str:
    r"""Decode text as editors on any system save it.

    That is UTF-8 with or without a byte order mark, or UTF-16 with one. Lines end with ``\n``.

    Raises:
        ValueError: it has another encoding.
    """
    try:
        text = data.decode("utf-16" if data.startswith(_UTF_16) else "utf-8-sig")
    except UnicodeDecodeError:
        text = "\0"
    if "\0" in text:
        raise ValueError("it is not UTF-8 text: save it as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def is_open_to_others(path: Path) -> bool:
    """Tell whether any user of this machine can read or change a file."""
    return bool(path.stat().st_mode & stat.S_IRWXO)


def can_change_mode(path: Path) -> bool:
    """Tell whether this process could make a file private and still read it.

    Docker and Kubernetes mount secrets readable to all: on a read-only mount, or owned by root or
    by a user of the host. What belongs to root is taken for such a file even when root reads it.
    """
    owner = path.stat().st_uid
    is_ours = owner != 0 and os.geteuid() in {0, owner}
    return is_ours and not os.statvfs(path).f_flag & os.ST_RDONLY
