"""Short soaks; ``make soak`` and ``make soak-relay`` are the long ones."""

import os
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from support.random_faults import CRASH, FREEZE, KILL, SWITCHOVER
from system.soak import relay
from system.soak.single import Account, main, run_in_folder, soak

SEED = int(os.environ.get("TEST_SEED", "11"))


def test_nothing_is_lost_under_random_faults(tmp_path: Path) -> None:
    account = soak(3_000, SEED, tmp_path)
    assert account.faults == ()
    told = dict(account.rows)
    assert (
        told["deliveries that reached DELIVERED"] == told["events acknowledged to their producer"]
    )
    assert told["requests that a receiver saw again"] > 0


def test_each_row_of_two_sources_is_one_event_while_all_servers_crash():
    account = run_in_folder(partial(relay.soak, 3_000, SEED))
    assert account.faults == ()
    rows = dict(account.rows)
    assert rows["effects at the receiver"] + rows["rows refused and kept"] >= 3_000
    assert all(rows[name] for name in (CRASH, FREEZE, KILL, "rows rolled back"))
    assert rows[SWITCHOVER] >= 2


def test_soak_check_detects_events_out_of_order():
    def early(*answers):
        requests = [("-", event, "1", "1", status, "/t") for event, status in answers]
        events = {(1, "t"): "first", (3, "t"): "second"}
        return relay.count_early_requests([relay.Endpoint("t", is_ordered=True)], events, requests)

    first, second = ("first", "204"), ("second", "204")
    assert early(first, second, first) == 0
    assert early(("first", "0"), second, first) == 1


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
