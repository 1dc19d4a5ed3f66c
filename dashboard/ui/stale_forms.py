"""Refuses an edit form whose saved values have changed since it was opened.

A form submits every field, so saving it would undo the other edit. Nor are the two edits merged
without review: one may set a new URL, and the other a credential that is meant for the old URL.

Check while the row is locked. Give the form ``autocomplete="off"``, or Back would restore old
choices beside fresh hashes.
"""

import hashlib
from collections.abc import Mapping
from typing import Final
from urllib.parse import parse_qsl, urlencode

from flask import request
from werkzeug.datastructures import ImmutableMultiDict

from fencepost.dashboard.ui.refusals import WHOLE_FORM
from fencepost.errors import InvalidInputError

_ORIGINAL_HASHES_FIELD: Final = "was"
WRITE_ONLY_FIELD_SUFFIX: Final = "*"
"""The suffix for the name of a saved value that its field does not show, such as a secret."""
_LIST_FIELD_SEPARATORS: Final = {"event_types": " ", "headers": "\n"}
"""The fields that are merged item by item, and what separates their items."""
_MAX_QUOTED_VALUE_LENGTH: Final = 100


def original_value_hashes(saved: Mapping[str, str]) -> str:
    """Return hashes of the saved values for a hidden field. A resubmitted form keeps its hashes."""
    return request.form.get(_ORIGINAL_HASHES_FIELD) or _hash_saved_values(saved)


def refuse_stale_form(saved: Mapping[str, str], **typed: str) -> None:
    """Raise InvalidInputError if the saved values have changed since the form was opened.

    ``request.form`` is then updated with the new values in the fields that the user did not edit,
    so that it can be shown and saved again. ``typed`` overrides form fields, for values that are
    made up of several inputs.
    """
    original_hashes = dict(parse_qsl(original_value_hashes(saved)))
    form = request.form.to_dict() | typed

    def differs_from_original(values: Mapping[str, str], name: str) -> bool:
        return _hash_field_value(name, values.get(name, "")) != original_hashes.get(
            name, _hash_field_value(name, "")
        )

    changed = [name for name in saved if differs_from_original(saved, name)]
    if not changed:
        return
    conflict_notes = []
    for name in changed:
        if name in _LIST_FIELD_SEPARATORS:
            form[name] = _three_way_merge_list(
                name, original_hashes.get(name, ""), form.get(name, ""), saved[name]
            )
        elif not differs_from_original(form, name):
            form[name] = saved[name]
        elif (
            not name.endswith(WRITE_ONLY_FIELD_SUFFIX)
            and form.get(name, "").strip() != saved[name].strip()
        ):
            conflict_notes.append(
                f" Yours would replace the new {_field_label(name)},"
                f" {_truncate_and_quote(saved[name])}."
            )
    request.form = ImmutableMultiDict(form | {_ORIGINAL_HASHES_FIELD: _hash_saved_values(saved)})
    names = dict.fromkeys(map(_field_label, changed))
    raise InvalidInputError(
        WHOLE_FORM,
        f"Nothing was saved, because this was changed elsewhere after you opened the form:"
        f" {', '.join(names)}. The form now has the new values, except where you typed your own."
        f"{''.join(conflict_notes)} Check it, and save again.",
    )


def _three_way_merge_list(name: str, original_hashes: str, typed: str, saved: str) -> str:
    """Return the typed list, less the items that the other edit removed, plus those it added."""
    old = set(original_hashes.split("."))
    ours = _split_and_hash_items(name, typed)
    theirs = _split_and_hash_items(name, saved)
    kept_items = {
        hash_: item for hash_, item in ours.items() if hash_ in theirs or hash_ not in old
    }
    added_items = {hash_: item for hash_, item in theirs.items() if hash_ not in old}
    return _LIST_FIELD_SEPARATORS[name].join((kept_items | added_items).values())


def _split_and_hash_items(name: str, text: str) -> dict[str, str]:
    return {
        _hash_text(item): item.strip()
        for item in text.split(_LIST_FIELD_SEPARATORS[name])
        if item.strip()
    }


def _field_label(name: str) -> str:
    return name.removesuffix(WRITE_ONLY_FIELD_SUFFIX).replace("_", " ")


def _truncate_and_quote(text: str) -> str:
    ellipsis = "…" if len(text) > _MAX_QUOTED_VALUE_LENGTH else ""
    return f"“{text[:_MAX_QUOTED_VALUE_LENGTH]}{ellipsis}”" if text else "which is empty"


def _hash_saved_values(saved: Mapping[str, str]) -> str:
    return urlencode({name: _hash_field_value(name, text) for name, text in saved.items()})


def _hash_field_value(name: str, text: str) -> str:
    if name in _LIST_FIELD_SEPARATORS:
        return ".".join(sorted(_split_and_hash_items(name, text)))
    return _hash_text(text)


def _hash_text(text: str) -> str:
    return hashlib.sha256(text.replace("\r\n", "\n").strip().encode()).hexdigest()[:12]
