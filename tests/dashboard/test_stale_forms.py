"""A form that was left open does not undo what was saved meanwhile."""

import re

import pytest

from support import factories


def a_subscription(stage):
    id_ = stage.subscription().id
    return f"/subscriptions/{id_}/edit", f"/subscriptions/{id_}/update", "max_in_flight"


def a_tenant(stage):
    stage.subscription(tenant="acme")
    return "/tenants/acme/confirm/update", "/tenants/acme/update", "max_in_flight"


def an_event_type(stage):
    factories.describe(stage.conn, "invoice.paid", "An invoice was paid.")
    return "/event-types/invoice.paid/~edit", "/event-types/invoice.paid/update", "group"


def inputs(page):
    found = re.findall(r'<input (?![^>]*checkbox)[^>]*?name="([^"]*)"[^>]*? value="([^"]*)"', page)
    return {"event_types": "*"} | {k: v for k, v in found if v and k != "csrf_token"}


@pytest.mark.parametrize("make", [a_subscription, a_tenant, an_event_type])
def test_the_second_of_two_open_forms_is_refused(make, admin, post, stage):
    url, save, field = make(stage)
    opened = inputs(admin.get(url).text)
    assert post(admin, save, **opened | {field: "7"}).status_code == 303
    refused = post(admin, save, **opened | {field: "8"})
    assert refused.status_code == 422
    assert "changed elsewhere" in refused.text
    assert inputs(refused.text)[field] == "8"
    assert post(admin, save, **inputs(refused.text)).status_code == 422
    again = inputs(admin.get(url).text)
    assert again[field] == "7"
    assert post(admin, save, **again | {field: "8"}).status_code == 303
