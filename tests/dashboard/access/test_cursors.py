"""Encoding and decoding of pagination cursors, and rejection of altered ones."""

from datetime import UTC, datetime, timedelta, timezone
from uuid import UUID, uuid4

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencepost.deliveries.pagination import CursorCodec, KeysetPosition
from fencepost.errors import InvalidInputError

CURSORS = CursorCodec(b"a secret of tests")

positions = st.builds(
    KeysetPosition,
    st.uuids() | st.integers(0, 2**63 - 1),
    st.none() | st.datetimes(timezones=st.just(UTC)),
)


@pytest.mark.slow
@given(positions, st.text(max_size=30))
def test_position_round_trips_through_a_cursor(position: KeysetPosition, scope: str) -> None:
    text = CURSORS.encode(position, scope=scope)
    assert CURSORS.decode(text, scope=scope, field="after") == position


def test_none_encodes_and_decodes_to_none() -> None:
    assert CURSORS.encode(None, scope="s") is None
    assert CURSORS.decode(None, scope="s", field="after") is None


@pytest.mark.bad_input(74)
@given(positions, st.integers(0, 1000), st.integers(1, 255))
def test_an_altered_cursor_is_refused(position: KeysetPosition, place: int, change: int) -> None:
    text = CURSORS.encode(position, scope="s")
    assert text is not None
    place %= len(text)
    altered = text[:place] + chr(ord(text[place]) ^ change) + text[place + 1 :]
    with pytest.raises(InvalidInputError) as caught:
        CURSORS.decode(altered, scope="s", field="before")
    assert caught.value.field == "before"


def test_a_cursor_of_another_filter_or_installation_is_refused() -> None:
    text = CURSORS.encode(KeysetPosition(uuid4()), scope="one")
    with pytest.raises(InvalidInputError):
        CURSORS.decode(text, scope="other", field="after")
    with pytest.raises(InvalidInputError):
        CursorCodec(b"another secret").decode(text, scope="one", field="after")


@pytest.mark.parametrize(
    "text", ["", "x", "é" * 10, "A" * 5000, "=", "a b", "\0", "AAAA====", "-_"]
)
def test_malformed_cursor_is_rejected(text: str) -> None:
    with pytest.raises(InvalidInputError):
        CURSORS.decode(text, scope="s", field="after")


def test_a_position_keeps_its_microseconds_in_any_zone() -> None:
    at = datetime(2026, 11, 30, 18, 55, 1, 123457, tzinfo=timezone(timedelta(hours=2)))
    text = CURSORS.encode(KeysetPosition(UUID(int=1), at), scope="s")
    found = CURSORS.decode(text, scope="s", field="after")
    assert found == KeysetPosition(UUID(int=1), at.astimezone(UTC))
