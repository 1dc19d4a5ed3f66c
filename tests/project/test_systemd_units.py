"""The systemd units are valid and sandboxed."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from fencepost.cli.run import units_command
from fencepost.settings import Settings
from fencepost.worker.worker import OUTCOME_WRITE_GRACE_SECONDS
from support import ROOT

UNITS = sorted((ROOT / "deploy/systemd").glob("*.service"))
MOST_EXPOSED = "15"
"""The highest exposure score allowed, in tenths. A unit without hardening has 9.2 or more."""


def systemd_analyze(*arguments: object) -> str:
    done = subprocess.run(
        ["systemd-analyze", *map(str, arguments)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr
    return done.stderr


@pytest.mark.programs
@pytest.mark.slow
def test_generated_units_are_valid_and_start_the_installed_program(tmp_path: Path) -> None:
    program = Path(sys.executable).with_name("fencepost")
    command = [str(program), "units", "--root", str(tmp_path)]
    written = subprocess.check_output(command, text=True).split()
    assert {Path(one).name for one in written} == {"fencepost.conf", *(unit.name for unit in UNITS)}
    for one in map(Path, written):
        if one.suffix == ".service":
            assert f"ExecStart={program} " in one.read_text()
            unit = one.rename(one.with_name(one.name.replace("@", "@1")))
            assert systemd_analyze("verify", "--man=no", unit) == ""


@pytest.mark.programs
def test_a_unit_finds_a_program_whose_path_has_a_space_or_a_percent_sign(tmp_path, monkeypatch):
    scripts = tmp_path / "my apps 100%h"
    scripts.mkdir()
    (scripts / "fencepost").touch(mode=0o755)
    monkeypatch.setattr("sysconfig.get_path", lambda _: str(scripts))
    assert CliRunner().invoke(units_command, ["--root", str(tmp_path)]).exit_code == 0
    unit = tmp_path / "etc/systemd/system/fencepost-migrate.service"
    assert systemd_analyze("verify", "--man=no", unit) == ""


@pytest.mark.programs
@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.name)
def test_unit_exposure_score_is_within_the_threshold(unit: Path) -> None:
    systemd_analyze("security", "--offline=true", f"--threshold={MOST_EXPOSED}", unit)


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.name)
def test_unit_credentials_match_its_file_settings(unit: Path) -> None:
    text = unit.read_text()
    handed = set(re.findall(r"^LoadCredential=([a-z-]+):/etc/fencepost/\1$", text, re.MULTILINE))
    named = dict(re.findall(r"^Environment=(FENCEPOST_\w+)_FILE=%d/([a-z-]+)$", text, re.MULTILINE))
    optional = set(re.findall(r"^SetCredential=([a-z-]+):\\n$", text, re.MULTILINE))
    assert optional <= handed
    assert set(named.values()) == handed - optional != set()
    settings = {f"FENCEPOST_{name.upper()}" for name in Settings.__dataclass_fields__}
    assert named.keys() <= settings


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.name)
def test_a_unit_blocks_no_address(unit: Path) -> None:
    """IPAddressDeny ignores ports, and some clouds serve DNS at their metadata address."""
    assert "IPAddressDeny=" not in unit.read_text()


def test_c18_worker_stop_timeout_exceeds_the_request_deadline() -> None:
    """This holds for the default deadline. A longer one needs a longer TimeoutStopSec."""
    (unit,) = [unit for unit in UNITS if "worker" in unit.name]
    (given,) = re.findall(r"^TimeoutStopSec=(\d+)$", unit.read_text(), re.MULTILINE)
    assert int(given) > Settings.load({}).deadline_seconds + 2 * OUTCOME_WRITE_GRACE_SECONDS
