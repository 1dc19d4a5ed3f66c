"""The worker and the dashboard log one logfmt or JSON line per record, in UTC."""

import json
import logging
import re
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest

from fencepost.logs import LogLineBatch, SingleLineFormatter
from support.waiting import eventually

PAIR = r'(\w+)=("(?:[^"\\]|\\.)*"|[^\s="]+)'


def parse(line, log_format):
    assert line.isprintable()
    if log_format == "json":
        return json.loads(line)
    assert re.fullmatch(f"{PAIR}( {PAIR})*", line), line
    return {k: json.loads(v) if v[0] == '"' else v for k, v in re.findall(PAIR, line)}


def formatted(log_format, message, *args, **more):
    record = {"msg": message, "args": args, "created": 0.25, "levelname": "INFO", **more}
    return SingleLineFormatter(log_format).format(logging.makeLogRecord(record))


@pytest.mark.parametrize("log_format", ["logfmt", "json"])
@pytest.mark.parametrize(
    "value", ["", "a b", 'a" level=error', "a\nb\u2028\x1b\ud800", "C:\\", "Käse", "%s"]
)
def test_any_value_is_read_back_as_it_was(log_format, value):
    line = formatted(log_format, "alert.%s a=%s b=%r in=%.1fs", "open", OSError(value), value, 2)
    assert parse(line, log_format) == {
        "time": "1970-01-01T00:00:00.250Z",
        "level": "info",
        "msg": "alert.open",
        "a": value,
        "b": value,
        "in": "2.0s",
    }


@pytest.mark.parametrize("log_format", ["logfmt", "json"])
def test_free_text_and_its_traceback_are_one_line(log_format):
    line = formatted(log_format, "Lost %d%%", 5, exc_info=(OSError, OSError("a\nb"), None))
    fields = parse(line, log_format)
    assert (fields["msg"], fields["traceback"]) == ("Lost 5%", "OSError: a\nb")


def test_a_batch_is_one_json_object_per_line_with_typed_values():
    lines = formatted("json", LogLineBatch("a.b status=%s", [(204,), (None,)])).splitlines()
    assert [json.loads(line)["status"] for line in lines] == [204, None]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "ready", "chosen"),
    [
        ("worker", "worker.started", None),
        ("worker", "worker.started", "json"),
        ("dashboard", "Booting worker", "json"),
    ],
)
def test_programs_log_in_utc_in_the_chosen_format(
    db_url, environ, tmp_path, program, ready, chosen
):
    env = environ(db_url, log_format=chosen, bind="127.0.0.1:0") | {"TZ": "IST-5:30"}
    log = tmp_path / "log"
    command = [sys.executable, "-m", "fencepost", program]
    with log.open("w") as out, subprocess.Popen(command, env=env, stderr=out) as process:
        try:
            eventually(lambda: ready in log.read_text(), within=60)
        finally:
            process.terminate()
    for line in log.read_text().splitlines():
        at = parse(line, chosen)["time"]
        assert at.endswith("Z")
        assert abs(datetime.fromisoformat(at) - datetime.now(UTC)) < timedelta(minutes=5)
