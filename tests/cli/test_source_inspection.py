"""Commands report the same inspection of a source's table."""

from __future__ import annotations

import pytest

from support.relay import Application

pytestmark = pytest.mark.slow


@pytest.fixture
def app(fresh_database):
    with fresh_database("template0") as url, Application(url) as application:
        application.conn.execute("GRANT INSERT ON fencepost_outbox TO PUBLIC")
        yield application


def test_add_and_doctor_say_who_can_insert_and_what_stops_the_relay(fencepost, app):
    assert "REVOKE INSERT" in fencepost.run("source", "add", "billing", app.url).stderr
    said = fencepost.run("doctor", status=1, one_line=False).stdout
    assert "REVOKE INSERT" in said
    assert "can read" in said
    app.conn.execute("ALTER TABLE fencepost_outbox DROP refs")
    assert "ADD refs" in fencepost.run("doctor", status=1, one_line=False).stdout
    assert (
        "ADD refs" in fencepost.run("source", "edit", "billing", "--url", app.url, status=1).stderr
    )
