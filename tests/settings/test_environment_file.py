"""The file ``environment`` is read as systemd reads it."""

import pytest

from fencepost.settings.environment_file import parse_environment_file


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("bob's  test ", "bob's  test"),
        ("'a \\ $b #c'", "a \\ $b #c"),
        (r'"a\"b\$c\d"', 'a"b$c\\d'),
        ("a # no comment", "a # no comment"),
        ("one\\\ntwo\\!", "onetwo!"),
        ("'one\ntwo'", "one\ntwo"),
        (" 'a' \"b\"c", "abc"),
        ("", ""),
    ],
)
def test_values(written, value):
    text = f"# a comment\n; A=1\n\n A = {written}\nB=2\n"
    assert parse_environment_file(text) == ({"A": value, "B": "2"}, [])


@pytest.mark.parametrize("line", ["export A=1", "A", "\ufeffA=1", "A='open", "=1"])
def test_a_line_that_systemd_misreads_is_named(line):
    assert parse_environment_file(f"B=2\n{line}\n") == ({"B": "2"}, [2])
