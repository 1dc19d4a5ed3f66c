"""Installing and starting Fencepost as a reader of the manual does."""

import os
import re
import shutil
import sys
from contextlib import contextmanager
from pathlib import Path

from support import ROOT
from support.commands import Terminal, steps
from support.ports import free_port
from support.waiting import eventually

OUTSIDE = os.environ | {
    "PATH": f"{sys.base_prefix}/bin{os.pathsep}{os.environ['PATH']}",  # the Python under test
    "PIP_CONSTRAINT": str(ROOT / "constraints.txt"),
}
TUTORIAL = list(steps((ROOT / "docs/tutorial.md").read_text(encoding="utf-8")))
INCIDENT_STORIES = re.compile(
    r"^## (Their outage|Our outage|A bad deploy)$(.*?)(?=^## )", re.MULTILINE | re.DOTALL
)
"""The sections that tests/worker/outages/test_incident_guide.py types, on a moved clock."""


def guide(name):
    return (ROOT / f"docs/guides/{name}.md").read_text(encoding="utf-8")


def runbooks():
    """Return the guides that say what to do about each alert."""
    return guide("monitoring") + guide("relay")


def follow_readme(first, second):
    """Start Fencepost as the README says, and deliver its event. Both terminals have its venv."""
    readme = (ROOT / "README.md").read_text(encoding="utf-8").replace("18080", str(free_port()))
    first.type_ahead(re.search(r"^\$ (.*fencepost up)$", readme, re.MULTILINE)[1])
    eventually(lambda: first.shows("Ctrl-C stops everything."), within=90)
    for commands, shown in steps(readme):
        second.follow(commands, shown)
    assert second.shows("DELIVERED")
    second.type("fencepost doctor")
    assert set(re.findall(r"^(ok|warning|problem) ", second.output, re.MULTILINE)) == {"ok"}
    assert first.end() == 0, first.output


def install_as_told(folder: Path, what: object) -> Path:
    """Type the tutorial's first block in a new folder, and return the environment's ``bin``."""
    folder.mkdir()
    with Terminal(folder, OUTSIDE | {"PIP_COMPILE": "1"}, name="install") as terminal:
        terminal.type(TUTORIAL[0][0].replace("path/to/fencepost[server,embedded]", str(what)))
    return folder / "venv" / "bin"


def copy_venv(source: Path, target: Path) -> Path:
    """Copy a virtual environment, and return its ``bin``. pip never changes a file in place."""
    shutil.copytree(source, target, symlinks=True, copy_function=os.link)
    for script in (target / "bin").iterdir():
        if script.is_file() and not script.is_symlink():
            text = script.read_bytes().replace(bytes(source), bytes(target))
            script.unlink()
            script.write_bytes(text)
            script.chmod(0o755)
    return target / "bin"


@contextmanager
def running_up(bin_dir: Path, folder: Path, start: str, **settings: str):
    """Run `fencepost up` in one terminal, and yield the environment for others."""
    folder.mkdir(exist_ok=True)
    if not (folder / "venv").exists():
        (folder / "venv").symlink_to(bin_dir.parent)
    dashboard = f"127.0.0.1:{free_port()}"
    environ = OUTSIDE | {"FENCEPOST_BIND": dashboard} | settings
    with Terminal(folder, environ, name="first") as first:
        first.type(". venv/bin/activate")
        first.type_ahead(start)
        eventually(lambda: first.shows(f"Log in     http://{dashboard}/login/"), within=90)
        eventually(lambda: first.shows("Ctrl-C stops everything."))
        yield environ
        assert first.end() == 0, first.output
    assert not (folder / ".fencepost" / "postgres" / "postmaster.pid").exists()


def with_uv(folder: Path) -> dict[str, str]:
    """Return a reader's environment in which ``uv``, linked into ``folder``, can be typed."""
    (folder / "uv").symlink_to(Path(sys.executable).with_name("uv"))
    return {name: text for name, text in OUTSIDE.items() if not name.startswith("PYT")} | {
        "PATH": f"{folder}{os.pathsep}{OUTSIDE['PATH']}",
        "UV_CONSTRAINT": OUTSIDE["PIP_CONSTRAINT"],
        "UV_HTTP_TIMEOUT": "300",
        "UV_PYTHON": sys.executable,
        "UV_SYSTEM_CERTS": "1",
    }
