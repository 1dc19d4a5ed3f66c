"""Looks into the values that Pydantic or msgspec will dump, and refuses an ORM's rows.

What a row holds depends on what its session happens to have loaded, and on columns that are added
later. None of these libraries is a dependency, so they are taken from ``sys.modules``.
"""

import io
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import lru_cache
from typing import Any, Final, Self

from fencepost.errors import InvalidInputError

COLLECTIONS: Final = (list, tuple, set, frozenset, deque)
_SCALARS: Final = frozenset({str, int, float, bool, type(None)})


def refuse_mapped_row(kind: type) -> None:
    """Raise InvalidInputError for a class that SQLAlchemy, SQLModel or Django maps to a table."""
    django = sys.modules.get("django.db.models.base")
    if hasattr(kind, "_sa_class_manager") or (django and issubclass(kind, django.Model)):
        raise InvalidInputError(
            "payload",
            f"the payload holds a database row of the class {kind.__name__}, which could send any"
            ' of its columns; pass the fields that receivers may see instead, as in {"id": row.id},'
            " or a model that is not a table",
        )


def checked_parts_of(payload: object) -> list[object]:
    """Return a value and its parts at any depth, outer ones first. None may be a row."""
    classes = set()
    seen: dict[int, object] = {}  # keeps each value alive, so that its id is not used again
    waiting = [payload]
    while waiting:
        value: Any = waiting.pop()
        kind: type = type(value)
        if kind in _SCALARS or id(value) in seen:
            continue
        seen[id(value)] = value
        if kind not in classes:
            refuse_mapped_row(kind)
            classes.add(kind)
        if is_iterator(kind):
            waiting += _read_ahead(value, reversed(seen.values()))
        else:
            waiting += _parts_of(value)
    return list(seen.values())


@lru_cache(maxsize=1024)
def is_iterator(kind: type) -> bool:
    """Return whether reading a value of this class uses it up. A file is left to its serializer."""
    return issubclass(kind, Iterator) and not issubclass(kind, io.IOBase)


class _RepeatableIterator:
    """Starts again after its end, so that every dump gets all items."""

    def __init__(self, items: list[object]) -> None:
        self.items = items
        self.rewind()

    def rewind(self) -> None:
        self._rest = iter(self.items)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> object:
        try:
            return next(self._rest)
        except StopIteration:
            self.rewind()
            raise


def _read_ahead(iterator: Iterator[object], holders: Iterable[object]) -> list[object]:
    """Return an iterator's items, and put them back into the field that holds it."""
    if isinstance(iterator, _RepeatableIterator):
        iterator.rewind()
        return iterator.items
    for holder in holders:
        kind: type = type(holder)
        for name in _dumped_attributes(kind):
            if getattr(holder, name, None) is iterator:
                items = list(iterator)
                with suppress(AttributeError, TypeError):  # it cannot be set
                    object.__setattr__(holder, name, _RepeatableIterator(items))
                    return items
    raise InvalidInputError(
        "payload",
        f"the payload holds a {type(iterator).__name__}, which can be read only once;"
        " pass a list instead",
    )


def _parts_of(value: Any) -> Iterable[object]:  # noqa: ANN401 - of any library's class
    if isinstance(value, COLLECTIONS):
        return value
    if isinstance(value, Mapping):
        return value.values()
    kind: type = type(value)
    parts = [getattr(value, name, None) for name in _dumped_attributes(kind)]
    return [*parts, getattr(value, "__pydantic_extra__", None)]


@lru_cache(maxsize=1024)
def _dumped_attributes(kind: type) -> tuple[str, ...]:
    if declared := getattr(kind, "__pydantic_fields__", None):
        names = [name for name, field in declared.items() if not field.exclude]
    elif is_dataclass(kind):
        names = [field.name for field in fields(kind)]
    elif hasattr(kind, "__attrs_attrs__"):
        names = [field.name for field in kind.__attrs_attrs__]
    else:
        names = list(getattr(kind, "__struct_fields__", ()))
    decorators = getattr(kind, "__pydantic_decorators__", None)
    return (*names, *getattr(decorators, "computed_fields", ()))
