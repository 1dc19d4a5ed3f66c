"""A payload holds what Pydantic itself would dump, and all the columns of a SQLModel row."""

import asyncio
import json
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from typing import Annotated, Any

import msgspec
import pydantic
import pytest
import sqlmodel
from django.utils.functional import lazystr
from pydantic import BaseModel, Field, PlainSerializer, TypeAdapter, field_serializer
from sqlalchemy import NullPool
from sqlalchemy.exc import DataError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import aliased, defer, deferred, load_only
from typing_extensions import TypedDict

from fencepost import InvalidInputError, apublish
from fencepost.events import JSON_CONTENT_TYPE, encode_payload
from fencepost.producer import Producer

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


class Bill(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    amount: int


class Order(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    total: int = 1
    note: str = "private"
    version: int = sqlmodel.Field(default=1, sa_column_kwargs={"onupdate": sqlmodel.text("7")})


_HASH = sqlmodel.Column("hash", sqlmodel.Text)


class Account(sqlmodel.SQLModel, table=True):
    __mapper_args__ = {"properties": {"hash": deferred(_HASH)}}

    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    plan: str = "free"
    hash: str = sqlmodel.Field(default="private", sa_column=_HASH)


_PIN = sqlmodel.Column("pin", sqlmodel.Text)


class Card(sqlmodel.SQLModel, table=True):
    __mapper_args__ = {"properties": {"pin": deferred(_PIN, raiseload=True)}}

    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    pin: str = sqlmodel.Field(default="private", sa_column=_PIN)


class Refund(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    reason: str = sqlmodel.Field(default="private", exclude=True)


@pytest.fixture
def session():
    engine = sqlmodel.create_engine("sqlite://")
    Bill.__table__.create(engine)
    Order.__table__.create(engine)
    with sqlmodel.Session(engine) as session:
        yield session
    engine.dispose()


def test_row_that_a_commit_has_expired_is_sent_with_its_values(session):
    @pydantic.dataclasses.dataclass(slots=True)
    class Slotted:
        data: Any

    class Open(BaseModel, extra="allow"):
        @pydantic.computed_field
        def computed(self) -> Bill:
            return bill

    session.add(bill := Bill(amount=1999))
    values = {"id": 1, "amount": 1999}
    for payload, expected in (
        (bill, values),
        (Plain(bill), {"data": values}),
        (Slotted(bill), {"data": values}),
        (Envelope(data=Plain(bill)), {"data": {"data": values}}),
        (Open(), {"computed": values}),
        (Open(data=bill), {"data": values, "computed": values}),
        (Envelope(data={"bills": [bill]}), {"data": {"bills": [values]}}),
    ):
        session.commit()
        assert sent(payload) == expected


def test_expired_row_without_a_session_is_refused(session):
    session.add(bill := Bill(amount=1999))
    session.commit()
    session.close()
    with pytest.raises(InvalidInputError, match=r"Bill has expired columns.*refresh"):
        sent(bill)


def test_committed_row_with_a_column_that_may_not_be_loaded_is_refused(session):
    Card.__table__.create(session.connection())
    session.add(card := Card())
    session.commit()
    with pytest.raises(InvalidInputError, match="Card has expired columns"):
        sent(card)


def test_committed_row_is_refused_if_the_flush_before_its_loading_fails(session):
    session.add(order := Order())
    session.commit()
    session.add(Bill(amount=None))
    with pytest.raises(InvalidInputError, match="Order has expired columns"):
        sent(order)


def test_committed_row_is_loaded_as_if_the_application_had_read_it(session):
    Refund.__table__.create(session.connection())
    session.add(refund := Refund())
    session.commit()
    assert sent(refund) == {"id": 1}
    session.close()
    assert refund.reason == "private"


def test_excluded_reference_to_a_parent_is_not_followed():
    class Line(BaseModel):
        order: Any = Field(exclude=True)

    order = Envelope(data=[])
    order.data.append(Line(order=order))
    assert sent(order) == {"data": [{}]}


def test_column_that_a_query_left_out_stays_out(session):
    session.add(Bill(amount=1999))
    session.commit()
    session.expunge_all()
    bill = session.exec(sqlmodel.select(Bill).options(defer(Bill.amount))).one()
    session.commit()
    session.refresh(bill)
    assert sent(bill) == {"id": 1}


def test_row_with_one_expired_column_is_accepted_where_it_cannot_be_loaded(session, caplog):
    session.add(bill := Bill(amount=1999))
    session.flush()
    session.expire(bill, ["amount"])  # as a flush does with a column that the database updates
    session.expunge(bill)
    assert sent(bill) == {"id": 1}
    assert "A Bill is published without amount" in caplog.text


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ((), {"id": 1, "total": 2, "note": "private", "version": 7}),
        ((defer(Order.note),), {"id": 1, "total": 2, "version": 7}),
        ((load_only(Order.total),), {"id": 1, "total": 2}),
    ],
)
def test_columns_that_a_flush_has_expired_are_sent(session, options, expected):
    session.add(Order())
    session.commit()
    session.expunge_all()
    order = session.exec(sqlmodel.select(Order).options(*options)).one()
    order.total = Order.total + 1
    session.flush()
    assert sent(Plain(order)) == {"data": expected}


def test_row_of_a_statement_with_some_columns_is_sent_with_those(session):
    session.add(Order())
    session.commit()
    session.expunge_all()
    statement = sqlmodel.text('SELECT id, total, version FROM "order"')
    order = session.scalars(sqlmodel.select(Order).from_statement(statement)).one()
    assert sent(order) == {"id": 1, "total": 1, "version": 1}


@pytest.mark.parametrize("flush", ["flush", "begin_nested"])
def test_loading_what_a_flush_has_expired_flushes_nothing(session, flush):
    session.add(order := Order())
    session.flush()
    order.total = Order.total + 1
    getattr(session, flush)()
    session.add(incomplete := Bill())
    assert sent(order) == {"id": 1, "total": 2, "note": "private", "version": 7}
    assert incomplete in session.new


def test_column_that_the_model_defers_stays_out_of_a_flushed_row(session):
    Account.__table__.create(session.connection())
    session.add(account := Account())
    session.commit()
    session.refresh(account)
    account.plan = "pro"
    session.flush()
    assert sent(account) == {"id": 1, "plan": "pro"}


def test_row_of_an_ended_transaction_begins_no_other(session, caplog):
    session.expire_on_commit = False
    session.add(order := Order())
    session.flush()
    order.total = 2
    session.commit()
    assert sent(order) == {"id": 1, "total": 2, "note": "private"}
    assert not session.in_transaction()
    assert "published without version" in caplog.text


@pytest.mark.parametrize("expire", ["flush", "commit"])
def test_change_to_an_expired_column_is_sent_and_kept(session, expire):
    session.add(order := Order(total=sqlmodel.literal(1) + 1))
    getattr(session, expire)()
    order.total = 9
    assert sent(order)["total"] == 9
    session.commit()
    assert order.total == 9


def test_change_after_a_commit_is_flushed_before_the_row_is_sent(session):
    session.add(order := Order())
    session.commit()
    order.total = Order.total + 1
    assert sent(order) == {"id": 1, "total": 2, "note": "private", "version": 7}


@pytest.mark.parametrize("option", [defer(Order.note), load_only(Order.total, Order.version)])
def test_column_that_a_query_left_out_of_a_known_row_stays_out(session, option):
    session.add(order := Order())
    session.commit()
    assert session.exec(sqlmodel.select(Order).options(option)).one() is order
    assert sent(order) == {"id": 1, "total": 1, "version": 1}


def test_column_that_a_query_left_out_stays_out_when_a_flush_changes_it(session, caplog):
    session.add_all([Order(), Bill(amount=1)])
    session.commit()
    session.expunge_all()
    other = aliased(Order)
    query = sqlmodel.select(other, Bill).join(Bill, Bill.id == other.id)
    order, _ = session.exec(query.options(defer(other.note), load_only(Bill.id))).one()
    order.note = Order.note + "!"
    session.flush()
    assert sent(order) == {"id": 1, "total": 1, "version": 7}
    assert "published without note," in caplog.text


def test_flushed_row_of_a_failed_transaction_is_sent_with_what_it_has(superuser_url, caplog):
    url = superuser_url.replace("postgresql:", "postgresql+psycopg:")
    with sqlmodel.Session(sqlmodel.create_engine(url, poolclass=NullPool)) as session:
        Order.__table__.create(session.connection())
        session.add(order := Order())
        session.flush()
        order.total = 2
        session.flush()
        with pytest.raises(DataError):
            session.connection().exec_driver_sql("SELECT 1 / 0")
        assert sent(order) == {"id": 1, "total": 2, "note": "private"}
    assert "published without version" in caplog.text


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_row_that_cannot_be_loaded_leaves_its_transaction_alone(superuser_url, driver, caplog):
    async def change_and_encode():
        engine = create_async_engine(superuser_url.replace("postgresql:", f"postgresql+{driver}:"))
        async with AsyncSession(engine) as session:
            await (await session.connection()).run_sync(Order.__table__.create)
            session.add(order := Order())
            await session.flush()
            order.total = 2
            await session.flush()
            session.add(Order())
            assert sent(order) == {"id": 1, "total": 2, "note": "private"}
            await session.commit()
            assert sorted(await session.scalars(sqlmodel.select(Order.total))) == [1, 2]
        await engine.dispose()

    asyncio.run(change_and_encode())
    assert "published without version" in caplog.text


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
@pytest.mark.parametrize("expire", ["flush", "commit"])
def test_rows_of_an_asynchronous_session_are_loaded(
    superuser_url, keyring, records, driver, expire
):
    async def change_and_publish():
        engine = create_async_engine(superuser_url.replace("postgresql:", f"postgresql+{driver}:"))
        async with AsyncSession(engine) as session:
            await (await session.connection()).run_sync(Order.__table__.create)
            session.add(Order())
            await session.flush()
            session.expunge_all()
            order = await session.get(Order, 1, options=[defer(Order.note)])
            order.total = Order.total + 1
            await getattr(session, expire)()
            await apublish(session, "order.changed", order, producer=Producer(keyring))
            await session.commit()
        await engine.dispose()

    asyncio.run(change_and_publish())
    ((id_, sealed),) = records.conn.execute("SELECT event_id, sealed FROM webhook_payloads")
    body = keyring.unseal_payload(
        sealed, event_id=id_, content_type=JSON_CONTENT_TYPE, event_type="order.changed"
    )
    also_deferred = {"note": "private"} if expire == "commit" else {}
    assert json.loads(body) == {"id": 1, "total": 2, "version": 7} | also_deferred


def test_pydantic_dataclass_may_hold_a_msgspec_struct():
    class Line(msgspec.Struct):
        total: int

    @pydantic.dataclasses.dataclass
    class Note:
        lines: Any

    assert sent(Note([Line(2)])) == {"lines": [{"total": 2}]}
