"""Reads a file as systemd's ``EnvironmentFile=`` does, which is not as a shell would."""

import re
from typing import Final

_QUOTED: Final = r"""\ *(?:'(?P<single>[^']*)'|"(?P<double>(?:\\.|[^"\\])*)")"""
_QUOTED_PATTERN: Final = re.compile(_QUOTED, re.DOTALL)
_ENTRY_PATTERN: Final = re.compile(
    rf"""\s*(?: [\#;][^\n]*
              | (?P<name>[^=\n]*) = (?P<quoted>(?:{_QUOTED})*) [\ \t]* (?P<bare>(?:\\.|[^\n])*)
              | (?P<other>[^\n]+) )""",
    re.VERBOSE | re.DOTALL,
)


def parse_environment_file(text: str) -> tuple[dict[str, str], list[int]]:
    """Return the variables, and the numbers of the lines that systemd skips or runs together."""
    variables = {}
    misread = []
    for entry in _ENTRY_PATTERN.finditer(text.rstrip()):
        name = (entry["name"] or "").strip()
        if name.isascii() and name.isidentifier() and not entry["bare"].startswith(("'", '"')):
            parts = map(_unquote, _QUOTED_PATTERN.finditer(entry["quoted"]))
            variables[name] = "".join(parts) + _unescape(entry["bare"].rstrip(), ".")
        elif start := max(entry.start("name"), entry.start("other")) + 1:
            misread.append(text.count("\n", 0, start) + 1)
    return variables, misread


def _unquote(part: re.Match[str]) -> str:
    return part["single"] or _unescape(part["double"] or "", r'["\\`$]')


def _unescape(text: str, escapable: str) -> str:
    return re.sub(rf"\\(?:\n|({escapable}))", r"\1", text)
