"""Bulk replays and discards that were started: their progress, and how they are stopped."""

import re
from collections.abc import Callable
from typing import Any

import pytest
from flask.testing import FlaskClient

from fencepost.store.sending import discards
from support.factories import trail
from support.records import Records

pytestmark = pytest.mark.slow

Post = Callable[..., Any]
Draft = Callable[..., str]


def test_replay_progress_counts_each_outcome_and_links_the_first_failures(
    operator: FlaskClient, post: Post, draft: Draft, records: Records
) -> None:
    dead = records.dead(records.subscription().id, 4)
    url = draft(operator)
    post(operator, f"{url}/start", reason="repaired", confirm="4")
    records.requeue()
    records.send(dead[0], 200)
    records.send(dead[1], 404)
    records.send(dead[2], 503)
    records.count_outcomes()
    page = operator.get(url).text
    numbers = dict(re.findall(r'<b data-testid="replay-([a-z-]+)">(\d+)</b>', page))
    assert numbers == {
        "requeued": "4", "delivered": "1", "failed": "1", "in-flight": "2", "skipped": "0",
        "remaining": "0",
    }  # fmt: skip
    failures = page.split('data-testid="replay-failures"')[1].split("</p>")[0]
    assert re.findall(r'href="/deliveries/([^"]+)"', failures) == [str(dead[1]), str(dead[2])]
    assert "404" in failures
    assert "503" in failures


def test_automatically_paused_replay_shows_its_reason_on_every_page(
    operator: FlaskClient, admin: FlaskClient, post: Post, draft: Draft, records: Records
) -> None:
    dead = records.dead(records.subscription().id, 55)
    url = draft(operator)
    started = {"reason": "repaired", "confirm": "55", "rate": "52"}
    post(operator, f"{url}/start", **started)
    records.requeue()
    for one in dead:
        if records.value("SELECT replay_id FROM webhook_deliveries WHERE id = %s", one):
            records.send(one, 503)
    records.count_outcomes()
    why = "of its last 50 attempts failed"
    for path in (url, "/replays", "/overview", "/_f/replays/running"):
        assert why in operator.get(path).text, path
    assert why in admin.get("/audit").text
    assert post(operator, f"{url}/resume").status_code == 303
    assert why not in operator.get(url).text


def test_running_replays_bar_refreshes_and_hides_when_done(
    operator: FlaskClient, post: Post, draft: Draft, records: Records
) -> None:
    records.dead(records.subscription().id, 1)
    url = draft(operator)
    post(operator, f"{url}/start", reason="repaired", confirm="1")
    topic = f'data-topic="replay:{url.removeprefix("/replays/")}"'
    assert topic in operator.get("/subscriptions").text
    region = operator.get("/_f/replays/running")
    assert topic in region.text
    unchanged = {"If-None-Match": region.headers["ETag"]}
    assert operator.get("/_f/replays/running", headers=unchanged).status_code == 304
    records.requeue()
    assert operator.get("/_f/replays/running").text.strip().endswith("hidden></aside>")
    assert "running-replays" not in operator.get("/subscriptions").text


def test_a_replay_is_paused_resumed_and_cancelled(
    operator: FlaskClient, post: Post, draft: Draft, records: Records
) -> None:
    records.dead(records.subscription().id, 3)
    url = draft(operator)
    post(operator, f"{url}/start", reason="repaired", confirm="3", rate="0.5")
    for action, shown in (("pause", "Paused"), ("resume", "Running"), ("cancel", "Cancelled")):
        assert post(operator, f"{url}/{action}").location == url
        found = re.search(
            r'data-testid="replay-state">.*?</svg>(\w+)', operator.get(url).text, re.DOTALL
        )
        assert found is not None
        assert found[1] == shown
    assert "opened this, 3 of" in operator.get(f"{url}/confirm/cancel").text
    assert post(operator, f"{url}/resume").status_code == 409
    assert "3</b> left out" in operator.get(url).text
    region = operator.get(f"/_f{url}/progress")
    assert operator.get(f"/_f{url}/progress", headers={"If-None-Match": region.headers["ETag"]}
                        ).status_code == 304  # fmt: skip


def test_a_discard_is_cancelled(
    operator: FlaskClient, post: Post, draft: Draft, records: Records
) -> None:
    records.dead(records.subscription().id, 3)
    url = draft(operator, "discards")
    post(operator, f"{url}/start", reason="obsolete", confirm="3")
    assert "opened this, 3 of" in operator.get(f"{url}/confirm/cancel").text
    assert post(operator, f"{url}/cancel").location == url
    assert "3</b> not discarded" in operator.get(url).text


def test_discard_covers_only_drafted_deliveries_and_shows_its_progress(
    operator: FlaskClient, post: Post, draft: Draft, records: Records
) -> None:
    sub = records.subscription()
    dead = records.dead(sub.id, 3)
    url = draft(operator, "discards")
    late = records.dead(sub.id, 1)
    post(operator, f"{url}/start", reason="obsolete", confirm="3")
    assert "A discard of 3 is running" in operator.get("/dlq").text
    assert trail(records.conn, dead[0])[-1] == "DLQ", "a worker discards, not the request"
    with records.conn.transaction():
        run = discards.lock_running_discard(records.conn)
        assert run is not None
        discards.run_discard_batch(records.conn, run)
    assert trail(records.conn, dead[0])[-2:] == ["DISCARDED", "DLQ"]
    assert "DISCARDED" not in trail(records.conn, late[0])
    assert '<b data-testid="discard-done">3</b> of 3 discarded' in operator.get(url).text
    region = operator.get(f"/_f{url}/progress")
    etag = {"If-None-Match": region.headers["ETag"]}
    assert operator.get(f"/_f{url}/progress", headers=etag).status_code == 304
