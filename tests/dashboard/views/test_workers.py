"""The workers page and API: health, leases, throughput and fenced writes."""

import re

from flask import Flask
from flask.testing import FlaskClient

from fencepost.operations.checks.workers import check_workers_and_queue
from fencepost.store.health.status import DatabaseStatus
from support.judge import text_of
from support.records import Records


def test_empty_page_shows_how_to_start_a_worker(viewer: FlaskClient) -> None:
    page = viewer.get("/workers").text
    assert "No worker is running" in page
    assert "fencepost worker" in page


def test_each_worker_shows_its_health_and_lease_count(
    viewer: FlaskClient, records: Records
) -> None:
    first, *_ = records.deliveries(records.subscription().id, 2)
    for worker, age in (("alive", 1), ("late", 20), ("silent", 60)):
        records.beat(worker)
        records.conn.execute(
            "UPDATE webhook_workers SET beat_at = fencepost_now() - %s * interval '1 second'"
            " WHERE worker_id = %s",
            (age, worker),
        )
    records.claim(first, "alive")
    rows = {
        part.split('"')[0]: part.split("</tr>")[0]
        for part in viewer.get("/workers").text.split('<tr id="row-')[1:]
    }
    states = {name: text_of(row, f"row-{name}", "td") for name, row in rows.items()}
    assert states == {"alive": "Alive", "late": "Late", "silent": "Silent"}
    assert 'state=leased&amp;state=attempted">1</a>' in rows["alive"]
    assert "<a href" not in rows["late"].split('data-label="Leases"')[1].split("</td>")[0]


_NONE = "\N{EN DASH}"


def test_live_workers_show_attempt_rate_and_latency(viewer: FlaskClient, records: Records) -> None:
    for worker, age in (("busy", 1), ("idle", 1), ("older-release", 1), ("gone", 600)):
        records.beat(worker)
        records.conn.execute(
            "UPDATE webhook_workers SET beat_at = fencepost_now() - %s * interval '1 second'"
            " WHERE worker_id = %s",
            (age, worker),
        )
    records.conn.execute(
        "UPDATE webhook_workers SET attempts_per_minute = 1482.4, p95_ms = 212"
        " WHERE worker_id IN ('busy', 'gone')"
    )
    records.conn.execute(
        "UPDATE webhook_workers SET attempts_per_minute = 0 WHERE worker_id = 'idle'"
    )
    page = viewer.get("/workers").text

    def shown(worker: str) -> list[str]:
        row = page.split(f'<tr id="row-{worker}"')[1].split("</tr>")[0]
        cells = [row.split(f'data-label="{name}"')[1] for name in ("Attempts/min", "p95")]
        return [re.sub("<[^>]*>", "", cell.split("</td>")[0].partition(">")[2]) for cell in cells]

    assert shown("busy") == ["1,482", "212 ms"]
    assert shown("idle") == ["0", _NONE]
    # A silent worker's last figures are stale, so they are hidden.
    assert shown("older-release") == shown("gone") == [_NONE, _NONE]


def test_lease_holder_without_a_heartbeat_row_is_shown_as_silent(
    viewer: FlaskClient, records: Records
) -> None:
    (only,) = records.deliveries(records.subscription().id)
    records.claim(only, "worker-gone")
    page = viewer.get("/workers").text
    assert 'id="row-worker-gone"' in page
    assert "Silent" in page


def test_worker_that_stopped_with_a_lease_is_running_nowhere(
    viewer: FlaskClient, records: Records
) -> None:
    (only,) = records.deliveries(records.subscription().id)
    records.beat("worker-a")
    records.claim(only, "worker-a")
    records.conn.execute("UPDATE webhook_workers SET state = 'stopped'")
    assert next(check_workers_and_queue(DatabaseStatus(records.conn))).level == "problem"
    assert "fencepost_workers 0.0" in viewer.get("/metrics").text
    assert "no worker is running" in viewer.get("/overview").text
    assert "No worker is running" in viewer.get("/workers").text
    records.conn.execute("UPDATE webhook_workers SET beat_at = beat_at - interval '1 minute'")
    assert text_of(viewer.get("/workers").text, "row-worker-a", "td") == "Silent"


def test_fenced_writes_are_listed_in_page_and_api(
    app: Flask, viewer: FlaskClient, records: Records
) -> None:
    (only,) = records.deliveries(records.subscription().id)
    records.beat("worker-a")
    late = records.claim(only, "worker-a")
    records.attempt(late)
    records.expire(only)
    assert not records.settle(late, 200)
    page = viewer.get("/workers").text
    assert f'href="/deliveries/{only}"' in page
    assert "DELIVERED" in page
    headers = {"Authorization": f"Bearer {records.token('viewer')}"}
    found = app.test_client().get("/api/v1/workers", headers=headers).json
    assert found is not None
    (worker,) = found["data"]
    assert (worker["health"], worker["leases"], worker["fenced_last_hour"]) == ("alive", 0, 1)
    (write,) = found["fenced"]
    assert write["delivery_id"] == str(only)
    assert write["would_write"] == "DELIVERED"


def test_workers_region_returns_304_until_a_new_heartbeat(
    viewer: FlaskClient, records: Records
) -> None:
    records.beat()
    first = viewer.get("/_f/workers")
    again = viewer.get("/_f/workers", headers={"If-None-Match": first.headers["ETag"]})
    assert (first.status_code, again.status_code) == (200, 304)
    records.beat()
    after = viewer.get("/_f/workers", headers={"If-None-Match": first.headers["ETag"]})
    assert after.status_code == 200
