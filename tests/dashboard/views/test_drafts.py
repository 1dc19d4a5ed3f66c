"""Drafts of bulk replays and discards: their counts, and the confirmation that starts them."""

import html
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from flask import Flask
from flask.testing import FlaskClient

from support.records import Records
from support.transitions import make_failing

pytestmark = pytest.mark.slow

Post = Callable[..., Any]
Draft = Callable[..., str]

either = pytest.mark.parametrize("thing", ["replay", "discard"])


def expire_drafts(records: Records) -> None:
    records.conn.execute("UPDATE webhook_replays SET expires_at = fencepost_now()")
    records.conn.execute("UPDATE webhook_discards SET expires_at = fencepost_now()")


@either
def test_draft_counts_exactly_and_needs_the_count_to_start(
    operator: FlaskClient, post: Post, draft: Draft, records: Records, thing: str
) -> None:
    sub, other = records.subscription("one"), records.subscription("other")
    records.dead(sub.id, 120)
    records.dead(other.id, 5)
    url = draft(operator, f"{thing}s", sub=sub.id)
    records.dead(sub.id, 3)  # later dead letters are not part of the draft
    asked = operator.get(url).text
    assert f'<strong data-testid="{thing}-eligible">120</strong>' in asked
    assert "Dead letters: subscription one" in asked
    for confirm in ("", "119", "abc", "-120", "1e2"):
        answer = post(operator, f"{url}/start", reason="known", confirm=confirm)
        assert answer.status_code == 422, confirm
        assert "Type 120 to confirm" in answer.text
    if thing == "discard":
        assert post(operator, f"{url}/start", confirm="120").status_code == 422, "without a reason"
    for _ in range(2):
        started = post(operator, f"{url}/start", reason="known", confirm="120")
        assert (started.status_code, started.location) == (303, url)
    assert re.search(rf'data-testid="{thing}-state">.*?</svg>Running', operator.get(url).text)


def test_the_dlq_offers_to_replay_all_that_match(operator: FlaskClient, records: Records) -> None:
    sub = records.subscription()
    records.dead(sub.id, 120)
    records.dead(records.subscription("other").id, 5)
    page = operator.get(f"/dlq?sub={sub.id}").text
    assert "Replay all 120…" in page
    form = page[page.index('id="of-all"') :]
    fields = dict(re.findall(r'type="hidden" name="([a-z]+)" value="([^"]+)"', form)[:2])
    assert fields == {"all": "1", "filter": f"sub={sub.id}&amp;state=dlq&amp;discarded=0"}


@pytest.mark.bad_input(90)
def test_concurrent_start_requests_start_a_draft_once(
    app: Flask, operator: FlaskClient, draft: Draft, records: Records, token: Callable[..., str]
) -> None:
    records.dead(records.subscription().id, 2)
    url = draft(operator)
    fields = {"csrf_token": token(operator), "reason": "repaired", "confirm": "2"}
    cookies = {
        name: operator.get_cookie(name).value  # type: ignore[union-attr]
        for name in ("fencepost_session", "fencepost_form")
    }

    def start(_: int) -> int:
        client = app.test_client()
        for name, value in cookies.items():
            client.set_cookie(name, value)
        return client.post(f"{url}/start", data=fields).status_code

    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(start, range(4))) == {303}
    starts = "SELECT count(*) FROM webhook_operator_actions WHERE action = 'replay.start'"
    assert records.value(starts) == 1


@pytest.mark.bad_input(90)
@either
def test_expired_draft_cannot_start_and_offers_a_recount(
    operator: FlaskClient, post: Post, draft: Draft, records: Records, thing: str
) -> None:
    records.dead(records.subscription().id, 1)
    url = draft(operator, f"{thing}s")
    expire_drafts(records)
    for answer in (operator.get(url), post(operator, f"{url}/start", reason="r", confirm="1")):
        assert "<h1>This draft has expired</h1>" in answer.text
        assert f"{thing}-start" not in answer.text
    assert answer.status_code == 409
    fields = re.findall(r'type="hidden" name="([a-z]+)" value="([^"]+)"', answer.text)
    scope = {name: html.unescape(value) for name, value in fields if name != "csrf_token"}
    assert scope == {"all": "1", "filter": "state=dlq&discarded=0"}
    records.dead(records.subscription("later").id, 2)
    again = operator.get(post(operator, f"/{thing}s", **scope).location).text
    count = "count-dead" if thing == "replay" else "discard-eligible"
    assert f'data-testid="{count}">3<' in again


@either
def test_viewer_sees_a_drafts_counts_but_no_start_form(
    operator: FlaskClient,
    viewer: FlaskClient,
    post: Post,
    draft: Draft,
    records: Records,
    thing: str,
) -> None:
    records.dead(records.subscription().id, 2)
    url = draft(operator, f"{thing}s")
    for _ in range(2):
        page = viewer.get(url).text
        assert f'<strong data-testid="{thing}-eligible">2</strong>' in page
        assert "An operator can start this draft" in page
        assert f"{url}/start" not in page
        assert f"{thing}-recount" not in page
        expire_drafts(records)
    assert post(viewer, f"/{thing}s", all="1", state="dlq").status_code == 403


@either
def test_draft_without_matches_cannot_start(
    operator: FlaskClient, post: Post, draft: Draft, thing: str
) -> None:
    url = draft(operator, f"{thing}s")
    page = operator.get(url).text
    assert f"<h1>Nothing to {thing}</h1>" in page
    assert "Nothing matches." in page
    assert f"{thing}-start" not in page
    assert post(operator, f"{url}/start", reason="r", confirm="0").status_code == 409


@pytest.mark.parametrize(
    ("thing", "change", "reason"),
    [
        (
            "replay", "UPDATE webhook_subscriptions SET removed_at = fencepost_now()",
            "2 subscription removed",
        ),
        (
            "discard", "UPDATE webhook_deliveries SET discarded_at = fencepost_now()",
            "in progress, delivered or already discarded",
        ),
    ],
)  # fmt: skip
def test_draft_without_eligible_deliveries_shows_why_and_no_start_button(
    operator: FlaskClient, post: Post, records: Records, thing: str, change: str, reason: str
) -> None:
    records.dead(records.subscription().id, 2)
    records.conn.execute(change)
    page = operator.get(post(operator, f"/{thing}s", all="1", state="dlq").location).text
    assert f"<h1>Nothing to {thing}</h1>" in page
    assert f'-count">2</span> match, but none can be {thing}ed: ' in page
    assert f'<span data-testid="{thing}-reasons">{reason}</span>' in page
    assert f"{thing}-start" not in page


@either
def test_invalid_filter_gets_422_and_creates_no_draft(
    operator: FlaskClient, post: Post, records: Records, thing: str
) -> None:
    assert post(operator, f"/{thing}s", all="1", sub="nonsense").status_code == 422
    assert records.value("SELECT count(*) FROM webhook_replays") == 0
    assert records.value("SELECT count(*) FROM webhook_discards") == 0


# replays: pace, order, and what was delivered


def test_replay_shows_counts_per_subscription_order_and_estimated_duration(
    operator: FlaskClient, post: Post, records: Records
) -> None:
    big, small = records.subscription("big"), records.subscription("small")
    records.dead(big.id, 40)
    gone, *_ = records.dead(small.id, 3)
    records.discard(gone)
    url = post(operator, "/replays", all="1", state="dlq").location.partition("?")[0]
    page = operator.get(url).text
    assert "<li><bdi>big</bdi>: 40</li><li><bdi>small</bdi>: 2</li>" in page
    assert '<span data-testid="replay-reasons">1 discarded</span>' in page
    for rate, told in (
        ("", "as fast as it answers"), ("20", "about 2 seconds"), (".5", "about 1 minute"),
        ("fast", '"replay-estimate"></span>'), ("-1", '"replay-estimate"></span>'),
    ):  # fmt: skip
        assert told in operator.get(f"/_f{url}/estimate?rate={rate}").text
    started = {"reason": "repaired", "confirm": "42", "rate": "0.5", "order": "newest_first"}
    assert post(operator, f"{url}/start", **started).status_code == 303
    assert post(operator, f"{url}/start", **started).status_code == 303
    other = post(operator, f"{url}/start", **started | {"order": "oldest_first"})
    assert other.status_code == 409
    page = operator.get(url).text
    assert "newest first" in page
    assert "0.5 per second to each subscription" in page
    assert "to go" not in page, "nothing was sent yet, so an estimate has no evidence"


def test_replaying_a_delivered_delivery_needs_a_confirmation_checkbox(
    operator: FlaskClient, post: Post, records: Records
) -> None:
    (found,) = records.deliveries(records.subscription().id)
    records.send(found, 200)
    url = post(operator, "/replays", all="1", state="delivered").location
    assert "Replay 1 although it was delivered" in operator.get(url).text
    answer = post(operator, f"{url}/start", reason="asked for", confirm="1")
    assert answer.status_code == 422
    assert 'id="fault-again"' in answer.text
    assert (
        post(operator, f"{url}/start", reason="asked for", confirm="1", again="1").location == url
    )


def test_invalid_replay_rate_gets_422_naming_the_field(
    operator: FlaskClient, post: Post, draft: Draft, records: Records
) -> None:
    records.dead(records.subscription().id, 1)
    url = draft(operator)
    for rate in ("fast", "0", "-1", "nan", "1e400"):
        answer = post(operator, f"{url}/start", reason="repaired", confirm="1", rate=rate)
        assert answer.status_code == 422, rate
        assert 'id="fault-rate_per_second"' in answer.text


def test_a_draft_names_the_tenant_and_warns_of_an_endpoint_that_still_fails(
    operator, post, records
):
    sub = records.subscription("billing", tenant="acme").id
    records.dead(sub, 2)
    make_failing(records, sub)
    scope = f"sub={sub}&state=dlq&err=http_4xx&from=2020-01-01T12:00:00Z"
    page = operator.get(post(operator, "/replays", all="1", filter=scope).location).text
    assert (
        "Dead letters: subscription acme/billing, from 2020-01-01 12:00Z,"
        " cause “The endpoint rejected the request”"
    ) in page
    assert "acme/billing was failing at the last attempt" in page
