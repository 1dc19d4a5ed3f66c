"""The databases of earlier releases."""

import pytest

from fencepost.dashboard.app import create_app
from fencepost.dashboard.db.models import db
from support.dumps import Dump


@pytest.fixture
def empty_url(fresh_database):
    with fresh_database("template0") as url:
        yield url


@pytest.fixture
def restored(empty_url):
    """``restored("0.5.0")`` is the URL of that release's database, which is not yet migrated."""

    def restore(release):
        Dump(release).restore(empty_url)
        return empty_url

    return restore


@pytest.fixture
def make_app(settings):
    """``make_app(url)`` is a dashboard on that database."""
    made = []

    def make(url, **chosen):
        made.append(create_app(settings(url, **chosen)))
        return made[-1]

    yield make
    for app in made:
        app.extensions["fencepost"].hub.stop_and_wait()
        with app.app_context():
            db.engine.dispose()
