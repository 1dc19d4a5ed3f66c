"""Keeps an application's Alembic from dropping Fencepost's tables."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from sqlalchemy import MetaData

__all__ = ["without_fencepost"]

# A list of names would miss the tables of a server that is newer than this package.
_TABLE_PREFIXES: Final = ("webhook_", "fencepost_")


def without_fencepost(
    metadata: "MetaData | Sequence[MetaData]",  # noqa: UP037 - inspect.signature would evaluate it
    *,
    default_schema: str = "public",
) -> Callable[[str | None, str, Mapping[Any, str | None]], bool]:
    """Return an ``include_name`` that hides ``webhook_*`` and ``fencepost_*``, unless yours.

    If you remove a model with such a name, its table is hidden too, so write its ``drop_table``
    yourself. Alembic may still read the hidden tables, and warn harmlessly that it does not know
    the types ``xid8`` and ``pg_snapshot``.

    Args:
        metadata: Alembic's ``target_metadata``. Its tables are never hidden.
        default_schema: The first schema on the application's search path.
    """
    collections = metadata if isinstance(metadata, Sequence) else [metadata]

    def include_name(name: str | None, type_: str, parent_names: Mapping[Any, str | None]) -> bool:
        if type_ != "table" or not name or not name.startswith(_TABLE_PREFIXES):
            return True
        schema = parent_names.get("schema_name") or default_schema
        return any(
            table.name == name and (table.schema or default_schema) == schema
            for collection in collections
            for table in collection.tables.values()
        )

    return include_name
