"""``check_single_line_text`` normalizes white space and rejects invalid text."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencepost.errors import InvalidInputError
from fencepost.text import check_single_line_text


def test_white_space_of_any_kind_becomes_one_space() -> None:
    assert (
        check_single_line_text(" a\n\tb\u2028c\u00a0 d ", field="name", max_length=20) == "a b c d"
    )


def test_non_ascii_letters_and_emoji_are_kept() -> None:
    text = "Ünïcode 日本 👩\u200d👩\u200d👧"
    assert check_single_line_text(text, field="name", max_length=40) == text


@pytest.mark.parametrize(
    "value",
    [None, 7, b"a", "", " \n", "x" * 21, "a\0b", "a\x1b[31m", "\x7f", "\ud800", "safe\u202etxt"],
)
def test_invalid_text_is_rejected_with_its_field_name(value: object) -> None:
    with pytest.raises(InvalidInputError) as caught:
        check_single_line_text(value, field="reason", max_length=20)
    assert caught.value.field == "reason"


@given(st.text(max_size=30))
def test_accepted_text_is_one_line_and_normalizing_is_idempotent(text: str) -> None:
    try:
        line = check_single_line_text(text, field="name", max_length=20)
    except InvalidInputError:
        return
    assert line.splitlines() == [line]
    assert line.encode()
    assert check_single_line_text(line, field="name", max_length=20) == line
