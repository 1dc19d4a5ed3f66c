"""Keeps a type private that its document hides from the readers of other tools."""

import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from fencepost.catalogue.entries import FEATURE_FLAG_NAME_PATTERN, ImportFileContents
from fencepost.catalogue.importing.references import DocumentNode
from fencepost.errors import InvalidInputError

_HIDING_MARKS: Final = ("x-internal", "x-private", "x-hidden", "x-excluded")
_FEATURE_MARKS: Final = ("x-svix-feature-flag", "x-svix-feature-flags")
_UNSET_VALUES: Final = (None, False, "", "false", "no", "off")


class PrivacyMarks:
    """Collects the marks on each type, and on the parts of the document that contain it."""

    def __init__(self, root: DocumentNode) -> None:
        self._root = root
        holders = [root]
        if isinstance(root.value, dict):
            holders = [root["components"], root["info"], root]  # AsyncAPI 3 has the first two
        self._tags = {str(tag.get("name")): tag for holder in holders for tag in _tags_of(holder)}
        # By type: each mark, with the feature that it names, or "" if it names none.
        self._marks: dict[str, set[tuple[str, str]]] = defaultdict(set)

    def note(self, name: object, *nodes: DocumentNode) -> None:
        """Note the marks of these nodes and their tags for a type."""
        holders = [self._root.value]
        for node in nodes:
            tags = _tags_of(node)
            holders += [node.value, *tags, *(self._tags.get(str(tag.get("name"))) for tag in tags)]
        for holder in holders:
            self._marks[str(name)].update(_marks_of(holder))

    def apply_to(self, contents: ImportFileContents) -> None:
        """Make the marked types private, unless the file sets their privacy."""
        for name, fields in contents.types.items():
            marks = self._marks[name] | set(_marks_of_root(fields.get("schema")))
            if marks and not fields.keys() & {"internal", "feature"}:
                feature = _single_feature(marks)
                fields.update(internal=feature is None, feature=feature)
                contents.marks[name] = min(marks)[0]
            if not fields.get("internal") and (mark := _find_mark(fields.get("schema"))):
                contents.warnings.append(
                    f"{name}: its schema has a part marked {mark}, which is shown with the rest"
                )


def _tags_of(holder: DocumentNode) -> list[dict[str, Any]]:
    value = holder.value
    if not isinstance(value, dict) or not isinstance(value.get("tags"), list | dict):
        return []
    tags = []
    for link in holder["tags"].children():
        with suppress(InvalidInputError):  # a broken reference has no marks
            tag = link.follow_refs().value
            tags.append(tag if isinstance(tag, dict) else {"name": tag})
    return tags


def _marks_of(holder: object) -> Iterator[tuple[str, str]]:
    if not isinstance(holder, dict):
        return
    for mark in _HIDING_MARKS:
        if holder.get(mark) not in _UNSET_VALUES:
            yield mark, ""
    for mark in _FEATURE_MARKS:
        flags = holder.get(mark) or []
        for flag in flags if isinstance(flags, list) else [flags]:
            yield mark, flag if isinstance(flag, str) else ""


def _marks_of_root(schema: object) -> Iterator[tuple[str, str]]:
    """Yield the marks of a whole bundled schema, which may refer to one of its definitions."""
    yield from _marks_of(schema)
    if isinstance(schema, dict) and isinstance(definitions := schema.get("$defs"), dict):
        yield from _marks_of(definitions.get(str(schema.get("$ref")).removeprefix("#/$defs/")))


def _single_feature(marks: set[tuple[str, str]]) -> str | None:
    """Return the feature if all marks name the same valid one. A type cannot have several."""
    feature, *others = {feature for _, feature in marks}
    return feature if not others and re.fullmatch(FEATURE_FLAG_NAME_PATTERN, feature) else None


def _find_mark(schema: object) -> str | None:
    pending = list(schema.values()) if isinstance(schema, dict) else []
    while pending:
        part = pending.pop()
        for mark, _ in _marks_of(part):
            return mark
        if isinstance(part, dict | list):
            pending += part.values() if isinstance(part, dict) else part
    return None
