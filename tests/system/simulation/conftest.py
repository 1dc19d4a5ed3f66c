from contextlib import closing, contextmanager
from functools import partial

import pytest

from support.commands import Commands
from support.small_world import SmallWorld
from support.world import World


@pytest.fixture
def new_small_world(fresh_database, settings, endpoint_keyring, environ, monkeypatch):
    monkeypatch.setattr("fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0)

    @contextmanager
    def make(**options):
        with (
            fresh_database() as url,
            closing(SmallWorld(url, settings, endpoint_keyring, **options)) as world,
        ):
            world.commands = Commands(partial(environ, keys=",".join(world.simulation.keys)), url)
            yield world

    return make


@pytest.fixture
def new_world(fresh_database, settings, endpoint_keyring, monkeypatch):
    monkeypatch.setattr("fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0)

    @contextmanager
    def make():
        with fresh_database() as url, closing(World(url, settings, endpoint_keyring)) as world:
            yield world

    return make
