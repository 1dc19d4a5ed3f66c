"""CI continues after a failed stage, and lists all failures at the end."""

import os
import subprocess
import sys

import pytest
import yaml

from support import ROOT

# Without the flags of the make that runs these tests.
ENVIRON = {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
MAKEFILE = f"""
lint: lint.first lint.second
lint.first lint.second:
\tfalse
test:
\t{sys.executable} -m pytest -ra
good:
\ttouch reached
"""
TESTS = """
def test_good(): pass
def test_bad(): print("ERROR in a log"); assert 0
def test_broken(no_such_fixture): pass
"""


def run(*command, cwd):
    return subprocess.run(
        command, cwd=cwd, env=ENVIRON, capture_output=True, text=True, check=False
    )


@pytest.fixture
def stages(tmp_path):
    (tmp_path / "Makefile").write_text(MAKEFILE)
    (tmp_path / "test_it.py").write_text(TESTS)
    return lambda *names: run("bash", ROOT / "scripts/stages.sh", *names, cwd=tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("second", ["test", "test good"])
def test_every_failure_is_listed_by_stage_and_test(stages, tmp_path, second):
    done = stages("lint", second, "good")
    assert done.returncode == 1
    assert (tmp_path / "reached").exists()
    assert done.stdout.partition("=== Failures\n")[2].splitlines() == [
        "lint",
        "  lint.first: Error 1",
        "  lint.second: Error 1",
        second,
        "  test: Error 1",
        "    ERROR test_it.py::test_broken",
        "    FAILED test_it.py::test_bad - assert 0",
    ]


def test_passing_stages_print_no_failure_list(stages):
    done = stages("good")
    assert done.returncode == 0
    assert "Failures" not in done.stdout


def test_a_stage_that_does_not_exist_fails(stages):
    done = stages("mistyped", "good")
    assert done.returncode == 1
    assert "mistyped" in done.stdout.partition("=== Failures")[2]


@pytest.mark.parametrize("target", ["lint", "test", "test-slow"])
def test_failed_command_does_not_skip_the_rest_of_its_make_target(target):
    installed = ["-osetup", "-oneeds.test", "-oneeds.slow", "-otoolchains", "NODE_PACKAGES="]
    failing = ["make", *installed, "BIN=/nonexistent", "AS_ROOT=", target]
    planned = run(*failing, "--dry-run", cwd=ROOT).stdout
    assert planned.count("/nonexistent/") > 1
    assert run(*failing, "--keep-going", cwd=ROOT).stdout == planned


def test_github_runs_the_commands_of_ci_and_those_for_which_two_cores_lack_the_time():
    def commands(*targets):
        return set(run("make", "--dry-run", *targets, cwd=ROOT).stdout.splitlines())

    (of_ci,) = commands("test-all")
    stages = of_ci.partition("stages.sh")[2].replace("'", "").split()
    jobs = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]
    targets = " ".join(jobs["debian"]["strategy"]["matrix"]["targets"]).split()
    others = ("test-long", "test-browsers", "test-deploy", "test-languages")
    assert commands(*targets) == commands(*stages, *others)
    assert commands(*stages) > commands("lint", "test", "test-slow")
