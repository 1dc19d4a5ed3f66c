"""The log format of all programs: one line of logfmt or JSON per record, with its time in UTC.

A call such as ``log.info("lease.lost delivery=%s error=%s", id_, error)`` is split into fields by
its format string, so values may contain anything. Other messages go into ``msg`` whole.
"""

import json
import logging
import math
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from typing import Final

_KEY_VALUE_MESSAGE_PATTERN: Final = re.compile(r"[\w.%]+( \w+=\S+)+")
_UNQUOTED_VALUE_PATTERN: Final = re.compile(r'[^ ="\\]+')
_SYSLOG_PRIORITIES: Final = (
    (logging.CRITICAL, 2), (logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6)
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class LogLineBatch:
    """Many lines with one format string, logged as one record. No value may need quoting."""

    template: str
    rows: Sequence[tuple[object, ...]]

    def __str__(self) -> str:
        return "\n".join([self.template % row for row in self.rows])


class SingleLineFormatter(logging.Formatter):
    """Formats a record as one line, traceback included, and ``LogLineBatch`` as one line each."""

    def __init__(self, log_format: str = "logfmt") -> None:
        super().__init__()
        self.log_format = log_format

    def format(self, record: logging.LogRecord) -> str:
        """Return ``time``, ``level`` and ``msg``, followed by the record's own fields."""
        at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        head = {"time": at.replace("+00:00", "Z"), "level": record.levelname.lower()}
        write: Callable[..., str] = json.dumps if self.log_format == "json" else _format_logfmt
        message = record.msg
        args = record.args
        if isinstance(message, LogLineBatch):
            if write is _format_logfmt:  # fast path: a busy worker logs thousands of lines a second
                return str(LogLineBatch(f"{write(head)} msg={message.template}", message.rows))
            return "\n".join(
                [
                    write({**head, **_extract_message_fields(message.template, row)})
                    for row in message.rows
                ]
            )
        if (
            isinstance(message, str)
            and isinstance(args, tuple)
            and _KEY_VALUE_MESSAGE_PATTERN.fullmatch(message)
            and message.count("%") == len(args)
        ):
            fields = _extract_message_fields(message, args)
        else:
            fields = {"msg": record.getMessage(), "logger": record.name}
        if record.exc_info:
            fields["traceback"] = self.formatException(record.exc_info)
        return write({**head, **fields})


_SHARED_FORMATTER: Final = SingleLineFormatter()


class _SyslogPriorityHandler(logging.StreamHandler):  # type: ignore[type-arg]
    def format(self, record: logging.LogRecord) -> str:
        return prefix_priority_if_journald(super().format(record), record.levelno)


def prefix_priority_if_journald(text: str, level: int) -> str:
    """If stderr is systemd's journal, prefix each line with its syslog priority."""
    if not _is_stderr_journald():
        return text
    priority = next((number for min_level, number in _SYSLOG_PRIORITIES if level >= min_level), 7)
    prefix = f"<{priority}>"
    return prefix + text.replace("\n", f"\n{prefix}")


@cache
def _is_stderr_journald() -> bool:
    """Return whether stderr is the journal. JOURNAL_STREAM is inherited even after a redirect."""
    try:
        status = os.fstat(2)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def install_stderr_logging(level: int) -> None:
    """Send this process's log and warnings to stderr. Library code must not call this."""
    handler = _SyslogPriorityHandler()
    handler.setFormatter(_SHARED_FORMATTER)
    logging.basicConfig(level=level, handlers=[handler])
    logging.captureWarnings(capture=True)


def set_log_format(log_format: str) -> None:
    """Switch the installed log to ``logfmt`` or ``json``, once the settings are known."""
    _SHARED_FORMATTER.log_format = log_format


def log_settings_warnings(warnings: Sequence[str]) -> None:
    """Log the settings' warnings, which ``fencepost doctor`` may miss if run as another user."""
    for warning in warnings:
        logging.getLogger("fencepost.settings").warning("settings.doubtful warning=%s", warning)


def _extract_message_fields(template: str, args: tuple[object, ...]) -> dict[str, object]:
    fields: dict[str, object] = {}
    for pair in f"msg={template}".split():
        name, _, pattern = pair.partition("=")
        count = pattern.count("%")
        field_args = args[:count]
        args = args[count:]
        keeps_type = pattern in {"%s", "%r", "%d"} and _is_json_scalar(field_args[0])
        fields[name] = field_args[0] if keeps_type else pattern % field_args
    return fields


def _is_json_scalar(value: object) -> bool:
    if isinstance(value, float):
        return math.isfinite(value)
    return value is None or isinstance(value, str | int)


def _format_logfmt(fields: Mapping[str, object]) -> str:
    return " ".join(f"{name}={_quote_if_needed(str(value))}" for name, value in fields.items())


def _quote_if_needed(text: str) -> str:
    if not text.isprintable():
        return json.dumps(text)
    return text if _UNQUOTED_VALUE_PATTERN.fullmatch(text) else json.dumps(text, ensure_ascii=False)
