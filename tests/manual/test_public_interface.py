"""What has been public stays. `make docs` adds to the snapshot, and never takes from it."""

import json

import public_interface

import fencepost

OPENAPI = json.loads((public_interface.ROOT / "docs/openapi.json").read_bytes())


def broken():
    return sorted(public_interface.promised() - public_interface.current(OPENAPI))


def test_all_that_was_promised_is_there():
    assert broken() == []


def test_a_new_required_argument_and_a_lost_one_are_noticed(monkeypatch):
    def publish(conn, event_type, payload, region): ...

    monkeypatch.setattr(fencepost, "publish", publish)
    assert "python fencepost.publish(tenant)" in broken()
    assert any(line.startswith("python fencepost.publish requires") for line in broken())


def test_the_manual_names_each_public_module():
    page = (public_interface.ROOT / "docs/reference/compatibility.md").read_text()
    for suffix in public_interface.MODULES:
        assert f"`fencepost{suffix}`" in page
