"""``fencepost.shapes`` for the client's annotations. It is large, and loads when they are read."""

from importlib import import_module
from typing import TYPE_CHECKING

__all__ = ["shapes"]


class _LazyShapes:
    def __getattr__(self, name: str) -> object:
        return getattr(import_module("fencepost.shapes"), name)


if TYPE_CHECKING:
    from fencepost import shapes
else:
    shapes = _LazyShapes()
