"""Installing as applications do: beside their own libraries, and without root."""

import os
import pwd
import shutil
import subprocess
import sys
import tomllib

import pytest
from uv import find_uv_bin

from support import ROOT
from support.commands import Terminal
from support.manual import OUTSIDE, follow_readme
from support.ports import free_port

APPLICATION = """
[project]
name = "shop"
version = "1"
requires-python = ">=3.14,<3.16"
dependencies = ["cryptography>=49", "argon2-cffi-bindings>=26"]
"""
OLDER_MODELS = """
import pydantic, sqlmodel
from fencepost import InvalidInputError
from fencepost.events import encode_payload
class Bill(sqlmodel.SQLModel, table=True):
    id: int = sqlmodel.Field(primary_key=True)
class Paid(pydantic.BaseModel):
    the_bill: int | Bill = pydantic.Field(alias="bill")
assert encode_payload(Paid(bill=7), "application/json") == b'{"bill":7}'
try:
    raise SystemExit(encode_payload(Paid(bill=Bill(id=7)), "application/json"))
except InvalidInputError as error:
    assert "database row" in str(error)
"""
ENVIRON = {
    name: value for name, value in OUTSIDE.items() if not name.startswith(("PYTHON", "XDG_"))
}


def test_no_requirement_has_an_environment_marker():
    """uv and Poetry resolve for all platforms together, so its cap would bind the others."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    for group in (project["dependencies"], *project["optional-dependencies"].values()):
        assert [each for each in group if ";" in each] == []


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.parametrize("command", ["add --no-sync", "tool run poetry add --lock"])
def test_uv_and_poetry_resolve_fencepost_with_the_newest_cryptography(command, wheel, tmp_path):
    (tmp_path / "pyproject.toml").write_text(APPLICATION)
    environ = ENVIRON | {"UV_PYTHON": sys.executable, "POETRY_VIRTUALENVS_IN_PROJECT": "1"}
    arguments = [find_uv_bin(), "--system-certs", *command.split(), f"{wheel}[server]"]
    subprocess.run(arguments, cwd=tmp_path, env=environ, check=True)
    (lock,) = tmp_path.glob("*.lock")
    assert 'name = "gunicorn"' in lock.read_text()


@pytest.mark.slow
@pytest.mark.release
def test_aliases_are_sent_and_rows_refused_beside_an_older_pydantic(wheel, tmp_path):
    libraries = (wheel, "sqlmodel==0.0.27", "pydantic==2.12.0")
    uv = [find_uv_bin(), "--system-certs", "run", "--isolated", "--no-project", "--python=3.14"]
    arguments = [*uv, *(f"--with={each}" for each in libraries), "python", "-c", OLDER_MODELS]
    subprocess.run(arguments, cwd=tmp_path, env=ENVIRON, check=True)


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_non_root_user_can_install_and_follow_the_readme(source, wheel, place):
    user = pwd.getpwuid(os.getuid()) if os.getuid() else pwd.getpwnam("nobody")
    home = place / source
    home.mkdir()
    place.chmod(0o755)
    if source == "git":
        # pip asks for a partial clone. If a shallow origin cannot filter, git forks without end.
        options = ["--bare", "--no-hardlinks", "--config", "uploadpack.allowFilter=true"]
        clone = ["git", "clone", "-q", *options, ROOT, home / "origin"]
        subprocess.run(clone, check=True)
        what = f"fencepost[server,embedded] @ git+file://localhost{home}/origin"
    else:
        what = f"{shutil.copy(wheel, home)}[server,embedded]"
    environ = ENVIRON | {
        "HOME": str(home),
        "PIP_CONSTRAINT": shutil.copy(ROOT / "constraints.txt", home),
        "FENCEPOST_BIND": f"127.0.0.1:{free_port()}",
    }
    for path in (home, *home.rglob("*")):
        os.chown(path, user.pw_uid, user.pw_gid)
    login = {} if os.getuid() else {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
    with (
        Terminal(home, environ, name="first", **login) as first,
        Terminal(home, environ, name="second", **login) as second,
    ):
        first.type('test "$(id -u)" != 0\npython3 -m venv venv\n. venv/bin/activate')
        first.type(f"pip install --no-compile '{what}'")
        follow_readme(first, second)
