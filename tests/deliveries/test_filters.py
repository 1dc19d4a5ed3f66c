"""Parsing, validating and serializing DeliveryFilter."""

from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st
from psycopg import sql

from fencepost.deliveries.filters import (
    DELIVERY_FILTER_PARAM_NAMES,
    MAX_VALUES_PER_FILTER,
    DeliveryFilter,
)
from fencepost.deliveries.states import State
from fencepost.errors import InvalidInputError
from fencepost.models import ErrorClass
from fencepost.store.lists import filter_to_sql

SUB = "0198c9e4-3c5e-7b3a-9d2f-0a1b2c3d4e5f"
OTHER = "0198c9e4-3c5e-7b3a-9d2f-0a1b2c3d4e60"
NOW = datetime(2026, 11, 30, 17, tzinfo=UTC)
EVERY_PARAMETER = {
    "id": [SUB],
    "tenant": [" a/b ", "acme"],
    "sub": [SUB, OTHER],
    "state": ["delivered", "dlq"],
    "phase": ["sleeping"],
    "type": ["crm.*", "invoice.paid"],
    "from": ["2026-11-30T16:55:01.123456Z"],
    "to": ["-15m"],
    "code": ["none", "400-404", "503", "5xx"],
    "err": ["dns", "timeout"],
    "min_attempts": ["1"],
    "max_attempts": ["5"],
    "min_ms": ["250"],
    "q": ["ord_88213"],
    "replay": [OTHER],
    "incident": [SUB],
    "account": ["held"],
    "part": ["own"],
    "counted": ["total"],
    "outcome": ["failed", "open"],
    "failed_with": ["503", "timeout"],
    "paused": ["1"],
    "worker": ["worker-a1"],
    "fenced": ["1"],
    "discarded": ["0"],
}


def read(**params: str | list[str]) -> DeliveryFilter:
    lists = {name.rstrip("_"): [v] if isinstance(v, str) else v for name, v in params.items()}
    return DeliveryFilter.from_params(lists)


def test_no_parameter_means_everything() -> None:
    assert read() == DeliveryFilter()
    assert read().to_params() == {}
    assert read().describe() == "everything"


@pytest.mark.complete
def test_every_parameter_has_a_condition_that_runs(conn):
    everything, _ = filter_to_sql(DeliveryFilter())
    for name in DELIVERY_FILTER_PARAM_NAMES:
        scope = DeliveryFilter.from_params({name: EVERY_PARAMETER[name]}).with_absolute_times(NOW)
        condition, params = filter_to_sql(scope)
        assert condition != everything, name
        conn.execute(sql.SQL("SELECT FROM webhook_deliveries d WHERE {}").format(condition), params)


@pytest.mark.complete
def test_every_parameter_is_read_and_written_back() -> None:
    params = EVERY_PARAMETER
    found = DeliveryFilter.from_params(params)
    assert set(params) == set(DELIVERY_FILTER_PARAM_NAMES)
    assert found.sub == (UUID(SUB), UUID(OTHER))
    assert found.err == (ErrorClass.DNS, ErrorClass.TIMEOUT)
    assert found.until == timedelta(minutes=15)
    written = found.to_params()
    assert list(written) == list(DELIVERY_FILTER_PARAM_NAMES)
    assert {name: sorted(values) for name, values in written.items()} == {
        name: sorted(values) for name, values in params.items()
    }
    assert DeliveryFilter.from_json(found.to_json()) == found


def test_order_of_values_affects_neither_equality_nor_fingerprint() -> None:
    one = read(state=["dlq", "retried"], sub=[OTHER, SUB])
    other = read(sub=[SUB, OTHER, SUB], state=["retried", "dlq"])
    assert one == other
    assert one.fingerprint() == other.fingerprint()
    assert one.fingerprint() != read(state="dlq").fingerprint()


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("sub", "abc"),
        ("sub", "{" + SUB + "}"),
        ("sub", SUB.replace("-", "")),
        ("sub", ""),
        ("id", "urn:uuid:" + SUB),
        ("state", "XXX"),
        ("state", "Dlq"),
        ("state", "failed"),
        ("phase", "dreaming"),
        ("type", "a b"),
        ("type", "(a+)+$"),
        ("from", "9999-99-99"),
        ("from", "2026-02-30"),
        ("from", "1969-12-31T23:59:59Z"),
        ("from", "9999-12-31T23:59:59-23:59"),
        ("from", "-15"),
        ("from", "-999999d"),
        ("from", "1764521701000"),
        ("to", "yesterday"),
        ("code", "99"),
        ("code", "1000"),
        ("code", "xx"),
        ("code", "500-400"),
        ("err", "http_6xx"),
        ("min_attempts", "-1"),
        ("min_attempts", "1.5"),
        ("min_attempts", "٣"),
        ("max_attempts", "99999999999"),
        ("min_ms", "0.5"),
        ("q", "   "),
        ("q", "a\0b"),
        ("q", "x" * 201),
        ("q", "\ud800"),
        ("worker", "a\x1b"),
        ("replay", "all"),
        ("discarded", "yes"),
        ("page", "-1"),
        ("state[]", "dlq"),
        ("sort", "id;drop table"),
    ],
)
def test_invalid_parameter_is_rejected_by_name_without_echoing_its_value(
    name: str, value: str
) -> None:
    with pytest.raises(InvalidInputError) as caught:
        DeliveryFilter.from_params({name: [value]})
    assert caught.value.field == name
    assert value == "" or len(value) < 4 or value not in str(caught.value)


@pytest.mark.parametrize("name", ["from", "to", "q", "replay", "worker", "min_attempts"])
def test_single_valued_parameter_cannot_be_repeated(name: str) -> None:
    with pytest.raises(InvalidInputError, match="too often"):
        DeliveryFilter.from_params({name: ["1", "2"]})


def test_repeatable_parameter_rejects_too_many_values() -> None:
    with pytest.raises(InvalidInputError, match="too often"):
        read(code=["503"] * (MAX_VALUES_PER_FILTER + 1))


def test_known_only_ignores_unknown_and_empty_parameters() -> None:
    found = DeliveryFilter.from_params(
        {"tab": ["x"], "sub": [""], "state": ["", "dlq"], "q": [""]}, known_only=True
    )
    assert found == DeliveryFilter(state=(State.DLQ,))


def test_empty_subscription_parameter_is_rejected() -> None:
    with pytest.raises(InvalidInputError):
        read(sub="")


def test_paging_parameters_are_ignored_when_allowed() -> None:
    params = {"limit": ["50"], "after": ["x"], "state": ["dlq"]}
    also = ("limit", "after", "before")
    assert DeliveryFilter.from_params(params, also=also) == DeliveryFilter(state=(State.DLQ,))


@pytest.mark.parametrize(
    ("since", "until"),
    [
        ("2026-11-30T17:00:00Z", "2026-11-30T16:00:00Z"),
        ("-1h", "-2h"),
        ("2026-11-30T18:00:00+02:00", "2026-11-30T15:59:59Z"),
    ],
)
def test_a_range_that_ends_before_it_begins_is_refused(since: str, until: str) -> None:
    with pytest.raises(InvalidInputError) as caught:
        read(from_=since, to=until)
    assert caught.value.field == "from"


def test_min_attempts_above_max_attempts_is_rejected() -> None:
    with pytest.raises(InvalidInputError):
        read(min_attempts="3", max_attempts="2")


@pytest.mark.parametrize(
    ("text", "moment"),
    [
        ("2026-11-30T17:00:00Z", NOW),
        ("2026-11-30T19:00:00+02:00", NOW),
        ("2026-11-30T17:00", NOW),
        ("2026-11-30", NOW.replace(hour=0)),
    ],
)
def test_a_moment_without_an_offset_is_utc(text: str, moment: datetime) -> None:
    assert read(from_=text).since == moment


@pytest.mark.parametrize("text", ["2026-11-30T19:00 02:00", "2026-11-30 22:45:00.000 05:45"])
def test_utc_offset_is_parsed_when_its_plus_was_decoded_as_a_space(text: str) -> None:
    """URL decoding does that to ``/deliveries?from=2026-11-30T19:00+02:00``."""
    assert read(from_=text).since == NOW


def test_relative_times_can_be_made_absolute() -> None:
    found = read(from_="-24h", to="-90s")
    assert found.has_relative_time
    pinned = found.with_absolute_times(NOW)
    assert (pinned.since, pinned.until) == (
        NOW - timedelta(days=1),
        NOW - timedelta(seconds=90),
    )
    assert not pinned.has_relative_time
    assert found.to_params() == {"from": ["-1d"], "to": ["-90s"]}


def test_only_a_dlq_only_filter_sorts_by_dlq_time() -> None:
    assert read(state="dlq").is_sorted_by_dlq_time
    assert not read(state=["dlq", "retried"]).is_sorted_by_dlq_time
    assert not read().is_sorted_by_dlq_time


def test_a_bulk_action_without_states_means_the_dlq() -> None:
    assert read(sub=SUB).with_dlq_as_default_state().state == (State.DLQ,)
    assert read(state="delivered").with_dlq_as_default_state().state == (State.DELIVERED,)


@pytest.mark.parametrize(
    "data",
    [None, [], "state=dlq", 7],
)
def test_a_filter_in_json_is_an_object(data: object) -> None:
    with pytest.raises(InvalidInputError) as caught:
        DeliveryFilter.from_json(data)
    assert caught.value.field == "filter"


@pytest.mark.parametrize(
    ("name", "value"),
    [("state", None), ("state", []), ("state", {"a": 1}), ("sub", [None]), ("discarded", True)],
)
def test_json_filter_rejects_empty_and_wrongly_typed_values(name: str, value: object) -> None:
    with pytest.raises(InvalidInputError) as caught:
        DeliveryFilter.from_json({name: value})
    assert caught.value.field == name


def test_json_filter_accepts_scalars_and_numbers() -> None:
    found = DeliveryFilter.from_json({"state": "dlq", "code": [503], "min_attempts": 2})
    assert found == read(state="dlq", code="503", min_attempts="2")


def test_describe_returns_readable_text() -> None:
    assert read(state="dlq", err=["dns", "tls"]).describe() == "state dlq, err dns or tls"


@given(
    st.dictionaries(
        st.sampled_from(DELIVERY_FILTER_PARAM_NAMES) | st.text(max_size=5),
        st.lists(st.text(), max_size=3),
    )
)
def test_any_query_string_round_trips_or_raises_invalid_input(params: dict[str, list[str]]) -> None:
    for known_only in (True, False):
        try:
            found = DeliveryFilter.from_params(params, known_only=known_only)
        except InvalidInputError:
            continue
        assert DeliveryFilter.from_params(found.to_params()) == found


def test_state_is_accepted_in_upper_or_lower_case():
    both = DeliveryFilter.from_params({"state": ["DELIVERED", "delivered"]})
    assert both.to_params() == {"state": ["delivered"]}
