"""The wheel, and an environment that has nothing else."""

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.manual import ROOT, install_as_told


@pytest.fixture(scope="session")
def place() -> Iterator[Path]:
    """A directory that the embedded PostgreSQL can enter when the tests run as root.

    Every pytest run closes pytest's own temporary directory to other users.
    """
    folder = Path(tempfile.mkdtemp(prefix="fencepost-wheel-"))
    yield folder
    shutil.rmtree(folder)


@pytest.fixture(scope="session")
def wheel(place: Path) -> Path:
    """The wheel, built beside the sdist as `make dist` builds them."""
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "-d", str(place / "dist")],
        cwd=ROOT,
        check=True,
    )
    (built,) = place.glob("dist/*.whl")
    return built


@pytest.fixture(scope="session")
def server_env(place: Path, wheel: Path) -> Path:
    """An environment with nothing but what the tutorial installs."""
    return install_as_told(place / "server", f"{wheel}[server,embedded]")
