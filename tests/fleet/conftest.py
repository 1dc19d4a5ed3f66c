"""Fleets that tests share, and their dashboards."""

from uuid import uuid4

import pytest

from fencepost.dashboard.app import create_app
from fencepost.dashboard.db.models import db


@pytest.fixture
def new_app(settings):
    """``new_app(fleet.a)`` is a dashboard whose FENCEPOST_DATABASE_URL is that node."""
    apps = []

    def make(node, **more):
        apps.append(create_app(settings(node.url, **more)))
        return apps[-1]

    yield make
    for app in apps:
        app.extensions["fencepost"].hub.stop_and_wait()
        app.extensions["fencepost_pools"].dispose()
        with app.app_context():
            db.engine.dispose()


@pytest.fixture(scope="module")
def shared(new_servers):
    """A fleet without workers, for a whole file. Each test has its own tenant."""
    with new_servers() as servers:
        yield servers.join("b")


@pytest.fixture
def tenant():
    return f"t-{uuid4().hex[:8]}"
