"""A copy of the code in which mutants live: nothing that is worked on is ever touched."""

from __future__ import annotations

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

_LONGEST: Final = 600.0
"""Seconds for the tests of a mutant: one that hangs is as good as noticed."""

_SCHEMA_SOURCES: Final = (
    "migrations/",
    "fencepost/deliveries/states.py",
    "fencepost/store/schema.py",
)
"""A change to one of these makes the prepared cluster stale. A new revision just runs on it."""

_PLUGINS: Final = ("-pno:cacheprovider", "-pxdist", "-phypothesispytest", "-pmutants.order")

FAILED: Final = re.compile(r"^(?:FAILED|ERROR) (\S+?(?:\[.*?\])?)(?= - |$)", re.MULTILINE)
"""What stands in brackets may have spaces in it."""


@dataclass(frozen=True, slots=True)
class Told:
    """What tests said of a mutant.

    Attributes:
        killer: the test that failed; None: none did.
        seconds: how long it took.
    """

    killer: str | None
    seconds: float


class Tree:
    """A copy of all that Git would commit, with an environment whose Fencepost it is.

    Args:
        root: what to copy.
        folder: where to; what is there goes.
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
        # The copy comes first; what else is installed is that of the environment we run in.
        others = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})"
        (packages / "copy.pth").write_text(f"{folder}\n{others}\n", encoding="utf-8")
        self._python = place / "bin/python"
        self._cluster = cluster

    def try_out(self, mutant: Mutant, hint: str) -> Told:
        """Run the mutant's test files until one fails, first the tests that resemble ``hint``."""
        began = time.monotonic()
        path = self.folder / mutant.file
        was = path.read_bytes() if path.exists() else None
        self._write(path, mutant.text.encode())
        killer = None
        try:
            for tests in sorted(mutant.tests, key=lambda file: not hint.startswith(file)):
                is_fresh = was is not None and mutant.file.startswith(_SCHEMA_SOURCES)
                if killer := self.run(tests, f"--like={hint}", is_fresh=is_fresh):
                    break
        finally:
            self._write(path, was)
        return Told(killer, time.monotonic() - began)

    def run(self, tests: str, *more: str, is_fresh: bool = False) -> str | None:
        """Return the first test that fails. ``is_fresh`` builds the database from nothing."""
        environ = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": "tests"}
        environ.pop("PYTHONDONTWRITEBYTECODE", None)
        # A pytest that starts closes the usual root to the PostgreSQL of any other.
        environ["PYTEST_DEBUG_TEMPROOT"] = tempfile.mkdtemp(dir=self._cluster.parent)
        if not is_fresh:
            environ["TEST_CLUSTER"] = str(self._cluster)
        process = subprocess.Popen(
            ["nice", self._python, "-m", "pytest", "-xq", "--tb=no", *_PLUGINS, tests, *more],
            cwd=self.folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            env=environ, start_new_session=True,
        )  # fmt: skip
        try:
            output, _ = process.communicate(timeout=_LONGEST)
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
        # Python knows compiled files by size and second, which two mutants can share.
        for compiled in (path.parent / "__pycache__").glob(f"{path.stem}.*.pyc"):
            compiled.unlink()
