"""A browser's copy of a region is good only for the login and the rights that it was made for."""

import pytest

from support.dashboard import portal_client
from support.factories import stop_time
from support.moves import make_failing


@pytest.fixture(params=["/_f/incidents/{incident}", "/_f/deliveries/rows"], ids=["shared", "own"])
def region(request, records):
    incident = make_failing(records, records.subscription(tenant="acme").id)
    stop_time(records.conn, records.value("SELECT fencepost_now()"))
    return request.param.format(incident=incident)


def cached(client, url):
    known = {"If-None-Match": client.get(url).headers["ETag"]}
    assert client.get(url, headers=known).status_code == 304
    return known


def test_another_login_gets_its_own(operator, records, region):
    known = cached(operator, region)
    operator.set_cookie("fencepost_session", records.user("next", "operator"))
    assert operator.get(region, headers=known).status_code == 200


def test_another_portal_login_gets_its_own(app, records, region):
    known = cached(portal_client(app, records), f"/portal{region}")
    assert portal_client(app, records).get(f"/portal{region}", headers=known).status_code == 200


def test_a_new_role_gets_its_own(operator, records, region):
    known = cached(operator, region)
    records.conn.execute("UPDATE webhook_users SET role = 'viewer'")
    assert operator.get(region, headers=known).status_code == 200


def test_a_new_time_zone_gets_its_own(operator, region):
    known = cached(operator, region)
    operator.set_cookie("fencepost_zone", "Asia/Tokyo")
    assert operator.get(region, headers=known).status_code == 200


def test_a_new_secret_key_ends_the_forms_of_a_cached_region(app, operator, region):
    known = cached(operator, region)
    app.secret_key = "another"
    assert operator.get(region, headers=known).status_code == 200
