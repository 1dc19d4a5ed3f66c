"""Applications test what they publish as ``docs/guides/testing.md`` says."""

import asyncio
import json
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager

import psycopg
import pytest
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from conftest import Environ
from fencepost import publish, testing
from fencepost.errors import PayloadMismatchError
from fencepost.local.postgres import EmbeddedServer
from fencepost.producer import _producer_of_this_process
from fencepost.store.publishing.schema_cache import JsonSchemaCache
from support import libraries

pytestmark = pytest.mark.slow


@pytest.fixture
def empty_url(
    server: EmbeddedServer, fresh_database: Callable[..., AbstractContextManager[str]]
) -> Iterator[str]:
    """The superuser's URL for an empty database, since most applications test as superuser."""
    with fresh_database("template0") as url:
        yield server.superuser_url(str(psycopg.conninfo.conninfo_to_dict(url)["dbname"]))


async def in_async_session(url: str) -> list[testing.PublishedEvent]:
    engine = create_async_engine(libraries.engine_url(url))
    async with AsyncSession(engine) as session:
        found = await session.run_sync(testing.published)
    await engine.dispose()
    return found[-1:]


def test_published_lists_the_events_from_every_library(
    empty_url: str, environ: Environ, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in environ().items():
        monkeypatch.setenv(name, value)
    for _ in range(2):  # the second install is that of a reused test database
        with psycopg.connect(empty_url) as conn:
            testing.install(conn)
    try:
        for library in libraries.LIBRARIES.values():
            with library(empty_url) as transaction:
                transaction.publish("a.b", b'{"n": 1}')
                transaction.publish("a.b", b"\0", content_type="application/octet-stream")
        with psycopg.connect(empty_url, autocommit=True) as conn:
            assert testing.published(conn) == [("a.b", {"n": 1}), ("a.b", b"\0")] * len(
                libraries.LIBRARIES
            )
        assert asyncio.run(in_async_session(empty_url)) == [("a.b", b"\0")]
    finally:
        _producer_of_this_process.cache_clear()


@pytest.mark.parametrize("is_file", [True, False])
@pytest.mark.parametrize("outbox", [False, True])
def test_payloads_are_checked_against_the_applications_types(
    empty_url, environ, monkeypatch, tmp_path, is_file, outbox
):
    for name, value in environ(outbox=outbox).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(JsonSchemaCache, "of_tests", {})
    types = {"event_types": [{"name": "a.b", "schema": {"required": ["n"]}}, {"name": "a.c"}]}
    (file := tmp_path / "events.json").write_text(json.dumps(types))
    try:
        with psycopg.connect(empty_url) as conn:
            testing.install(conn, event_types=file if is_file else types)
            with pytest.raises(PayloadMismatchError, match=r"schema of a\.b"):
                publish(conn, "a.b", {"m": 1})
            publish(conn, "a.b", {"n": 1})
            publish(conn, "a.c", {})
            assert testing.published(conn) == [("a.b", {"n": 1}), ("a.c", {})]
    finally:
        _producer_of_this_process.cache_clear()
