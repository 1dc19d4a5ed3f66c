"""Leaves it to Pydantic to dump the values that it has rules for, without importing it."""

import re
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import fields, is_dataclass
from functools import lru_cache, partial
from typing import Any, Final, get_type_hints

from fencepost.errors import InvalidInputError
from fencepost.payload_parts import COLLECTIONS, checked_parts_of, is_iterator

_RULE_PATTERN: Final = re.compile(r"\bexclude=True|\bexclude_if=|\b(Plain|Wrap)Serializer\(")
_RULE_KEYS: Final = ("serialization_exclude", "serialization_exclude_if", "serialization_alias")
_resolve_annotations: Final = lru_cache(maxsize=1024)(get_type_hints)


def dump_model(model: Any) -> object:  # noqa: ANN401 - Pydantic is not a dependency
    """Return the JSON value of a Pydantic model."""

    def dump(*, by_alias: bool) -> object:
        try:
            return model.model_dump(mode="json", by_alias=by_alias)
        except TypeError:  # the class has a model_dump of its own, which decides on aliases
            return model.model_dump(mode="json")

    return _dump_by_aliases(model, dump)


def dump_dataclass(value: object, fallback: Callable[[object], object]) -> object:
    """Return the JSON value of a dataclass that ``has_rules``."""
    kind: type = type(value)
    dump_python = _adapter_for(kind).dump_python

    def dump(*, by_alias: bool) -> object:
        try:
            return dump_python(value, mode="json", by_alias=by_alias)
        except ValueError:  # for a class that only we know; Pydantic takes a fallback from 2.11 on
            return dump_python(value, mode="json", by_alias=by_alias, fallback=fallback)

    return _dump_by_aliases(value, dump)


def _dump_by_aliases(value: object, dump: Callable[..., object]) -> object:
    """Dump with aliases, except for the classes that set ``serialize_by_alias=False``.

    Pydantic's ``by_alias`` overrules every nested class. Where they differ, two dumps are merged.
    """
    parts = checked_parts_of(value)
    classes: set[type] = set(map(type, parts))
    if any(map(_trial_serializer, classes)):
        _Trial().run(parts)
    choices = set(map(_uses_aliases, classes))
    if False not in choices:
        return dump(by_alias=True)
    return _merge_dumps(value, dump(by_alias=False), dump(by_alias=True), by_alias=True)


class _Trial:
    """Pydantic dumps a serializer's result without showing it, so a trial dump searches it."""

    def __init__(self) -> None:
        self._tried: dict[int, object] = {}  # keeps each value alive, and so its id
        self._refusal: InvalidInputError | None = None

    def run(self, parts: list[object]) -> None:
        """Search what these parts' serializers return, before an outer part's dump can read it."""
        token = _current_trial.set(self)
        try:
            for part in reversed(parts):
                kind: type = type(part)
                if (serializer := _trial_serializer(kind)) and id(part) not in self._tried:
                    self._tried[id(part)] = part
                    self._dump(serializer, part)
        finally:
            _current_trial.reset(token)

    def search(self, result: object) -> None:
        """Search a serializer's result."""
        try:
            self.run(checked_parts_of(result))
        except InvalidInputError as refusal:
            self._refusal = refusal  # Pydantic wraps it, and in a union ignores it
            raise

    def _dump(self, serializer: Any, value: object) -> None:  # noqa: ANN401
        private = getattr(value, "__pydantic_private__", None) or {}
        for part in (*getattr(value, "__dict__", {}).values(), *private.values()):
            kind: type = type(part)
            if is_iterator(kind):
                checked_parts_of(part)  # refuses one that the trial could use up
        try:
            serializer.to_python(value, mode="json", by_alias=True, warnings=False, fallback=id)
        except Exception:  # noqa: BLE001 - it is our refusal, or the real dump reports it
            checked_parts_of(value)  # rewinds its iterators
        if self._refusal:
            raise self._refusal


_current_trial: Final = ContextVar[_Trial]("current_trial")


@lru_cache(maxsize=1024)
def _trial_serializer(kind: type) -> Any:  # noqa: ANN401
    """Return a serializer that searches what a class's own serializers return, if it has any."""
    if not hasattr(kind, "__pydantic_serializer__") and not is_dataclass(kind):
        return None
    functions = []

    def copy(schema: Any) -> Any:  # noqa: ANN401
        if type(schema) in (list, tuple):
            return type(schema)(map(copy, schema))
        if type(schema) is not dict:
            return schema
        copied = {key: copy(part) for key, part in schema.items()}
        if schema.get("cls") is kind:
            copied["cls"] = object  # or Pydantic would reuse the class's own serializer
        if _is_custom(function := schema.get("function")) and callable(function):
            functions.append(function)
            copied["function"] = partial(_call_and_search_result, function)
        return copied

    with suppress(Exception):  # Pydantic cannot describe the class, so it runs no serializer of it
        schema = copy(dict(_adapter_for(kind).core_schema))
        if functions:
            return sys.modules["pydantic_core"].SchemaSerializer(schema)
    return None


def _is_custom(function: object) -> bool:
    return bool(function) and str(getattr(function, "__module__", "")).split(".")[0] != "pydantic"


def _call_and_search_result(function: Callable[..., Any], *arguments: object) -> object:
    result = function(*arguments)
    kind: type = type(result)
    if is_iterator(kind):
        result = list(result)
    _current_trial.get().search(result)
    return result


@lru_cache(maxsize=1024)
def _uses_aliases(kind: type) -> bool | None:
    """Return None for a class without a configuration, which follows the one that holds it."""
    config = getattr(kind, "model_config", getattr(kind, "__pydantic_config__", None))
    return bool(config.get("serialize_by_alias", True)) if isinstance(config, dict) else None


def _merge_dumps(value: Any, named: Any, aliased: Any, *, by_alias: bool) -> object:  # noqa: ANN401
    """Take each object's keys from the dump that its class chose."""
    if named == aliased:
        return named
    kind: type = type(value)
    if (choice := _uses_aliases(kind)) is not None:
        by_alias = choice
    if getattr(kind, "__pydantic_root_model__", False):
        return _merge_dumps(value.root, named, aliased, by_alias=by_alias)
    parts = _parts_behind(value, named)
    if parts is None or type(aliased) is not type(named) or len(aliased) != len(named):
        return aliased if by_alias else named  # a serializer gave it another shape
    merge = partial(_merge_dumps, by_alias=by_alias)
    if isinstance(named, list):
        return list(map(merge, parts, named, aliased, strict=True))
    values = map(merge, parts, named.values(), aliased.values(), strict=True)
    return dict(zip(aliased if by_alias else named, values, strict=True))


def _parts_behind(value: object, named: object) -> list[object] | None:
    """Return the part of a value that became each item of its dump, or None if that is unclear."""
    if isinstance(named, list) and isinstance(value, COLLECTIONS) and len(value) == len(named):
        return list(value)
    if not isinstance(named, dict):
        return None
    if not isinstance(value, Mapping):
        return [getattr(value, name, None) for name in named]
    by_text = {str(key): part for key, part in value.items()}
    if named.keys() <= by_text.keys():
        return [by_text[name] for name in named]
    return list(value.values()) if len(value) == len(named) else None


@lru_cache(maxsize=1024)
def _adapter_for(kind: type) -> Any:  # noqa: ANN401
    """Return a class's TypeAdapter. Raises whatever Pydantic raises if it cannot describe it."""
    adapter = sys.modules["pydantic"].TypeAdapter(kind)
    len(adapter.core_schema)  # raises for an unresolved annotation, so that nothing is cached
    return adapter


def has_rules(kind: type) -> bool:
    """Return whether a dataclass is Pydantic's, or has Pydantic omit, rename or rewrite a field."""
    try:
        _resolve_annotations(kind)
    except Exception:  # noqa: BLE001 - an annotation can be any expression
        return _look_for_rules(kind, is_resolved=False)
    return _look_for_rules(kind, is_resolved=True)


@lru_cache(maxsize=1024)
def _look_for_rules(kind: type, *, is_resolved: bool) -> bool:  # noqa: ARG001 - for the cache
    if hasattr(kind, "__pydantic_serializer__"):
        return True
    try:
        return _finds_rule(dict(_adapter_for(kind).core_schema), kind)
    except Exception as error:  # Pydantic is not loaded, or cannot describe the class
        written = repr([(field.type, field.default) for field in fields(kind)])
        if "pydantic" in sys.modules and _RULE_PATTERN.search(written):
            raise TypeError(
                f"{kind.__name__} has Pydantic's rules, which cannot dump it"
            ) from error
        return False


def _finds_rule(schema: object, kind: type) -> bool:
    if isinstance(schema, list | tuple):
        return any(_finds_rule(each, kind) for each in schema)
    if not isinstance(schema, dict):
        return False
    if _is_custom(schema.get("serialization", {}).get("function")):
        return True
    if any(map(schema.get, _RULE_KEYS)):
        return True
    if schema.get("type") in ("model", "dataclass") and schema["cls"] is not kind:
        return False  # it is asked when its value is encoded
    return _finds_rule([*schema.values()], kind)
