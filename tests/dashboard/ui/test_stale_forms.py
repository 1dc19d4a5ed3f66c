"""A form that was left open does not undo what was saved meanwhile."""

import html
import re

import pytest

from fencepost.subscriptions.credentials import CREDENTIAL_MASK
from support import factories


def a_subscription(records):
    id_ = records.subscription().id
    return f"/subscriptions/{id_}/edit", f"/subscriptions/{id_}/update", "max_in_flight"


def a_tenant(records):
    records.subscription(tenant="acme")
    return "/tenants/acme/confirm/update", "/tenants/acme/update", "max_in_flight"


def an_event_type(records):
    factories.describe(records.conn, "invoice.paid", "An invoice was paid.")
    return "/event-types/invoice.paid/~edit", "/event-types/invoice.paid/update", "group"


def inputs(page):
    found = re.findall(r'<input (?![^>]*checkbox)[^>]*?name="([^"]*)"[^>]*? value="([^"]*)"', page)
    return {"event_types": "*"} | {k: html.unescape(v) for k, v in found if v and k != "csrf_token"}


@pytest.mark.parametrize("make", [a_subscription, a_tenant, an_event_type])
def test_the_second_of_two_open_forms_is_refused(make, admin, post, records):
    url, save, field = make(records)
    opened = inputs(admin.get(url).text)
    assert post(admin, save, **opened | {field: "7"}).status_code == 303
    refused = post(admin, save, **opened | {field: "8"})
    assert refused.status_code == 422
    assert "changed elsewhere" in refused.text
    assert inputs(refused.text)[field] == "8"
    assert field.replace("_", " ") + ". The form" in refused.text
    assert f"would replace the new {field.replace('_', ' ')}, “7”" in refused.text
    assert inputs(admin.get(url).text)[field] == "7"
    assert post(admin, save, **inputs(refused.text)).status_code == 303
    assert inputs(admin.get(url).text)[field] == "8"


@pytest.mark.parametrize("make", [a_subscription, a_tenant, an_event_type])
def test_stale_form_takes_the_concurrent_edit_in_untouched_fields(make, admin, post, records):
    url, save, field = make(records)
    opened = inputs(admin.get(url).text)
    post(admin, save, **opened | {field: "7"})
    refused = post(admin, save, **opened)
    assert (refused.status_code, inputs(refused.text)[field]) == (422, "7")


def test_stale_form_takes_the_concurrent_edits_event_types(admin, post, records):
    factories.describe(records.conn, "invoice.paid", "An invoice was paid.")
    url, save, _ = a_subscription(records)
    post(admin, save, event_types="invoice.paid")
    opened = inputs(admin.get(url).text) | {"event_types": "", "picked": "invoice.paid"}
    post(admin, save, event_types="invoice.*")
    refused = post(admin, save, **opened | {"name": "renamed"}).text
    assert (inputs(refused)["event_types"], inputs(refused)["name"]) == ("invoice.*", "renamed")
    assert 'value="invoice.paid" checked' not in refused


def test_stale_form_merges_event_types_and_headers_item_by_item(admin, post, records):
    url, save, _ = a_subscription(records)
    post(admin, save, event_types="a.a a.b", warned="a.a a.b", headers="X-Kept: 1\nX-Gone: 2")
    opened = inputs(admin.get(url).text)
    theirs = {"event_types": "a.a a.c", "headers": f"X-Kept: {CREDENTIAL_MASK}\nX-Theirs: 3"}
    assert post(admin, save, **theirs, warned="a.c").status_code == 303
    ours = {
        "event_types": "a.b a.d",
        "headers": f"X-Kept: {CREDENTIAL_MASK}\nX-Gone: {CREDENTIAL_MASK}\nX-Ours: 4",
    }
    refused = post(admin, save, **opened | ours).text
    headers = re.search(r'<textarea [^>]*name="headers"[^>]*>([^<]*)', refused)[1]
    again = inputs(refused) | {"headers": headers, "warned": "a.d"}
    assert post(admin, save, **again).status_code == 303
    types, names = records.conn.execute(
        "SELECT event_types, header_names FROM webhook_subscriptions"
    ).fetchone()
    assert (set(types), set(names)) == ({"a.c", "a.d"}, {"X-Kept", "X-Ours", "X-Theirs"})


def test_concurrent_edit_of_a_masked_header_is_detected(admin, post, records):
    url, save, _ = a_subscription(records)
    post(admin, save, event_types="*", headers="X-Key: one")
    opened = inputs(admin.get(url).text)
    post(admin, save, event_types="*", headers="X-Key: two")
    assert "the form: headers. " in post(admin, save, **opened, headers="X-Key: mine").text
