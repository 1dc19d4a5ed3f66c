"""Pages show a banner while nothing is sent because the environment is not accepted."""

import pytest

from fencepost.store.installation import environment

BANNER = 'data-testid="held"'


@pytest.fixture
def app(make_app):
    return make_app(environment="staging")


def test_pages_show_a_banner_until_the_environment_is_accepted(viewer, records):
    environment.record_environment_if_accepted(records.conn, "<production>")
    for path in ("/overview", "/deliveries", "/settings"):
        page = viewer.get(path).text
        assert BANNER in page
        assert "&lt;production&gt;" in page
    environment.accept_environment(records.conn, "staging", is_only=False)
    assert BANNER not in viewer.get("/overview").text


def test_a_restored_database_says_so_on_every_page_until_it_is_confirmed(app, viewer, records):
    environment.record_environment_if_accepted(records.conn, "staging")
    records.beat()  # as the original's worker left it
    records.conn.execute("UPDATE webhook_environment SET origin = gen_random_uuid()")
    for path in ("/overview", "/deliveries", "/settings", "/no-such-page"):
        assert "restored" in viewer.get(path).text.partition(BANNER)[2]
    headers = {"Authorization": f"Bearer {records.token(tenant='acme')}"}
    assert BANNER in app.test_client().get("/deliveries", headers=headers).text
    status = viewer.get("/statusz")
    assert (status.status_code, status.json["code"]) == (503, "restored")
    environment.accept_environment(records.conn, "staging", is_only=False)
    assert BANNER not in viewer.get("/overview").text


def test_banner_names_a_workers_unaccepted_environment(viewer, records):
    environment.record_environment_if_accepted(records.conn, "staging")
    records.beat()
    records.conn.execute("UPDATE webhook_workers SET environment = 'laptop'")
    assert "laptop" in viewer.get("/settings").text.partition(BANNER)[2]


def test_dashboards_own_environment_shows_no_banner_while_workers_send(viewer, records):
    environment.record_environment_if_accepted(records.conn, "")
    environment.record_environment_if_accepted(records.conn, "production")
    records.beat()
    assert BANNER not in viewer.get("/settings").text


def test_tenant_sees_the_banner_without_environment_names(app, records):
    environment.record_environment_if_accepted(records.conn, "production")
    headers = {"Authorization": f"Bearer {records.token(tenant='acme')}"}
    page = app.test_client().get("/deliveries", headers=headers).text
    assert BANNER in page
    assert "production" not in page


def test_overview_says_not_delivering_while_workers_are_held(viewer, records):
    records.send(records.deliveries(records.subscription().id)[0], 200)
    records.beat()
    assert "Not delivering" not in viewer.get("/overview").text
    records.conn.execute("UPDATE webhook_workers SET trouble = 'held', trouble_since = now()")
    assert "Not delivering" in viewer.get("/overview").text
