"""Network timeouts in the database URL override our defaults."""

from psycopg.conninfo import make_conninfo

from fencepost.store.connections import connect


def test_connect_timeout_in_the_url_overrides_the_default(db_url):
    with connect(make_conninfo(db_url, connect_timeout=30), role="worker") as conn:
        used = conn.info.get_parameters()
    assert (used["connect_timeout"], used["keepalives_idle"]) == ("30", "10")
