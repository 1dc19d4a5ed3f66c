"""Preparing the ``FENCEPOST_HOME`` folder."""

import pytest

from fencepost.errors import SettingsError
from fencepost.local.home import prepare_home
from fencepost.local.ports import LastUsedPortFile


def test_gitignore_keeps_existing_rules_and_gains_ours_once(tmp_path):
    rules = tmp_path / ".gitignore"
    rules.write_text("*.pyc")
    prepare_home(tmp_path)
    prepare_home(tmp_path)
    lines = rules.read_text().splitlines()
    assert (lines[0], lines.count("/keys")) == ("*.pyc", 1)
    assert not {"*", "/.gitignore"} & set(lines)


def test_uncreatable_home_is_an_error_but_choosing_a_port_still_works(tmp_path):
    (tmp_path / "file").touch()
    home = tmp_path / "file" / "home"
    with pytest.raises(SettingsError, match="FENCEPOST_HOME"):
        prepare_home(home)
    assert LastUsedPortFile(home / "practice_port").bind_first_free_port(int, 9000) == 9000
