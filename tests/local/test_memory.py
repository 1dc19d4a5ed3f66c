"""How the embedded server sizes ``shared_buffers``."""

from pathlib import Path

import pytest

from fencepost.local.postgres import shared_buffers_setting


@pytest.mark.parametrize(
    ("limit", "expected"), [(2**30, "128MB"), (3 * 2**29, "192MB"), (1, "128MB")]
)
def test_shared_buffers_is_an_eighth_of_the_limit_and_at_least_128_mb(
    tmp_path: Path, limit: int, expected: str
) -> None:
    told = tmp_path / "memory.max"
    told.write_text(f"{limit}\n")
    assert shared_buffers_setting(told) == expected


def test_unlimited_cgroup_is_treated_like_no_cgroup(tmp_path: Path) -> None:
    unlimited = tmp_path / "memory.max"
    unlimited.write_text("max\n")
    assert shared_buffers_setting(unlimited) == shared_buffers_setting(tmp_path / "nothing")
