"""Reads a table of endpoints. A row with anything that is not understood is left out."""

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final, NamedTuple

from fencepost.errors import SettingsError
from fencepost.operations.switching import cells as structured
from fencepost.operations.switching.draft import ConfigFileDraft
from fencepost.operations.switching.rows import (
    cell_value_or_empty,
    convert_mariadb_to_csv,
    decode_table_file,
    escape_literal_quotes,
    is_psql_aligned,
    quotes_are_part_of_values,
    read_delimited_rows,
    read_psql_aligned_rows,
    split_lines,
)
from fencepost.subscriptions.signing import option_applies_to_scheme

MAX_FILE_BYTES: Final = 32_000_000
MAX_CELL_LENGTH: Final = 100_000  # of a column that is read
HEADING_PATTERN_BY_FIELD: Final = {
    "id": r"(webhook|endpoint)?(uu)?id",
    "tenant": r"(tenant|customer|account|org|organi[sz]ation|company|client|workspace|team)(id)?",
    "url": r"(webhook|endpoint|target|callback|destination)?ur[li]|endpoint",
    "secret": r"(webhook|signing|shared|hmac)?secret(key)?|(signing|hmac)key",
    "event_types": r"(enabled|subscribed)?(events|eventtypes?|topics)",
    "signature_scheme": r"(signature|signing)(scheme|type|style|method)",
    "name": r"name|description",
    "active": r"(is)?(active|enabled)",
    "disabled": r"(is)?(disabled|paused|inactive)",
    "headers": r"(custom|extra|additional|http|request)?headers",
    "http_method": r"(http|request)?method",
}
"""For each field, a pattern for its column headings, in lower case and without punctuation."""

_IGNORABLE_COLUMN_PATTERN: Final = re.compile(
    r"(uu)?id|name|description|lockversion|(created|inserted|updated|modified)(at|on|by|byid)?"
    r"|last[a-z]+at|last([a-z]+ed|sent|seen|success|failure|error|attempt|delivery)on"
)
"""Headings of columns that cannot affect which events an endpoint gets."""
_ACTIVATION_HEADING_PATTERN: Final = re.compile(
    r"(is)?(verified|confirmed|activated|approved|enabled|active)(at|on)?"
)
"""Headings of columns in which a blank, too, may keep an endpoint from its events."""

_COLUMN_DELIMITERS: Final = ",;\t|"
_MAX_ROWS_SEARCHED_FOR_HEADINGS: Final = 20
# Matches psql's dashes under the headings, its footer such as "(3 rows)", and a code fence.
_DIVIDER_OR_FOOTER_PATTERN: Final = re.compile(r"[-+]*|\(\d+ rows?\)|```")
_TRIMMED_SECRETS_WARNING: Final = (
    "warning: aligned output hides a space at the end of a secret, so --csv is safer for these rows"
)
_UNKNOWN_COLUMN_OBSTACLE: Final = (
    "the column {!r} may affect what it gets; if it does not, pass --ignore-column with"
    " that heading"
)
_SHARED_ID_OBSTACLE: Final = (
    "another endpoint has the same id; pass --column id=HEADING, with nothing after = if no column"
    " has the endpoints' ids"
)
_ADVICE_BY_MANGLED_VALUE: Final = {
    r"\d([.,]\d+)?E\+\d+": "a spreadsheet has rounded it; save that column as text",
    r"\d+[.,]0+": "it was saved as a fraction, as pandas does beside a blank; export it as text",
    r"#(NAME\?|VALUE!|REF!|N/A)": "a spreadsheet took it for a formula; save that column as text",
    r"\\\\?x([0-9a-f]{2})+": "it is of the type bytea; export it with convert_from(…, 'UTF8')",
}


class TableImportOptions(NamedTuple):
    """The user's options for the import.

    Attributes:
        columns: the heading that the user chose for a field; empty if the field has no column.
        fields: settings for every subscription. ``secret`` applies to rows that have none.
        blank_means_all: a row without event types gets all of them.
        ignored: the headings of the columns that the user has chosen to ignore.
    """

    columns: Mapping[str, str]
    fields: Mapping[str, Any]
    blank_means_all: bool = False
    ignored: Collection[str] = ()


class _EscapePatternWithWarning(NamedTuple):
    """A pattern for escape sequences that the exporting program may have added, and a warning."""

    pattern: str
    why: str


@dataclass(slots=True)
class _TableEndpoint:
    """An endpoint, read from one row or from several that differ only in id and event types."""

    line: int
    cells: dict[str, str]  # each cell's text, by field name
    type_cells: list[str] = field(default_factory=list)
    ids: set[str] = field(default_factory=set)
    obstacles: dict[str, None] = field(default_factory=dict)  # reasons to leave it out, in order


def import_from_table(data: bytes, draft: ConfigFileDraft, options: TableImportOptions) -> None:
    """Add each row to the draft, or raise SettingsError if the file cannot be understood."""
    text = decode_table_file(data)
    delimiter, start, headings = _find_heading_row(text, options)
    column_by_field = _column_index_by_field(headings, options)
    other_columns = {
        at: each for at, each in enumerate(headings) if at not in column_by_field.values()
    }
    unknown = _find_unknown_columns(other_columns, options)
    skipped = [each[:60] for at, each in other_columns.items() if each and at not in unknown]
    draft.notes[f"columns that were not read ({', '.join(skipped)})"] = len(skipped)
    csv_text, escapes = _convert_to_csv(text, delimiter, start)
    rows = _read_data_rows(csv_text, delimiter, start, headings, column_by_field)
    endpoints = _merge_rows_into_endpoints(rows, column_by_field, unknown)
    may_trim_secrets = is_psql_aligned(text, start) and "secret" in column_by_field
    draft.notes[_TRIMMED_SECRETS_WARNING] = len(endpoints) if may_trim_secrets else 0
    _object_to_shared_ids(endpoints)
    endpoints.reverse()
    while endpoints:  # each row's memory is freed for its entry
        _add_endpoint_to_draft(draft, endpoints.pop(), options, escapes=escapes)


def _merge_rows_into_endpoints(
    rows: Iterable[tuple[int, list[str]]],
    column_by_field: Mapping[str, int],
    unknown: Mapping[int, str],
) -> list[_TableEndpoint]:
    """Turn rows into endpoints, merging the rows that differ only in id and event types."""
    endpoints: dict[tuple[str, ...], _TableEndpoint] = {}
    for line, cells in rows:
        row = {name: cells[column] for name, column in column_by_field.items()}
        too_long = [name for name, text in row.items() if len(text) > MAX_CELL_LENGTH]
        row |= {name: row[name][:MAX_CELL_LENGTH] for name in too_long}
        id_ = row.pop("id", "")
        types = row.pop("event_types", "*")
        obstacles = {
            f"{name}: it has over {MAX_CELL_LENGTH:,} characters, and is cut off here": None
            for name in too_long
            if name != "name"  # a name is shortened anyway
        }
        obstacles |= {
            _UNKNOWN_COLUMN_OBSTACLE.format(heading[:60] or f"number {column + 1}"): None
            for column, heading in unknown.items()
            if cells[column] not in {"", "{}", "[]"}
            or _ACTIVATION_HEADING_PATTERN.fullmatch(_normalize_heading(heading))
        }
        # A row that has its own id is left out alone, such as the deleted twin of a live one.
        key = (*row.values(), types and "some", id_ and "".join(obstacles))
        endpoint = endpoints.setdefault(key, _TableEndpoint(line, row))
        endpoint.type_cells.append(types)
        endpoint.obstacles |= obstacles
        if id_:
            endpoint.ids.add(id_)
    return list(endpoints.values())


def _object_to_shared_ids(endpoints: Sequence[_TableEndpoint]) -> None:
    uses = Counter((each.cells.get("tenant"), id_) for each in endpoints for id_ in each.ids)
    for each in endpoints:
        if any(uses[each.cells.get("tenant"), id_] > 1 for id_ in each.ids):
            each.obstacles[_SHARED_ID_OBSTACLE] = None


def _convert_to_csv(
    text: str, delimiter: str, start: int
) -> tuple[str, list[_EscapePatternWithWarning]]:
    """Return the text with CSV's quoting, and the warnings for values that stay ambiguous."""
    if converted := convert_mariadb_to_csv(text, delimiter):
        return converted, []
    if is_psql_aligned(text, start):
        why = "psql may have rewritten it to align it; export with --csv"
        return text, [_EscapePatternWithWarning(r"\\[rx]|\S {2,}\S", why)]
    why = (
        "its backslash may be an escape of COPY or INTO OUTFILE;"
        " if it belongs to the value, move the entry under subscriptions as it is"
    )
    if delimiter != "\t":
        return text, [_EscapePatternWithWarning(r"\\\\", why)]
    warnings = [_EscapePatternWithWarning(r"\\", why)]
    if quotes_are_part_of_values(text):
        why = "its quotes may or may not belong to the value; export as CSV"
        warnings.append(_EscapePatternWithWarning(r'^"([^"]|"")*"$', why))
        text = escape_literal_quotes(text)
    return text, warnings


def _read_data_rows(
    text: str, delimiter: str, start: int, headings: list[str], column_by_field: Mapping[str, int]
) -> Iterator[tuple[int, list[str]]]:
    """Yield the rows below the headings, each with a cell for every heading."""
    lines = split_lines(text)
    aligned = is_psql_aligned(text, start)
    is_padded = any(each != each.strip() for each in lines[start - 1].split(delimiter))
    rows = (
        read_psql_aligned_rows(text)
        if aligned
        else read_delimited_rows(text, delimiter, is_strict=True)
    )
    last_needed = max(column for name, column in column_by_field.items() if name != "id")
    for line, raw in rows:
        cells = list(map(cell_value_or_empty, raw))
        if (
            line <= start
            or cells == headings
            or _DIVIDER_OR_FOOTER_PATTERN.fullmatch("".join(cells))
        ):
            continue
        if any(cells[len(headings) :]) or len(cells) <= last_needed:
            raise _cell_count_error(line, lines[line - 1], delimiter, len(cells), len(headings))
        secret_column = column_by_field.get("secret", -1)
        has_secret = secret_column >= 0 and cells[secret_column]
        if has_secret and aligned:
            cells[secret_column] = raw[secret_column]
        elif has_secret and not is_padded:
            own_lines = lines[line - 1 : line + sum(cell.count("\n") for cell in raw)]
            raw_cells = (*raw, *delimiter.join(own_lines).split(delimiter))
            cells[secret_column] = _restore_secret_spaces(
                cells[secret_column], raw_cells, url=cells[column_by_field["url"]]
            )
        yield line, cells + [""] * (len(headings) - len(cells))


def _cell_count_error(
    line: int, text: str, delimiter: str, values: int, headings: int
) -> SettingsError:
    advice = f"put quotes around a value that contains {delimiter!r}"
    if "\\" in text:
        advice += "; for INTO OUTFILE, add FIELDS TERMINATED BY ',' ENCLOSED BY '\"'"
    return SettingsError(
        f"line {line} has {values} values, but there are {headings} headings; {advice}"
    )


def _restore_secret_spaces(secret: str, raw_cells: Sequence[str], *, url: str) -> str:
    """Return a secret with its surrounding spaces, unless the URL's cell is padded too."""
    raw_by_stripped = {each.strip(): each for each in raw_cells}
    return raw_by_stripped.get(secret, secret) if raw_by_stripped.get(url) == url else secret


def _normalize_heading(heading: str) -> str:
    return re.sub(r"[\W_]", "", heading.lower())


def _find_columns_for_field(
    field: str, headings: list[str], options: TableImportOptions
) -> list[int]:
    chosen_heading = options.columns.get(field)
    if chosen_heading == "":
        return []
    if chosen_heading is None:
        pattern = HEADING_PATTERN_BY_FIELD[field]
    else:
        pattern = re.escape(_normalize_heading(chosen_heading))
    ignored = set(map(_normalize_heading, options.ignored))
    return [
        column
        for column, heading in enumerate(map(_normalize_heading, headings))
        if re.fullmatch(pattern, heading) and heading not in ignored
    ]


def _find_heading_row(text: str, options: TableImportOptions) -> tuple[str, int, list[str]]:
    """Find the row with the most known headings. Return its delimiter, line number and cells."""
    candidates = [
        (
            sum(
                bool(_find_columns_for_field(field, cells, options))
                for field in HEADING_PATTERN_BY_FIELD
            ),
            -line,
            delimiter,
            cells,
        )
        for delimiter in _COLUMN_DELIMITERS
        for line, cells in islice(
            read_delimited_rows(text[:100_000], delimiter), _MAX_ROWS_SEARCHED_FOR_HEADINGS
        )
        if _find_columns_for_field("url", cells, options)
    ]
    if not candidates:
        raise SettingsError(
            "no row names a column of URLs; begin with the row tenant,url,secret,event_types"
            " (psql writes one with CSV HEADER, and INTO OUTFILE none), or pass"
            " --column url=HEADING"
        )
    _, line, delimiter, cells = max(candidates, key=lambda each: each[:2])
    return delimiter, -line, list(map(cell_value_or_empty, cells))


def _column_index_by_field(headings: list[str], options: TableImportOptions) -> dict[str, int]:
    """Return each field's column index. Raise if a column is ambiguous, or needed and missing."""
    column_by_field = {}
    missing = []
    for name in HEADING_PATTERN_BY_FIELD:
        columns = _find_columns_for_field(name, headings, options)
        chosen_heading = options.columns.get(name)
        if name == "id" and chosen_heading is None:
            columns = _rank_id_columns(columns, headings, options)[:1]
        if len(columns) > 1 and name != "name":
            candidates = " and ".join(repr(headings[place]) for place in columns)
            raise SettingsError(
                f"{candidates} could be {name}; choose with --column {name}=HEADING"
            )
        is_needed = name in {"tenant", "event_types"} or (
            name == "secret" and name not in options.fields
        )
        if columns:
            column_by_field[name] = columns[0]
        elif chosen_heading or (is_needed and chosen_heading is None):
            missing.append(name)
    if missing:
        raise _missing_columns_error(missing, headings)
    return column_by_field


def _rank_id_columns(
    columns: list[int], headings: list[str], options: TableImportOptions
) -> list[int]:
    """Put ``id`` before ``uuid`` and longer headings, and drop those named for another field."""
    named = set(map(_normalize_heading, options.columns.values()))
    free = [column for column in columns if _normalize_heading(headings[column]) not in named]
    return sorted(free, key=lambda column: len(_normalize_heading(headings[column])))


def _missing_columns_error(missing: list[str], headings: list[str]) -> SettingsError:
    present = ", ".join(heading[:40] for heading in headings)
    flags = " ".join(f"--column {name}=HEADING" for name in missing)
    return SettingsError(
        f"no column is {' or '.join(missing)}, among {present};"
        f" pass {flags}, with nothing after = if there is none"
    )


def _find_unknown_columns(
    other_columns: Mapping[int, str], options: TableImportOptions
) -> dict[int, str]:
    """Return the unrecognized columns that are neither harmless nor ignored by the user."""
    present = set(map(_normalize_heading, other_columns.values()))
    for heading in options.ignored:
        if _normalize_heading(heading) not in present:
            raise SettingsError(f"there is no column {heading!r} to ignore")
    ignored = [_IGNORABLE_COLUMN_PATTERN.pattern]
    ignored += [re.escape(_normalize_heading(heading)) for heading in options.ignored]
    return {
        place: heading
        for place, heading in other_columns.items()
        if not any(re.fullmatch(pattern, _normalize_heading(heading)) for pattern in ignored)
    }


def _fields_for_signature_scheme(fields: Mapping[str, Any], scheme: str) -> Mapping[str, Any]:
    """Return the settings shared by all rows, adapted to one row's signature scheme."""
    if scheme in {"", fields.get("signature_scheme")}:
        return fields
    applicable_fields = {
        k: v
        for k, v in fields.items()
        if k != "signature_header" and option_applies_to_scheme(k, scheme)
    }
    return applicable_fields | {"signature_scheme": scheme}


def _add_endpoint_to_draft(
    draft: ConfigFileDraft,
    endpoint: _TableEndpoint,
    options: TableImportOptions,
    *,
    escapes: Sequence[_EscapePatternWithWarning],
) -> None:
    row = endpoint.cells
    fields = {
        "name": row.get("name"),
        "tenant": row.get("tenant"),
        "import_ids": sorted(endpoint.ids),
        "url": row["url"],
        "event_types": None,
        **_fields_for_signature_scheme(options.fields, row.get("signature_scheme", "").lower()),
        "secret": row.get("secret") or options.fields.get("secret"),
        "http_method": row.get("http_method", "").upper() or options.fields.get("http_method"),
    }
    obstacles = [*_reasons_to_distrust_row(endpoint, escapes)]
    readers: Mapping[str, Callable[[], object]] = {
        "event_types": lambda: _event_types_from_cells(endpoint.type_cells, options),
        "headers": lambda: structured.parse_headers(row.get("headers", "")),
        "paused": lambda: _is_endpoint_disabled(row),
    }
    for name, read in readers.items():
        try:
            fields[name] = read()
        except structured.AmbiguousCellError as error:
            obstacles.append(str(error))
    if "secret" in row and not fields["secret"]:
        obstacles.append("it has no secret; give it one, or pass --secret-file for all such rows")
    draft.add_endpoint(f"line {endpoint.line}", fields, obstacle="; and ".join(obstacles) or None)


def _event_types_from_cells(cells: Sequence[str], options: TableImportOptions) -> list[str] | None:
    """Return the event types in an endpoint's cells, or None for all types."""
    types = list(
        dict.fromkeys(name for cell in sorted(cells) for name in structured.parse_event_types(cell))
    )
    if not (types or options.blank_means_all):
        raise structured.AmbiguousCellError(
            "it has no event types; write * for all, or pass --blank-means-all"
        )
    return None if types in ([], ["*"]) else types


def _is_endpoint_disabled(row: Mapping[str, str]) -> bool | None:
    """Return whether a row's endpoint is disabled, or None if no column says."""
    flags = {
        name: structured.parse_boolean(row[name]) for name in ("active", "disabled") if name in row
    }
    for name, flag in flags.items():
        if flag is None:
            raise structured.AmbiguousCellError(f"{name} is neither true nor false")
    if not flags:
        return None
    return flags.get("active") is False or flags.get("disabled", False)


def _reasons_to_distrust_row(
    endpoint: _TableEndpoint, escapes: Sequence[_EscapePatternWithWarning]
) -> Iterator[str]:
    """Yield the reasons to doubt that a row matches what the old sender really uses."""
    yield from endpoint.obstacles
    secret = endpoint.cells.get("secret", "")
    if secret != secret.strip():
        yield "its secret begins or ends with a space; keep that if the receiver has it"
    cells = endpoint.cells | {"event_types": "".join(endpoint.type_cells)}
    if endpoint.ids:
        cells["id"] = min(endpoint.ids)
    for name, value in cells.items():
        damaged = _ADVICE_BY_MANGLED_VALUE.items() if name in {"id", "tenant", "secret"} else ()
        reasons = [why for pattern, why in damaged if re.fullmatch(pattern, value)]
        if name != "name":
            reasons += [why for pattern, why in escapes if re.search(pattern, value)]
        if reasons:
            yield f"{name}: {reasons[0]}"
