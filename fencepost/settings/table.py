"""Declares settings and collects their text from the environment and from files."""

import codecs
import difflib
import os
import re
import stat
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Final, NamedTuple

from fencepost.errors import SettingsError

ENV_PREFIX: Final = "FENCEPOST_"
CONFIG_FILE_ENV_VAR: Final = "FENCEPOST_CONFIG"
UNREADABLE_FILE_SENTINEL: Final = "\0"
"""Placeholder for an unreadable file: the setting counts as set, and the error is reported once."""
_FILE_VARIABLE_SUFFIX: Final = "_FILE"
# Variables that `fencepost listen` reads. They are not settings, but cause no warning.
_API_CLIENT_ENV_VARS: Final = frozenset({"FENCEPOST_URL", "FENCEPOST_TOKEN"})
# An upgraded file may still have these, where any other unknown name stops the program.
_FORMER_SETTINGS: Final = ("FENCEPOST_ENDPOINT_NOTICES", "FENCEPOST_RETRY_STATUSES")
_UTF_16_BOMS: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_CONFIG_LINE_PATTERN: Final = re.compile(
    r"""(?:export\s+)?(?P<name>\w+)\s*=
        (?: \s*(?P<quote>["'])(?P<quoted>.*?)(?P=quote) | (?P<bare>.*?) )
        (?:\s+\#.*)?""",
    re.VERBOSE,
)
_EQUALS_BEFORE_COLOUR_PATTERN: Final = re.compile(
    r"(?<=_ACCENT)\s*=\s+(?=#([0-9a-f]{3}){1,2}\b)", re.IGNORECASE
)
_MAX_SETTINGS_FILE_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class SettingDefinition:
    """The definition of one environment variable."""

    name: str
    default: str | None
    """The default as text, or None if it is computed."""
    shown: str
    """The default as described in the docs."""
    unit: str
    help: str
    is_secret: bool
    """Secrets are never displayed, and can also be set with ``NAME_FILE``."""
    parse: Callable[[str], Any]

    @property
    def field_name(self) -> str:
        """The name of the corresponding ``Settings`` field."""
        return self.name.removeprefix(ENV_PREFIX).lower()

    def parse_or_collect_error(self, text: str | None, errors: list[str]) -> Any:  # noqa: ANN401  # depends on the field
        """Parse a value. Return None if it is unset or invalid, adding any error to ``errors``."""
        if text is None or text == UNREADABLE_FILE_SENTINEL:
            return None
        try:
            return self.parse(text)
        except SettingsError as error:
            errors.append(str(error))
        except ValueError as error:
            errors.append(f"{self.name}: {error}")
        return None


def declare_setting(
    parse: Callable[[str], Any],
    help_text: str,
    *,
    default: str | None = None,
    shown: str | None = None,
    unit: str = "",
    secret: bool = False,
) -> Any:  # noqa: ANN401  # the field can have any type
    """Declare a settings field. ``parse`` raises ValueError for invalid text."""
    if shown is None:
        shown = f"`{default}`" if default else "empty"
    metadata = {
        "parse": parse,
        "help": help_text,
        "default": default,
        "shown": shown,
        "unit": unit,
        "is_secret": secret,
    }
    return field(repr=not secret, metadata=metadata)


def settings_of(table: type) -> tuple[SettingDefinition, ...]:
    """Return the settings that a dataclass declares, in order."""
    return tuple(
        SettingDefinition(name=ENV_PREFIX + each.name.upper(), **each.metadata)
        for each in fields(table)
        if each.metadata
    )


@dataclass(frozen=True, slots=True)
class GatheredSettingTexts:
    """The non-empty text of each setting by name, with one-line errors and warnings."""

    texts: dict[str, str] = field(default_factory=dict)
    errors: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


class _SettingTextOrPath(NamedTuple):
    """A setting from the environment or the config file: its text, or the path of a secret file."""

    text: str
    is_file: bool
    where: str


def gather_setting_texts(
    environ: Mapping[str, str],
    *,
    names: Collection[str],
    secrets: Collection[str],
    unused: Collection[str] = (),
    optional: Collection[str] = (),
) -> GatheredSettingTexts:
    """Collect the text of all settings. The environment overrides the ``FENCEPOST_CONFIG`` file.

    Empty values count as unset. Unknown names are errors in the file but only warnings in the
    environment, where Kubernetes, for example, adds variables for a Service named ``fencepost``.

    Programs share settings but may run as users with different file permissions. So ``unused``
    settings are never read, and ``optional`` ones are skipped if their file is unreadable.
    """
    gathered = GatheredSettingTexts()
    known_names = {*names, *(name + _FILE_VARIABLE_SUFFIX for name in secrets)}
    skipped = {*unused, *(name + _FILE_VARIABLE_SUFFIX for name in unused)}
    env_values = _fencepost_env_vars(environ)
    sources = [(env_values, gathered.warnings, "")]
    if config := env_values.pop(CONFIG_FILE_ENV_VAR, None):
        values = read_config_file(config, gathered.errors)
        if any(name in values for name in secrets):
            _check_file_permissions(
                config,
                f"{CONFIG_FILE_ENV_VAR}: {config} holds secrets and others can read it",
                gathered,
            )
        sources.insert(0, (values, gathered.errors, f"{config}: "))
    raw_settings: dict[str, _SettingTextOrPath] = {}
    for values, unknown_name_messages, where in sources:
        used = {name: text for name, text in values.items() if name not in skipped}
        for name in _FORMER_SETTINGS:
            if used.pop(name, None) is not None:
                gathered.warnings.append(f"{where}{name}: has no effect any more; remove it")
        raw_settings |= _settings_from_variables(
            used,
            known_names,
            gathered.errors,
            unknown_name_messages=unknown_name_messages,
            where=where,
        )
    for name, (text, is_file, where) in raw_settings.items():
        if not is_file:
            gathered.texts[name] = text
            continue
        path = _prefer_systemd_credential(text, environ.get("CREDENTIALS_DIRECTORY"))
        if name not in optional or os.access(path, os.R_OK, effective_ids=True):
            gathered.texts[name] = _read_secret_file(
                path, f"{where}{name}{_FILE_VARIABLE_SUFFIX}", gathered, environ
            )
    return gathered


def _fencepost_env_vars(environ: Mapping[str, str]) -> dict[str, str]:
    return {
        name: text.strip()
        for name, text in environ.items()
        if name.startswith(ENV_PREFIX) and text.strip() and name not in _API_CLIENT_ENV_VARS
    }


def _settings_from_variables(
    values: Mapping[str, str],
    known_names: Collection[str],
    errors: list[str],
    *,
    unknown_name_messages: list[str],
    where: str,
) -> dict[str, _SettingTextOrPath]:
    """Return the settings in the environment or the config file. ``NAME_FILE`` becomes ``NAME``."""
    raw_settings = {}
    for name, text in sorted(values.items()):
        target = name.removesuffix(_FILE_VARIABLE_SUFFIX)
        if name not in known_names:
            close_matches = difflib.get_close_matches(name, sorted(known_names), n=1)
            hint = f"; did you mean {close_matches[0]}?" if close_matches else ""
            unknown_name_messages.append(f"{where}{name}: there is no such setting{hint}")
        elif target != name and target in values:
            errors.append(f"{where}{name}: {target} is set as well; keep one of the two")
        else:
            raw_settings[target] = _SettingTextOrPath(text, target != name, where)
    return raw_settings


def read_config_file(path: str, errors: list[str]) -> dict[str, str]:
    """Read ``KEY=VALUE`` lines as a shell would, but without expanding anything.

    ``export`` and quotes are optional. A comment begins with ``#`` after a space, or is a line that
    begins with ``#`` or ``;``.
    """
    try:
        lines = _read_small_file(path).split("\n")
    except (OSError, ValueError) as error:
        raise SettingsError(
            f"{CONFIG_FILE_ENV_VAR}: cannot read {path!r}: {_describe_read_error(error)}"
        ) from None
    values: dict[str, str] = {}
    for number, raw in enumerate(lines, start=1):
        line = raw.strip()
        if not line or line[0] in "#;":
            continue
        # Remove the space in ``= #635bff``, so that a colour is not taken for a comment.
        match = _CONFIG_LINE_PATTERN.fullmatch(_EQUALS_BEFORE_COLOUR_PATTERN.sub("=", line))
        if not match or not match["name"].startswith(ENV_PREFIX) or line.endswith("\\"):
            errors.append(f"{path}:{number}: expected FENCEPOST_NAME=value, all of it on one line")
        elif (name := match["name"]) == CONFIG_FILE_ENV_VAR:
            errors.append(f"{path}:{number}: one settings file cannot name another")
        elif name in values:
            errors.append(f"{path}:{number}: {name} is set twice; separate values with commas")
        elif value := (match["quoted"] or match["bare"] or "").strip():
            values[name] = value
    return values


def _prefer_systemd_credential(path: str, credentials: str | None) -> str:
    """Return systemd's copy of a file that only root can read, or else the file itself.

    A blank copy is ignored: our systemd units default to one, so that they start without the file.
    """
    if credentials and not os.access(path, os.R_OK, effective_ids=True):
        copy = str(Path(credentials, Path(path).name))
        with suppress(OSError, ValueError):
            if _read_small_file(copy).strip():
                return copy
    return path


def _read_secret_file(
    path: str, name: str, gathered: GatheredSettingTexts, environ: Mapping[str, str]
) -> str:
    """Read a secret from a file. Messages never include its content."""
    try:
        text = _read_small_file(path).strip()
        _check_file_permissions(path, f"{name}: others can read {path}", gathered)
    except (OSError, ValueError) as error:
        reason = _describe_read_error(error)
        if isinstance(error, PermissionError) and "CREDENTIALS_DIRECTORY" in environ:
            reason += f", or the unit needs LoadCredential={Path(path).name}:{path}"
        gathered.errors.append(f"{name}: cannot read {path!r}: {reason}")
        return UNREADABLE_FILE_SENTINEL
    if not text:
        gathered.errors.append(f"{name}: {path} is empty")
    return text or UNREADABLE_FILE_SENTINEL


def _read_small_file(path: str) -> str:
    with Path(path).open("rb") as file:
        data = file.read(_MAX_SETTINGS_FILE_BYTES + 1)
    if len(data) > _MAX_SETTINGS_FILE_BYTES:
        raise ValueError("it is larger than 1 MiB, so it is not the file that was meant")
    return decode_text_file(data)


def _check_file_permissions(path: str, message: str, gathered: GatheredSettingTexts) -> None:
    """Reject a world-accessible secrets file, or only warn if we cannot change its mode."""
    if not Path(path).stat().st_mode & stat.S_IRWXO:
        return
    if _can_make_file_private(Path(path)):
        gathered.errors.append(f"{message}: chmod 600 it")
    else:
        gathered.warnings.append(f"{message}: mount it for this program's user or group only")


def _describe_read_error(error: OSError | ValueError) -> str:
    if isinstance(error, PermissionError):
        return "permission denied: this process's user needs access to the file and its folder"
    return str(getattr(error, "strerror", None) or error)


def decode_text_file(data: bytes) -> str:
    """Decode UTF-8, or UTF-16 with a byte order mark, and normalize newlines."""
    encoding = "utf-16" if data.startswith(_UTF_16_BOMS) else "utf-8-sig"
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError:
        text = "\0"
    if "\0" in text:
        raise ValueError("it is not UTF-8 text: save it as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _can_make_file_private(path: Path) -> bool:
    """Return whether this process could make a file private and still read it.

    Docker and Kubernetes mount secrets world-readable, either read-only or owned by root or a host
    user. A file owned by root is assumed to be such a mount, even when running as root.
    """
    owner = path.stat().st_uid
    is_ours = owner != 0 and os.geteuid() in {0, owner}
    return is_ours and not os.statvfs(path).f_flag & os.ST_RDONLY
