"""Carries an uploaded file in its form, because a server cannot fill in a file input."""

import base64
import zlib
from contextlib import suppress
from dataclasses import dataclass, field

from flask import request


@dataclass(frozen=True, slots=True)
class ChosenFile:
    """A form's file. ``data`` is cut off one byte past the limit."""

    name: str
    data: bytes = field(repr=False)
    limit: int

    def pack(self) -> str:
        """Return the value of the field ``kept_file``, which is empty for a file over the limit."""
        packed = base64.b64encode(zlib.compress(self.data, 1)).decode()
        return packed if self.data and max(len(self.data), len(packed)) <= self.limit else ""


def read_chosen_file(limit: int) -> ChosenFile:
    """Return the upload ``file``, or else the one that the form has kept, or else an empty one."""
    if upload := request.files.get("file"):
        return ChosenFile(upload.filename or "", upload.read(limit + 1), limit)
    data = b""
    with suppress(ValueError, zlib.error):
        packed = base64.b64decode(request.form.get("kept_file", ""))
        data = zlib.decompressobj().decompress(packed, limit + 1)
    return ChosenFile(request.form.get("kept_name", ""), data, limit)
