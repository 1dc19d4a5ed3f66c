"""``fencepost database-url``, and the embedded database's password-protected TCP port."""

import socket
import stat

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from fencepost.local.postgres import EmbeddedServer
from support.commands import Commands


@pytest.mark.slow
def test_the_port_needs_the_password_and_moves_only_when_it_is_taken(environ, settings):
    fencepost, home = Commands(environ, None), settings().home
    assert "fencepost up" in fencepost.run("database-url", status=1).stderr
    with EmbeddedServer(home, listens=True) as server:
        url = fencepost.run("database-url").stdout.strip()
        for given in (url, server.url()):
            psycopg.connect(given).close()
        for other in (
            {"password": "guess"},
            {"user": "postgres"},
            {"dbname": "postgres", "password": "guess"},
        ):
            with pytest.raises(psycopg.OperationalError, match=r"authentication failed|no pg_hba"):
                psycopg.connect(url, **other)
    assert stat.S_IMODE((home / "database_password").stat().st_mode) == 0o600
    parts = conninfo_to_dict(url)
    assert not any(parts["password"] in log.read_text() for log in home.glob("*/log/*"))

    with socket.create_server((parts["host"], int(parts["port"]))):
        stopped = fencepost.run("database-url")
    assert "not running" in stopped.stderr
    assert stopped.stdout.strip() != url


def test_configured_url_is_printed_unchanged_or_as_jdbc(environ):
    fencepost = Commands(environ, url := "postgresql://me:a%26b@db.example/shop?sslmode=require")
    assert fencepost.run("database-url").stdout == f"{url}\n"
    jdbc = "jdbc:postgresql://db.example:5432/shop?user=me&password=a%26b&sslmode=require\n"
    assert fencepost.run("database-url", "--jdbc").stdout == jdbc
