"""The README's two commands work in a bare Debian 12, for a user who is not root."""

import os
import re
import signal
import subprocess
from dataclasses import replace
from pathlib import Path

import psutil
import pytest
import requests

from support import ROOT
from support.containers import PATH, Image, add_micromamba, bootstrap, online, run_step
from support.ports import free_port
from support.programs import Running
from support.waiting import eventually

HOME = "/home/newcomer"
CLONE = f"{HOME}/fencepost"
README = (ROOT / "README.md").read_text(encoding="utf-8")


def install(debian: Image, packages: str) -> None:
    script = f"apt-get update && apt-get install -y --no-install-recommends {packages}"
    run_step(debian, script, {"DEBIAN_FRONTEND": "noninteractive"})


def named_in_readme(command: str) -> str:
    """Return the packages in the command's row of the README's table."""
    return re.search(rf"\| `{command}` \|.*`sudo apt install ([^`]+)`", README)[1]


def prepare(root: Path) -> Image:
    """Create a Debian with its own Python, make, a user and a clone of the last commit."""
    debian = bootstrap("bookworm", root)
    install(debian, "make python3")
    debian.output("useradd", "--create-home", "--uid", "1000", "newcomer")
    # With hard links, chown would also change the files of this repository.
    subprocess.run(["git", "clone", "-q", "--no-hardlinks", ROOT, debian.at(CLONE)], check=True)
    debian.output("chown", "-R", "newcomer:", CLONE)
    return debian


def as_newcomer(debian: Image, **variables: str) -> Image:
    env = {"PATH": "/usr/local/bin:/usr/bin:/bin", "HOME": HOME, **variables}
    terminals = {"/dev/pts": Path("/dev/pts")}
    return online(replace(debian, user="1000:1000", workdir=CLONE, env=env, mounts=terminals))


def make(user: Image, target: str, log: Path) -> Running:
    # The shell stays as process 1, to reap orphans.
    return Running(user.argv(["sh", "-c", f"make {target}; exit"]), {"PATH": PATH}, log)


@pytest.fixture(scope="module")
def untouched(tmp_path_factory):
    assert os.geteuid() == 0, "a Debian root needs root: run `make test-bare`"
    return prepare(tmp_path_factory.mktemp("bare") / "root")


@pytest.fixture(scope="module")
def with_python(untouched, tmp_path_factory):
    """The same Debian, with all that the README names for ``make demo``."""
    debian = untouched.copy(tmp_path_factory.mktemp("python") / "root")
    install(debian, named_in_readme("make demo"))
    add_micromamba(debian)
    command = re.search(r"## Python .*?^\$ sudo (.*?)$", README, re.DOTALL | re.MULTILINE)[1]
    # Others can use this Python even if root's files are private by default.
    run_step(debian, f"cd {CLONE} && umask 077 && {command}", {"HOME": "/root"})
    return debian


@pytest.fixture
def debian(with_python, tmp_path):
    return with_python.copy(tmp_path / "root")


def refusal_of_make(debian: Image, target: str) -> str:
    done = as_newcomer(debian).run("make", target)
    assert done.returncode != 0
    assert not debian.at(f"{CLONE}/.venv").exists()
    ours, _of_make = (done.stdout + done.stderr).splitlines()
    return ours


def test_make_demo_first_says_how_to_get_python(untouched):
    assert refusal_of_make(untouched, "demo") == (
        "Missing: Python 3.14 (sudo sh scripts/install_python.sh, or make PYTHON=/path/to/python)"
    )


def test_make_test_first_names_missing_packages_in_one_line(with_python):
    expected = "Missing: packages (sudo apt install chromium libatomic1)"
    assert refusal_of_make(with_python, "test") == expected


def test_installing_python_again_keeps_environments_and_the_systems_authorities(debian):
    authorities = sorted(debian.at("/etc/ssl/certs").iterdir())
    debian.output("python3.14", "-m", "venv", "/opt/fencepost")
    run_step(debian, f"sh {CLONE}/scripts/install_python.sh", {"HOME": "/root"})
    assert sorted(debian.at("/etc/ssl/certs").iterdir()) == authorities
    ask = "import ssl; print(*ssl.get_default_verify_paths()[:2])"
    paths = as_newcomer(debian).output("/opt/fencepost/bin/python", "-c", ask).split()
    found = debian.output("realpath", *paths).split()
    assert found == ["/etc/ssl/certs/ca-certificates.crt", "/etc/ssl/certs"]


def test_make_demo_runs_until_it_is_interrupted(debian, tmp_path):
    address = f"127.0.0.1:{free_port()}"
    with make(as_newcomer(debian, FENCEPOST_BIND=address), "demo", tmp_path / "log") as demo:
        eventually(lambda: "Ctrl-C" in demo.log.read_text() or not demo.is_running, within=900)
        assert f"http://{address}/login/" in demo.log.read_text()
        assert requests.get(f"http://{address}/readyz", timeout=60).ok
        descendants = psutil.Process(demo.pid).children(recursive=True)
        (program,) = next(each for each in descendants if each.name() == "make").children()
        program.send_signal(signal.SIGINT)
        assert demo.wait(120) == 0
        assert "Traceback" not in demo.log.read_text()


def test_make_test_passes(debian, tmp_path):
    install(debian, named_in_readme("make test"))
    with make(as_newcomer(debian), "--keep-going test", tmp_path / "log") as tests:
        assert tests.wait(3600) == 0
