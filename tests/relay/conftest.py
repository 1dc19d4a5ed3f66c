"""A source called billing, in a database of its own."""

import pytest

from support.relay import Application, Relaying


@pytest.fixture
def app(fresh_database):
    with fresh_database("template0") as url, Application(url) as application:
        yield application


@pytest.fixture
def ours(db_url, keyring, endpoint_keyring):
    with Relaying(db_url, keyring, endpoint_keyring) as relaying:
        yield relaying


@pytest.fixture
def relay(app, ours):
    """The relay of a source that keeps no rows. It has read the empty table once."""
    ours.add(app.url)
    step = ours.relay()
    ours.drain(step)
    return step
