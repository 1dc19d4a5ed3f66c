"""Reads a table of endpoints, as a spreadsheet or ``psql`` saves it."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final, NamedTuple

from fencepost.errors import SettingsError
from fencepost.importer.parsing import ParseError, decode
from fencepost.operations.switching.draft import Draft
from fencepost.subscriptions.signing import applies

MAX_BYTES: Final = 32_000_000
COLUMNS: Final = {
    "tenant": r"(tenant|customer|account|org|organi[sz]ation|company|client|workspace|team)(id)?",
    "url": r"(webhook|endpoint|target|callback|destination)?ur[li]|endpoint",
    "secret": r"(webhook|signing|shared|hmac)?secret(key)?|(signing|hmac)key",
    "event_types": r"(enabled|subscribed)?(events|eventtypes?|topics)",
    "signature_scheme": r"(signature|signing)(scheme|type|style|method)",
    "name": r"name|description",
    "active": r"(is)?(active|enabled)",
    "disabled": r"(is)?(disabled|paused|inactive)",
}
"""The fields, each with the headings that mean it, in lower case and without punctuation."""

_DELIMITERS: Final = ",;\t|"
_MOST_TITLE_ROWS: Final = 20
_FLAGS: Final = dict.fromkeys(("1", "t", "true", "y", "yes"), True) | dict.fromkeys(
    ("0", "f", "false", "n", "no"), False
)
_NO_DATA: Final = re.compile(r"[-+]*|\(\d+ rows?\)")  # psql's rule and footer
_NULLS: Final = frozenset({"\\N", "NULL"})
_DAMAGED: Final = {
    r"\d([.,]\d+)?E\+\d+": "a spreadsheet has rounded it; save that column as text",
    r"#(NAME\?|VALUE!|REF!|N/A)": "a spreadsheet took it for a formula; save that column as text",
    r"\\\\?x([0-9a-f]{2})+": "it is of the type bytea; export it with convert_from(…, 'UTF8')",
}
_UNCLEAR_STATE: Final = re.compile(
    r"status|state|(is)?(deleted|removed|discarded|archived|revoked|disabled|paused|suspended)(at|on)?"
)


class Choices(NamedTuple):
    """What the file does not say.

    Attributes:
        columns: headings by field, where they are not the usual ones. An empty one means none.
        fields: for every subscription, such as its signature. A ``secret`` is for rows without.
        blank_means_all: a row without event types gets all of them.
    """

    columns: Mapping[str, str]
    fields: Mapping[str, Any]
    blank_means_all: bool = False


def read_table(data: bytes, draft: Draft, choices: Choices) -> None:
    """Add each row to the draft, or raise SettingsError if the file cannot be understood."""
    try:
        text = decode(data)
    except ParseError as error:
        if data.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
            raise SettingsError("this is a workbook; save it as CSV UTF-8") from None
        raise SettingsError(str(error)) from None
    delimiter, start, headings = _find_headings(text, choices)
    places = _find_columns(headings, choices)
    unread = [each[:60] for at, each in enumerate(headings) if each and at not in places.values()]
    draft.notes[f"columns that were not read ({', '.join(unread)})"] = len(unread)
    merged: dict[tuple[str | None, ...], tuple[int, dict[str, str]]] = {}
    lines = re.split(r"\r\n?|\n", text)
    is_padded = any(each != each.strip() for each in lines[start - 1].split(delimiter))
    for line, raw in _rows(text, delimiter, is_strict=True):
        cells = list(map(_cell, raw))
        if line <= start or cells == headings or _NO_DATA.fullmatch("".join(cells)):
            continue
        if any(cells[len(headings) :]) or len(cells) <= max(places.values()):
            raise SettingsError(
                f"line {line} has {len(cells)} values, but there are {len(headings)} headings;"
                f" put quotes around a value that contains {delimiter!r}"
            )
        row = {name: cells[place] for name, place in places.items()}
        exact = {each.strip(): each for each in (*raw, *lines[line - 1].split(delimiter))}
        if row.get("secret") and not is_padded and exact.get(row["url"]) == row["url"]:
            row["secret"] = exact.get(row["secret"], row["secret"])  # a space may belong to it
        # Some tables have a row for each event type.
        key = tuple(
            value if name != "event_types" else value and "some" for name, value in row.items()
        )
        if (first := merged.setdefault(key, (line, row))[1]) is not row and "event_types" in row:
            first["event_types"] += f" {row['event_types']}"
    for line, row in merged.values():
        _add_row(draft, f"line {line}", row, choices, has_escapes=delimiter == "\t")


def _rows(text: str, delimiter: str, *, is_strict: bool = False) -> Iterator[tuple[int, list[str]]]:
    """Yield the cells of each row, with the line on which it ends."""
    reader = csv.reader(
        io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True, strict=is_strict
    )
    try:
        for cells in reader:
            yield reader.line_num, cells
    except csv.Error as error:
        raise SettingsError(f"line {reader.line_num}: {error}; is a quote not closed?") from None


def _cell(text: str) -> str:
    text = text.strip()
    if text.startswith('="') and text.endswith('"'):  # how to keep a spreadsheet's zeros
        return text[2:-1]
    return "" if text in _NULLS else text


def _plain(heading: str) -> str:
    return re.sub(r"[\W_]", "", heading.lower())


def _matching(field: str, headings: list[str], choices: Choices) -> list[int]:
    named = choices.columns.get(field)
    if named == "":
        return []
    pattern = COLUMNS[field] if named is None else re.escape(_plain(named))
    return [place for place, each in enumerate(headings) if re.fullmatch(pattern, _plain(each))]


def _find_headings(text: str, choices: Choices) -> tuple[str, int, list[str]]:
    """Return the delimiter, and the line and cells of the row that best names the columns."""
    candidates = [
        (sum(bool(_matching(field, cells, choices)) for field in COLUMNS), -line, delimiter, cells)
        for delimiter in _DELIMITERS
        for line, cells in islice(_rows(text[:100_000], delimiter), _MOST_TITLE_ROWS)
        if _matching("url", cells, choices)
    ]
    if not candidates:
        raise SettingsError(
            "no row names a column of URLs; begin with the row tenant,url,secret,event_types"
            " (psql writes one with CSV HEADER), or pass --column url=HEADING"
        )
    _, line, delimiter, cells = max(candidates, key=lambda each: each[:2])
    return delimiter, -line, list(map(_cell, cells))


def _find_columns(headings: list[str], choices: Choices) -> dict[str, int]:
    """Return each field's place. Nothing is guessed that decides who gets which events."""
    places = {}
    for field in COLUMNS:
        found, named = _matching(field, headings, choices), choices.columns.get(field)
        if len(found) > 1 and field != "name":
            both = " and ".join(repr(headings[place]) for place in found)
            raise SettingsError(f"{both} could be {field}; choose with --column {field}=HEADING")
        is_needed = field in {"tenant", "event_types"} or (
            field == "secret" and field not in choices.fields
        )
        if found:
            places[field] = found[0]
        elif named or (is_needed and named is None):
            raise SettingsError(
                f"no column is {field}, among {', '.join(each[:40] for each in headings)}; pass"
                f" --column {field}=HEADING, or --column {field}= if there is none"
            )
    is_state_chosen = bool({"active", "disabled"} & {*choices.columns})
    for place, heading in enumerate(headings):
        if (
            place not in places.values()
            and _UNCLEAR_STATE.fullmatch(_plain(heading))
            and not is_state_chosen
        ):
            state = f"active={headings[places['active']] if 'active' in places else ''}"
            raise SettingsError(
                f"the column {heading!r} may say that an endpoint is off; export a column active"
                f" of true or false in its place, or pass --column {state} to ignore it"
            )
    return places


def _with_scheme(fields: Mapping[str, Any], scheme: str) -> Mapping[str, Any]:
    """Return the fields of all rows, for one that may name another scheme."""
    if scheme in {"", fields.get("signature_scheme")}:
        return fields
    kept = {k: v for k, v in fields.items() if k != "signature_header" and applies(k, scheme)}
    return kept | {"signature_scheme": scheme}


def _add_row(
    draft: Draft, source: str, row: Mapping[str, str], choices: Choices, *, has_escapes: bool
) -> None:
    types = list(dict.fromkeys(re.findall(r"""[^][{}"',;|\s]+""", row.get("event_types", "*"))))
    states = {name: _FLAGS.get(row[name].lower()) for name in ("active", "disabled") if name in row}
    is_off = states.get("active") is False or bool(states.get("disabled"))
    fields = {
        "name": row.get("name"),
        "tenant": row.get("tenant"),
        "url": row["url"],
        "event_types": types if types not in ([], ["*"]) else None,
        **_with_scheme(choices.fields, row.get("signature_scheme", "").lower()),
        "secret": row.get("secret") or choices.fields.get("secret"),
        "paused": is_off if states else None,
    }
    obstacles = [f"{name} is neither true nor false" for name in states if states[name] is None]
    if not (types or choices.blank_means_all):
        obstacles.append("it has no event types; write * for all, or pass --blank-means-all")
    if "secret" in row and not fields["secret"]:
        obstacles.append("it has no secret; give it one, or pass --secret-file for all such rows")
    if (secret := row.get("secret", "")) != secret.strip():
        obstacles.append("its secret begins or ends with a space; keep that if the receiver has it")
    for name in ("tenant", "secret"):
        value = row.get(name, "")
        whys = [why for pattern, why in _DAMAGED.items() if re.fullmatch(pattern, value)]
        if has_escapes and "\\" in value:
            whys.append("its backslash may be an escape of COPY; export as CSV")
        obstacles += [f"{name}: {why}" for why in whys[:1]]
    draft.add_endpoint(source, fields, obstacle="; and ".join(obstacles) or None)
