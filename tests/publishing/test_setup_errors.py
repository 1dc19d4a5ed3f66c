"""The errors that ``publish`` raises when the schema or the producer role is missing."""

from collections.abc import Callable
from contextlib import AbstractContextManager

import psycopg
import pytest

from fencepost import SchemaError, SettingsError
from fencepost.encryption.keyring import Keyring
from fencepost.producer import Producer
from support import libraries

PYTHON = sorted(libraries.LIBRARIES.keys() - {"sql"})


@pytest.mark.parametrize("name", PYTHON)
def test_missing_schema_error_suggests_migrate(
    name: str, fresh_database: Callable[..., AbstractContextManager[str]], keyring: Keyring
) -> None:
    with fresh_database("template0") as url:
        for schema in ("public", "of its own"):
            with (
                pytest.raises(SchemaError, match=r"fencepost migrate.*testing\.install"),
                libraries.LIBRARIES[name](url) as transaction,
            ):
                transaction.publish("a.b", {}, producer=Producer(keyring, schema))


@pytest.mark.parametrize("library", ["psycopg", "psycopg2", "asyncpg", "async session on asyncpg"])
def test_missing_producer_role_error_suggests_the_grant(
    library: str, superuser_url: str, keyring: Keyring
) -> None:
    with (
        psycopg.connect(superuser_url) as conn,
        libraries.LIBRARIES[library](superuser_url) as transaction,
    ):
        name = f"{conn.info.dbname}_shop"
        conn.execute(f"CREATE ROLE {name}")
        conn.commit()
        transaction.execute(f"SET LOCAL ROLE {name}")
        with pytest.raises(SettingsError, match="GRANT fencepost_producer TO"):
            transaction.publish("a.b", {}, producer=Producer(keyring))
    with psycopg.connect(superuser_url) as conn:
        conn.execute(f"DROP ROLE {name}")
