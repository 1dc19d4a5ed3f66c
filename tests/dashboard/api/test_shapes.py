"""The JSON field names that clients rely on: fields may be added, but not renamed."""

import json
from datetime import UTC, datetime, timedelta, timezone
from typing import ForwardRef, is_typeddict
from uuid import UUID

from fencepost import shapes
from fencepost.deliveries.states import State
from fencepost.deliveries.timeline import build_timeline
from fencepost.models import (
    Delivery,
    Event,
    FencedWrite,
    Replay,
    Subscription,
    TrailRow,
)
from fencepost.shapes import convert

AT = datetime(2026, 11, 30, 18, 55, 1, 123457, tzinfo=timezone(timedelta(hours=2)))
ID = UUID("0198c9e4-3c5e-7b3a-9d2f-0a1b2c3d4e5f")

SUBSCRIPTION = Subscription(
    id=ID,
    name="orders",
    endpoint_origin="https://e.test",
    endpoint_masked="https://e.test/***",
    header_names=("X-A",),
    backoff_base_seconds=15.0,
    backoff_cap_seconds=3600.0,
    state="active",
    paused_reason=None,
    created_at=AT,
    removed_at=None,
)
DELIVERY = Delivery(
    ID, ID, "a.b", ID, State.LEASED, 3, 0, 5, 0, None, "w-1", 42, AT, None, None, None, None,
    None, None, AT, AT,
)  # fmt: skip


def test_timestamps_are_utc_with_microseconds() -> None:
    assert convert.format_rfc3339(AT) == "2026-11-30T16:55:01.123457Z"
    assert convert.format_rfc3339(AT.replace(microsecond=0)) == "2026-11-30T16:55:01.000000Z"
    assert convert.format_rfc3339(None) is None


def test_a_subscription_shows_no_secret() -> None:
    shown = convert.subscription_json(SUBSCRIPTION)
    names = """id name url event_types signature_scheme signature_header headers max_attempts
        backoff_base_seconds backoff_cap_seconds retry_preset retry_statuses no_retry_statuses
        max_in_flight rate_limit_per_second ordered state paused_reason created_at"""
    assert set(names.split()) <= shown.keys()
    assert "secret" not in shown
    assert shown["headers"] == {"X-A": "••••"}
    json.dumps(shown)


def test_a_delivery_shows_numbers_as_numbers() -> None:
    shown = convert.delivery_json(DELIVERY)
    names = """id event_id event_type subscription_id state attempt_count max_attempts
        next_attempt_at worker_id fencing_token lease_expires_at last_status last_error
        created_at updated_at"""
    assert set(names.split()) <= shown.keys()
    assert (shown["state"], shown["fencing_token"]) == ("LEASED", 42)
    json.dumps(shown)


def test_event_deliveries_are_null_until_fan_out() -> None:
    about = (ID, "a.b", "text/plain", 3, None, "n", None, None, None, None, None, AT)
    event = Event(*about, is_fanned_out=False)
    shown = convert.event_json(event, [])
    assert {"id", "event_type", "published_at", "deliveries"} <= shown.keys()
    assert shown["deliveries"] is None
    done = Event(*about, is_fanned_out=True)
    assert convert.event_json(done, [])["deliveries"] == []
    assert convert.event_json(done, [DELIVERY])["deliveries"] == [convert.delivery_json(DELIVERY)]


def test_timeline_has_rows_segments_and_fenced_writes() -> None:
    row = TrailRow(1, "RECEIVED", AT, "n", 0, None, None, None, {"node": "n"})
    write = FencedWrite(ID, "w-0", 41, "DELIVERED", AT, None)
    timeline = build_timeline([row], delivery=DELIVERY, fenced=[write], now=AT)
    shown = convert.trail_json(timeline)
    row_names = """seq state at worker_id fencing_token http_status_code latency_ms error_message
        detail"""
    assert set(shown["rows"][0]) == set(row_names.split())
    segment_names = "kind start_ms duration_ms worker_id fencing_token attempt outcome"
    assert set(segment_names.split()) <= shown["segments"][0].keys()
    assert shown["fenced"][0]["fencing_token"] == 41
    json.dumps(shown)


def test_replay_has_remaining_and_in_flight_counts() -> None:
    replay = Replay(
        id=ID, state="RUNNING", filter={"state": ["dlq"]}, reason="why", matched=9, eligible=8,
        skipped=1, failure=None, created_by="user dana", created_at=AT.astimezone(UTC),
        expires_at=AT, started_by="user eve", started_at=AT, finished_at=None,
        is_newest_first=False, rate_per_second=None, already_delivered=0,
        not_eligible={"removed": 1}, requeued=5, delivered=2, failed=1, passed_on=1,
        first_failures=[ID], paused_reason=None,
    )  # fmt: skip
    shown = convert.detailed_replay_json(replay, [])
    names = "id state matched eligible requeued delivered failed skipped remaining"
    assert set(names.split()) <= shown.keys()
    assert (shown["remaining"], shown["in_flight"]) == (2, 1)
    assert sum(shown["progress"].values()) == shown["eligible"]
    json.dumps(shown)


def test_no_shape_postpones_its_annotations():
    """From Python 3.14 on, msgspec cannot resolve those that another module inherits."""
    declared = [each for each in vars(shapes).values() if is_typeddict(each)]
    assert shapes.Pausing in declared
    for shape in declared:
        assert ForwardRef not in map(type, shape.__annotations__.values()), shape
