"""Gives each test a running local AWS KMS, and points the AWS environment variables at it."""

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from psycopg import Connection

from support.kms import AwsKms


@pytest.fixture(scope="session")
def _kms() -> Iterator[AwsKms]:
    with AwsKms() as found:
        found.create_key("alias/one")
        found.create_key("alias/two")
        yield found


@pytest.fixture(autouse=True)
def kms(_kms: AwsKms, monkeypatch: pytest.MonkeyPatch) -> Iterator[AwsKms]:
    """A KMS with the keys ``alias/one`` and ``alias/two``, and its call counts reset."""
    for name, value in _kms.environ.items():
        monkeypatch.setenv(name, value)
    _kms.restore()
    yield _kms
    _kms.stop()


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as connection:
        yield connection
