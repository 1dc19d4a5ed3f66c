"""A database's URL is taken as people have it, or refused with the part to remove."""

import pytest

from fencepost.settings.database_url import parse_database_url

URL = "postgresql://me:hunter2@db:5432/app"
REST = URL.partition("://")[2]


@pytest.mark.parametrize(
    "url",
    [
        URL,
        f"postgres://{REST}?sslmode=require&channel_binding=require",
        f"{URL}?options=endpoint%3Dep-cool-1&ssl=true",
        "postgresql://postgres.abcdef:pa?ss@aws-0.pooler.example:5432/postgres",
        "postgresql:///app?host=/cloudsql/project:region:instance",
        "postgresql://me@[::1]:5432,other:5433/app?target_session_attrs=read-write",
        f"{URL}?sslcert=/etc/client.pem&sslkey=/etc/client.key",
    ],
)
def test_what_libpq_reads_stays_as_it_is(url):
    assert parse_database_url(url) == url


@pytest.mark.parametrize(
    ("given", "query"),
    [
        *((f"{scheme}://{REST}", "") for scheme in ("postgresql+psycopg", "postgis", "psql")),
        *((each, "") for each in (f'"{URL}"', f"psql '{URL}'", f'export DATABASE_URL="{URL}"')),
        (f"{URL}?options=-c+timezone=utc+-cjit=off", "?options=-c%20timezone%3Dutc%20-cjit%3Doff"),
        (f"{URL}?schema=public", ""),
        (f"{URL}?encoding=unicode&connect_timeout=9", "?connect_timeout=9"),
        (f"postgresql+asyncpg://{REST}?ssl=verify-full", "?sslmode=verify-full"),
        (f"{URL}?schema=shop&sslmode=no-verify", "?sslmode=require"),
    ],
)
def test_what_frameworks_write_is_translated(given, query):
    assert parse_database_url(given) == URL + query


@pytest.mark.parametrize(
    ("given", "says"),
    [
        (f"{URL}?pgbouncer=true&connection_limit=1", "connection_limit, pgbouncer; if it leads"),
        (f"{URL}?pool=5", "to remove: pool$"),
        (f"{URL}?sslaccept=strict", "to remove: sslaccept; .*verify-full"),
        (f"{URL}?schema=public&sslcert=ca.pem", "to remove: sslcert; .*sslrootcert"),
        (f"{URL}?schema=public?sslmode=require", "a second"),
        (f"{URL}?sslmode=verify-full&ssl=1", "remove ssl$"),
        (f"{URL}?sslmode=required", "as its sslmode"),
        (f"{URL}?ssl=maybe", "cannot be read"),
        ("postgresql://me:1/2?hunter2=x@db/app", "cannot be read"),
        ("prisma+postgres://accelerate.example/?api_key=hunter2", "must be a URL"),
    ],
)
def test_what_cannot_work_is_refused_without_its_password(given, says):
    with pytest.raises(ValueError, match=says) as refusal:
        parse_database_url(given)
    assert "hunter2" not in str(refusal.value)
