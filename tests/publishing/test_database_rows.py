"""An ORM's row is refused anywhere in a payload, and nothing of it is loaded."""

import asyncio
import json
from collections import deque
from dataclasses import dataclass
from typing import Any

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


def test_django_row_is_refused_with_the_same_advice():
    with pytest.raises(InvalidInputError, match="database row"):
        encode_payload({"user": object.__new__(Model)}, JSON_CONTENT_TYPE)
