"""A resubmitted form or a repeated command creates no duplicate."""

import re

import pytest

from support.commands import Commands

URL = "http://127.0.0.1:9009/hook"


@pytest.mark.slow
def test_resubmitted_form_is_rejected(admin, post, records):
    for path, fields in (
        ("/subscriptions", {"name": "shop", "url": URL}),
        ("/settings/tokens", {"name": "ci", "role": "viewer"}),
        ("/settings/users", {"name": "dana", "role": "viewer"}),
        ("/event-types", {"name": "invoice.paid"}),
    ):
        assert post(admin, path, **fields).status_code < 400, path
        assert post(admin, path, **fields).status_code in {409, 422}, path
    ((sub,),) = records.conn.execute("SELECT id FROM webhook_subscriptions")
    records.conn.execute("INSERT INTO webhook_tenants (id) VALUES ('acme')")
    for page, path in (
        (f"/subscriptions/{sub}/confirm/rotate-secret", f"/subscriptions/{sub}/rotate-secret"),
        (f"/subscriptions/{sub}/confirm/test", f"/subscriptions/{sub}/test"),
        ("/tenants/acme/confirm/portal", "/tenants/acme/portal-link"),
    ):
        for _ in range(2):  # a form that is opened again works again
            (once,) = re.findall(r'name="once" value="(\d+)"', admin.get(page).text)
            assert post(admin, path, once=once).status_code < 400, path
            assert post(admin, path, once=once).status_code == 409, path


def test_token_create_rejects_the_name_of_a_recently_created_token(environ, db_url, records):
    fencepost, create = Commands(environ, db_url), ("token", "add", "ci", "--role", "viewer")
    fencepost.run(*create)
    assert "another name" in fencepost.run(*create, status=2).stderr
    records.conn.execute(
        "UPDATE webhook_api_tokens SET created_at = created_at - interval '1 hour'"
    )
    fencepost.run(*create)
    assert len(fencepost.json("token", "list")["data"]) == 2


def test_update_with_no_event_types_gets_422(admin, post, records):
    fields = {"name": "shop", "url": URL}
    post(admin, "/subscriptions", **fields, event_types="a.b", warned="a.b")
    ((sub,),) = records.conn.execute("SELECT id FROM webhook_subscriptions")
    assert post(admin, f"/subscriptions/{sub}/update", **fields, event_types="").status_code == 422
    assert post(admin, f"/subscriptions/{sub}/update", **fields, event_types="*").status_code == 303
