"""A region's ETag is valid only for the login, role, time zone and secret key it was made with."""

import pytest

from support.dashboard import portal_client
from support.factories import stop_time
from support.transitions import make_failing


@pytest.fixture(params=["/_f/incidents/{incident}", "/_f/deliveries/rows"], ids=["shared", "own"])
def region(request, records):
    incident = make_failing(records, records.subscription(tenant="acme").id)
    stop_time(records.conn, records.value("SELECT fencepost_now()"))
    return request.param.format(incident=incident)


def cached(client, url):
    known = {"If-None-Match": client.get(url).headers["ETag"]}
    assert client.get(url, headers=known).status_code == 304
    return known


def test_region_etag_changes_with_the_login(operator, records, region):
    known = cached(operator, region)
    operator.set_cookie("fencepost_session", records.user("next", "operator"))
    assert operator.get(region, headers=known).status_code == 200


def test_region_etag_changes_with_the_portal_login(app, records, region):
    url = "/portal" + region.replace("deliveries/rows", "events")
    known = cached(portal_client(app, records), url)
    assert portal_client(app, records).get(url, headers=known).status_code == 200


def test_region_etag_changes_with_the_role(operator, records, region):
    known = cached(operator, region)
    records.conn.execute("UPDATE webhook_users SET role = 'viewer'")
    assert operator.get(region, headers=known).status_code == 200


def test_region_etag_changes_with_the_time_zone(operator, region):
    known = cached(operator, region)
    operator.set_cookie("fencepost_zone", "Asia/Tokyo")
    assert operator.get(region, headers=known).status_code == 200


def test_region_etag_changes_with_the_secret_key(app, operator, region):
    known = cached(operator, region)
    app.secret_key = "another"
    assert operator.get(region, headers=known).status_code == 200
