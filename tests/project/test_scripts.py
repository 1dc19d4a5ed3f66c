"""The Makefile's setup scripts find their prerequisites, or say which are missing."""

import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from support import ROOT

SCRIPTS = ROOT / "scripts"
SHELL = shutil.which("sh") or "sh"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A PATH with nothing on it but what the scripts take for granted: no apt-get, no Python."""
    folder = tmp_path / "bin"
    folder.mkdir()
    for name in ("id", "dirname", "grep", "sed", "sh", "tail"):
        program = shutil.which(name)
        assert program
        (folder / name).symlink_to(program)
    return folder


def program(path: Path, name: str, text: str) -> None:
    (path / name).write_text(f"#!{SHELL}\n{text}\n")
    (path / name).chmod(0o755)


def run(
    script: str, path: Path, *arguments: str, **environ: str
) -> subprocess.CompletedProcess[str]:
    variables: Mapping[str, str] = {"PATH": str(path), **environ}
    return subprocess.run(
        [SHELL, SCRIPTS / script, *(arguments or [str(path.parent / "venv"), "server"])],
        env=variables,
        check=False,
        capture_output=True,
        text=True,
    )


def python_as(path: Path, name: str, version, system="darwin", machine="arm64") -> None:
    """Put a Python on the PATH that reports another version and machine."""
    disguise = (
        "import platform, sys, sysconfig; sysconfig.get_config_vars(); "
        f"sys.version_info = {version}; sys.platform = '{system}'; "
        f"platform.machine = lambda: '{machine}'; exec(sys.argv[1])"
    )
    program(path, name, f'exec "{sys.executable}" -S -c "{disguise}" "$2"')


@pytest.mark.parametrize("version", [None, (3, 13), (3, 15)])
def test_setup_without_a_supported_python_says_which_one_is_needed(path: Path, version) -> None:
    if version:
        python_as(path, "python3", version)
    done = run("setup.sh", path)
    assert done.returncode == 1
    (line,) = done.stderr.splitlines()
    assert "Python 3.14 (sudo sh scripts/install_python.sh" in line
    assert not (path.parent / "venv").exists()


@pytest.mark.parametrize(
    ("system", "machine", "chosen"),
    [
        ("linux", "x86_64", "python3"),
        ("linux", "aarch64", "python3.14"),
        ("darwin", "x86_64", "python3.14"),
        ("darwin", "arm64", "python3.14"),
    ],
)
def test_python_version_without_wheels_is_skipped(path: Path, system, machine, chosen) -> None:
    python_as(path, "python3", (3, 15), system, machine)
    python_as(path, "python3.14", (3, 14), system, machine)
    assert run("python.sh", path).stdout.strip() == chosen


def test_a_python_that_the_user_chose_is_not_replaced(path: Path) -> None:
    python_as(path, "python3", (3, 14))
    python_as(path, "old", (3, 13))
    assert run("python.sh", path, PYTHON="old").returncode == 1


def test_an_environment_with_an_unsupported_python_is_not_used(path: Path, tmp_path: Path) -> None:
    folder = tmp_path / "venv/bin"
    folder.mkdir(parents=True)
    program(folder, "python", 'test "$1" = -m')  # it has pip, and fails the check of its version
    assert "Missing: Python 3.14" in run("setup.sh", path).stderr


def test_installing_python_names_micromamba_if_that_is_missing(path: Path) -> None:
    (path / "cat").symlink_to(shutil.which("cat"))
    done = run("install_python.sh", path)
    assert done.returncode == 1
    assert done.stderr.startswith("Missing: micromamba")


def test_all_missing_packages_are_named_in_one_line(path: Path) -> None:
    (path / "id").unlink()
    program(path, "id", "echo 1000")
    program(path, "apt-get", "exit 1")
    program(path, "python3", 'case "$2" in *ensurepip*) exit 1;; *print*) echo 3.14;; esac')
    program(path, "node", "exit 0")
    done = run("needs.sh", path, "python", "nodejs", "no-such-tool")
    assert done.returncode == 1
    assert done.stderr == "Missing: packages (sudo apt install python3.14-venv no-such-tool)\n"


def test_a_mac_is_told_how_to_get_its_loopback_addresses(path: Path) -> None:
    program(path, "uname", "echo Darwin")
    program(path, "ifconfig", "echo 'inet 127.0.0.1 netmask 0xff000000'")
    assert "sudo sh scripts/loopback.sh" in run("needs.sh", path, "loopback").stderr
    program(path, "ifconfig", 'echo "inet $3 netmask 0xff000000"')
    added = run("loopback.sh", path).stdout
    program(path, "ifconfig", f"echo '{added}'")
    assert run("needs.sh", path, "loopback").returncode == 0


def test_chromium_is_found_under_the_name_chromium_browser(path: Path) -> None:
    program(path, "chromium-browser", "exit 0")
    assert run("chromium.sh", path).stdout.strip() == str(path / "chromium-browser")
    assert run("needs.sh", path, "chromium").returncode == 0


def test_chrome_is_found_among_the_applications_of_a_mac(path: Path, tmp_path: Path) -> None:
    folder = tmp_path / "Applications/Google Chrome.app/Contents/MacOS"
    folder.mkdir(parents=True)
    program(folder, "Google Chrome", "exit 0")
    found = run("chromium.sh", path, HOME=str(tmp_path)).stdout.strip()
    assert found == str(folder / "Google Chrome")


def test_a_failed_installation_shows_the_reason(path: Path, tmp_path: Path) -> None:
    folder = tmp_path / "venv/bin"
    folder.mkdir(parents=True)
    pip = 'case "$*" in *--quiet*) exit 1;; *install*) echo "needs Python 3.14.5"; exit 1;; esac'
    program(folder, "python", pip)
    done = run("setup.sh", path)
    assert done.returncode == 1
    assert "needs Python 3.14.5" in done.stderr
