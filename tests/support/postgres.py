"""PostgreSQL helpers: crashes, standbys, dumps, PgBouncer and query plans."""

import json
import os
import pwd
import shlex
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, Self
from urllib.parse import quote
from uuid import UUID

import psutil
import psycopg
import pytest
from psycopg import Connection

from fencepost.local.postgres import (
    OWNER_ROLE_NAME,
    EmbeddedServer,
    PostgresCluster,
    SocketFolder,
    choose_server_os_user,
    make_parents_traversable,
)
from fencepost.local.postgres_watch import run_as_os_user
from support.waiting import eventually


def unusual_strings(conn):
    """Return "off" for standard_conforming_strings, unless the server no longer allows that."""
    return "off" if conn.info.server_version < 190000 else "on"


class Producer:
    """Publishes until stopped, and records which commits were acknowledged."""

    def __init__(self, url: str) -> None:
        self.acknowledged: list[str] = []
        self.refused = 0
        """The number of reconnections."""
        self._url = url
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def _run(self) -> None:
        while not self._stop.wait(0.01):
            try:
                with psycopg.connect(self._url, autocommit=True) as conn:
                    while not self._stop.wait(0.01):
                        row = conn.execute("SELECT webhook_publish('a.b', '{}')").fetchone()
                        assert row is not None
                        self.acknowledged.append(str(row[0]))
            except psycopg.OperationalError:
                self.refused += 1

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def stop(self) -> None:
        self._stop.set()
        self._thread.join(30)

    def __exit__(self, *_: object) -> None:
        self.stop()


def data_folder(server: EmbeddedServer) -> Path:
    """Return the server's data directory."""
    with psycopg.connect(server.superuser_url()) as conn:
        row = conn.execute("SHOW data_directory").fetchone()
    assert row is not None
    return Path(row[0])


def postmaster(server: EmbeddedServer) -> psutil.Process:
    """Return the server's main process."""
    pid_file = data_folder(server) / "postmaster.pid"
    return psutil.Process(int(pid_file.read_text().split()[0]))


def halt(server: EmbeddedServer, mode: signal.Signals) -> None:
    """Stop the server and wait for it to exit. ``server.start()`` restarts it.

    SIGINT is a clean shutdown. SIGQUIT is like a power failure, except that the disk cache
    survives.
    """
    pid = postmaster(server).pid
    os.kill(pid, mode)
    eventually(lambda: not psutil.pid_exists(pid))


# Streaming standbys

NAME: Final = "second"


class Standby:
    """A standby that follows its primary until it is promoted."""

    def __init__(self, cluster: PostgresCluster, primary: EmbeddedServer) -> None:
        self._cluster = cluster
        self._primary = primary

    def superuser(self) -> Connection[Any]:
        """Connect as superuser, before or after promotion."""
        return psycopg.connect(
            host=str(self._cluster.socket.path),
            user="postgres",
            dbname="fencepost",
            autocommit=True,
        )

    def url(self) -> str:
        """Return the standby's URL, for read-only use."""
        host = quote(str(self._cluster.socket.path), safe="")
        return f"postgresql://{OWNER_ROLE_NAME}@/fencepost?host={host}"

    def url_of_both(self) -> str:
        """Return a URL that selects whichever server accepts writes."""
        first = psycopg.conninfo.conninfo_to_dict(self._primary.url())["host"]
        hosts = quote(f"{first},{self._cluster.socket.path}", safe="")
        return f"postgresql://{OWNER_ROLE_NAME}@/fencepost?host={hosts}&target_session_attrs=read-write"

    def fall_behind(self) -> None:
        """Catch up, then stop replicating."""
        with psycopg.connect(self._primary.superuser_url(), autocommit=True) as conn:
            eventually(
                lambda: (
                    conn.execute(
                        "SELECT FROM pg_stat_replication WHERE replay_lsn = pg_current_wal_lsn()"
                    ).rowcount
                )
            )
            with self.superuser() as ours:
                ours.execute("ALTER SYSTEM SET primary_conninfo = ''")
                ours.execute("SELECT pg_reload_conf()")
            eventually(lambda: not conn.execute("SELECT FROM pg_stat_replication").rowcount)

    def stop(self) -> None:
        """Stop the server if it is running."""
        run_as_os_user(self._cluster.stop_command, self._cluster.user.uid, self._cluster.user.gid)

    def promote(self) -> None:
        """Promote the standby. The old primary must be stopped."""
        with self.superuser() as conn:
            promote(conn)


def promote(conn: Connection[Any]) -> None:
    """Promote the standby that ``conn``, in autocommit mode, is connected to."""
    # A statement that waits holds a snapshot, which can block the rest of the replay.
    assert conn.execute("SELECT pg_promote(wait => false)").fetchone() == (True,)
    eventually(lambda: conn.execute("SELECT WHERE NOT pg_is_in_recovery()").rowcount, within=90)


@contextmanager
def following(primary: EmbeddedServer, folder: Path) -> Iterator[Standby]:
    """Start a standby from a copy of a running server."""
    host = str(psycopg.conninfo.conninfo_to_dict(primary.superuser_url())["host"])
    data = data_folder(primary)
    programs = Path(postmaster(primary).exe()).parent
    folder.mkdir(mode=0o711)
    copy, user = folder / "data", choose_server_os_user(data)
    os.chown(folder, user.uid, user.gid)
    make_parents_traversable(copy, user)
    command = [str(programs / "pg_basebackup"), "-D", str(copy), "-h", host, "-U", "postgres"]
    done = run_as_os_user([*command, "--checkpoint=fast"], user.uid, user.gid)
    assert done.returncode == 0, done.stdout
    (copy / "standby.signal").touch()
    cluster = PostgresCluster(
        data=copy,
        socket=SocketFolder(folder / "run", user),
        bin_dir=programs,
        user=user,
        configuration={
            "primary_conninfo": f"host={host} user=postgres application_name={NAME}",
            "synchronous_standby_names": "",  # it has no standby after promotion
        },
    )
    cluster.ensure_data_and_socket_folders(cluster.binaries_major_version())
    cluster.start()
    standby = Standby(cluster, primary)
    try:
        yield standby
    finally:
        standby.stop()
        cluster.socket.remove_if_temporary()


# Dump and restore


def restore_dump(url: str, server: EmbeddedServer) -> None:
    """Copy the database and roles at the superuser ``url`` into ``server``'s empty database."""
    source = psycopg.conninfo.conninfo_to_dict(url)
    data = data_folder(server)
    programs = Path(postmaster(server).exe()).parent
    of = ["-h", str(source["host"]), "-U", "postgres"]
    into = shlex.join([
        str(programs / "psql"), "-q", "-h", _host(server), "-U", "postgres", "-d", "fencepost"
    ])  # fmt: skip
    roles = shlex.join([str(programs / "pg_dumpall"), *of, "--roles-only"])
    dump = shlex.join(
        [str(programs / "pg_dump"), *of, "--no-toast-compression", str(source["dbname"])]
    )
    user = choose_server_os_user(data)
    # Creating the two roles that every embedded server already has will fail.
    command = f"set -o pipefail; {roles} | {into}; {dump} | {into} -v ON_ERROR_STOP=1"
    done = run_as_os_user(["bash", "-c", command], user.uid, user.gid)
    assert done.returncode == 0, done.stdout


def use_transactions(server: EmbeddedServer, count: int) -> None:
    """Advance a server's transaction ids."""
    with psycopg.connect(server.superuser_url("postgres"), autocommit=True) as conn:
        conn.execute(
            f"DO $$ BEGIN FOR i IN 1..{count} LOOP"
            " PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$"
        )


def _host(server: EmbeddedServer) -> str:
    return str(psycopg.conninfo.conninfo_to_dict(server.superuser_url())["host"])


# PgBouncer

_PORT = 6432


class Pooler:
    """A PgBouncer with its socket in ``folder``. It trusts clients and passes their login on."""

    def __init__(self, folder: Path, target: str) -> None:
        self._folder = folder
        self._name = str(psycopg.conninfo.conninfo_to_dict(target)["dbname"])

    def url(self, login: str) -> str:
        """Return the database's URL through the pooler."""
        return f"postgresql://{login}@/{self._name}?host={self._folder}&port={_PORT}"

    def is_listening(self) -> bool:
        """Return whether it takes connections. Its socket's file appears a moment earlier."""
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(f"{self._folder}/.s.PGSQL.{_PORT}") == 0

    def reconnect(self) -> None:
        """Close the server connections, so that changed login settings take effect."""
        self.tell("RECONNECT")

    def tell(self, command: str) -> None:
        """Run a command on the admin console."""
        with psycopg.connect(
            host=str(self._folder), port=_PORT, user="console", dbname="pgbouncer", autocommit=True
        ) as console:
            psycopg.ClientCursor(console).execute(command.encode())


@contextmanager
def pooling(target: str, *, connections: int, mode: str = "transaction") -> Iterator[Pooler]:
    """Run a pooler in front of ``target``'s Unix socket, with ``connections`` for each login."""
    program = shutil.which("pgbouncer", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
    if program is None:
        pytest.fail("There is no PgBouncer on this machine: apt-get install pgbouncer")
    server = psycopg.conninfo.conninfo_to_dict(target)
    folder = Path(tempfile.mkdtemp(prefix="fencepost-pooler-"))
    user = pwd.getpwuid(Path(str(server["host"])).stat().st_uid)
    (folder / "users").write_text('"console" ""\n')
    (folder / "ini").write_text(
        f"""
[databases]
* = host={server["host"]} port={server.get("port", 5432)}
[pgbouncer]
unix_socket_dir = {folder}
listen_port = {_PORT}
auth_type = trust
auth_file = {folder}/users
auth_query = SELECT rolname, '' FROM pg_roles WHERE rolname = $1
auth_user = postgres
admin_users = console
pool_mode = {mode}
default_pool_size = {connections}
max_client_conn = 200
logfile = {folder}/log
"""
    )
    for path in (folder, *folder.iterdir()):
        os.chown(path, user.pw_uid, user.pw_gid)
    as_root = ["-u", user.pw_name] if os.getuid() == 0 else []  # it refuses to run as root
    process = subprocess.Popen(
        [program, "-q", *as_root, str(folder / "ini")],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    pooler = Pooler(folder, target)
    try:
        eventually(lambda: process.poll() is not None or pooler.is_listening())
        assert process.poll() is None, (folder / "log").read_text()
        yield pooler
    finally:
        process.terminate()
        process.wait(30)
        shutil.rmtree(folder)


# Query plans from auto_explain

_SETTINGS = {
    "auto_explain.log_min_duration": "0",
    "auto_explain.log_format": "json",
    "auto_explain.log_analyze": "on",
    "auto_explain.log_buffers": "on",
    "auto_explain.log_level": "notice",
    "max_parallel_workers_per_gather": "0",
}


class Explained:
    """The plans of everything that runs on a connection."""

    def __init__(self, conn: Connection[Any], subs: list[UUID]) -> None:
        self.conn, self.subs = conn, subs
        self.plans: list[dict[str, Any]] = []
        conn.execute("LOAD 'auto_explain'")
        for name, value in _SETTINGS.items():
            conn.execute("SELECT set_config(%s, %s, false)", (name, value))
        conn.add_notice_handler(self._note)

    def _note(self, diagnostic: psycopg.errors.Diagnostic) -> None:
        _, brace, text = (diagnostic.message_primary or "").partition("{")
        self.plans.append(json.loads(brace + text))

    def nodes(self) -> Iterator[dict[str, Any]]:
        waiting = [plan["Plan"] for plan in self.plans]
        while waiting:
            node = waiting.pop()
            yield node
            waiting += node.get("Plans", ())

    def whole_tables(self) -> list[str]:
        """Return the non-empty tables that were scanned in full."""
        return [
            node["Relation Name"]
            for node in self.nodes()
            if node["Node Type"] == "Seq Scan"
            and node["Relation Name"].startswith(("webhook_deliver", "webhook_events"))
            and node["Shared Hit Blocks"] + node["Shared Read Blocks"] > 0
        ]

    def blocks(self) -> int:
        """The number of 8 kB pages touched."""
        tops = [plan["Plan"] for plan in self.plans]
        return sum(top["Shared Hit Blocks"] + top["Shared Read Blocks"] for top in tops)


def rows_read(conn, table):
    """Count the rows of a table that this session has read since it last reported them."""
    read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = %s"
    return conn.execute(read, (table,)).fetchone()[0]
