"""Publishing for a tenant through every interface: each tenant gets only its own events."""

import json
from collections import defaultdict
from enum import Enum
from functools import partial
from urllib.parse import quote
from uuid import uuid4

import pytest
from django.utils.functional import lazystr
from psycopg.types.json import Jsonb

from fencepost.client import Fencepost
from fencepost.producer import NewEvent, Producer
from fencepost.publish import publish_event_batch
from fencepost.store.access import identities
from fencepost.worker.worker import Worker
from support import invariants, libraries
from support.commands import Commands
from support.factories import describe
from support.receiver import Receiver
from support.workers import WorkerThread

GLOBEX = 'Glöbex / "50%" & {a,b}\\'
REFS = {"order": "47:11 ü"}
TYPE = "invoice.paid"


def batch(api, *lines, query="", status=202, **options):
    data = "\n".join(json.dumps({"event_type": TYPE, "payload": {}, **line}) for line in lines)
    ndjson = "application/x-ndjson"
    return api.post(f"/events?{query}", data=data, content_type=ndjson, status=status, **options)


@pytest.fixture
def commands(environment, database):
    return Commands(lambda *_, **__: environment, database)


@pytest.fixture
def publishers(api, site, owner, database, api_settings, commands):
    """Functions that publish with ``tenant``, ``refs`` and ``subscription`` and return the id."""
    producer = Producer.of(api_settings)

    def in_library(library, **address):
        with library(database) as transaction:
            return transaction.publish(TYPE, b"{}", producer=producer, **address)

    def in_batch(**address):
        with owner.transaction():
            events = [NewEvent(TYPE, b"{}", **address)]
            return publish_event_batch(owner, events, producer=producer)[0].id

    def as_jsonb(tenant=None, refs=None, subscription=None):
        call = "SELECT webhook_publish_json(%s, '{}', tenant => %s, refs => %s, subscription => %s)"
        return owner.execute(call, (TYPE, tenant, Jsonb(refs), subscription)).fetchone()[0]

    def pairs(refs=None, **address):
        return [
            *address.items(),
            *(("ref", f"{name}:{value}") for name, value in (refs or {}).items()),
        ]

    def as_command(**address):
        options = [f"--{name}={value}" for name, value in pairs(**address)]
        return commands.json("publish", TYPE, "--data", "{}", *options)["id"]

    with Fencepost(site, api.tokens["operator"]) as client:
        yield {
            **{name: partial(in_library, library) for name, library in libraries.LIBRARIES.items()},
            "batch": in_batch,
            "sql with jsonb": as_jsonb,
            "http": lambda **to: api.publish(TYPE, b"{}", query_string=pairs(**to))["id"],
            "ndjson": lambda **to: batch(api, to)["events"][0]["id"],
            "command line": as_command,
            "client": lambda **to: client.publish(TYPE, {}, **to)["id"],
        }


@pytest.mark.slow
def test_each_customer_gets_exactly_its_own_events(publishers, api, api_settings, owner, commands):
    with Receiver() as receiver:
        for name, tenant in {"acme": "acme", "globex": GLOBEX, "all": "*", "none": None}.items():
            url = f"{receiver.url}/{name}"
            api.subscribe(name=name, url=url, event_types=["invoice.*"], tenant=tenant)
        url = f"{receiver.url}/named"
        named = api.subscribe(name="named", url=url, event_types=["user.*"], tenant=GLOBEX)["id"]
        addresses = {
            "/acme": {"tenant": "acme", "refs": REFS},
            "/globex": {"tenant": GLOBEX},
            "/none": {},
            "/named": {"tenant": GLOBEX, "subscription": named},
        }
        expected = {
            path: {str(publish(**address)) for publish in publishers.values()}
            for path, address in addresses.items()
        }
        expected["/all"] = expected["/acme"] | expected["/globex"] | expected["/none"]
        total = 7 * len(publishers)
        with WorkerThread(Worker(api_settings)):
            receiver.wait_for(total, timeout=60)
    received = defaultdict(set)
    for request in receiver.requests:
        received[request.target].add(request.header("webhook-id"))
    assert received == expected
    made = "SELECT FROM webhook_deliveries WHERE event_id = ANY (%s::uuid[])"
    assert owner.execute(made, ([*expected["/all"], *expected["/named"]],)).rowcount == total
    assert not owner.execute("SELECT FROM webhook_references WHERE clear IS NOT NULL").rowcount
    invariants.check(owner)
    for event_id in expected["/acme"]:
        event = api.get(f"/events/{event_id}")
        assert (event["tenant"], event["refs"]) == ("acme", REFS)
    assert "order:47:11 ü" in commands.run("event", "show", min(expected["/acme"])).stdout


@pytest.mark.parametrize(
    "query",
    [
        "tenant=", "tenant", "tenant=+", "tenant=*", "tenant=a&tenant=b", "tenant=a%0A",
        "tenant=M%FCller", "tenant=" + "a" * 129, "tenant_name=a", "Tenant=a", "subscription=",
        "subscription=orders", "ref=4711", "ref=:1", "ref=a:1&ref=a:2", "refs=a:1",
    ],
)  # fmt: skip
def test_a_mistaken_parameter_publishes_nothing(api, count_events, query):
    before, field = count_events(), query.partition("=")[0]
    assert api.publish(f"{TYPE}?{query}", b"{}", status=422)["field"] == field
    assert batch(api, {}, query=query, status=422)["field"] == field
    assert count_events() == before


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("tenant", ""), ("tenant", 0), ("tenant", False), ("tenant", "other"), ("tenant_id", "a"),
        ("refs", []), ("refs", {"order": 47.11}), ("subscription", ""), ("subscription", "0" * 32),
    ],
)  # fmt: skip
def test_a_mistaken_line_publishes_nothing(api, count_events, field, value):
    before = count_events()
    problem = batch(api, {}, {field: value}, query="tenant=a", status=422)
    assert (problem["field"], problem["line"], count_events()) == (field, 2, before)


@pytest.mark.slow
def test_every_interface_converts_integer_ids_to_text(publishers, api):
    big = 2**63 - 1
    for name, publish in publishers.items():
        event = api.get(f"/events/{publish(tenant=big, refs={'invoice': 7})}")
        assert (name, event["tenant"], event["refs"]) == (name, str(big), {"invoice": "7"})
    first, again = batch(api, {"idempotency_key": 7}, {"idempotency_key": "7"})["events"]
    assert first["id"] == again["id"]
    assert api.subscribe(tenant=big, event_types=["x"])["tenant"] == str(big)
    api.post("/tenants", json={"tenant": 8}, status=201)
    api.post("/tenants", json={"tenant": float(big)}, status=422)
    api.post("/tenants/8/portal-link", json={"user": 17})
    draft = api.post("/replays", json={"filter": {"tenant": [8]}}, status=201)
    assert draft["filter"]["tenant"] == ["8"]


def test_the_client_takes_enums_and_lazy_strings(api, site):
    with Fencepost(site, api.tokens["admin"]) as client:
        for text, value in (("lazy", lazystr("lazy")), ("enum", Enum("Kind", {"A": "enum"}).A)):
            event = client.event(
                client.publish(value, {}, tenant=value, idempotency_key=value)["id"]
            )
            assert {event["event_type"], event["tenant"], event["idempotency_key"]} == {text}
            api.subscribe(tenant=text, event_types=["x"])
            assert [each["tenant"] for each in client.subscriptions.list(tenant=value)] == [text]
            client.tenants.portal_link(value, user=7, tenant_name=value)


def test_tenants_contacts_can_be_set_before_its_first_event(api, commands):
    contacts = ["ops@acme.example"]
    api.call("PATCH", "/tenants/by-api", json={"contacts": contacts})
    said = commands.run("tenant", "edit", "by-command", "--contact", *contacts)
    assert "is new" in said.stderr
    for tenant in ("by-api", "by-command"):
        assert api.get(f"/tenants/{tenant}")["contacts"] == contacts


def test_an_edit_without_options_does_not_announce_a_new_tenant(commands):
    said = commands.run("tenant", "edit", "nobody", status=1)
    assert "is new" not in said.stderr


def test_the_parameters_of_a_batch_apply_to_its_lines(api):
    lines = {}, {"tenant": None}, {"tenant": "a"}
    for each in batch(api, *lines, query="tenant=a&ref=run:7")["events"]:
        event = api.get(f"/events/{each['id']}")
        assert (event["tenant"], event["refs"]) == ("a", {"run": "7"})


def test_a_bound_token_publishes_for_its_own_tenant_only(api, owner):
    with owner.transaction():
        _, token = identities.create_token(
            owner, "bound", role="operator", tenant="b", actor="test"
        )
    headers = {"Authorization": f"Bearer {token}"}
    for each in (
        api.publish(TYPE, b"{}", headers=headers),
        *batch(api, {}, headers=headers)["events"],
    ):
        assert api.get(f"/events/{each['id']}")["tenant"] == "b"
    api.publish(f"{TYPE}?tenant={quote(GLOBEX)}", b"{}", headers=headers, status=403)
    batch(api, {}, {"tenant": "acme"}, headers=headers, status=403)
    others = (api.subscribe(tenant=other, event_types=["x"])["id"] for other in ("c", "*", None))
    refusals = [
        api.publish(f"{TYPE}?subscription={id_}", b"{}", headers=headers, status=422)
        for id_ in (uuid4(), *others)
    ]
    assert len({refusal["detail"] for refusal in refusals}) == 1


def test_new_schema_applies_immediately_and_only_operators_see_findings(api, owner, commands):
    with owner.transaction():
        _, token = identities.create_token(
            owner, "checked", role="operator", tenant="c", actor="test"
        )
    bound = {"Authorization": f"Bearer {token}"}
    event_id = api.publish("checked", b"{}", headers=bound)["id"]
    describe(owner, "checked", schema={"required": ["id"]}, validation="refuse")
    finding = '$: "id" is a required property (rule: required)'
    for problem, line in (
        (api.publish("checked", b"{}", status=422), None),
        (
            batch(
                api,
                {},
                {"event_type": "checked", "idempotency_key": "k"},
                headers=bound,
                status=422,
            ),
            2,
        ),
    ):
        assert (problem["code"], problem.get("line")) == ("schema_mismatch", line)
        assert problem["detail"].endswith(finding)
    assert finding in commands.run("publish", "checked", "--data", "{}", status=2).stderr
    owner.execute(
        "INSERT INTO webhook_schema_findings VALUES (%s, 'checked', %s)", (event_id, finding)
    )
    assert api.get(f"/events/{event_id}")["schema_finding"] == finding
    assert api.get(f"/events/{event_id}", headers=bound)["schema_finding"] is None
    assert finding in commands.run("event", "show", event_id).stdout
