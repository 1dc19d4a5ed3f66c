"""Refuses an edit form whose saved values have changed since it was opened.

A form sends every field back, so saving it would undo the other edit. The two edits are not merged
unseen either: one may set a new URL, and the other a credential that is meant for the old one.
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
"""Ends the name of a value that belongs to a field, but is not shown in it."""


def stamp(saved: Mapping[str, str]) -> str:
    """Return the value for a form's hidden field. A form that is shown again keeps its own."""
    return request.form.get(_FIELD) or _stamp(saved)


def refuse_stale(saved: Mapping[str, str], **typed: str) -> None:
    """Raise InvalidInputError if the submitted form was opened with other values than these.

    ``request.form`` then has the newer values in the fields that the user left alone, so that the
    form can be shown and saved again. ``typed`` overrides inputs, to join several in one.
    """
    was = dict(parse_qsl(stamp(saved)))
    form = request.form.to_dict() | typed

    def differs(values: Mapping[str, str], name: str) -> bool:
        return _digest(values.get(name, "")) != was.get(name, _digest(""))

    if not (changed := [name for name in saved if differs(saved, name)]):
        return
    form |= {name: saved[name] for name in changed if not differs(form, name)}
    request.form = ImmutableMultiDict(form | {_FIELD: _stamp(saved)})
    names = dict.fromkeys(name.removesuffix(UNSEEN).replace("_", " ") for name in changed)
    raise InvalidInputError(
        _FIELD,
        f"Nothing was saved, because this was changed elsewhere after you opened the form:"
        f" {', '.join(names)}. The form now has the new values, except where you typed your own."
        " Check it, and save again.",
    )


def _stamp(saved: Mapping[str, str]) -> str:
    return urlencode({name: _digest(text) for name, text in saved.items()})


def _digest(text: str) -> str:
    return hashlib.sha256(text.replace("\r\n", "\n").strip().encode()).hexdigest()[:12]
