"""Leaves it to Pydantic to dump the values that it has rules for, without importing it."""

import re
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import fields, is_dataclass
from functools import lru_cache
from typing import Any, Final, get_type_hints

from fencepost.expired_rows import load_expired_columns

_RULE_PATTERN: Final = re.compile(r"\bexclude=True|\bexclude_if=|\b(Plain|Wrap)Serializer\(")
_resolve_annotations: Final = lru_cache(maxsize=1024)(get_type_hints)


def dump_model(model: Any) -> object:  # noqa: ANN401 - Pydantic is not a dependency
    """Return the JSON value of a Pydantic model."""
    _load_expired_rows(model)
    return model.model_dump(mode="json")


def dump_dataclass(value: object, fallback: Callable[[object], object]) -> object:
    """Return the JSON value of a dataclass that ``has_rules``."""
    _load_expired_rows(value)
    kind: type = type(value)
    dump = adapter_for(kind).dump_python
    try:
        return dump(value, mode="json")
    except ValueError:  # for a class that only we know; Pydantic takes a fallback from 2.11 on
        return dump(value, mode="json", fallback=fallback)


@lru_cache(maxsize=1024)
def adapter_for(kind: type) -> Any:  # noqa: ANN401
    """Return a class's TypeAdapter. Raises whatever Pydantic raises if it cannot describe it."""
    adapter = sys.modules["pydantic"].TypeAdapter(kind)
    len(adapter.core_schema)  # raises for an unresolved annotation, so that nothing is cached
    return adapter


def has_rules(kind: type) -> bool:
    """Return whether a dataclass is Pydantic's, or has Pydantic omit or rewrite a field."""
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
        return _finds_rule(dict(adapter_for(kind).core_schema), kind)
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
    serializer = schema.get("serialization", {}).get("function")
    if serializer and str(getattr(serializer, "__module__", "")).split(".")[0] != "pydantic":
        return True
    if schema.get("serialization_exclude") or schema.get("serialization_exclude_if"):
        return True
    if schema.get("type") in ("model", "dataclass") and schema["cls"] is not kind:
        return False  # it is asked when its value is encoded
    return _finds_rule([*schema.values()], kind)


def _load_expired_rows(payload: object) -> None:
    """Load the columns of SQLModel's rows that have expired. Pydantic would skip them."""
    waiting = [payload] if "sqlmodel" in sys.modules else []
    seen = {}
    while waiting:
        value = waiting.pop()
        if id(value) not in seen:
            seen[id(value)] = value
            waiting += _parts_of(value)


def _parts_of(value: Any) -> Iterable[object]:  # noqa: ANN401
    """Return the values that Pydantic dumps as a part of this one."""
    kind = type(value)
    if isinstance(value, Mapping):
        return value.values()
    if isinstance(value, list | tuple | set | frozenset | deque):
        return value
    if is_dataclass(kind):
        return [getattr(value, field.name, None) for field in fields(kind)]
    if not hasattr(kind, "model_dump"):
        return ()
    declared = getattr(kind, "model_fields", {})
    names = {name for name, it in declared.items() if not it.exclude}
    if hasattr(value, "_sa_instance_state"):
        load_expired_columns(value, names)
    return [
        *(each for name, each in vars(value).items() if name in names),
        *(getattr(value, name) for name in getattr(kind, "model_computed_fields", ())),
        getattr(value, "__pydantic_extra__", None),
    ]
