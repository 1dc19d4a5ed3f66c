"""Commands against the test's own database."""

import pytest

from support.commands import Commands, Environ


@pytest.fixture
def fencepost(environ: Environ, db_url: str) -> Commands:
    return Commands(environ, db_url)
