"""What holds for every form: a refusal keeps the input, names work, and no save is lost."""

import html
import io
import re
from concurrent.futures import ThreadPoolExecutor
from html.parser import HTMLParser

import psycopg
import pytest
from werkzeug.datastructures import MultiDict

from fencepost.errors import DatabaseUnavailableError
from fencepost.store.access.logins import MAX_FAILED_LOGINS_AUDITED_PER_HOUR
from support import factories
from support.dashboard import portal_client
from support.waiting import eventually

URL = "http://127.0.0.1:9009/hook"


class Form(HTMLParser):
    """The controls of the form whose action ends as given."""

    def __init__(self, page, action):
        super().__init__()
        self.controls, self.attrs, self._action, self._is_in = [], None, action, False
        self._area = None
        self.feed(page.get_data(as_text=True))
        assert self.attrs, f"{page.status}: no form for {action}"

    def handle_starttag(self, tag, attrs):
        attrs = dict(attrs)
        if tag == "form" and attrs.get("method") == "post" and not self.attrs:
            self._is_in = attrs.get("action", "").endswith(self._action)
            self.attrs = attrs if self._is_in else None
        elif self._is_in and tag in {"input", "select", "textarea"} and "name" in attrs:
            self.controls.append({"type": tag, "value": "", "options": []} | attrs)
            self._area = self.controls[-1] if tag == "textarea" else None
        elif self._is_in and tag == "option" and self.controls[-1]["type"] == "select":
            self.controls[-1]["options"].append(attrs)
            self._area = None if "value" in attrs else attrs

    def handle_data(self, data):
        if self._area is not None:
            self._area["value"] = data.removeprefix("\n")

    def handle_endtag(self, tag):
        self._area = None
        self._is_in &= tag != "form"

    def values(self, *, hidden=True):
        """Return what a browser would send."""
        sent = MultiDict()
        for each in self.controls:
            if options := each["options"]:
                chosen = next((one for one in options if "selected" in one), options[0])
                sent.add(each["name"], chosen["value"])
            elif each["type"] in {"checkbox", "radio"}:
                if "checked" in each:
                    sent.add(each["name"], each["value"])
            elif hidden or each["type"] not in {"hidden", "password"}:
                sent.add(each["name"], each["value"])
        return sent

    def change_everything(self):
        """Type text that no field accepts, tick every box, and take the first unchosen option."""
        chosen_radios = set()
        for each in self.controls:
            if each["options"]:
                other = [one for one in each["options"][1:] if "selected" not in one]
                other = other or each["options"]
                for one in each["options"]:
                    one.pop("selected", None)
                other[0]["selected"] = None
            elif each["type"] == "radio":
                if each.pop("checked", False) is False and each["name"] not in chosen_radios:
                    chosen_radios.add(each["name"])
                    each["checked"] = None
            elif each["type"] == "checkbox":
                each["checked"] = None
            elif each["type"] != "hidden" and "hidden" not in each:
                each["value"] = f'<"{each["name"]}&' + "é" * 400

    def send(self, client, **changes):
        sent = self.values()
        for name, value in changes.items():
            sent[name] = value
        return client.post(self.attrs["action"], data=sent)


def name_tenants(records, **names):
    for id_, name in names.items():
        records.subscription(tenant=id_, name=f"hook-{len(id_)}")
        records.conn.execute("UPDATE webhook_tenants SET name = %s WHERE id = %s", (name, id_))


@pytest.mark.slow
def test_a_refused_form_keeps_everything_but_passwords(app, admin, post, records):
    factories.describe(records.conn, "invoice.paid", "An invoice was paid.")
    sub = f"/subscriptions/{records.subscription(tenant='acme').id}"
    event = post(admin, "/events", event_type="a.b", payload="{}").location
    customer = portal_client(app, records)
    for client, page, action in (
        (admin, "/subscriptions/new", "/subscriptions"),
        (admin, f"{sub}/edit", "/update"),
        (admin, f"{sub}/confirm/pause", "/pause"),
        (admin, f"{sub}/confirm/rotate-secret", "/rotate-secret"),
        (admin, "/tenants/acme/confirm/update", "/update"),
        (admin, "/tenants/acme/confirm/pause", "/pause"),
        (admin, "/event-types/~new", "/event-types"),
        (admin, "/event-types/invoice.paid/~edit", "/update"),
        (admin, "/events/new", "/events"),
        (admin, f"{event}/confirm/erase", "/erase"),
        (admin, "/holds/new", "/holds"),
        (admin, "/holds/discard", "/discards"),
        (admin, "/settings", "/settings/password"),
        (admin, "/settings/mail", "/settings/mail"),
        (admin, "/settings/tokens", "/settings/tokens"),
        (admin, "/settings/users", "/settings/users"),
        (app.test_client(), "/login", "/login"),
        (customer, "/portal/subscriptions/new", "/subscriptions"),
        (customer, f"/portal{sub}/edit", "/update"),
        (customer, "/portal/tokens", "/tokens"),
    ):
        form = Form(client.get(page), action)
        names = {each["name"] for each in form.controls}
        assert "was" not in names or form.attrs["autocomplete"] == "off", f"Back undoes: {page}"
        form.change_everything()
        if page == "/login":
            form.controls[1]["value"] = "short enough"
        refused = form.send(client)
        assert refused.status_code == 422, page
        assert re.search('class="fault"|role="alert"', refused.text), page
        again = Form(refused, action)
        assert again.values(hidden=False) == form.values(hidden=False), page
        assert not any(map(again.values().get, ("password", "current", "secret"))), page


def test_a_conflict_or_an_outage_keeps_the_form_too(admin, monkeypatch):
    form = Form(admin.get("/settings/users"), "/users")
    refused = form.send(admin, name="admin person", role="operator")
    assert (refused.status_code, 'id="fault-name"' in refused.text) == (409, True)
    assert Form(refused, "/users").values()["role"] == "operator"

    def fail(*_):
        raise DatabaseUnavailableError("The database is restarting.")

    with monkeypatch.context() as patch:
        patch.setattr("fencepost.dashboard.auth.authenticate_request", fail)
        refused = form.send(admin, name="vera", role="operator")
    kept = Form(refused, "").values()
    assert (refused.status_code, kept["name"], kept["role"]) == (503, "vera", "operator")
    assert admin.post("/settings/users", data=kept).status_code == 200


@pytest.mark.parametrize("table", ["subscriptions", "tenants", "event_types", "users"])
def test_a_save_that_waits_for_another_is_refused(table, admin, records, db_url):
    sub = records.subscription(tenant="acme").id
    factories.describe(records.conn, "a.b", "Paid.")
    records.user("vera", "viewer")
    vera = records.value("SELECT id FROM webhook_users WHERE name = 'vera'")
    page, action, theirs, ours = {
        "subscriptions": (
            f"/subscriptions/{sub}/edit", "/update", "max_in_flight = 7", {"max_in_flight": "8"},
        ),
        "tenants": ("/tenants/acme/confirm/update", "/update", "max_in_flight = 7", {}),
        "event_types": ("/event-types/a.b/~edit", "/update", "label = 'theirs'", {}),
        "users": (f"/settings/users/{vera}", "/set-role", "role = 'admin' WHERE name = 'vera'", {}),
    }[table]  # fmt: skip
    form = Form(admin.get(page), action)
    with ThreadPoolExecutor(1) as pool, psycopg.connect(db_url) as other:
        other.execute(f"SET search_path = {records.value('SHOW search_path')}")
        other.execute(f"UPDATE webhook_{table} SET {theirs}")
        answer = pool.submit(form.send, admin, **ours)
        blocked = f"{other.info.backend_pid} = ANY (pg_blocking_pids(pid))"
        eventually(lambda: records.value(f"SELECT count(*) FROM pg_locks WHERE {blocked}"))
        other.commit()
    assert "changed elsewhere" in answer.result().text


def test_a_tenant_is_typed_by_name_and_never_created_in_silence(admin, records):
    name_tenants(records, t1="Initech", t22="Twin", t333="twin")
    for page, action, table, fields in (
        ("/settings/tokens", "/tokens", "api_tokens", {"name": "ci"}),
        ("/subscriptions/new", "/subscriptions", "subscriptions", {"name": "ci", "url": URL}),
        ("/events/new", "/events", "tenant_outbox", {"event_type": "a.b"}),
    ):
        newest = f"SELECT tenant FROM webhook_{table} ORDER BY created_at DESC LIMIT 1"
        for typed, id_ in (("initech ", "t1"), ("Twin (t22)", "t22")):
            assert (
                Form(admin.get(page), action).send(admin, **fields, tenant=typed).status_code < 400
            )
            assert records.value(newest) == id_
        form = Form(admin.get(page), action)
        assert "Twin (t22), Twin (t333)" in form.send(admin, **fields, tenant="Twin").text
        asked = Form(form.send(admin, **fields, tenant=table), action)
        assert asked.send(admin, tenant="a typo").status_code == 422
        assert records.value(newest) == "t22"
        assert asked.send(admin).status_code < 400
        assert records.value(newest) == table


def test_filters_find_the_names_that_pages_show(admin, as_role, post, records):
    name_tenants(records, t1="Globex", t22="Initech")
    listed = admin.get("/subscriptions?q=globex").text
    assert ("hook-2" in listed, "hook-3" in listed) == (True, False)
    sub = records.value("SELECT id FROM webhook_subscriptions WHERE tenant = 't1'")
    post(as_role("operator"), f"/subscriptions/{sub}/pause")
    post(admin, "/tenants/t22/pause")
    for query, action in (
        ("actor=Operator", "subscription.pause"),
        ("actor=user operator person", "subscription.pause"),
        ("target=Globex/hook-2", "subscription.pause"),
        ("target=initech", "tenant.pause"),
    ):
        assert re.findall(r">(\w+\.pause)<", admin.get(f"/audit?{query}").text) == [action], query


def test_errors_use_the_forms_words_and_a_rate_may_begin_with_a_point(admin, post, records):
    records.subscription(tenant="acme")
    refused = post(admin, "/tenants/acme/update", rate_limit_per_second="fast")
    assert ">This limit must be" in refused.text
    assert ">Say when the wrong" in post(admin, "/discards", unsent="1", type="*").text
    assert post(admin, "/tenants/acme/update", rate_limit_per_second=".5").status_code == 303
    assert records.value("SELECT rate_limit_per_second FROM webhook_tenants") == 0.5


def test_an_import_keeps_its_file_and_an_example_its_numbers(admin, records):
    file = io.BytesIO(b"event_types: [{name: a.b, example: [{total: 10.50}, 1.0e+3]}]")
    form = Form(admin.get("/event-types/~import"), "/import")
    form = Form(form.send(admin, file=(file, "types.yaml"), dry_run="1"), "/import")
    assert "1 added" in form.send(admin).text
    form = Form(admin.get("/event-types/a.b/~edit"), "/update")
    assert form.send(admin, group="Sales").status_code == 303
    stored = records.value("SELECT example::text FROM webhook_event_types")
    assert stored == '[{"total":10.50},1.0e+3]'
    bearer = {"Authorization": f"Bearer {records.token()}"}
    assert admin.get("/api/v1/event-types/a.b", headers=bearer).json["example"][1] == 1000
    for page in ("/events/new", "/_f/events/example"):
        assert '"total": 10.50' in html.unescape(admin.get(f"{page}?event_type=a.b").text)


def test_failed_logins_are_audited_within_a_bound_and_without_the_typed_name(app, post, records):
    records.user("vera", "viewer")
    client = app.test_client()
    post(client, "/login", name="vera", password="wrong")
    for number in range(MAX_FAILED_LOGINS_AUDITED_PER_HOUR + 2):
        post(client, "/login", name=f"hunter{number}", password="wrong")
    rows = records.conn.execute(
        "SELECT actor, a::text FROM webhook_operator_actions a WHERE outcome = 'denied' ORDER BY id"
    ).fetchall()
    assert [row[0] for row in rows] == ["user vera"] + [
        "unknown"
    ] * MAX_FAILED_LOGINS_AUDITED_PER_HOUR
    assert "hunter" not in str(rows)


def test_an_admin_erases_a_payload_from_the_events_page(admin, operator, records):
    (delivery,) = records.deliveries(records.subscription().id)
    records.send(delivery, 404)
    event = records.value("SELECT id FROM webhook_events")
    question = f"/events/{event}/confirm/erase"
    assert question in admin.get(f"/events/{event}").text
    assert question not in operator.get(f"/events/{event}").text
    asked = admin.get(question)
    assert "1 dead letter" in asked.text
    assert Form(asked, "/erase").send(admin, reason="GDPR").status_code == 303
    assert records.value("SELECT erased_at FROM webhook_events")
    assert question not in admin.get(f"/events/{event}").text
