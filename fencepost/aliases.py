"""Finds the Pydantic aliases that a payload is sent without.

Pydantic writes a model's JSON Schema with its aliases, but by default dumps it with its fields'
names. Receivers may rely on those names, so we give advice and leave the body alone.
"""

import dataclasses
import logging
import sys
import warnings
from contextlib import suppress
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from fencepost import pydantic_dumps

log = logging.getLogger(__name__)


class _Alias(NamedTuple):
    field: str
    alias: str


_warned: Final[WeakSet[type]] = WeakSet()
_dataclass_aliases: Final[WeakKeyDictionary[type, _Alias | None]] = WeakKeyDictionary()


def warn_once(value: object, sent: object, *, stacklevel: int) -> None:
    """Warn with ``advice``, once for each class."""
    if type(value) not in _warned and (text := advice(value, sent)):
        _warned.add(type(value))
        try:
            warnings.warn(text, stacklevel=stacklevel + 1)
        except UserWarning:  # under -W error, advice must not stop the event
            log.warning("%s", text)


def advice(value: Any, sent: object) -> str | None:  # noqa: ANN401 - of any library's class
    """Return how to send a model's aliases, or None if ``sent``, its JSON value, has them."""
    name = type(value).__name__
    # This runs the application's serializers, whose failure must not stop the event.
    with suppress(Exception):
        if dataclasses.is_dataclass(value):
            found = _find_in_dataclass(value, sent)
            fix = f'pass TypeAdapter({name}).dump_python(value, mode="json", by_alias=True)'
        elif hasattr(value, "model_dump"):
            found = _find_renamed(sent, value.model_dump(mode="json", by_alias=True))
            fix = (
                "set serialize_by_alias=True in each model's config,"
                ' or pass model.model_dump(mode="json", by_alias=True)'
            )
        else:
            return None
        if found:
            return (
                f"{name} is sent with {found.field!r}, but its JSON Schema has the alias"
                f" {found.alias!r}. To send aliases, {fix}."
            )
    return None


def _find_in_dataclass(value: object, sent: object) -> _Alias | None:
    kind: type = type(value)
    if pydantic_dumps.has_rules(kind):
        dump = pydantic_dumps.adapter_for(kind).dump_python
        return _find_renamed(sent, dump(value, mode="json", by_alias=True))
    # Look only at the class's own fields, since their values are encoded one by one.
    if kind not in _dataclass_aliases and "pydantic" in sys.modules:
        _dataclass_aliases[kind] = None  # stays if Pydantic cannot describe the class
        dump = pydantic_dumps.adapter_for(kind).dump_python
        names = dict.fromkeys(dump(value, by_alias=False, warnings=False))
        aliases = dict.fromkeys(dump(value, by_alias=True, warnings=False))
        _dataclass_aliases[kind] = _find_renamed(names, aliases)
    return _dataclass_aliases.get(kind)


def _find_renamed(sent: object, aliased: object) -> _Alias | None:
    """Return the first key, at any depth, in which two dumps of one value differ."""
    if sent == aliased:
        return None
    if isinstance(sent, dict) and isinstance(aliased, dict):
        for field, alias in zip(sent, aliased, strict=False):
            if field != alias:
                return _Alias(field, alias)
        return _find_renamed(list(sent.values()), list(aliased.values()))
    if isinstance(sent, list) and isinstance(aliased, list):
        return next(filter(None, map(_find_renamed, sent, aliased, strict=False)), None)
    return None
