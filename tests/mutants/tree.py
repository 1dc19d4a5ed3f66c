"""Runs mutants in a copy of the repository, so that the working tree is never changed."""

import os
import re
import shutil
import signal
import subprocess
import sysconfig
import tempfile
import time
import venv
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from mutants.mutant import Mutant

_TIMEOUT_SECONDS: Final = 600.0
"""The timeout of a test run, in seconds. A mutant that makes its tests hang counts as killed."""

_SCHEMA_SOURCES: Final = (
    "migrations/",
    "fencepost/deliveries/states.py",
    "fencepost/store/schema.py",
)
"""A change to one of these makes the prepared cluster stale. A new revision just runs on it."""

_PLUGINS: Final = ("-pno:cacheprovider", "-pxdist", "-phypothesispytest", "-pmutants.order")

FAILED: Final = re.compile(r"^(?:FAILED|ERROR) (\S+?(?:\[.*?\])?)(?= - |$)", re.MULTILINE)
"""Matches a failed test's id, whose parameters may contain spaces."""


@dataclass(frozen=True, slots=True)
class MutantResult:
    """The result of running a mutant's tests.

    Attributes:
        killer: the test that failed, or None if the mutant survived.
        seconds: how long the tests ran.
    """

    killer: str | None
    seconds: float


class Tree:
    """A copy of the files that Git does not ignore, with a virtual environment that imports it.

    Args:
        root: the repository to copy.
        folder: the destination, which is deleted first.
        cluster: a data folder with the unmutated schema, which each run copies.
    """

    def __init__(self, root: Path, folder: Path, cluster: Path) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        self.folder = folder
        listed = subprocess.run(
            ["git", "-C", root, "ls-files", "-z", "-co", "--exclude-standard"],
            check=True, capture_output=True, text=True,
        ).stdout  # fmt: skip
        for name in filter(None, listed.split("\0")):
            if (root / name).exists():
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(root / name, folder / name, follow_symlinks=False)
        place = folder / ".venv"
        venv.create(place, symlinks=True)
        packages = Path(sysconfig.get_path("purelib", vars={"base": str(place)}))
        # The copy is first on the path. Other packages come from the current environment.
        others = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})"
        (packages / "copy.pth").write_text(f"{folder}\n{others}\n", encoding="utf-8")
        self._python = place / "bin/python"
        self._cluster = cluster

    def try_out(self, mutant: Mutant, hint: str) -> MutantResult:
        """Run the mutant's test files until one fails, first the tests that resemble ``hint``."""
        began = time.monotonic()
        path = self.folder / mutant.file
        was = path.read_bytes() if path.exists() else None
        is_fresh = was is not None and mutant.file.startswith(_SCHEMA_SOURCES)
        baseline = {file: file.read_bytes() for file in self.folder.glob("migrations/schema/*")}
        self._write(path, mutant.text.encode())
        killer = None
        try:
            if is_fresh:  # or the stale baseline would fail every test
                command = ["nice", self._python, "scripts/schema_files.py"]
                subprocess.run(command, cwd=self.folder, check=True, capture_output=True)
            for tests in sorted(mutant.tests, key=lambda file: not hint.startswith(file)):
                if killer := self.run(tests, f"--like={hint}", is_fresh=is_fresh):
                    break
        finally:
            self._write(path, was)
            for file, text in baseline.items():
                file.write_bytes(text)
        return MutantResult(killer, time.monotonic() - began)

    def run(self, tests: str, *more: str, is_fresh: bool = False) -> str | None:
        """Return the first test that fails. ``is_fresh`` builds the database from nothing."""
        environ = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": "tests"}
        environ["TEST_SHRINK"] = "0"  # shrinking replays a failed history dozens of times
        environ.pop("PYTHONDONTWRITEBYTECODE", None)
        # pytest makes its temporary root private, which would lock out other runs' PostgreSQL.
        environ["PYTEST_DEBUG_TEMPROOT"] = tempfile.mkdtemp(dir=self._cluster.parent)
        if not is_fresh:
            environ["TEST_CLUSTER"] = str(self._cluster)
        process = subprocess.Popen(
            ["nice", self._python, "-m", "pytest", "-xq", "--tb=no", *_PLUGINS, tests, *more],
            cwd=self.folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            env=environ, start_new_session=True,
        )  # fmt: skip
        try:
            output, _ = process.communicate(timeout=_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            process.communicate()
            return f"{tests} (it hung)"
        if process.returncode == 0:
            return None
        found = FAILED.search(output)
        return found[1] if found else f"{tests} (it does not start)"

    @staticmethod
    def _write(path: Path, text: bytes | None) -> None:
        if text is None:
            path.unlink()
        else:
            path.write_bytes(text)
        # Python validates a .pyc by size and mtime in seconds, which two mutants can share.
        for compiled in (path.parent / "__pycache__").glob(f"{path.stem}.*.pyc"):
            compiled.unlink()
