"""Refuses an edit form whose saved values have changed since it was opened.

A form submits every field, so saving it would undo the other edit. Nor are the two edits merged
without review: one may set a new URL, and the other a credential that is meant for the old URL.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Final
from urllib.parse import parse_qsl, urlencode

from flask import request
from werkzeug.datastructures import ImmutableMultiDict

from fencepost.errors import InvalidInputError

_FIELD: Final = "was"
UNSEEN: Final = "*"
"""The suffix for the name of a saved value that its field does not show, such as a secret."""
_LISTS: Final = {"event_types": " ", "headers": "\n"}
"""The fields that are merged item by item, and what separates their items."""
_MAX_QUOTE_LENGTH: Final = 100


def stamp(saved: Mapping[str, str]) -> str:
    """Return hashes of the saved values for a hidden field. A resubmitted form keeps its hashes."""
    return request.form.get(_FIELD) or _stamp(saved)


def refuse_stale(saved: Mapping[str, str], **typed: str) -> None:
    """Raise InvalidInputError if the saved values have changed since the form was opened.

    ``request.form`` is then updated with the new values in the fields that the user did not edit,
    so that it can be shown and saved again. ``typed`` overrides form fields, for values that are
    made up of several inputs.
    """
    was = dict(parse_qsl(stamp(saved)))
    form = request.form.to_dict() | typed

    def differs(values: Mapping[str, str], name: str) -> bool:
        return _digest(name, values.get(name, "")) != was.get(name, _digest(name, ""))

    if not (changed := [name for name in saved if differs(saved, name)]):
        return
    overruled = []
    for name in changed:
        if name in _LISTS:
            form[name] = _merge(name, was.get(name, ""), form.get(name, ""), saved[name])
        elif not differs(form, name):
            form[name] = saved[name]
        elif not name.endswith(UNSEEN) and form.get(name, "").strip() != saved[name].strip():
            overruled.append(f" Yours would replace the new {_label(name)}, {_quote(saved[name])}.")
    request.form = ImmutableMultiDict(form | {_FIELD: _stamp(saved)})
    names = dict.fromkeys(map(_label, changed))
    raise InvalidInputError(
        _FIELD,
        f"Nothing was saved, because this was changed elsewhere after you opened the form:"
        f" {', '.join(names)}. The form now has the new values, except where you typed your own."
        f"{''.join(overruled)} Check it, and save again.",
    )


def _merge(name: str, was: str, typed: str, saved: str) -> str:
    """Return the typed list, less the items that the other edit removed, plus those it added."""
    old = set(was.split("."))
    ours = _items(name, typed)
    theirs = _items(name, saved)
    kept = {hash_: item for hash_, item in ours.items() if hash_ in theirs or hash_ not in old}
    added = {hash_: item for hash_, item in theirs.items() if hash_ not in old}
    return _LISTS[name].join((kept | added).values())


def _items(name: str, text: str) -> dict[str, str]:
    return {_hash(item): item.strip() for item in text.split(_LISTS[name]) if item.strip()}


def _label(name: str) -> str:
    return name.removesuffix(UNSEEN).replace("_", " ")


def _quote(text: str) -> str:
    rest = "…" if len(text) > _MAX_QUOTE_LENGTH else ""
    return f"“{text[:_MAX_QUOTE_LENGTH]}{rest}”" if text else "which is empty"


def _stamp(saved: Mapping[str, str]) -> str:
    return urlencode({name: _digest(name, text) for name, text in saved.items()})


def _digest(name: str, text: str) -> str:
    return ".".join(sorted(_items(name, text))) if name in _LISTS else _hash(text)


def _hash(text: str) -> str:
    return hashlib.sha256(text.replace("\r\n", "\n").strip().encode()).hexdigest()[:12]
