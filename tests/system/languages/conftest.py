"""Fixtures that run the toolchains of other languages."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from support import ROOT
from support.toolchains import TOOLCHAINS


@pytest.fixture(scope="session")
def run():
    """Run a program that must exit as expected, and return what it printed."""
    usual = os.environ | TOOLCHAINS
    if Path(trusted := "/etc/ssl/certs/ca-certificates.crt").exists():
        usual.setdefault("NODE_EXTRA_CA_CERTS", trusted)

    def run(*command, cwd, fails=False, stdin=None, **environ):
        done = subprocess.run(
            list(map(str, command)), cwd=cwd, env=usual | environ, input=stdin,
            capture_output=True, text=True, timeout=900, check=False,
        )  # fmt: skip
        assert bool(done.returncode) == fails, done.stdout + done.stderr
        return done.stdout + done.stderr if fails else done.stdout

    return run


@pytest.fixture(scope="session")
def copy_of(tmp_path_factory, run):
    """Copy a folder of the repository once, and install its packages if it is for Node."""
    made = {}

    def copy(folder):
        if folder not in made:
            place = shutil.copytree(ROOT / folder, tmp_path_factory.mktemp("copy") / "it")
            if (place / "package.json").exists():
                run("npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", cwd=place)
            made[folder] = place
        return made[folder]

    return copy
