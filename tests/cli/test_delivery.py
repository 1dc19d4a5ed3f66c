"""``fencepost delivery``, ``fencepost event`` and ``fencepost stats``."""

import re
import uuid

import pytest

from support.commands import Commands
from support.records import Records
from support.transitions import roll

NOBODY = uuid.UUID(int=7)


def test_show_prints_one_timeline_line_per_transition(
    fencepost: Commands, records: Records
) -> None:
    (found,) = records.deliveries(records.subscription("shop").id)
    records.send(found, 503)
    records.send(found, 200, "worker-b")

    printed = fencepost.run("delivery", "show", found).stdout
    lines = [line for line in printed.splitlines() if line.startswith("[")]
    states = [re.match(r"\[\d\d:\d\d\.\d{3}\] (\w+) +- .", line) for line in lines]
    assert [state and state[1] for state in states] == [
        "RECEIVED", "ENCRYPTED", "LEASED", "ATTEMPTED", "FAILED", "RETRIED",
        "LEASED", "ATTEMPTED", "DELIVERED",
    ]  # fmt: skip
    assert "POST https://hooks.example.test/in (attempt 1)" in lines[3]
    assert "HTTP 503 (latency 105 ms)" in lines[4]
    assert "worker-b" in lines[6]
    assert "DELIVERED after 2 attempts" in printed
    received = r"^received +\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}Z$"
    assert re.search(received, printed, re.MULTILINE)
    assert " total: " in printed
    assert re.search(r"^why +shop answered 200 on attempt 2", printed, re.MULTILINE)
    assert "- Attempt 1 ended with HTTP 503." in printed


def test_show_reports_a_fenced_write(fencepost: Commands, records: Records) -> None:
    (found,) = records.deliveries(records.subscription().id)
    lease = records.claim(found)
    records.attempt(lease)
    records.expire(found)
    records.send(found, 200, "worker-b")
    assert not records.settle(lease, 200)

    as_json = fencepost.json("delivery", "show", found)
    assert as_json["state"] == "DELIVERED"
    (late,) = as_json["timeline"]["fenced"]
    assert late["worker_id"] == "worker-a"
    kinds = [segment["kind"] for segment in as_json["timeline"]["segments"]]
    assert kinds.count("fenced") == 1
    last = fencepost.run("delivery", "show", found).stdout
    assert "FENCED_OUT - Worker worker-a was not allowed to write DELIVERED" in last


def test_show_takes_the_id_of_an_event_that_has_one_delivery(
    fencepost: Commands, records: Records
) -> None:
    (found,) = records.deliveries(records.subscription("shop").id)
    event = fencepost.json("delivery", "show", found)["event_id"]
    assert fencepost.json("delivery", "show", event)["id"] == str(found)

    records.deliveries(records.subscription("other").id, event_id=event)
    refused = fencepost.run("delivery", "show", event, status=1)
    assert f"fencepost event show {event}" in refused.stderr


def test_list_pages_forwards_and_backwards_by_cursor(fencepost: Commands, records: Records) -> None:
    ids = records.deliveries(records.subscription().id, 5)
    newest_first = sorted(map(str, ids), reverse=True)
    first = fencepost.json("delivery", "list", "--limit", 2)
    assert first["prev"] is None
    second = fencepost.json("delivery", "list", "--limit", 2, "--after", first["next"])
    back = fencepost.json("delivery", "list", "--limit", 2, "--before", second["prev"])
    pages = [[row["id"] for row in page["data"]] for page in (first, second, back)]
    assert pages == [newest_first[:2], newest_first[2:4], newest_first[:2]]

    plain = fencepost.run("delivery", "list", "--limit", 2)
    assert [line.split()[0] for line in plain.stdout.splitlines()] == ["ID", *newest_first[:2]]
    assert "--after" in plain.stderr


def test_list_filters_by_subscription_state_error_type_and_time(
    fencepost: Commands, records: Records
) -> None:
    shop, other = records.subscription("shop"), records.subscription("other")
    (failed, waiting), _ = records.deliveries(shop.id, 2), records.deliveries(other.id)
    records.send(failed, 503)

    def listed(*options: str) -> list[str]:
        return [row["id"] for row in fencepost.json("delivery", "list", *options)["data"]]

    assert len(listed()) == 3
    assert set(listed("--subscription", "shop")) == {str(failed), str(waiting)}
    assert listed("--state", "retried") == [str(failed)]
    assert listed("--error", "http_5xx", "--event-type", "invoice.*") == [str(failed)]
    assert listed("--event-type", "order.*") == []
    assert len(listed("--from", "-1h")) == 3
    assert listed("--to", "2026-01-01T00:00:00Z") == []


@pytest.mark.parametrize(
    ("args", "status", "says"),
    [
        (("list", "--subscription", "nobody"), 1, "no subscription named 'nobody'"),
        (("list", "--from", "yesterday"), 2, "--from"),
        (("list", "--state", "lost"), 2, "--state"),
        (("list", "--error", "oops"), 2, "--error"),
        (("list", "--after", "x"), 2, "after is not a cursor"),
        (("list", "--after", "x", "--before", "y"), 2, "not both"),
        (("list", "--limit", "0"), 2, "--limit"),
        (("show", NOBODY), 1, "no delivery"),
        (("replay", NOBODY), 1, "no delivery"),
        (("discard", NOBODY), 1, "no delivery"),
        (("show", "12"), 2, "not a valid UUID"),
    ],
)
def test_bad_arguments_exit_with_2_and_unknown_records_with_1(
    fencepost: Commands, args: tuple[object, ...], status: int, says: str
) -> None:
    assert says in fencepost.run("delivery", *args, status=status).stderr


def test_replay_and_discard_change_the_state_and_are_audited(
    fencepost: Commands, records: Records
) -> None:
    (found,) = records.deliveries(records.subscription().id)
    assert "nothing to replay yet" in fencepost.run("delivery", "replay", found, status=1).stderr
    records.send(found, 404)
    again = fencepost.json("delivery", "replay", found, "--reason", "repaired")
    assert again["state"] == "RETRIED"
    assert "repaired" in fencepost.run("delivery", "show", found).stdout
    given_up = fencepost.run("delivery", "discard", found, "--reason", "too late")
    assert "is discarded" in given_up.stdout
    shown = fencepost.json("delivery", "show", found)
    assert shown["state"] == "DLQ"
    assert shown["discarded_at"] is not None
    assert "discarded already" in fencepost.run("delivery", "discard", found, status=1).stderr
    actors = records.value("SELECT array_agg(DISTINCT actor) FROM webhook_operator_actions"
                         " WHERE action LIKE 'delivery.%%'")  # fmt: skip
    assert [actor.split()[0] for actor in actors] == ["cli"]


def test_event_show_lists_the_events_deliveries(fencepost: Commands, records: Records) -> None:
    (found,) = records.deliveries(records.subscription("shop").id)
    event_id = records.value("SELECT event_id FROM webhook_deliveries")
    as_json = fencepost.json("event", "show", event_id)
    assert [one["id"] for one in as_json["deliveries"]] == [str(found)]
    plain = fencepost.run("event", "show", event_id).stdout
    assert str(found) in plain
    assert "shop" in plain
    assert "no event" in fencepost.run("event", "show", NOBODY, status=1).stderr


def test_stats_counts_the_deliveries_in_a_time_window(
    fencepost: Commands, records: Records
) -> None:
    shop = records.subscription("shop")
    good, bad = records.deliveries(shop.id, 2)
    records.send(good, 200)
    records.send(bad, 404)
    roll(records.conn)
    stats = fencepost.json("stats", "--subscription", "shop", "--from", "-1h")
    assert (stats["received"], stats["delivered"], stats["dead_lettered"]) == (2, 1, 1)
    assert (stats["states"]["DELIVERED"], stats["states"]["DLQ"]) == (1, 1)
    assert "1 DELIVERED, 1 DLQ" in fencepost.run("stats").stdout
    assert "--from" in fencepost.run("stats", "--from", "soon", status=2).stderr
    assert fencepost.json("stats", "--tenant", "nobody")["received"] == 0
    assert "--tenant" in fencepost.run("stats", "--tenant", "", status=2).stderr


def test_stats_calls_no_paused_delivery_queued(fencepost, records):
    records.deliveries(records.subscription("shop").id, 2)
    records.deliveries(records.subscription("crm").id, 3)
    fencepost.run("subscription", "pause", "crm")
    assert "2 queued, 3 paused" in fencepost.run("stats").stdout


def test_event_erase_needs_confirmation(fencepost: Commands, records: Records) -> None:
    (delivery,) = records.deliveries(records.subscription().id)
    event = fencepost.json("delivery", "show", delivery)["event_id"]
    fencepost.run("event", "erase", event, status=2, one_line=False)  # no terminal to ask on
    erased = fencepost.json("event", "erase", event, "--yes", "--reason", "asked to")
    assert erased["erased_at"]
    assert "payload erased" in fencepost.run("event", "show", event).stdout


def test_search_says_when_it_may_have_left_events_out(fencepost):
    line = '{"event_type": "a.b", "payload": {}, "refs": {"user": "1234"}}\n'
    fencepost.run("publish", "--ndjson", "-", stdin=line * 49)
    assert fencepost.run("search", "user:1234").stderr == ""
    fencepost.run("publish", "--ndjson", "-", stdin=line * 2)
    assert "There may be more" in fencepost.run("search", "user:1234", "--json").stderr


def test_search_shows_what_became_of_an_event(fencepost, records):
    (id_,) = records.deliveries(records.subscription("shop").id)
    records.send(id_, 404)
    for text in (id_, records.value("SELECT event_id FROM webhook_deliveries")):
        assert "DLQ 404" in fencepost.run("search", text).stdout
    waiting = fencepost.run("publish", "a.b", "--data", "{}").stdout.strip()
    assert "no delivery" in fencepost.run("search", waiting).stdout
