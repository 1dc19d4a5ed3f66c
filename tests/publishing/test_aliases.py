"""Models with aliases: the payload has them, unless a model's own configuration says otherwise."""

import json
from dataclasses import dataclass
from typing import Annotated, Any

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, RootModel, TypeAdapter
from pydantic.alias_generators import to_camel

from fencepost.events import JSON_CONTENT_TYPE, encode_payload

KEEPS_NAMES = {"serialize_by_alias": False}


def sent(payload):
    return json.loads(encode_payload(payload, JSON_CONTENT_TYPE))


def model(**config):
    class Invoice(BaseModel, alias_generator=to_camel, **config):
        invoice_id: int = 7

    return Invoice()


def pydantic_dataclass(**config):
    @pydantic.dataclasses.dataclass(config={"alias_generator": to_camel, **config})
    class Invoice:
        invoice_id: int = 7

    return Invoice()


def plain_dataclass():
    @dataclass
    class Invoice:
        invoice_id: Annotated[int, Field(alias="invoiceId")] = 7

    return Invoice()


@pytest.mark.parametrize("make", [model, pydantic_dataclass, plain_dataclass])
def test_payload_has_the_keys_of_its_schema(make):
    value = make()
    assert sent([value, value]) == [{"invoiceId": 7}] * 2
    assert sent(value).keys() == TypeAdapter(type(value)).json_schema()["properties"].keys()


@pytest.mark.parametrize("make", [model, pydantic_dataclass])
def test_own_configuration_keeps_the_names(make):
    assert sent(make(serialize_by_alias=False)) == {"invoice_id": 7}


def test_aliases_are_sent_at_any_depth():
    class Envelope(BaseModel):
        data: Any

    class Root(RootModel[Any]):
        pass

    @dataclass
    class Plain:
        data: Any

    class Struct(msgspec.Struct):
        data: Any

    models = [1, model(), model(serialize_by_alias=True), model(serialize_by_alias=False)]
    expected = [1, {"invoiceId": 7}, {"invoiceId": 7}, {"invoice_id": 7}]
    for wrap in (Envelope, Plain, Struct):
        assert sent(wrap(data=models)) == {"data": expected}
    assert sent(Root({7: models})) == {"7": expected}


@pytest.mark.parametrize(("outer", "key"), [({}, "theLines"), (KEEPS_NAMES, "the_lines")])
@pytest.mark.parametrize(("inner", "expected"), [({}, "invoiceId"), (KEEPS_NAMES, "invoice_id")])
def test_nested_model_follows_its_own_configuration(outer, key, inner, expected):
    line = model(**inner)

    class Order(BaseModel, alias_generator=to_camel, **outer):
        the_lines: dict[str, list[type(line)]] = {"as_given": [line]}

    assert sent(Order()) == {key: {"as_given": [{expected: 7}]}}


def test_msgspec_struct_is_sent_with_its_renamed_fields():
    class Invoice(msgspec.Struct, rename="camel"):
        invoice_id: int

    assert sent(Invoice(7)) == {"invoiceId": 7}


def test_a_model_that_cannot_dump_aliases_is_still_sent():
    class Own(BaseModel):
        def model_dump(self, mode):
            return {"mode": mode}

    assert sent(Own()) == {"mode": "json"}


def test_a_model_that_dumps_its_aliases_itself_is_still_sent():
    class Own(type(model())):
        def model_dump(self, **options):
            return super().model_dump(by_alias=True, **options)

    assert sent(Own()) == {"invoiceId": 7}
