"""The database URL's own network limits take the place of ours."""

from psycopg.conninfo import make_conninfo

from fencepost.store.connections import connect


def test_the_url_may_allow_longer_to_connect(db_url):
    with connect(make_conninfo(db_url, connect_timeout=30), role="worker") as conn:
        used = conn.info.get_parameters()
    assert (used["connect_timeout"], used["keepalives_idle"]) == ("30", "10")
