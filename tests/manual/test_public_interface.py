"""The snapshot of the public interface shows a review what a change takes away."""

import json

import public_interface

import fencepost

OPENAPI = json.loads((public_interface.ROOT / "docs/openapi.json").read_bytes())


def lost_lines():
    snapshot = public_interface.SNAPSHOT.read_text(encoding="utf-8")
    return {*snapshot.splitlines()} - {*public_interface.render(OPENAPI).splitlines()}


def test_everything_in_the_snapshot_exists():
    assert not lost_lines(), "give the changelog a step for each, and run: make docs"


def test_a_removed_or_newly_required_argument_takes_a_line_away(monkeypatch):
    def publish(conn, event_type, payload, region): ...

    monkeypatch.setattr(fencepost, "publish", publish)
    assert "python fencepost.publish(tenant)" in lost_lines()
    assert any(line.startswith("python fencepost.publish requires") for line in lost_lines())


def test_the_manual_names_each_public_module():
    page = (public_interface.ROOT / "docs/reference/compatibility.md").read_text()
    for suffix in public_interface.MODULES:
        assert f"`fencepost{suffix}`" in page
