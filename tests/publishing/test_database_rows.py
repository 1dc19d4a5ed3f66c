"""An ORM's row is refused anywhere in a payload, and nothing of it is loaded."""

import asyncio
import json
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, Any

import msgspec
import psycopg
import pydantic
import pytest
import sqlalchemy
import sqlmodel
from django.db.models import Model
from pydantic import BaseModel, Field, RootModel
from sqlalchemy import orm

from fencepost import InvalidInputError, apublish, publish
from fencepost.events import JSON_CONTENT_TYPE, encode_payload
from fencepost.producer import Producer
from fencepost.testing import published

_HASH = sqlmodel.Column("password_hash", sqlmodel.Text)


class PublicAccount(sqlmodel.SQLModel):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)


class Account(PublicAccount, table=True):
    __mapper_args__ = {"properties": {"password_hash": orm.deferred(_HASH)}}

    password_hash: str = sqlmodel.Field(default="private", sa_column=_HASH)


class Base(orm.DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customer"

    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Order(orm.MappedAsDataclass, Base):
    __tablename__ = "order"

    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    customer: orm.Mapped[Customer] = orm.relationship()
    customer_id: orm.Mapped[int] = orm.mapped_column(sqlalchemy.ForeignKey(Customer.id), init=False)


@dataclass
class Plain:
    data: Any


@pydantic.dataclasses.dataclass(slots=True)
class Slotted:
    data: Any


class Open(BaseModel, extra="allow"):
    data: Any = None


class Struct(msgspec.Struct):
    data: Any


def computed(row):
    class Computing(BaseModel):
        @pydantic.computed_field
        def data(self) -> Any:
            return row

    return Computing()


class Lazy(BaseModel, frozen=True):
    data: Iterable[Any]


def from_field_serializer(row):
    class Loading(BaseModel):
        data: int = 1
        parent: Loading | None = None

        @pydantic.field_serializer("data")
        def load(self, _value, _info):
            yield row

    return Loading()


def from_model_serializer(row):
    class Envelope(BaseModel):
        @pydantic.model_serializer(mode="wrap")
        def wrap(self, handler):
            return handler(self) | {"data": row}

    return Envelope()


def from_annotation(row):
    @dataclass
    class Loading:
        data: list[Annotated[int, pydantic.PlainSerializer(lambda _id: row)]]

    return Loading([1])


PLACES = {
    "alone": lambda row: row,
    "dict": lambda row: {"all": [(row,)]},
    "dataclass": Plain,
    "Pydantic dataclass": Slotted,
    "model": lambda row: Open(data={"all": deque([Plain(row)])}),
    "extra field": lambda row: Open(more=row),
    "computed field": computed,
    "root model": RootModel[Any],
    "struct": lambda row: Struct([Plain(row)]),
    "iterable field": lambda row: Lazy(data=[row]),
    "generator": lambda row: Open(data=(each for each in [row])),
    "field serializer": from_field_serializer,
    "model serializer": from_model_serializer,
    "annotated serializer": from_annotation,
    "nested serializer": lambda row: Open(data=[from_model_serializer(from_field_serializer(row))]),
}


@pytest.fixture
def session():
    engine = sqlalchemy.create_engine("sqlite://")
    Account.__table__.create(engine)
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        session.add_all([Account(), Order(1, Customer(id=1))])
        session.commit()
        yield session
    engine.dispose()


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", [Account, Order, Customer])
def test_committed_row_is_refused_at_any_depth_without_a_query(session, kind, place):
    row = session.get(kind, 1)
    session.commit()
    with pytest.raises(InvalidInputError, match=f"row of the class {kind.__name__}.*instead"):
        encode_payload(PLACES[place](row), JSON_CONTENT_TYPE)
    assert not session.in_transaction()


def test_refused_row_publishes_nothing_and_its_public_model_is_sent(session, conn, db_url, keyring):
    producer = Producer(keyring)
    account = session.get(Account, 1)

    async def publish_async():
        async with await psycopg.AsyncConnection.connect(db_url) as other:
            await apublish(other, "a.b", account, producer=producer)

    with pytest.raises(InvalidInputError, match="database row"):
        asyncio.run(publish_async())
    with pytest.raises(InvalidInputError, match="database row"):
        publish(conn, "a.b", account, producer=producer)
    publish(conn, "a.b", PublicAccount.model_validate(account), producer=producer)
    assert [event.payload for event in published(conn, producer=producer)] == [{"id": 1}]


def test_row_in_an_excluded_field_is_no_part_of_the_payload():
    class Paid(BaseModel):
        account: Any = Field(exclude=True)

    assert json.loads(encode_payload(Paid(account=Account()), JSON_CONTENT_TYPE)) == {}


def test_iterable_field_and_serializers_without_a_row_are_sent_whole_every_time():
    payload = from_model_serializer([Lazy(data=[1, 2]), from_field_serializer(3)])
    expected = {"data": [{"data": [1, 2]}, {"data": [3], "parent": None}]}
    for _ in range(2):
        assert json.loads(encode_payload(payload, JSON_CONTENT_TYPE)) == expected


def test_iterator_that_cannot_be_searched_is_refused():
    with pytest.raises(InvalidInputError, match="pass a list"):
        encode_payload(Open(data={"all": iter([Account()])}), JSON_CONTENT_TYPE)


def test_iterator_that_only_a_serializer_reads_is_refused_and_not_sent_empty():
    class Streaming(BaseModel):
        lines: Any = Field(exclude=True)

        @pydantic.model_serializer
        def dump(self):
            return list(self.lines)

    with pytest.raises(InvalidInputError, match="pass a list"):
        encode_payload(Streaming(lines=iter([1])), JSON_CONTENT_TYPE)


def test_django_row_is_refused_with_the_same_advice():
    with pytest.raises(InvalidInputError, match="database row"):
        encode_payload({"user": object.__new__(Model)}, JSON_CONTENT_TYPE)
