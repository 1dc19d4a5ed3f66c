"""The API does what its document says, and nothing else, whatever Schemathesis thinks of."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from support import ROOT
from support.dashboard import Role
from support.records import Records
from support.tour import tour

TESTS = ROOT / "tests"
SHORT = (
    "--phases",
    "examples,coverage,stateful",
    "--max-examples",
    "3",
    "--generation-deterministic",
)
"""What the document alone decides: the edges of every value, and a few requests in a row."""
LONG = ("--max-examples", os.environ.get("TEST_EXAMPLES", ""))
"""For each route and kind of data."""


@pytest.mark.slow
def test_the_api_is_as_its_document_says(
    site: str, records: Records, role_tokens: Mapping[Role, str], tmp_path: Path
) -> None:
    tour(records)  # all that there can be, so that answers are more than empty lists
    command = [
        str(Path(sys.executable).with_name("schemathesis")), "run", f"{site}/openapi.json",
        "--header", f"Authorization: Bearer {role_tokens['admin']}",
        "--checks", "all", "--no-color",
        *(LONG if LONG[1] else SHORT),
    ]  # fmt: skip
    environ = {**os.environ, "PYTHONPATH": str(TESTS), "SCHEMATHESIS_HOOKS": "support.conformance"}
    done = subprocess.run(
        command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False
    )
    print(done.stdout)
    assert done.returncode == 0, done.stderr
