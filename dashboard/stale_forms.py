"""Refuses an edit form whose saved values have changed since it was opened.

A form sends every field back, so saving it would undo the other edit.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Final

from flask import request

from fencepost.errors import InvalidInputError

_FIELD: Final = "was"


def stamp(saved: Mapping[str, object]) -> str:
    """Return the value for a form's hidden field. A form that is shown again keeps its own."""
    return request.form.get(_FIELD) or _digest(saved)


def refuse_stale(saved: Mapping[str, object]) -> None:
    """Raise InvalidInputError if the submitted form was opened with other values than these."""
    if stamp(saved) != _digest(saved):
        raise InvalidInputError(
            _FIELD,
            "This was changed elsewhere after you opened the form, so nothing was saved."
            " Cancel, open the form again and repeat your change.",
        )


def _digest(values: Mapping[str, object]) -> str:
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()[:32]
