"""Nothing is removed from the public interface. `make docs` only adds to its snapshot."""

import json

import public_interface

import fencepost

OPENAPI = json.loads((public_interface.ROOT / "docs/openapi.json").read_bytes())


def broken():
    return sorted(public_interface.promised() - public_interface.current(OPENAPI))


def test_everything_in_the_public_interface_snapshot_still_exists():
    assert broken() == []


def test_snapshot_check_detects_new_required_and_removed_arguments(monkeypatch):
    def publish(conn, event_type, payload, region): ...

    monkeypatch.setattr(fencepost, "publish", publish)
    assert "python fencepost.publish(tenant)" in broken()
    assert any(line.startswith("python fencepost.publish requires") for line in broken())


def test_the_manual_names_each_public_module():
    page = (public_interface.ROOT / "docs/reference/compatibility.md").read_text()
    for suffix in public_interface.MODULES:
        assert f"`fencepost{suffix}`" in page
