"""A payload holds what Pydantic itself would dump."""

import json
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from typing import Annotated, Any

import msgspec
import pydantic
import pytest
from django.utils.functional import lazystr
from pydantic import BaseModel, Field, PlainSerializer, TypeAdapter, field_serializer
from typing_extensions import TypedDict

from fencepost import InvalidInputError
from fencepost.events import JSON_CONTENT_TYPE, encode_payload

CARD = "4111111111111111"
NOON = datetime(2027, 1, 2, 12, tzinfo=UTC)
Masked = Annotated[str, PlainSerializer(lambda card: card[-4:], when_used="json")]


def sent(payload):
    return json.loads(encode_payload(payload, JSON_CONTENT_TYPE))


@dataclass
class Plain:
    data: Any


class Envelope(BaseModel):
    data: Any


@pytest.mark.parametrize("decorate", [pydantic.dataclasses.dataclass, dataclass])
def test_dataclass_is_sent_as_pydantic_dumps_it(decorate):
    @decorate
    class Excluding:
        card: Annotated[str, Field(exclude=True)] = CARD

    @decorate
    class WithMethod:
        card: str = CARD

        @field_serializer("card")
        def mask(self, card):
            return card[-4:]

    @decorate
    class WithAnnotation:
        cards: tuple[Masked | None, ...] = (CARD,)

    @dataclass
    class Child(WithMethod):
        amount: int = 7

    for kind in (Excluding, WithMethod, WithAnnotation, Child):
        expected = TypeAdapter(kind).dump_python(kind(), mode="json")
        assert CARD not in json.dumps(expected)
        assert sent(kind()) == expected
        assert sent(Plain([kind()])) == {"data": [expected]}


def last_digits(card):
    return card[-4:]


last_digits.__module__ = "pydantic_models"  # an application's own


class Secrets(TypedDict):
    card: Annotated[str, Field(exclude=True)]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Annotated[str, PlainSerializer(last_digits)], CARD),
        (Annotated[str, PlainSerializer("*".join)], CARD),  # a built-in, of no module
        (Secrets, {"card": CARD}),
    ],
)
def test_rule_is_found_however_it_is_written(annotation, value):
    kind = make_dataclass("Payment", [("card", annotation)])
    assert CARD not in json.dumps(sent(kind(value)))


def test_dataclass_that_pydantic_cannot_describe_is_refused_only_if_it_has_a_rule():
    secret = ("card", Annotated[str, Field(exclude=True)])
    unresolved = ("customer", "Unknown")
    assert sent(make_dataclass("Payment", [unresolved])(7)) == {"customer": 7}
    with pytest.raises(InvalidInputError):
        sent(make_dataclass("Payment", [secret, unresolved])(CARD, 7))


def test_rule_is_found_once_its_annotation_can_be_resolved(monkeypatch):
    @dataclass
    class Payment:
        card: DefinedLater  # noqa: F821

    assert sent(Payment("")) == {"card": ""}
    monkeypatch.setitem(globals(), "DefinedLater", Masked)
    assert sent(Payment(CARD)) == {"card": "1111"}


def test_plain_dataclass_without_such_rules_keeps_its_bytes():
    class Card(BaseModel):
        number: Masked = CARD

    @dataclass
    class Payment:
        amount: Annotated[int, Field(gt=0)]
        at: datetime
        card: Card

    assert sent(Payment(7, NOON, Card())) == {
        "amount": 7,
        "at": "2027-01-02T12:00:00+00:00",
        "card": {"number": "1111"},
    }


def test_pydantic_dataclass_may_hold_a_value_that_only_we_can_encode():
    @pydantic.dataclasses.dataclass
    class Note:
        text: Any

    assert sent(Note(lazystr("paid"))) == {"text": "paid"}


def test_excluded_reference_to_a_parent_is_not_followed():
    class Line(BaseModel):
        order: Any = Field(exclude=True)

    order = Envelope(data=[])
    order.data.append(Line(order=order))
    assert sent(order) == {"data": [{}]}


def test_pydantic_dataclass_may_hold_a_msgspec_struct():
    class Line(msgspec.Struct):
        total: int

    @pydantic.dataclasses.dataclass
    class Note:
        lines: Any

    assert sent(Note([Line(2)])) == {"lines": [{"total": 2}]}
