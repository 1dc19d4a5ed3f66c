"""Writes the result of a transformation as the body of a request."""

from collections.abc import Iterator
from typing import Final
from urllib.parse import urlencode

import msgspec

from fencepost.events import is_any_json_media_type
from fencepost.expressions import advice
from fencepost.expressions.syntax import ExpressionError
from fencepost.expressions.values import cel_value_to_json_bytes

_FORM_CONTENT_TYPE: Final = "application/x-www-form-urlencoded"


def encode_request_body(value: object, content_type: str | None) -> tuple[str, bytes]:
    """Encode a transformation's result as a content type and a body. A string is sent unchanged."""
    if isinstance(value, str):
        return content_type or "text/plain; charset=utf-8", value.encode()
    if not isinstance(value, dict | list):
        raise ExpressionError(advice.BAD_BODY_TYPE_MESSAGE)
    if content_type is None or is_any_json_media_type(content_type):
        return content_type or "application/json", cel_value_to_json_bytes(value)
    is_form = content_type.partition(";")[0].strip().lower() == _FORM_CONTENT_TYPE
    if is_form and isinstance(value, dict):
        fields = _flatten_form_fields("", msgspec.json.decode(cel_value_to_json_bytes(value)))
        return content_type, urlencode(list(fields)).encode()
    needed = "a map or a string" if is_form else "a string"
    raise ExpressionError(f"for {content_type} the result must be {needed}")


def _flatten_form_fields(name: str, value: object) -> Iterator[tuple[str, str]]:
    """Yield a form's fields, nested as ``to[city]`` and ``lines[0][sku]``.

    A list of plain values repeats its name, and null is empty.
    """
    if isinstance(value, dict):
        for key, item in value.items():
            item_name = f"{name}[{key}]" if name else key
            yield from _flatten_form_fields(item_name, item)
    elif isinstance(value, list):
        is_nested = any(isinstance(item, dict | list) for item in value)
        for index, item in enumerate(value):
            item_name = f"{name}[{index}]" if is_nested else name
            yield from _flatten_form_fields(item_name, item)
    elif isinstance(value, str | None):
        yield name, value or ""
    else:
        yield name, cel_value_to_json_bytes(value).decode()
