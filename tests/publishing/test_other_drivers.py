"""``publish`` rejects a connection of an unsupported driver, and suggests the SQL function."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from fencepost import apublish, publish
from fencepost.encryption.keyring import Keyring
from fencepost.producer import Producer


def test_unsupported_driver_error_suggests_the_sql_function(keyring: Keyring) -> None:
    refusal = r"sqlite3\.Connection.*SELECT webhooks\.webhook_publish_json\("
    with closing(sqlite3.connect(":memory:")) as other:
        with pytest.raises(TypeError, match=refusal):
            publish(other, "a.b", {}, producer=Producer(keyring))
        with pytest.raises(TypeError, match=refusal):
            asyncio.run(apublish(other, "a.b", {}, producer=Producer(keyring)))
