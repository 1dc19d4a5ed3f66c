"""Models with aliases: the payload keeps the field names, and a warning says how to use aliases."""

import json
from dataclasses import dataclass
from typing import Annotated, Any

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, RootModel, TypeAdapter
from pydantic.alias_generators import to_camel

from fencepost.events import JSON_CONTENT_TYPE, encode_payload


def sent(payload):
    return json.loads(encode_payload(payload, JSON_CONTENT_TYPE))


def model(**config):
    class Invoice(BaseModel, alias_generator=to_camel, **config):
        invoice_id: int = 7

    return Invoice()


def pydantic_dataclass():
    @pydantic.dataclasses.dataclass(config={"alias_generator": to_camel})
    class Invoice:
        invoice_id: int = 7

    return Invoice()


def plain_dataclass():
    @dataclass
    class Invoice:
        invoice_id: Annotated[int, Field(alias="invoiceId")] = 7

    return Invoice()


@pytest.mark.parametrize("make", [model, pydantic_dataclass, plain_dataclass])
def test_unused_aliases_get_one_warning_whose_advice_works(make, caplog):
    value = make()
    with pytest.warns(UserWarning, match="'invoice_id'.*'invoiceId'.*by_alias=True") as caught:
        assert sent([value, value]) == [{"invoice_id": 7}] * 2
    assert [warning.filename for warning in caught] == [__file__]
    assert sent(value) == {"invoice_id": 7}
    advised = TypeAdapter(type(value)).dump_python(value, mode="json", by_alias=True)
    assert sent(advised) == {"invoiceId": 7}
    assert not caplog.records


def test_aliases_are_found_at_any_depth(caplog):
    class Envelope(BaseModel):
        data: Any

    class Root(RootModel[Any]):
        pass

    @dataclass
    class Plain:
        data: Any

    class Struct(msgspec.Struct):
        data: Any

    for wrap in (Envelope, Root, Plain, Struct):
        assert sent(wrap(data=[model(serialize_by_alias=True)])) == {"data": [{"invoiceId": 7}]}
        with pytest.warns(UserWarning, match="invoiceId"):
            assert sent(wrap(data=[1, model()])) == {"data": [1, {"invoice_id": 7}]}
    assert not caplog.records


def test_msgspec_struct_is_sent_with_its_renamed_fields():
    class Invoice(msgspec.Struct, rename="camel"):
        invoice_id: int

    assert sent(Invoice(7)) == {"invoiceId": 7}


def test_a_model_that_cannot_dump_aliases_is_still_sent():
    class Own(BaseModel):
        def model_dump(self, mode):
            return {"mode": mode}

    assert sent(Own()) == {"mode": "json"}


@pytest.mark.filterwarnings("error")
def test_alias_warning_is_logged_when_warnings_are_errors(caplog):
    assert sent(model()) == {"invoice_id": 7}
    assert "serialize_by_alias" in caplog.text
