"""Bulk replays and discards that were started: their progress, and how they are stopped."""

import re
from collections.abc import Callable
from html import unescape
from typing import Any
from urllib.parse import urlsplit

import pytest
from flask.testing import FlaskClient

from fencepost.dashboard.ui import replay_report
from fencepost.store.sending import discards, replay_turns
from support.dashboard import Api, assert_nothing_internal, portal_client
from support.factories import trail
from support.records import Records

pytestmark = pytest.mark.slow

Post = Callable[..., Any]
Draft = Callable[..., str]


def figures(page: str) -> dict[str, int]:
    found = re.findall(r'data-testid="replay-([a-z-]+)">([\d,]+)<', page)
    return {name: int(count.replace(",", "")) for name, count in found}


def section(page: str, testid: str) -> str:
    return page.split(f'data-testid="{testid}"')[1].split("</section>", maxsplit=1)[0]


@pytest.mark.parametrize("root", ["", "/portal"])
def test_a_replays_page_counts_each_outcome_and_each_cause_opens_its_list(
    app, operator, post, records, root
):
    dead = records.dead(records.subscription(tenant="acme").id, 5)
    client = portal_client(app, records) if root else operator
    send = (lambda client, path, **form: client.post(path, data=form)) if root else post
    url = urlsplit(send(client, f"{root}/replays/new", since="-1d").location).path
    send(client, f"{url}/start", confirm="5")
    records.beat()
    records.requeue()
    for id_, status in zip(dead, (200, 404, 404, 503), strict=False):
        records.send(id_, status)
    records.requeue()
    page = client.get(url).text
    assert figures(page) == {"arrived": 1, "failed": 3, "in-flight": 1, "remaining": 0}
    assert "1 of 5 has arrived, and 3 failed again" in page
    assert "with 1 more queued" in client.get(f"{url}/confirm/cancel").text
    links = re.findall(r'href="([^"]+)">(\d+)<', section(page, "replay-failures"))
    assert [count for _, count in links] == ["2", "1"], "the one in flight has its old error"
    for (href, _), wanted in zip(links, (dead[1:3], dead[3:4]), strict=True):
        listed = client.get(unescape(href)).text
        assert [id_ for id_ in dead if str(id_) in listed] == wanted
    assert all(str(id_) in section(page, "replay-latest") for id_ in dead)
    if root:
        assert_nothing_internal(page)
        assert section(page, "replay-latest").count("Retrying") == 1, "not the one that is queued"
    else:
        api = Api(app.test_client(), {"admin": records.token("admin")}).get(url)
        assert list(api["progress"].values()) == [1, 3, 1, 0, 0]
        assert api["subscriptions"][0]["progress"] == api["progress"]
        causes = [(each["status"], each["dead"], each["retrying"]) for each in api["failures"]]
        assert causes == [(404, 2, 0), (503, 0, 1)]


def test_every_subscription_is_on_a_page_and_a_paused_one_comes_first(
    operator, post, draft, records, monkeypatch
):
    monkeypatch.setattr(replay_report, "PARTS_PER_PAGE", 2)
    subs = [records.subscription(f"shop{size}").id for size in (1, 2, 3)]
    for size, sub in enumerate(subs, 1):
        records.dead(sub, size)
    url = draft(operator)
    post(operator, f"{url}/start", confirm="6")
    pause = "UPDATE webhook_replay_parts SET paused_reason = 'it broke' WHERE subscription_id = %s"
    records.conn.execute(pause, subs[:1])
    records.conn.execute("UPDATE webhook_replays SET paused_parts = 1")
    first, last = (operator.get(f"{url}?page={page}").text for page in (1, 9))
    assert re.findall(r'id="part-([^"]+)', first + last) == [str(subs[i]) for i in (0, 2, 1)]
    assert "it broke" in section(first, "replay-subscriptions")
    assert f"{url}/resume" in first
    assert f"/_f{url}/progress?page=2" in last


def test_a_customer_sees_only_their_own_deliveries_of_an_operators_replay(
    app, operator, post, draft, records
):
    ours = records.dead(records.subscription(tenant="acme").id, 2)
    theirs = records.dead(records.subscription(tenant="globex").id, 2)
    adopted = records.subscription("adopted").id
    records.dead(adopted, 1)  # from before it was the customer's
    records.conn.execute(
        "UPDATE webhook_subscriptions SET tenant = 'acme' WHERE id = %s", [adopted]
    )
    url = draft(operator)
    post(operator, f"{url}/start", reason="our bad deploy", confirm="5")
    customer = portal_client(app, records)

    def share():
        shares = section(customer.get("/portal/replays").text, "replay-shares")
        return re.search(r"</svg>(\w+)", shares)[1], *map(int, re.findall(r">(\d+)</td>", shares))

    post(operator, f"{url}/pause")
    assert share() == ("Paused", 2, 0, 0, 0, 0, 2)
    post(operator, f"{url}/resume")
    records.requeue()
    for id_ in (ours[0], theirs[0]):
        records.send(id_, 200)
    records.requeue()
    assert share() == ("Running", 2, 1, 0, 1, 0, 0)
    records.send(ours[1], 404)
    records.requeue()
    assert share() == ("Done", 2, 1, 1, 0, 0, 0), "though another tenant's part goes on"
    page = customer.get("/portal/replays").text
    shares = section(page, "replay-shares")
    assert "bad deploy" not in page
    listed = customer.get(unescape(re.search(r'href="([^"]+)"', shares)[1])).text
    assert [id_ for id_ in (*ours, *theirs) if str(id_) in listed] == ours
    assert customer.get(f"/portal{url}").status_code == 404


def test_a_cancelled_replay_offers_only_what_is_still_unsent(operator, post, draft, records):
    first, *others = records.dead(records.subscription().id, 3)
    url = draft(operator)
    post(operator, f"{url}/start", confirm="3")
    post(operator, f"{url}/cancel")
    drafts = records.value("SELECT count(*) FROM webhook_replays")
    assert "Replay the remaining 3" in operator.get(url).text
    post(operator, f"/deliveries/{first}/replay", reason="by hand")
    assert "Replay the remaining 2" in operator.get(url).text
    for id_ in others:
        records.discard(id_)
    assert "replay-rest" not in operator.get(url).text
    assert records.value("SELECT count(*) FROM webhook_replays") == drafts, "a look stores none"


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
    records.requeue()
    why = "of its last 50 attempts failed"
    for path in (url, "/replays", "/overview", "/_f/replays/running"):
        assert why in operator.get(path).text, path
    assert why in admin.get("/audit").text
    assert post(operator, f"{url}/resume").status_code == 303
    assert why not in operator.get(url).text


def test_the_banner_has_paused_replays_after_running_ones(operator, post, draft, records):
    records.dead(records.subscription().id, 1)
    urls = [draft(operator) for _ in range(4)]
    for url in urls:
        post(operator, f"{url}/start", confirm="1")
    for url in urls[:3]:
        post(operator, f"{url}/pause")
    links = re.findall(r'href="([^"]+)"', operator.get("/_f/replays/running").text)
    assert links == [urls[3], urls[2], urls[1], "/replays"]


def test_a_resumed_replay_skips_at_once_what_was_sent_meanwhile(operator, post, draft, records):
    dead = records.dead(records.subscription().id, 12)
    url = draft(operator)
    post(operator, f"{url}/start", confirm="12")

    def take_turn():
        with records.conn.transaction():
            replay_turns.run_turn(
                records.conn, replay_turns.lock_due_replay(records.conn), worker_id="w"
            )

    take_turn()
    query = "SELECT replay_id FROM webhook_deliveries WHERE id = %s"
    rest = [id_ for id_ in dead if not records.value(query, id_)]
    for id_ in set(dead) - set(rest):
        records.send(id_, 200)
    post(operator, f"{url}/pause")
    for id_ in rest:
        post(operator, f"/deliveries/{id_}/replay", reason="by hand")
        records.send(id_, 200)
    assert "so resuming ends it" in operator.get(url).text
    post(operator, f"{url}/resume")
    take_turn()
    page = operator.get(url).text
    assert "4 of 12 have arrived; 8 were sent or changed outside this replay" in page
    assert re.search(r'data-label="Skipped">\s*8\s*<', section(page, "replay-subscriptions"))


def test_an_ended_replay_offers_only_its_own_dead_letters_again(operator, post, draft, records):
    sub = records.subscription().id
    arrived, *rejected = records.dead(sub, 3)
    url = draft(operator)
    post(operator, f"{url}/start", confirm="3")
    records.requeue()
    records.send(arrived, 200)
    for id_ in rejected:
        records.send(id_, 404)
    records.requeue()
    records.dead(sub, 5)
    offer = section(operator.get(url).text, "replay-failures")
    scope = unescape(re.search(r'name="filter" value="([^"]+)"', offer)[1])
    again = urlsplit(post(operator, "/replays", all="1", filter=scope).location).path
    post(operator, f"{again}/start", confirm="2")
    assert "0 of 2 have arrived" in operator.get(again).text


def test_a_dead_letter_knows_of_an_older_deliverys_success_since(operator, post, records):
    oldest, *_, newest = records.dead(records.subscription().id, 52)
    post(operator, f"/deliveries/{oldest}/replay", reason="by hand")
    records.send(oldest, 200)
    assert "The endpoint works again" in operator.get(f"/deliveries/{newest}").text


def test_running_replays_bar_refreshes_and_hides_when_done(
    operator: FlaskClient, post: Post, draft: Draft, records: Records
) -> None:
    (dead,) = records.dead(records.subscription().id, 1)
    url = draft(operator)
    post(operator, f"{url}/start", reason="repaired", confirm="1")
    topic = f'data-topic="replay:{url.removeprefix("/replays/")}"'
    assert topic in operator.get("/subscriptions").text
    region = operator.get("/_f/replays/running")
    assert topic in region.text
    unchanged = {"If-None-Match": region.headers["ETag"]}
    assert operator.get("/_f/replays/running", headers=unchanged).status_code == 304
    records.requeue()
    records.send(dead, 200)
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
        for _ in range(2):  # a double click
            assert post(operator, f"{url}/{action}").location == url
        found = re.search(
            r'data-testid="replay-state">.*?</svg>(\w+)', operator.get(url).text, re.DOTALL
        )
        assert found is not None
        assert found[1] == shown
    assert "opened this, 3 of" in operator.get(f"{url}/confirm/cancel").text
    assert post(operator, f"{url}/resume").status_code == 409
    assert figures(operator.get(url).text)["remaining"] == 3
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
