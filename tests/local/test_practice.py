"""The practice receiver's port."""

import pytest

from fencepost.errors import SettingsError
from fencepost.local import practice
from support.ports import free_port


def test_receiver_listens_on_the_given_port_and_fails_if_it_is_in_use(tmp_path):
    port = free_port()
    with practice.run_receiver(tmp_path, port):
        assert practice.fetch_response_status(port) == 200
        with (
            pytest.raises(SettingsError, match=f"port {port}"),
            practice.run_receiver(tmp_path, port),
        ):
            pass
