"""The way into the portal, and what it keeps from customers."""

from support.dashboard import portal_client


def test_the_portal_lacks_the_operators_pages(app, stage):
    assert portal_client(app, stage).get("/portal/workers").status_code == 404
