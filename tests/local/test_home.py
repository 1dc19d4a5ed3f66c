"""``FENCEPOST_HOME`` among the user's own files."""

import pytest

from fencepost.errors import SettingsError
from fencepost.local.home import prepare_home
from fencepost.local.ports import LastUsedPortFile


def test_the_users_own_rules_stay_and_ours_are_added_once(tmp_path):
    rules = tmp_path / ".gitignore"
    rules.write_text("*.pyc")
    prepare_home(tmp_path)
    prepare_home(tmp_path)
    lines = rules.read_text().splitlines()
    assert (lines[0], lines.count("/keys")) == ("*.pyc", 1)
    assert not {"*", "/.gitignore"} & set(lines)


def test_a_folder_that_cannot_be_made_is_named_but_a_port_needs_none(tmp_path):
    (tmp_path / "file").touch()
    home = tmp_path / "file" / "home"
    with pytest.raises(SettingsError, match="FENCEPOST_HOME"):
        prepare_home(home)
    assert LastUsedPortFile(home / "practice_port").bind_first_free_port(int, 9000) == 9000
