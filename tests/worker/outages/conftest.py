"""Simulated receivers and workers for the outage tests; invariants are checked afterwards."""

from contextlib import closing

import pytest

from support.outages import Receivers
from support.simulation import Simulation


@pytest.fixture
def receivers(fresh_database, settings, endpoint_keyring, monkeypatch):
    monkeypatch.setattr("fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0)
    with fresh_database() as url, closing(Simulation(url, settings, endpoint_keyring, ())) as world:
        yield Receivers(world)
        world.check()
