"""Oversized input is rejected before it is fully read or parsed."""

import io
import tracemalloc

import pytest

from fencepost.dashboard.api.errors import problem_from_error
from fencepost.errors import SettingsError
from fencepost.files import FileTooLargeError, read_all_within_limit
from fencepost.ndjson import LineTooLongError, parse_event_lines
from fencepost.settings import Settings

ADD = ("subscription", "add", "shop", "https://127.0.0.1:9009/")


@pytest.mark.slow
def test_every_file_is_read_only_up_to_its_limit(fencepost, tmp_path):
    huge = tmp_path / "huge"
    with huge.open("wb") as file:
        file.truncate(256 * 2**20)
    for command in (
        ("publish", "a.b", "--data", f"@{huge}"),
        ("publish", "a.b", "--data", f"@{huge}", "--content-type", "text/plain"),
        ("subscription", "add", "shop", f"@{huge}"),
        *((*ADD, flag, f"@{huge}") for flag in ("--filter", "--transform", "--header")),
        *((*ADD, flag, huge) for flag in ("--secret-file", "--client-certificate")),
        ("event-type", "import", huge),
        ("apply", "-f", huge),
    ):
        fencepost.run(command[0], "--help")  # imports are not what is measured
        tracemalloc.start()
        try:
            assert "large" in fencepost.run_quietly(*command, status=2).stderr, command
            assert tracemalloc.get_traced_memory()[1] < 128 * 2**20, command
        finally:
            tracemalloc.stop()


def test_a_huge_logo_is_refused_at_startup(environ, tmp_path):
    with (tmp_path / "logo.png").open("wb") as file:
        file.truncate(2**30)
    with pytest.raises(SettingsError, match=r"PORTAL_LOGO.*larger"):
        Settings.load(environ(portal_logo=file.name), require=("secret_key",))


def test_read_accepts_the_limit_and_rejects_one_byte_more():
    assert read_all_within_limit(io.BytesIO(b"abc"), 3) == b"abc"
    with pytest.raises(FileTooLargeError):
        read_all_within_limit(io.BytesIO(b"abcd"), 3)


def test_a_long_line_of_a_batch_is_refused_unparsed():
    line = b'{"event_type": "a.b", "payload": [' + b"[]," * 100_000  # parsing would be a 400
    with pytest.raises(LineTooLongError) as refusal:
        parse_event_lines(b"\n" + line, 1000)
    problem = problem_from_error(refusal.value)
    assert (problem.status, problem.line) == (413, 2)
