"""Creates and drops the databases of tests."""

import os
import shutil
import tempfile
import threading
import uuid
from contextlib import contextmanager
from pathlib import Path

import psycopg


class Databases:
    """The databases of one server."""

    def __init__(self, server):
        self._server = server
        self._conn = psycopg.connect(server.superuser_url("postgres"), autocommit=True)
        self.data_folder = Path(self._conn.execute("SHOW data_directory").fetchone()[0])

    def close(self):
        self._conn.close()

    def url(self, name):
        """Return a database's URL for Fencepost's login."""
        return self._server.url().replace("/fencepost?", f"/{name}?")

    def folder(self, name):
        ((oid,),) = self._conn.execute("SELECT oid FROM pg_database WHERE datname = %s", [name])
        return self.data_folder / "base" / str(oid)

    def create(self, name, template, options=""):
        """Clone a database by copying its files, which is faster than through the WAL."""
        self._conn.execute(
            f'CREATE DATABASE "{name}" TEMPLATE "{template}" OWNER fencepost'
            f" STRATEGY FILE_COPY {options}"
        )

    def hide_installation(self, name):
        """Let a template's clones, and new installations beside them, each seem the server's only.

        They all have the usual roles then, which the other roles' rows keep from being dropped.
        """
        self._conn.execute(
            "DELETE FROM pg_shdepend WHERE refobjid = to_regrole('fencepost_owner')"
            " AND dbid = (SELECT oid FROM pg_database WHERE datname = %s)",
            [name],
        )
        if self._conn.execute("SELECT FROM pg_roles WHERE rolname = 'fencepost_owner'").rowcount:
            # No migration replaces this comment with the name of its database.
            self._conn.execute("COMMENT ON ROLE fencepost_owner IS 'Shared by all tests'")
            # Tests watch each other's sessions through connections that have these roles.
            self._conn.execute("GRANT pg_read_all_stats TO fencepost_worker, fencepost_dashboard")

    def search_webhooks(self, name):
        """Let a database's sessions find a new installation's tables without their schema."""
        self._conn.execute(f'ALTER DATABASE "{name}" SET search_path = "$user", public, webhooks')

    @contextmanager
    def clone(self, template):
        """Yield the name of a new database, and drop it afterwards."""
        name = f"test_{uuid.uuid4().hex}"
        self.create(name, template)
        yield name
        self._end_sessions(name)
        self._conn.execute(f"DROP DATABASE {name} WITH (FORCE)")

    def _end_sessions(self, name):
        """DROP DATABASE sleeps for 100 ms if it finds a session, even one that is closing."""
        end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s"
        for _ in range(100):
            if not self._conn.execute(end, [name]).rowcount:
                return
            threading.Event().wait(0.001)


class FixedTemplate:
    """A template that no longer changes, so that its clones can reuse each other's files.

    Copying 700 files takes longer than most tests, which write to a few dozen. So PostgreSQL clones
    a stub, whose files we took, and we hard-link a spare set of files into the new folder.
    Each clone is a new database that starts with the template's exact bytes.
    """

    def __init__(self, databases, template):
        self._databases = databases
        self._stub = f"{template}_stub"
        self._spares = []
        self._originals = self._new_folder()
        databases.create(self._stub, template, "ALLOW_CONNECTIONS false")
        stub_folder = databases.folder(self._stub)
        # One file stays, because PostgreSQL does not copy an empty folder.
        self._files = [path.name for path in stub_folder.iterdir() if path.name != "PG_VERSION"]
        for file in self._files:
            shutil.move(stub_folder / file, self._originals)

    @contextmanager
    def clone(self):
        """Yield the name of a new database, and drop it afterwards."""
        spare = self._spares.pop() if self._spares else self._new_spare()
        self._restore(spare)
        with self._databases.clone(self._stub) as name:
            with _opened(spare) as source, _opened(self._databases.folder(name)) as target:
                for file in self._files:
                    os.link(file, file, src_dir_fd=source, dst_dir_fd=target)
            yield name
        self._spares.append(spare)

    def _new_folder(self):
        return Path(tempfile.mkdtemp(dir=self._databases.data_folder.parent))

    def _new_spare(self):
        """Return a folder of empty files that the server may write to."""
        spare = self._new_folder()
        owner = self._databases.data_folder.stat()
        for file in self._files:
            (spare / file).touch(mode=0o600)
            os.chown(spare / file, owner.st_uid, owner.st_gid)
        return spare

    def _restore(self, spare):
        """Copy the files that were written to. The others still have a modification time of 0."""
        with _opened(spare) as folder:
            written = [file for file in self._files if os.stat(file, dir_fd=folder).st_mtime]
        for file in written:
            shutil.copyfile(self._originals / file, spare / file)
            os.utime(spare / file, (0, 0))


@contextmanager
def _opened(folder):
    """Yield a folder's descriptor, which saves looking up its path for each file."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
