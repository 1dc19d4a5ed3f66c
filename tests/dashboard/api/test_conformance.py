"""Schemathesis checks the API against its OpenAPI document."""

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from support import ROOT
from support.dashboard import Role
from support.example_pages import page_paths
from support.records import Records

TESTS = ROOT / "tests"
SHORT = (
    "--phases",
    "examples,coverage,stateful",
    "--max-examples",
    "3",
    "--generation-deterministic",
)
"""Options for a deterministic run: boundary values, and short sequences of requests."""
LONG = ("--max-examples", os.environ.get("TEST_EXAMPLES", ""))
"""Options for a random run, with TEST_EXAMPLES examples for each route and kind of data."""


@pytest.mark.slow
def test_api_conforms_to_its_openapi_document(
    site: str, records: Records, role_tokens: Mapping[Role, str], tmp_path: Path
) -> None:
    page_paths(records)  # creates records of every kind, so that responses are not empty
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
