"""Every program connects to PostgreSQL over TLS, and rejects an untrusted certificate."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import psycopg
import pytest
import trustme

from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db
from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import (
    OWNER_ROLE_NAME,
    EmbeddedServer,
    choose_server_os_user,
    make_parents_traversable,
)
from support.commands import Commands
from support.factories import subscribe
from support.programs import Program
from support.receiver import Receiver

HOST: Final = "db.test"
ADDRESS: Final = "127.54.32.1"
"""A loopback address that nothing else uses, so the default port is free."""
PROGRAMS: Final = Path(os.environ.get("TEST_PG_BIN", "/usr/lib/postgresql/15/bin"))


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.fixture(scope="module")
def secure(authority: trustme.CA) -> Iterator[EmbeddedServer]:
    """A server with a certificate; the packaged PostgreSQL is built without TLS."""
    if not (PROGRAMS / "postgres").exists():
        pytest.fail(f"There is no PostgreSQL in {PROGRAMS}: apt-get install postgresql-15")
    folder = Path(tempfile.mkdtemp(prefix="fencepost-tls-"))
    user = choose_server_os_user(folder / "data")
    certificate, key = folder / "certificate", folder / "key"
    issued = authority.issue_cert(HOST)
    issued.cert_chain_pems[0].write_to_path(certificate)
    key.touch(0o600)
    issued.private_key_pem.write_to_path(key)
    os.chown(key, user.uid, user.gid)
    make_parents_traversable(key, user)
    configuration = {
        "listen_addresses": ADDRESS,
        "ssl": "on",
        "ssl_cert_file": str(certificate),
        "ssl_key_file": str(key),
        "fsync": "off",
    }
    with EmbeddedServer(folder / "home", PROGRAMS, configuration=configuration) as server:
        yield server
    shutil.rmtree(folder)


def url(sslmode: str, authority: trustme.CA, folder: Path) -> str:
    """Return the database's URL as a program on another host would use it."""
    root = folder / f"{id(authority)}.pem"
    authority.cert_pem.write_to_path(root)
    return (
        f"postgresql://{OWNER_ROLE_NAME}@{HOST}/fencepost?hostaddr={ADDRESS}"
        f"&sslmode={sslmode}&sslrootcert={root}"
    )


def test_cli_worker_and_dashboard_connect_over_tls(
    secure: EmbeddedServer,
    authority: trustme.CA,
    environ: Any,
    settings: Any,
    endpoint_keyring: Keyring,
    tmp_path: Path,
) -> None:
    verified = url("verify-full", authority, tmp_path)
    fencepost = Commands(environ, verified)
    fencepost.run("migrate")
    with (
        Receiver() as receiver,
        psycopg.connect(secure.superuser_url(), autocommit=True) as conn,
        Program(environ(verified), tmp_path / "worker.log", name="a"),
    ):
        conn.execute("SET search_path = webhooks")
        subscribe(conn, endpoint_keyring, receiver.url)
        fencepost.run("publish", "invoice.paid", "--data", "{}")
        receiver.wait_for(1)
        app = create_app(settings(verified))
        assert app.test_client().get("/readyz").status_code == 200
        sessions = conn.execute(
            "SELECT a.application_name, s.ssl"
            "  FROM pg_stat_activity a JOIN pg_stat_ssl s USING (pid) WHERE a.usename = %s",
            (OWNER_ROLE_NAME,),
        ).fetchall()
        with app.app_context():
            db.engine.dispose()
    names = {name for name, _ in sessions}
    assert {is_encrypted for _, is_encrypted in sessions} == {True}
    assert "fencepost web" in names
    assert len(names) > 1, "the worker's sessions are missing"


def test_untrusted_certificate_is_rejected_with_a_clear_error(
    secure: EmbeddedServer, environ: Any, settings: Any, tmp_path: Path
) -> None:
    del secure
    stranger = url("verify-full", trustme.CA(), tmp_path)
    for command in ("migrate", "stats"):
        error = Commands(environ, stranger).run(command, status=1).stderr
        assert "SSL error: certificate verify failed" in error
    assert create_app(settings(stranger)).test_client().get("/readyz").status_code == 503


@pytest.mark.parametrize(
    ("sslmode", "told"),
    [
        ("disable", "warning  database: the connection to db.test is not encrypted. Fix:"),
        ("require", "warning  database: the connection to db.test is encrypted, but the server"),
        ("verify-full", "ok       database: the connection to db.test is encrypted and verified"),
    ],
)
def test_doctor_reports_whether_the_connection_is_encrypted_and_verified(
    secure: EmbeddedServer,
    authority: trustme.CA,
    environ: Any,
    tmp_path: Path,
    sslmode: str,
    told: str,
) -> None:
    del secure
    fencepost = Commands(environ, url(sslmode, authority, tmp_path))
    fencepost.run("migrate")
    assert told in fencepost.run_quietly("doctor", status=1).stdout
