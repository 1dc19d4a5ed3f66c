"""Fencepost: webhooks that are never lost, and a timeline for each of them."""

__version__ = "0.9.0.dev0"

import sys
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING

from fencepost.errors import (
    ConflictError,
    DatabaseUnavailableError,
    FencepostError,
    IdempotencyConflictError,
    InvalidInputError,
    KeyUnavailableError,
    NotFoundError,
    NotInTransactionError,
    PayloadMismatchError,
    SchemaError,
    SettingsError,
    UndecryptableError,
)

if TYPE_CHECKING:
    from fencepost.producer import configure  # noqa: TC004 - see _ModuleWithLazyPublish
    from fencepost.publish import apublish, publish  # noqa: TC004 - see _ModuleWithLazyPublish

__all__ = [
    "ConflictError",
    "DatabaseUnavailableError",
    "FencepostError",
    "IdempotencyConflictError",
    "InvalidInputError",
    "KeyUnavailableError",
    "NotFoundError",
    "NotInTransactionError",
    "PayloadMismatchError",
    "SchemaError",
    "SettingsError",
    "UndecryptableError",
    "__version__",
    "apublish",
    "configure",
    "publish",
]

_LAZY_MODULES = {"apublish": "publish", "configure": "producer", "publish": "publish"}


class _ModuleWithLazyPublish(ModuleType):
    """Imports ``publish`` on first use, which saves receivers and supervising processes 25 MB."""

    def __getattr__(self, name: str) -> object:
        if name not in _LAZY_MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        module = import_module(f"fencepost.{_LAZY_MODULES[name]}")
        return vars(self).setdefault(name, getattr(module, name))

    def __setattr__(self, name: str, value: object) -> None:
        # Do not let an import of the submodule `publish` replace the function `publish`.
        if name != "publish" or not isinstance(value, ModuleType):
            super().__setattr__(name, value)

    def __dir__(self) -> list[str]:
        return sorted({*vars(self), *__all__})


sys.modules[__name__].__class__ = _ModuleWithLazyPublish
