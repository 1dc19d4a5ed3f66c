"""Loads the file that event types are imported from, and the files that its ``$ref``s name."""

import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from fencepost.catalogue.importing.parsing import decode_utf_8_16_or_32, parse_json_or_yaml

MAX_FILE_BYTES: Final = 16_000_000
"""The size limit for the imported file and all files that it refers to, together."""

_HINT_TO_BUNDLE_FILES: Final = "make one file first, with `redocly bundle` or `asyncapi bundle`"


@dataclass(frozen=True, slots=True)
class ParsedFile:
    """A parsed file. ``name`` is its path relative to the imported file, or empty for that file."""

    value: Any
    name: str
    files: ReferencedFileLoader


class ReferencedFileLoader:
    """Loads and caches the files that ``$ref``s name, relative to the imported file's ``path``.

    The imported file may be untrusted, and what it refers to may be published. So referenced files
    must be under its folder or the working directory.
    """

    def __init__(self, data: bytes, path: Path | None) -> None:
        self.root = ParsedFile(parse_json_or_yaml(decode_utf_8_16_or_32(data)), "", self)
        self._path = path and path.resolve()
        self._bytes_left = MAX_FILE_BYTES - len(data)
        self._files_by_path = {self._path: self.root}

    def read_referenced_file(self, address: str, referrer: ParsedFile) -> ParsedFile:
        """Return the file that a ``$ref`` names, or raise a ValueError that says why not."""
        if re.match(r"[A-Za-z][\w+.-]*:|//", address):
            raise ValueError(
                f"is outside this file, and nothing is fetched; {_HINT_TO_BUNDLE_FILES}"
            )
        if self._path is None:
            raise ValueError(
                "is outside this file. Run `fencepost event-type import FILE`, or"
                f" {_HINT_TO_BUNDLE_FILES}"
            )
        folder = self._path.parent
        try:
            referrer_folder = (folder / referrer.name).parent if referrer.name else folder
            path = (referrer_folder / address).resolve()
            if path not in self._files_by_path:
                name = os.path.relpath(path, folder)
                self._files_by_path[path] = ParsedFile(
                    self._read_and_parse_file(path, folder), name, self
                )
        except (OSError, RuntimeError) as error:  # RuntimeError means a symlink loop
            raise ValueError(f"cannot be read: {getattr(error, 'strerror', error)}") from None
        return self._files_by_path[path]

    def _read_and_parse_file(self, path: Path, folder: Path) -> object:
        if not (path.is_relative_to(folder) or path.is_relative_to(Path.cwd())):
            raise ValueError("is outside the file's folder; import from a folder that holds both")
        if not path.is_file():
            raise ValueError("names no file")
        with path.open("rb") as file:
            data = file.read(self._bytes_left + 1)
        if len(data) > self._bytes_left:
            raise ValueError(f"makes the files larger than {MAX_FILE_BYTES // 10**6} MB together")
        self._bytes_left -= len(data)
        try:
            return parse_json_or_yaml(decode_utf_8_16_or_32(data))
        except ValueError as error:
            raise ValueError(f"cannot be read: {error}") from None
