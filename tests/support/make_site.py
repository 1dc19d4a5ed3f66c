"""The fixture that starts dashboards for tests in a browser."""

import os
from collections.abc import Callable, Iterator

import pytest

from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import EmbeddedServer
from support.browser import ELSEWHERE
from support.dashboard import Site, start, stop
from support.databases import Databases
from support.ports import free_port
from support.records import Records


@pytest.fixture(scope="session")
def make_site(
    server: EmbeddedServer,
    databases: Databases,
    template: str,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Callable[..., Site]]:
    """Dashboards as they are shipped: gunicorn with its threads and pool.

    ``make_site("empty")`` has a database of that name, migrated and empty; settings are named
    as in the environment.
    """
    made: list[Site] = []

    def make(name: str, **settings: str) -> Site:
        folder = tmp_path_factory.mktemp(name)
        database = f"fencepost_{name}"
        databases.create(database, template)
        keys, endpoint_keys, port = (
            Keyring.generate_key_setting(),
            Keyring.generate_key_setting(),
            free_port(),
        )
        environ = {
            # The import path too: the programs under test are those of this checkout.
            **{each: os.environ[each] for each in ("PATH", "PYTHONPATH") if each in os.environ},
            "FENCEPOST_DATABASE_URL": databases.url(database),
            "FENCEPOST_HOME": str(folder / "home"),
            "FENCEPOST_KEYS": keys,
            "FENCEPOST_ENDPOINT_KEYS": endpoint_keys,
            "FENCEPOST_SECRET_KEY": "signs the cookies and cursors of tests",
            "FENCEPOST_ENVIRONMENT": "tests",
            "FENCEPOST_BIND": f"127.0.0.1:{port}",
            "FENCEPOST_TRUSTED_HOSTS": f"127.0.0.1,{ELSEWHERE}",
            **settings,
        }
        records = Records(
            server.superuser_url(database), Keyring.parse(endpoint_keys), Keyring.parse(keys)
        )
        log = folder / "log"
        url = f"http://127.0.0.1:{port}"
        made.append(Site(url, records, environ, start(environ, log, url), log))
        return made[-1]

    yield make
    for site in made:
        stop(site.process)
        site.records.close()
    for site in made:
        assert "Traceback" not in site.log.read_text()
