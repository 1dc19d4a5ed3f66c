"""Leaves it to Pydantic to dump the values that it has rules for, without importing it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any


def dump_model(model: Any) -> object:  # noqa: ANN401 - Pydantic is not a dependency
    """Return the JSON value of a Pydantic 2 model."""
    _load_expired_rows(model)
    return model.model_dump(mode="json")


def dump_dataclass(value: Any, fallback: Callable[[object], object]) -> object:  # noqa: ANN401
    """Return the JSON value of a dataclass that ``has_rules``."""
    _load_expired_rows(value)
    dump = adapter_for(type(value)).dump_python
    try:
        return dump(value, mode="json")
    except ValueError:  # for a class that only we know; Pydantic takes a fallback from 2.11 on
        return dump(value, mode="json", fallback=fallback)


@lru_cache(maxsize=1024)
def adapter_for(kind: type) -> Any:  # noqa: ANN401
    """Return a class's TypeAdapter. Raises whatever Pydantic raises if it cannot describe it."""
    return sys.modules["pydantic"].TypeAdapter(kind)


@lru_cache(maxsize=1024)
def has_rules(kind: type) -> bool:
    """Return whether a dataclass is Pydantic's, or has Pydantic omit or rewrite a field."""
    if hasattr(kind, "__pydantic_serializer__"):
        return True
    with suppress(Exception):
        return _finds_rule(adapter_for(kind).core_schema, kind)
    return False


def _finds_rule(schema: object, kind: type) -> bool:
    if isinstance(schema, list | tuple):
        return any(_finds_rule(each, kind) for each in schema)
    if not isinstance(schema, dict):
        return False
    serializer = schema.get("serialization", {}).get("function")
    if serializer and not getattr(serializer, "__module__", "").startswith("pydantic"):
        return True
    if schema.get("serialization_exclude") or schema.get("serialization_exclude_if"):
        return True
    # Other classes are asked when their values are encoded.
    return schema.get("cls", kind) is kind and _finds_rule([*schema.values()], kind)


def _load_expired_rows(value: object) -> None:
    """Load the columns of SQLModel's rows that a commit has expired. Pydantic would skip them."""
    if "sqlmodel" not in sys.modules:
        return
    if isinstance(value, Mapping):
        value = [*value.values()]
    elif fields := getattr(type(value), "__pydantic_fields__", None):
        state = getattr(value, "_sa_instance_state", None)
        try:
            for name in fields.keys() & getattr(state, "expired_attributes", ()):
                getattr(value, name)
        except sys.modules["sqlalchemy"].exc.SQLAlchemyError as error:
            raise ValueError(
                f"a {type(value).__name__} has expired columns that cannot be loaded here,"
                " so refresh it in its session"
            ) from error
        value = [each for name, each in getattr(value, "__dict__", {}).items() if name in fields]
    if isinstance(value, list | tuple):
        for each in value:
            _load_expired_rows(each)
