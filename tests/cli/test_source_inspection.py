"""``source add``, ``source edit``, ``doctor`` and ``apply`` inspect a source's outbox table."""

import pytest

from support.relay import Application

pytestmark = pytest.mark.slow


@pytest.fixture
def app(fresh_database):
    with fresh_database("template0") as url, Application(url) as application:
        application.conn.execute("GRANT INSERT ON fencepost_outbox TO PUBLIC")
        yield application


def test_commands_report_a_public_insert_grant_and_a_missing_column(fencepost, app):
    assert "REVOKE INSERT" in fencepost.run("source", "add", "billing", app.url).stderr
    said = fencepost.run("doctor", status=1, one_line=False).stdout
    assert "REVOKE INSERT" in said
    assert "besides superusers" in said
    app.conn.execute("ALTER TABLE fencepost_outbox DROP refs")
    assert "ADD refs" in fencepost.run("doctor", status=1, one_line=False).stdout
    assert (
        "ADD refs" in fencepost.run("source", "edit", "billing", "--url", app.url, status=1).stderr
    )


def test_apply_warns_of_an_unreachable_source_and_saves_it(fencepost, app, tmp_path):
    file = tmp_path / "sources.yaml"
    away = f"postgresql:///away?host={tmp_path}"
    file.write_text(f"sources: [{{name: a, url: '{app.url}'}}, {{name: b, url: '{away}'}}]")
    said = fencepost.run("apply", "-f", file).stderr
    assert "REVOKE INSERT" in said
    assert "source b was not inspected" in said
    assert len(fencepost.json("source", "list")["data"]) == 2
