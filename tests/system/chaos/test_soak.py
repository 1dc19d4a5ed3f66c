"""A short soak; ``make soak`` is the long one."""

import os
from contextlib import suppress
from pathlib import Path

import pytest

from system.soak.single import Account, main, soak

SEED = int(os.environ.get("TEST_SEED", "11"))


def test_nothing_is_lost_under_random_faults(tmp_path: Path) -> None:
    account = soak(3_000, SEED, tmp_path)
    assert account.faults == ()
    told = dict(account.rows)
    assert (
        told["deliveries that reached DELIVERED"] == told["events acknowledged to their producer"]
    )
    assert told["requests that a receiver saw again"] > 0


@pytest.mark.parametrize("ending", ["passes", "finds a fault", "breaks off"])
def test_only_a_failed_run_keeps_its_data_and_says_where(monkeypatch, tmp_path, capsys, ending):
    def run(_count, _seed, folder, **_):
        (folder / "requests").touch()
        if ending == "breaks off":
            raise TimeoutError
        return Account((), () if ending == "passes" else ("lost",))

    monkeypatch.setattr("sys.argv", ["soak"])
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with suppress(TimeoutError):
        assert main(run) == (ending != "passes")
    kept = [file.parent for file in tmp_path.glob("*/requests")]
    assert len(kept) == (ending != "passes")
    assert all(str(folder) in capsys.readouterr().out for folder in kept)
