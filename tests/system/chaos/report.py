"""``make chaos``: inject every fault of the catalogue, and print each result."""

import argparse
import os
import random
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Final
from xml.etree import ElementTree as ET

from support.catalogue import FAULTS, TESTS, Test

NEEDS_ROOT: Final = "system/hosts"


@dataclass(frozen=True)
class Run:
    """A test's result, over all its parameters."""

    result: str
    seconds: float


def run(tests: Iterable[Test], seed: int) -> Mapping[Test, Run]:
    """Run the tests, each folder in its own process, with fsync on.

    Args:
        tests: the tests to run, without duplicates.
        seed: the seed for randomized tests.
    """
    runs: dict[Test, Run] = {}
    environ = os.environ | {"TEST_SEED": str(seed), "TEST_FSYNC": "on", "TEST_SEALED": "1"}
    for folder, some in groupby(sorted(tests, key=_folder), _folder):
        names = [f"{TESTS / test.path}::{test.function}" for test in some]
        command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *names]
        if folder == NEEDS_ROOT:
            command = [*shlex.split(os.environ.get("AS_ROOT", "")), *command]
        with tempfile.NamedTemporaryFile(suffix=".xml") as report:
            subprocess.run([*command, f"--junitxml={report.name}"], env=environ, check=False)
            runs |= dict(_read(Path(report.name)))
    return runs


def _folder(test: Test) -> str:
    return test.path.rpartition("/")[0]


def _read(report: Path) -> Iterator[tuple[Test, Run]]:
    """Read pytest's report; a test with parameters is one test."""
    found: dict[Test, list[ET.Element]] = {}
    for case in ET.parse(report).iter("testcase"):  # noqa: S314 - pytest wrote it
        path = case.attrib["classname"].removeprefix("tests.").replace(".", "/") + ".py"
        found.setdefault(Test(path, case.attrib["name"].partition("[")[0]), []).append(case)
    for test, cases in found.items():
        is_well = all(case.find(end) is None for case in cases for end in ("failure", "error"))
        seconds = sum(float(case.attrib["time"]) for case in cases)
        yield test, Run("held" if is_well else "FAILED", seconds)


def table(runs: Mapping[Test, Run]) -> Iterator[str]:
    """Yield a line for each fault and each of its tests."""
    not_run = Run("NOT RUN", 0)
    for subject, trials in FAULTS.items():
        yield f"\n{subject}"
        for trial in trials:
            yield f"{trial.number:>4}  {trial.what}"
            for test in trial.tests:
                found = runs.get(test, not_run)
                yield f"      {found.result:<7} {found.seconds:>6.1f} s  {test.says}"
            if trial.why_not:
                yield f"      {trial.why_not}"


def main() -> int:
    """Run every test of the catalogue. Return 1 if any failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    seed = parser.parse_args().seed
    faults = [trial for trials in FAULTS.values() for trial in trials]
    tests = {test for trial in faults for test in trial.tests}
    print(f"seed {seed}", flush=True)
    runs = run(tests, seed)
    print(*table(runs), sep="\n")
    failed = sum(runs[test].result != "held" if test in runs else 1 for test in tests)
    print(
        f"\n{sum(bool(trial.tests) for trial in faults)} of {len(faults)} faults caused by"
        f" {len(tests)} tests, {failed} of which failed; again: make chaos SEED={seed}"
    )
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
