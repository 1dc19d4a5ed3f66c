"""The argument types that ``publish`` and the SQL functions accept, convert or reject."""

import json
from datetime import date
from decimal import Decimal
from enum import Enum
from itertools import product
from uuid import UUID

import psycopg
import pydantic
import pytest
from django.utils.functional import SimpleLazyObject, lazystr

from fencepost import publish
from fencepost.errors import InvalidInputError, SettingsError
from fencepost.producer import Producer
from fencepost.settings import SETTING_DEFINITIONS
from fencepost.settings.producing import PRODUCER_SETTING_NAMES, load_producer_settings
from fencepost.testing import KEYS, published

ID = UUID(int=7)


@pytest.fixture
def send(conn, keyring):
    def send(payload, **options):
        id_ = publish(conn, "a.b", payload, producer=Producer(keyring), **options)
        return id_, published(conn, producer=Producer(keyring))[-1]

    return send


@pytest.mark.parametrize("value", [{"a": 1}, [1, "é"], "text"])
def test_json_text_in_a_str_is_sent_as_that_json(send, value):
    assert send(json.dumps(value, indent=1) + "\n")[1].payload == value


@pytest.mark.parametrize("text", ["[draft] hello", "4711", "true", ""])
def test_other_text_is_sent_as_a_json_string(send, text):
    assert send(text)[1].payload == text


@pytest.mark.parametrize("text", ['{"a": NaN}', "\ufeff{}", "[" * 65 + "]" * 65])
def test_json_text_is_refused_where_its_bytes_would_be(send, text):
    with pytest.raises(InvalidInputError, match="JSON"):
        send(text)


def test_pydantic_model_is_sent_as_a_json_object(send):
    model = type("Invoice", (pydantic.BaseModel,), {"__annotations__": {"id": UUID, "due": date}})
    invoice, expected = model(id=ID, due="2026-01-31"), {"id": str(ID), "due": "2026-01-31"}
    assert send(invoice)[1].payload == expected
    assert send({"all": [invoice]})[1].payload == {"all": [expected]}


def test_tenant_key_and_reference_ids_are_converted_to_text(send):
    members = [
        (Enum("Kind", {"ONE": value}, type=base).ONE, str(value))
        for value, base in (("a", None), (1, None), ("b", str), (2, int))
    ]
    for id_, text in [
        (42, "42"),
        (0, "0"),
        (ID, str(ID)),
        (Decimal(9), "9"),
        (lazystr("c"), "c"),
        (SimpleLazyObject(lambda: "proxied"), "proxied"),
        *members,
    ]:
        first, event = send({}, tenant=id_, idempotency_key=id_, refs={lazystr("order"): id_})
        assert (event.tenant, event.refs) == (text, {"order": text})
        assert send({}, tenant=text, idempotency_key=text)[0] == first


def test_a_lazy_string_is_text_in_a_payload(send):
    assert send({"status": [lazystr("Paid")]})[1].payload == {"status": ["Paid"]}


@pytest.mark.parametrize(
    ("function", "payload"), [("webhook_publish", "bytea"), ("webhook_publish_json", "jsonb")]
)
def test_sql_functions_convert_tenant_and_key_ids_to_text(conn, function, payload):
    ids = {
        "NULL": None,
        "'a'": "a",
        "'b'::text": "b",
        "'c'::varchar": "c",
        "7": "7",
        f"'{ID}'::uuid": str(ID),
    }
    starts = ["'a.b', '1'", f"'a.b'::text, '1'::{payload}", f"'a.b'::varchar, '1'::{payload}"]
    for start, key, tenant in product(starts, ids, ids):
        conn.execute("SET LOCAL ROLE fencepost_producer")
        call = f"SELECT {function}({start}, idempotency_key => {key}, tenant => {tenant})"
        event_id = conn.execute(call).fetchone()
        conn.execute("RESET ROLE")
        stored = "SELECT idempotency_key, tenant, content_type FROM webhook_events WHERE id = %s"
        assert conn.execute(stored, event_id).fetchone() == (
            ids[key],
            ids[tenant],
            "application/json",
        )


@pytest.mark.parametrize(
    "tenant",
    [
        True,
        4.2,
        Decimal("4.2"),
        Decimal("NaN"),
        pytest.param(10**5000, id="huge"),
        str,
        "",
        " ",
        [],
        b"acme",
    ],
)
def test_invalid_tenant_value_is_rejected(send, tenant):
    with pytest.raises(InvalidInputError, match="tenant"):
        send({}, tenant=tenant)


def test_content_type_with_a_json_suffix_is_treated_as_json(send, conn):
    kind = "application/cloudevents+JSON; charset=utf-8"
    assert send({"a": 1}, content_type=kind)[1].payload == b'{"a":1}'
    with pytest.raises(InvalidInputError, match="not JSON"):
        send(b"{", content_type=kind)
    with pytest.raises(psycopg.errors.InvalidParameterValue, match="not JSON"):
        conn.execute("SELECT webhook_publish('a.b', '{', %s)", (kind,))


def test_sql_json_function_accepts_mixed_types_or_asks_for_a_cast(conn, keyring):
    conn.execute("SET LOCAL ROLE fencepost_producer")
    rests = {
        "": None, ", NULL": None, ", NULL::text": None, ", tenant => NULL": None,
        ", tenant => 'acme'": "acme", ", tenant => 'acme'::text": "acme",
        ", tenant => 'acme'::varchar": "acme", ", tenant => 42": "42",
        ", tenant => 42::bigint, refs => '{}'": "42", f", tenant => '{ID}'::uuid": str(ID),
    }  # fmt: skip
    expected = []
    for kind in ("'a.b'", "'a.b'::text", "'a.b'::varchar"):
        for payload in ("'{\"a\": 1}'", "jsonb_build_object('a', 1)", "json_build_object('a', 1)"):
            for rest, tenant in rests.items():
                call = f"SELECT webhook_publish_json({kind}, {payload}{rest})"
                needs_cast = payload.startswith("json_")
                if needs_cast and tenant not in {None, "acme"}:
                    with pytest.raises(psycopg.Error, match=r"::text|cast"), conn.transaction():
                        conn.execute(call)
                else:
                    conn.execute(call)
                    expected.append(tenant)
    conn.execute("RESET ROLE")
    events = published(conn, producer=Producer(keyring))
    assert all(event == ("a.b", {"a": 1}) for event in events)
    assert sorted(str(event.tenant) for event in events) == sorted(map(str, expected))


def test_call_with_only_untyped_parameters_takes_jsonb_and_a_text_tenant(conn):
    conn.execute("PREPARE call AS SELECT webhook_publish_json($1, $2, tenant => $3)")
    types = conn.execute("SELECT parameter_types::text FROM pg_prepared_statements").fetchone()
    assert types == ("{text,jsonb,text}",)


def test_a_producer_checks_only_the_settings_that_it_uses(tmp_path):
    others = {entry.name for entry in SETTING_DEFINITIONS} - PRODUCER_SETTING_NAMES
    config = tmp_path / "settings"
    config.write_text("FENCEPOST_OF_A_LATER_VERSION=1\nFENCEPOST_SCHEMA=hooks\n")
    for wrong in (
        dict.fromkeys(others, "?"),
        {f"{name}_FILE": str(tmp_path / "missing") for name in others},
    ):
        own = {"FENCEPOST_KEYS": KEYS, "FENCEPOST_MAX_PAYLOAD_BYTES": "20000000"}
        settings = load_producer_settings(wrong | own | {"FENCEPOST_CONFIG": str(config)})
        assert (settings.schema, settings.max_payload_bytes) == ("hooks", 20_000_000)
        assert not settings.is_embedded


@pytest.mark.parametrize("name", ["KEYS", "KEYS_FILE", "MAX_PAYLOAD_BYTES", "CONFIG"])
def test_a_producer_refuses_its_own_wrong_settings(name):
    with pytest.raises(SettingsError, match=name):
        load_producer_settings({f"FENCEPOST_{name}": "?"})
