"""An application's two servers, which take turns as the primary."""

import os
import shutil
import signal
import threading
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch
from urllib.parse import quote

import psycopg
from psycopg.conninfo import conninfo_to_dict

from fencepost.local.postgres import POSTGRES_DATA_FOLDER, choose_server_os_user
from fencepost.local.postgres_watch import run_as_os_user
from support.postgres import data_folder, halt, postmaster, promote
from support.servers import new_server
from support.waiting import eventually

_END_WRITERS = """
SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
 WHERE backend_type = 'client backend' AND usename = current_user AND pid <> pg_backend_pid()
"""
_HAS_RELAY = "SELECT count(*) > 0 FROM pg_stat_activity WHERE usename = 'outbox_relay'"
# A patch holds for the whole process, so one pair's thread could undo another's.
_PATCH_LOCK = threading.Lock()


class ServerPair:
    """A primary and its streaming standby. ``start`` and ``superuser_url`` are the primary's."""

    def __init__(self, folder, configuration):
        self.has_switched = threading.Event()
        configuration = {**configuration, "wal_keep_size": "256MB"}
        self._homes = {new_server(folder / name, configuration): folder / name for name in "12"}
        self._primary, self._other = self._homes
        self._stack = ExitStack()

    def start(self):
        self._primary.start()

    def superuser_url(self):
        return self._primary.superuser_url()

    def url_of_both(self, login="postgres"):
        hosts = quote(",".join(map(_host, self._homes)), safe="")
        return f"postgresql://{login}@/fencepost?host={hosts}&target_session_attrs=read-write"

    def switch_over(self):
        """Promote the standby without losing a commit, and wait for the relay to follow.

        The old primary stays up, read-only, and does not end the relay's connection. It returns as
        the standby for the next switchover.
        """
        old, new = self._primary, self._other
        if self.has_switched.is_set():
            halt(new, signal.SIGINT)
            shutil.rmtree(self._homes[new] / POSTGRES_DATA_FOLDER)
            self._start_standby()
        _wait_for(old, _HAS_RELAY)
        set_read_only(old, "on")
        eventually(lambda: _ask(old, _END_WRITERS) == 0)
        end = _ask(old, "SELECT pg_current_wal_flush_lsn()")
        _wait_for(new, f"SELECT pg_last_wal_receive_lsn() >= '{end}'")
        with psycopg.connect(new.superuser_url(), autocommit=True) as conn:
            promote(conn)
        self._primary, self._other = new, old
        self.has_switched.set()
        _wait_for(new, _HAS_RELAY)

    def _start_standby(self):
        user = choose_server_os_user(data_folder(self._primary))
        copy = self._homes[self._other] / POSTGRES_DATA_FOLDER
        copy.mkdir(mode=0o700, parents=True)
        os.chown(copy, user.uid, user.gid)
        program = Path(postmaster(self._primary).exe()).with_name("pg_basebackup")
        command = [str(program), "-D", str(copy), "-h", _host(self._primary), "-U", "postgres"]
        options = ["--checkpoint=fast", "--write-recovery-conf", "--no-sync"]
        done = run_as_os_user([*command, *options], user.uid, user.gid)
        assert done.returncode == 0, done.stdout
        with _PATCH_LOCK, patch("fencepost.local.postgres._ensure_role_and_database"):  # it writes
            self._other.start()

    def __enter__(self):
        with ExitStack() as stack:
            stack.enter_context(self._primary)
            stack.callback(self._other.stop)
            self._start_standby()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()


def set_read_only(server, setting):
    """Turn ``default_transaction_read_only`` on or off, also for the connections that are open."""
    with psycopg.connect(server.superuser_url(), autocommit=True) as conn:
        conn.execute(f"ALTER SYSTEM SET default_transaction_read_only = {setting}")
        conn.execute("SELECT pg_reload_conf()")
    _wait_for(server, f"SELECT current_setting('default_transaction_read_only') = '{setting}'")


def _host(server):
    return conninfo_to_dict(server.superuser_url())["host"]


def _ask(server, query):
    with psycopg.connect(server.superuser_url(), autocommit=True) as conn:
        return conn.execute(query).fetchone()[0]


def _wait_for(server, query):
    with psycopg.connect(server.superuser_url(), autocommit=True) as conn:
        eventually(lambda: conn.execute(query).fetchone()[0], within=90)
