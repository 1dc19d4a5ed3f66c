"""A fleet of embedded servers for the benchmarks."""

import json
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from string import ascii_lowercase

from fencepost.bench.database import BenchmarkDatabase, benchmark_environ
from fencepost.bench.plan import BenchmarkPlan
from fencepost.local.postgres import EmbeddedServer
from fencepost.settings import Settings
from fencepost.store.fleet import membership
from fencepost.store.schema import migrate

_KEYS = ("FENCEPOST_KEYS", "FENCEPOST_ENDPOINT_KEYS", "FENCEPOST_SECRET_KEY")


@contextmanager
def embedded_fleet(
    count: int, *, folder: Path | None = None, **configuration: str
) -> Iterator[list[BenchmarkDatabase]]:
    """Run the servers a, b, c and so on, joined to a. A single server is in no fleet.

    Their data is temporary, unless it is in ``folder``. ``configuration`` is PostgreSQL's.
    """
    with ExitStack() as stack:
        folder = folder or Path(stack.enter_context(tempfile.TemporaryDirectory("-fencepost")))
        folder.mkdir(exist_ok=True)
        folder.chmod(0o711)  # nginx and PostgreSQL may run as other users
        databases, servers = [], {}
        for name in ascii_lowercase[:count]:
            level = {"wal_level": "logical"} if name == "a" and count > 1 else {}
            server = EmbeddedServer(folder / name, configuration=configuration | level)
            servers[name] = stack.enter_context(server)
            environ = _with_saved_keys(
                benchmark_environ(BenchmarkPlan(), folder / name, server.url()), folder
            )
            databases.append(BenchmarkDatabase(Settings.load(environ), environ, folder / name))
        for server in reversed(servers.values()):  # the owner last, as in an upgrade
            migrate(server.url())
        owner = servers.pop("a").superuser_url()
        for name, server in servers.items():
            new = membership.JoiningNode(name, server.superuser_url(), owner, owner, "a")
            membership.join_fleet(new, in_schema="public", actor="bench")
        yield databases


def _with_saved_keys(environ: Mapping[str, str], folder: Path) -> dict[str, str]:
    path = folder / "keys.json"
    if not path.exists():
        path.touch(0o600)
        path.write_text(json.dumps({name: environ[name] for name in _KEYS}))
    return {**environ, **json.loads(path.read_text())}
