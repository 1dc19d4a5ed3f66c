"""Database and configuration errors are shown in detail only to authenticated operators."""

import re
import uuid

import pytest

from fencepost.errors import (
    DatabaseUnavailableError,
    KeyUnavailableError,
    SchemaError,
    SettingsError,
)
from support.dashboard import form_token, portal_client


@pytest.mark.slow
def test_no_route_shows_database_errors_to_an_unauthenticated_caller(make_app, db_url, caplog):
    login = f"unknown_{uuid.uuid4().hex}"
    app = make_app(f"{db_url}&user={login}", public_docs=True)
    client = app.test_client()
    form = {"csrf_token": form_token(client.get("/login").text), "name": "a", "password": "b"}
    client.set_cookie("fencepost_session", "whoever")
    unavailable = set()
    for rule in app.url_map.iter_rules():
        path = re.sub(r"<any\((\w+).*?>", r"\1", rule.rule)
        path = re.sub(r"<.*?>", str(uuid.UUID(int=1)), path)
        token = {"Authorization": "Bearer fp_a_b"} if path.startswith("/api") else {}
        for method in rule.methods - {"HEAD", "OPTIONS"}:
            for root in ("", "/portal"):
                with client.open(root + path, method=method, headers=token, data=form) as answer:
                    assert login.encode() not in answer.data, (method, root + path)
                    if answer.status_code == 503:
                        unavailable.add(root + path)
    assert {"/readyz", "/login", "/overview", "/metrics"} <= unavailable
    assert 1 <= caplog.text.count(login) <= 2  # it is logged once a minute


def test_tenant_gets_a_generic_error_message_and_an_operator_the_real_one(
    app, records, viewer, monkeypatch
):
    records.subscription(tenant="acme")
    client, customer = app.test_client(), portal_client(app, records)
    ours, theirs = (
        {"Authorization": f"Bearer {records.token('viewer', tenant=tenant)}"}
        for tenant in (None, "acme")
    )
    paths = ("/subscriptions", "/api/v1/subscriptions")
    for kind in (DatabaseUnavailableError, SchemaError, KeyUnavailableError, SettingsError):

        def fail(kind=kind):
            raise kind("db-7.internal")

        for path in paths:
            endpoint, _ = app.url_map.bind("localhost").match(path)
            fail.__dict__.update(app.view_functions[endpoint].__dict__)  # keeps its required role
            monkeypatch.setitem(app.view_functions, endpoint, fail)
        hidden = [client.get(path, headers=theirs) for path in paths]
        for answer in (*hidden, customer.get("/portal/subscriptions")):
            assert answer.status_code >= 500
            assert "db-7" not in answer.text
        if kind is not SettingsError:  # which is logged as a defect
            assert "db-7" in viewer.get(paths[0]).text
            assert "db-7" in client.get(paths[1], headers=ours).text
