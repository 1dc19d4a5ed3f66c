"""Libraries whose internals we use are capped at the tested minor version."""

import tomllib
from importlib.metadata import version

import gunicorn
import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from fencepost.dashboard import __main__ as dashboard
from support import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
ALLOWED = {
    each.name: each.specifier
    for each in map(Requirement, PROJECT["optional-dependencies"]["server"])
}


@pytest.mark.parametrize(
    "name",
    ["authlib", "common-expression-language", "gunicorn", "sqlalchemy", "urllib3", "werkzeug"],
)
def test_a_library_is_capped_at_the_minor_version_that_is_tested(name):
    pins = (ROOT / "constraints.txt").read_text().split()
    (pin,) = (Version(each.partition("==")[2]) for each in pins if each.startswith(f"{name}=="))
    assert version(name) in ALLOWED[name]
    assert f"{pin.major}.{pin.minor + 1}" not in ALLOWED[name]


def test_dashboard_refuses_to_start_on_an_untested_gunicorn(monkeypatch, capsys):
    (cap,) = (each.version for each in ALLOWED["gunicorn"] if each.operator == "<")
    monkeypatch.setattr(gunicorn, "version_info", (*Version(cap).release, 0))
    monkeypatch.setattr(dashboard.logs, "install_stderr_logging", lambda _level: None)
    monkeypatch.setattr(dashboard.processes, "flush_or_discard_stderr", lambda: None)
    monkeypatch.setattr(dashboard, "load_startup_settings", lambda: pytest.fail("it starts"))
    assert dashboard.main() == 2
    assert f"pip install 'gunicorn<{cap}'" in capsys.readouterr().err
