"""Shared fixtures: a real PostgreSQL for each test process, keys and settings.

``TEST_PG_BIN`` is a folder of PostgreSQL binaries to use instead of the embedded ones.
``TEST_TRANSPORT`` chooses the workers' HTTP transport. ``TEST_FSYNC=on`` turns fsync on.
``TEST_WITHOUT_ROLES=1`` installs Fencepost with a login that cannot create roles.
``TEST_RANDOM=1`` gives property-based tests new examples in each run.
``TEST_CLUSTER`` is a stopped data folder with the template in it, to copy instead of making one.
"""

import gc
import ipaddress
import os
import resource
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Protocol

import psycopg
import pytest
from hypothesis import HealthCheck
from hypothesis import settings as examples
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import EmbeddedServer
from fencepost.settings import Settings
from fencepost.settings.secrets import POSTGRES_DATA_FOLDER
from fencepost.store.connections import connect
from fencepost.store.installation.migration import migrate
from fencepost.worker.jobs.bulk import BulkReplayStep
from fencepost.worker.loop import ReconnectingDbConnection
from support import WITHOUT_ROLES, cheap_hashes  # noqa: F401 - before anything hashes
from support.browser import browser, playwright
from support.databases import Databases, FixedTemplate
from support.markup import compact_test_responses
from support.records import Records
from support.servers import Servers, make_template
from support.transitions import acting_as, make_step
from support.waiting import Clock

__all__ = ["browser", "playwright"]  # fixtures; one process can have one Playwright
pytest_plugins = ["support.leftovers", "support.evaluators", "support.cheap_apps"]
compact_test_responses()

KEYS = Keyring.generate_key_setting()
ENDPOINT_KEYS = Keyring.generate_key_setting()
SECRET_KEY = "signs the cookies and cursors of tests"
TEMPLATE = "fencepost_template"
SLOW_FOLDERS = {"acceptance", "browser", "chaos", "guest", "kms"}
# These files, slow tests included, also run on other versions of PostgreSQL, Python and libraries.
DEPEND_ON_VERSIONS = (
    "dashboard/api/test_fast_path.py",
    "database_tls/*",
    "leases/test_*claims.py",
    "test_*plans.py",
    "store/test_database_settings.py",
    "stats/test_dead_groups.py",
    "publishing/test_durability.py",
    "migrations/test_every_path.py",
    "migrations/test_migration*.py",
    "publishing/test_publish*.py",
    "migrations/test_roles.py",
    "stats/test_rollup*.py",
    "stats/test_stats.py",
    "worker/test_worker.py",
    "transport/*",
    "catalogue/*",
    "expressions/*",
)
_OWN_FOLDER = pytest.StashKey[str]()

# A developer's own Fencepost settings must not affect the tests.
for _name in [name for name in os.environ if name.startswith("FENCEPOST_")]:
    del os.environ[_name]

if sys.platform == "darwin":
    # The usual folder's path leaves no room for a socket's name, and a shell allows only 256 files.
    os.environ["TMPDIR"] = tempfile.tempdir = "/private/tmp"
    _, _max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(10_240, _max_files), _max_files))

# Hypothesis gets no deadlines, because an example's duration depends on the machine's load.
examples.register_profile(
    "calm",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    derandomize="TEST_RANDOM" not in os.environ,
)
examples.load_profile("calm")


def _only_to_loopback(connect):
    """Keep tests on this machine: a connection to any other address is a defect."""

    def guarded(sock, address):
        host = str(address[0]).partition("%")[0] if isinstance(address, tuple) else "localhost"
        if host != "localhost" and not ipaddress.ip_address(host).is_loopback:
            raise AssertionError(f"a test tried to connect to {host}")
        return connect(sock, address)

    return guarded


# An audit hook would do, but takes 4% of this process's time.
socket.socket.connect = _only_to_loopback(socket.socket.connect)
socket.socket.connect_ex = _only_to_loopback(socket.socket.connect_ex)
gc.set_threshold(20_000)  # the default collects ten times as often


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    """Give each run its own folder, which is kept if the run fails.

    Every start of pytest makes its shared folder private, which would lock the PostgreSQL
    servers of other runs out of their data.
    """
    if config.option.basetemp is None:
        config.option.basetemp = config.stash[_OWN_FOLDER] = tempfile.mkdtemp(prefix="pytest-")


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session, exitstatus):
    folder = session.config.stash.get(_OWN_FOLDER, None)
    if folder is not None and exitstatus != pytest.ExitCode.TESTS_FAILED:
        shutil.rmtree(folder, ignore_errors=True)


@cache
def _depends_on_versions(path):
    return any(path.match(pattern) for pattern in DEPEND_ON_VERSIONS)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    for item in items:
        if item.path.parent.name in SLOW_FOLDERS:
            item.add_marker(pytest.mark.slow)
        if {"server", "server_template"}.isdisjoint(item.fixturenames):
            item.add_marker(pytest.mark.unit)
        if _depends_on_versions(item.path):
            item.add_marker(pytest.mark.versions)


def pytest_collection_finish():
    gc.freeze()  # or each full collection would walk thousands of tests and modules


class Environ(Protocol):
    """Makes the environment of a Fencepost program."""

    def __call__(self, database_url: str | None = None, **settings: object) -> dict[str, str]:
        """Name settings as their fields are: ``environ(db_url, lease_seconds=1)``."""


class MakeSettings(Protocol):
    """Makes settings for use in this process."""

    def __call__(self, database_url: str | None = None, **settings: object) -> Settings:
        """Name settings as their fields are: ``settings(db_url, lease_seconds=1)``."""


@pytest.fixture
def clock() -> Clock:
    return Clock()


# keys and settings


@pytest.fixture
def keyring() -> Keyring:
    """The keyring for payloads. ``settings`` and ``environ`` use the same keys."""
    return Keyring.parse(KEYS)


@pytest.fixture
def endpoint_keyring() -> Keyring:
    """The keyring for endpoints. ``settings`` and ``environ`` use the same keys."""
    return Keyring.parse(ENDPOINT_KEYS)


@pytest.fixture
def environ(tmp_path: Path) -> Environ:
    """Builds a named environment with keys and a temporary home. It allows loopback and HTTP."""

    def make(database_url: str | None = None, **settings: object) -> dict[str, str]:
        chosen: dict[str, object] = {
            "allow_http": True,
            "allow_networks": "127.0.0.0/8,::1/128",
            "endpoint_keys": ENDPOINT_KEYS,
            "environment": "test",
            "home": tmp_path / "home",
            "keys": KEYS,
            "secret_key": SECRET_KEY,
            "transport": os.environ.get("TEST_TRANSPORT", "native"),
            **settings,
        }
        chosen.setdefault("tenant_allow_networks", chosen["allow_networks"])
        if database_url is not None:
            chosen["database_url"] = database_url
        kept = {name: os.environ[name] for name in ("PATH", "HOME", "TMPDIR") if name in os.environ}
        return kept | {
            f"FENCEPOST_{name.upper()}": str(int(value) if isinstance(value, bool) else value)
            for name, value in chosen.items()
            if value is not None
        }

    return make


@pytest.fixture
def settings(environ: Environ) -> MakeSettings:
    """Settings as a program started with ``environ`` would have them."""

    def make(database_url: str | None = None, **settings: object) -> Settings:
        return Settings.load(environ(database_url, **settings))

    return make


# PostgreSQL


def _memory_folder():
    """Return a roomy folder in memory, if there is one: databases are cloned twice as fast."""
    folder = Path("/dev/shm")  # noqa: S108 - for mkdtemp
    has_room = folder.is_dir() and shutil.disk_usage(folder).free > 12 * 2**30
    return folder if has_room and "TEST_FSYNC" not in os.environ else None


@pytest.fixture(scope="session")
def server() -> Iterator[EmbeddedServer]:
    """One server for each test process. It stops with that process, even after a crash.

    No fsync: tests kill processes, not the machine.
    """
    home = Path(tempfile.mkdtemp(prefix="fencepost-test-", dir=_memory_folder()))
    if cluster := os.environ.get("TEST_CLUSTER"):
        (home / "home").mkdir(mode=0o711)
        subprocess.run(
            ["cp", "-a", cluster, home / "home" / POSTGRES_DATA_FOLDER], check=True
        )  # and owners
    bin_dir = os.environ.get("TEST_PG_BIN")
    chosen = EmbeddedServer(
        home / "home",
        Path(bin_dir) if bin_dir else None,
        configuration={
            "fsync": os.environ.get("TEST_FSYNC", "off"),
            "full_page_writes": "off",
            "shared_buffers": "128MB",
            "jit": "off",  # as in Fencepost's sessions, but also for a test's superuser
            # PostgreSQL 18's I/O workers only slow down reads of files that are in memory.
            **({} if bin_dir else {"io_method": "sync"}),
        },
    )
    with chosen:
        if WITHOUT_ROLES:
            with psycopg.connect(chosen.superuser_url()) as admin:
                admin.execute("ALTER ROLE fencepost NOCREATEROLE")
        yield chosen
    shutil.rmtree(home)


@pytest.fixture(scope="session")
def databases(server: EmbeddedServer) -> Iterator[Databases]:
    with closing(Databases(server)) as found:
        yield found


@pytest.fixture(scope="session")
def template(databases: Databases) -> str:
    """A fully migrated database, to be cloned. It is in ``public``, so tests name no schema."""
    if "TEST_CLUSTER" not in os.environ:
        databases.create(TEMPLATE, "template0")
    migrate(databases.url(TEMPLATE), "public", may_lack_roles=WITHOUT_ROLES)
    databases.hide_installation(TEMPLATE)
    return TEMPLATE


@pytest.fixture(scope="session")
def shared_database(databases: Databases, template: str) -> str:
    """One clone for all tests that roll back what they do."""
    databases.create("fencepost_shared", template)
    return "fencepost_shared"


@pytest.fixture(scope="session")
def fresh_database(
    databases: Databases, template: str
) -> Callable[..., AbstractContextManager[str]]:
    """Creates databases like ``db_url``, for tests that need several.

    ``fresh_database("template0")`` has nothing in it. Its search path includes the schema that a
    new installation gets, unless it is ``untouched``, as a user's database is.
    """
    fixed = {name: FixedTemplate(databases, name) for name in (template, "template0")}

    @contextmanager
    def make(template: str = template, *, untouched: bool = False) -> Iterator[str]:
        clone = fixed[template].clone() if template in fixed else databases.clone(template)
        with clone as name:
            if template == "template0" and not untouched:
                databases.search_webhooks(name)
            yield databases.url(name)

    return make


@pytest.fixture
def db_url(fresh_database: Callable[..., AbstractContextManager[str]]) -> Iterator[str]:
    """A database of the test's own, migrated and empty, for tests that commit."""
    with fresh_database() as url:
        yield url


@pytest.fixture
def new_url(fresh_database: Callable[..., AbstractContextManager[str]]) -> Iterator[str]:
    """A new installation as a user gets it, whose SQL names its schema."""
    with fresh_database("template0", untouched=True) as url:
        migrate(url)
        yield url


@pytest.fixture(scope="session")
def receivers_database(databases: Databases) -> str:
    """One database for all tests whose receiver stores data."""
    databases.create("receiver", "template0")
    return "receiver"


@pytest.fixture
def receivers_url(databases: Databases, receivers_database: str) -> str:
    """The URL of an empty database for a receiver's own tables."""
    url = databases.url(receivers_database)
    with psycopg.connect(url) as connection:
        connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    return url


@pytest.fixture
def superuser_url(server: EmbeddedServer, db_url: str) -> str:
    """The same database as ``db_url``, for its superuser."""
    name = psycopg.conninfo.conninfo_to_dict(db_url)["dbname"]
    return server.superuser_url(str(name))


@pytest.fixture
def conn(databases: Databases, shared_database: str) -> Iterator[Connection[Any]]:
    """A connection as Fencepost's login; whatever the test does is rolled back."""
    yield from _rolled_back(databases.url(shared_database))


@pytest.fixture
def superuser(server: EmbeddedServer, shared_database: str) -> Iterator[Connection[Any]]:
    """A connection as superuser; whatever the test does is rolled back."""
    yield from _rolled_back(server.superuser_url(shared_database))


def _rolled_back(url: str) -> Iterator[Connection[Any]]:
    connection = psycopg.connect(url)
    try:
        yield connection
    finally:
        connection.rollback()
        connection.close()


@pytest.fixture
def records(superuser_url: str, endpoint_keyring: Keyring, keyring: Keyring) -> Iterator[Records]:
    """Creates deliveries in any state, in a database of the test's own."""
    found = Records(superuser_url, endpoint_keyring, keyring)
    yield found
    found.close()


@pytest.fixture
def db(superuser: Connection[Any]) -> Iterator[Connection[Any]]:
    """A superuser's transaction that is rolled back. Modules that commit override it."""
    with superuser.transaction(force_rollback=True):
        yield superuser


@pytest.fixture
def dashboards_rights(db: Connection[Any]) -> Iterator[None]:
    """Run the test's ``db`` with the dashboard's database role."""
    with acting_as(db, "dashboard"):
        yield


@pytest.fixture
def people(db_url: str) -> Iterator[Connection[Any]]:
    """A connection with the rights of the dashboard."""
    with connect(db_url, role="dashboard") as connection:
        yield connection


@pytest.fixture
def replay_step(db_url: str) -> Iterator[BulkReplayStep]:
    """A worker's bulk replay step. Each call runs one batch."""
    link = ReconnectingDbConnection(db_url, name="test replay")
    yield make_step(link)
    link.close()


# further servers


@pytest.fixture(scope="session")
def server_template():
    """A stopped, migrated data folder."""
    folder = Path(tempfile.mkdtemp(prefix="fencepost-test-", dir=_memory_folder()))
    yield make_template(folder / "home")
    shutil.rmtree(folder)


@pytest.fixture
def servers(server_template):
    """No servers yet. ``servers.start("a")`` starts one."""
    with Servers(server_template, (Keyring.parse(ENDPOINT_KEYS), Keyring.parse(KEYS))) as made:
        yield made
