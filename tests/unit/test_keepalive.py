"""How long an idle connection is kept."""

from __future__ import annotations

import pytest

from fencepost.worker.transport.base import idle_seconds


@pytest.mark.parametrize(
    ("keep_alive", "seconds"),
    [
        (None, 1.5),
        ("max=100", 1.5),
        ("timeout=rubbish", 1.5),
        ("timeout=0", 0),
        ("timeout=1", 0.5),
        ("timeout=5", 4),
        ('max=100, Timeout = "75"', 74),
    ],
)
def test_a_connection_waits_less_than_its_receiver_does(
    keep_alive: str | None, seconds: float
) -> None:
    assert idle_seconds(keep_alive) == seconds
