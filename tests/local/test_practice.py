"""The practice receiver's port."""

from __future__ import annotations

import pytest

from fencepost.errors import SettingsError
from fencepost.local import practice
from support.ports import free_port


def test_it_listens_on_the_port_that_is_set_or_says_why_not(tmp_path):
    port = free_port()
    with practice.run_receiver(tmp_path, port):
        assert practice.fetch_response_status(port) == 200
        with (
            pytest.raises(SettingsError, match=f"port {port}"),
            practice.run_receiver(tmp_path, port),
        ):
            pass
