"""The event type catalogue through commands, the API and pages."""

import io

import pytest

from fencepost.publish import publish
from support.commands import Commands
from support.dashboard import Api
from support.factories import describe

pytestmark = pytest.mark.slow

FILE = b"""
event_types:
  - name: customer:created
  - {name: orders/update, description: <b>Changed</b>, example: {id: 1}, schema: {required: [id]}}
"""
NAMES = ["customer:created", "orders/update"]
ONE = "/event-types/orders/update"


@pytest.fixture
def api(app, records):
    return Api(app.test_client(), {"admin": records.token("admin")})


@pytest.fixture
def fencepost(environ, db_url):
    return Commands(environ, db_url)


def everything(records):
    return [
        records.value(f"SELECT array_agg(r::text ORDER BY r::text) FROM webhook_{table} r")
        for table in ("event_types", "operator_actions", "catalogue_version")
    ]


def test_importing_again_changes_only_what_the_file_changed(api, records):
    before = everything(records)
    assert api.post("/event-types/import?dry_run=true", data=FILE)["added"] == NAMES
    assert everything(records) == before
    assert api.post("/event-types/import?validation=note", data=FILE)["added"] == NAMES
    assert [each["validation"] for each in api.get("/event-types")["data"]] == ["off", "note"]
    api.call("PATCH", ONE, json={"validation": "refuse"}, status=200)
    before = everything(records)
    assert api.post("/event-types/import", data=FILE)["unchanged"] == NAMES
    assert everything(records) == before
    assert api.post("/event-types/import", data=FILE.replace(b"1", b"true"))["updated"] == NAMES[1:]
    newest, *_ = api.get("/audit?action=event_type&target=orders/update")["data"]
    assert newest["params"] == {"changed": "example", "validation": "refuse"}


def test_invalid_import_changes_nothing_by_api_command_or_page(
    api, admin, post, fencepost, records
):
    describe(records.conn, "checked", schema={}, validation="refuse")
    before = everything(records)
    for data, status, message in (
        (FILE + b"  - {name: a, schema: {type: 7}}", 422, "not a valid JSON Schema"),
        (FILE + b"  - {name: checked, schema: null}", 422, "needs a schema"),
        (FILE + b"#" * 16_000_000, 413, "larger than 16 MB"),
    ):
        assert message in api.post("/event-types/import", data=data, status=status)["detail"]
        assert message in fencepost.run("event-type", "import", "-", stdin=data, status=2).stderr
        page = post(admin, "/event-types/import", file=(io.BytesIO(data), "events.yaml"))
        page.request.input_stream.close()
        assert page.status_code == 422
        assert message in page.text
    assert everything(records) == before


def test_import_without_a_schema_keeps_the_stored_schema(api, records):
    describe(records.conn, "kept", schema={"type": "object"}, validation="refuse")
    api.post("/event-types/import", data=b"webhooks: {kept: {post: {summary: New}}}")
    kept = api.get("/event-types/kept")
    assert (kept["description"], kept["schema"]) == ("New", {"type": "object"})


DESCRIBED = {"description": "Paid.", "group": "Billing", "example": {"id": 7}, "deprecated": True}
OPENAPI = "webhooks: {a: {post: {requestBody: {content: {application/json: {schema: SCHEMA}}}}}}"


@pytest.mark.parametrize(
    "document",
    [
        OPENAPI,
        "asyncapi: 3.0.0\nchannels: {c: {messages: {a: {payload: SCHEMA}}}}",
        "event_types: {a: {schema: SCHEMA}}",
    ],
)
def test_import_of_only_a_schema_leaves_the_rest_alone_as_its_preview_says(
    api, admin, post, fencepost, document
):
    api.post("/event-types", json={"name": "a", **DESCRIBED}, status=201)
    data = document.replace("SCHEMA", "{properties: {id: {example: 1}}}").encode()
    page = post(admin, "/event-types/import", file=(io.BytesIO(data), "a.yaml"), dry_run="1")
    assert "<code>a</code>: schema</li>" in page.text
    ran = fencepost.run("event-type", "import", "-", "--dry-run", stdin=data)
    assert "~ a: schema\n" in ran.stdout
    assert api.post("/event-types/import", data=data)["changed_fields"] == {"a": ["schema"]}
    assert api.get("/event-types/a").items() >= DESCRIBED.items()


def test_import_clears_the_fields_that_its_file_sets_to_null(api):
    api.post("/event-types", json={"name": "a", "schema": {}, **DESCRIBED}, status=201)
    data = b"event_types: {a: {group: null, example: null, schema: null}}"
    api.post("/event-types/import", data=data)
    cleared = DESCRIBED | {"group": "", "example": None, "schema": None}
    assert api.get("/event-types/a").items() >= cleared.items()


def test_example_that_an_import_built_follows_its_schema(api):
    for id_ in (1, 2):
        schema = f"{{properties: {{id: {{example: {id_}}}}}}}"
        api.post("/event-types/import", data=OPENAPI.replace("SCHEMA", schema).encode())
        assert api.get("/event-types/a")["example"] == {"id": id_}


def test_import_takes_names_from_a_payload_field_by_api_command_and_page(
    api, admin, post, fencepost, tmp_path
):
    schema = "{properties: {kind: {const: order.paid}}}"
    text = "webhooks: {Paid: {post: {requestBody: {content: {application/json: {schema: %s}}}}}}"
    data = (text % schema).encode()
    found = api.post("/event-types/import?dry_run=1&name_from=kind", data=data)
    assert found["added"] == ["order.paid"]
    file = io.BytesIO(data), "events.yaml"
    page = post(admin, "/event-types/import", file=file, name_from="kind", dry_run="1")
    assert "order.paid" in page.text
    (tmp_path / "paid.yaml").write_text(f"---\n{schema}")
    (tmp_path / "api.yaml").write_text(text % "{$ref: paid.yaml}")
    ran = fencepost.run("event-type", "import", str(tmp_path / "api.yaml"), "--name-from", "kind")
    assert "+ order.paid" in ran.stdout


def test_fields_are_validated_and_example_and_schema_are_stored_unchanged(api):
    fields = {"example": {"z": 1.0, "a": "\0🧀"}, "schema": {"maximum": 2**64}}
    api.post("/event-types", json={"name": "a", **fields}, status=201)
    api.post("/event-types", json={"name": "a"}, status=409)
    for field, value in (("schema", []), ("group", "\0"), ("description", "\ud800"), ("name", "b")):
        problem = api.call("PATCH", "/event-types/a", json={field: value}, status=422).json
        assert problem["field"] == field
    assert api.get("/event-types/a").items() >= fields.items()
    api.get("/event-types/%00", status=404)


def test_only_operators_see_undescribed_types_and_schema_mismatches(
    api, app, viewer, fencepost, records, monkeypatch
):
    monkeypatch.setattr("fencepost.store.history.deliveries.QUICK_COUNT_CAP", 0)
    conn = records.conn
    describe(conn, "a.b")
    conn.execute("INSERT INTO webhook_published_types VALUES ('a.b', now()), ('inner', now())")
    with conn.transaction():
        event = publish(conn, "a.b", {}, producer=app.extensions["fencepost"].producer())
    conn.execute("INSERT INTO webhook_schema_findings VALUES (%s, 'a.b', 'why')", (event,))
    known, inner = api.get("/event-types")["data"]
    assert (known["mismatches"], inner["described"]) == (1, False)
    assert inner["last_published_at"]
    assert "(not described)" in fencepost.run("event-type", "list").stdout
    assert str(event) in fencepost.run("event-type", "show", "a.b").stdout
    page = viewer.get("/event-types/a.b").text
    assert str(event) in page
    assert "1 in all" in page
    for path in ("/event-types", "/event-types/inner"):
        assert 'data-testid="undescribed"' in viewer.get(path).text

    bound = Api(
        api.client, {"admin": records.token("admin", tenant="acme", scopes=["event-types"])}
    )
    assert bound.get("/event-types")["data"] == [
        known | {"last_published_at": None, "mismatches": 0}
    ]
    assert bound.get("/event-types/a.b")["findings"] == []
    bound.get("/event-types/inner", status=404)
    bound.post("/event-types/import", data=FILE, status=403)
    bound.call("DELETE", "/event-types/a.b", status=403)


def test_commands_import_update_show_and_remove_event_types(fencepost):
    for options, summary in ((["--dry-run"], "2 to add"), ([], "2 added"), ([], "2 unchanged")):
        assert summary in fencepost.run("event-type", "import", "-", *options, stdin=FILE).stdout
    fencepost.run("event-type", "edit", "orders/update", "--deprecated")
    fencepost.run("event-type", "edit", "orders/update", "--validation", "note")
    shown = fencepost.json("event-type", "show", "orders/update")
    assert (shown["validation"], shown["deprecated"], shown["example"]) == ("note", True, {"id": 1})
    fencepost.run("event-type", "remove", "orders/update", "--yes")
    fencepost.run("event-type", "show", "orders/update", status=1)


def test_pages_import_edit_add_and_remove_event_types(admin, post, api):
    assert "2 added" in post(admin, "/event-types/import", file=(io.BytesIO(FILE), "a.yaml")).text
    for path in ("/event-types?find=CHANGED&page=9", ONE, f"{ONE}/~edit"):
        assert "&lt;b&gt;Changed" in admin.get(path).text
    refused = post(admin, f"{ONE}/update", description="kept", schema="{")
    assert refused.status_code == 422
    assert 'id="fault-schema"' in refused.text
    assert ">kept<" in refused.text
    assert post(admin, f"{ONE}/update", schema="type: object", validation="note").location == ONE
    assert api.get(ONE)["schema"] == {"type": "object"}
    assert post(admin, "/event-types", name="orders/update").status_code == 409
    assert post(admin, f"{ONE}/remove").status_code == 303
    assert admin.get(ONE).status_code == 404
    assert admin.get(post(admin, "/event-types", name="import").location).status_code == 200
