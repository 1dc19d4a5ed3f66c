"""A bulk replay covers exactly its draft, needs confirmation, and runs on with its page closed."""

from collections.abc import Callable
from uuid import UUID

import pytest
from playwright.sync_api import Locator, Page, expect

from support.dashboard import Site
from support.live_site import LiveSite, is_live
from support.records import Records
from support.waiting import eventually

TRAIL = "webhook_delivery_attempts a JOIN webhook_deliveries d ON d.id = a.delivery_id"
SEND_TWICE = """form => {
  const send = () => fetch(form.action, {method: 'POST', body: new FormData(form)});
  return Promise.all([send(), send()]).then(all => all.map(one => [one.status, one.url]));
}"""


def ask(page: Page, sub: UUID) -> tuple[Locator, UUID]:
    """Draft a replay of a subscription's dead letters. Return the dialog and the draft's id."""
    page.goto(f"/dlq?sub={sub}")
    page.get_by_test_id("replay-all").click()
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_label("Reason")).to_be_focused()
    return dialog, draft_in(dialog)


def draft_in(place: Locator) -> UUID:
    action = str(place.locator("form[action$='/start']").get_attribute("action"))
    return UUID(action.split("/")[2])


def started(records: Records, replay: UUID) -> tuple[int, int]:
    """Return how often the replay was started, and how many deliveries belong to it."""
    starts = (
        "SELECT count(*) FROM webhook_operator_actions"
        " WHERE target = %s AND action = %s AND outcome = 'done'"
    )
    members = "SELECT count(*) FROM webhook_deliveries WHERE replay_id = %s"
    return records.value(starts, str(replay), "replay.start"), records.value(members, replay)


def numbers(page: Page) -> dict[str, int]:
    found = page.locator(".tiles [data-testid]").all()
    return {
        str(one.get_attribute("data-testid")).removeprefix("replay-"): int(one.inner_text())
        for one in found
    }


@pytest.mark.check(10)
def test_counts_match_the_database_and_only_drafted_deliveries_are_replayed(
    site: Site, page: Page
) -> None:
    records = site.records
    sub, other = records.subscription("counted"), records.subscription("not counted")
    dead = records.dead(sub.id, 20)
    records.dead(other.id, 4)
    records.conn.execute(
        "UPDATE webhook_events SET erased_at = fencepost_now() WHERE id IN"
        " (SELECT event_id FROM webhook_deliveries WHERE id = ANY(%s))",
        (dead[:3],),
    )
    dialog, replay = ask(page, sub.id)
    matching = "SELECT count(*) FROM webhook_deliveries WHERE dead_at IS NOT NULL"
    matched = records.value(f"{matching} AND subscription_id = %s", sub.id)
    expect(dialog.get_by_test_id("replay-count")).to_have_text(str(matched))
    expect(dialog.get_by_test_id("count-dead")).to_have_text("17")
    expect(dialog.get_by_test_id("replay-reasons")).to_have_text("3 payload erased")
    before = records.value(f"SELECT count(*) FROM {TRAIL} WHERE d.subscription_id = %s", other.id)
    late = records.dead(sub.id, 5)
    for gone in dead[3:5]:
        records.discard(gone)
    dialog.get_by_label("Reason").fill("they repaired it")
    dialog.get_by_test_id("replay-start").click()
    page.wait_for_url(f"**/replays/{replay}")
    records.requeue()
    page.reload()
    expect(page.get_by_test_id("replay-state")).to_contain_text("Running")
    shown = numbers(page)
    assert (shown["in-flight"], shown["skipped"], shown["remaining"]) == (15, 2, 0)
    replayed = f"SELECT count(*) FROM {TRAIL} WHERE a.state = 'REPLAYED'"
    assert records.value(f"{replayed} AND d.id = ANY(%s)", dead[5:]) == 15
    assert records.value(f"{replayed} AND d.id = ANY(%s)", dead[:5] + late) == 0
    after = records.value(f"SELECT count(*) FROM {TRAIL} WHERE d.subscription_id = %s", other.id)
    assert after == before
    assert started(records, replay) == (1, 15)


@pytest.mark.check(11)
def test_direct_post_cannot_skip_confirmation_csrf_or_role_checks(
    site: Site, page: Page, new_page: Callable[..., Page]
) -> None:
    records = site.records
    sub = records.subscription("to force")
    records.dead(sub.id, 101)
    dialog, replay = ask(page, sub.id)
    token = str(dialog.locator("input[name=csrf_token]").first.get_attribute("value"))
    whole = {"csrf_token": token, "reason": "repaired", "confirm": "101"}

    def status(path: str, form: dict[str, str], by: Page = page) -> int:
        return by.request.post(path, form={**form}, max_redirects=0).status

    start = f"/replays/{replay}/start"
    for part in ({"confirm": "100"}, {"confirm": ""}):
        assert status(start, whole | part) == 422, part
    assert status("/replays", {"csrf_token": token, "sub": str(sub.id)}) == 422
    without_token = {name: value for name, value in whole.items() if name != "csrf_token"}
    assert status(start, without_token) == 403
    viewer = new_page("viewer")
    viewer.goto("/dlq")
    own = str(viewer.locator("input[name=csrf_token]").first.get_attribute("value"))
    assert status(start, whole | {"csrf_token": own}, viewer) == 403
    assert started(records, replay) == (0, 0)
    assert records.value("SELECT state FROM webhook_replays WHERE id = %s", replay) == "DRAFT"


@pytest.mark.check(11)
def test_two_concurrent_starts_run_the_replay_once(site: Site, page: Page) -> None:
    records = site.records
    sub = records.subscription("started twice")
    records.dead(sub.id, 30)
    dialog, replay = ask(page, sub.id)
    dialog.get_by_label("Reason").fill("repaired")
    answers = dialog.locator("form[action$='/start']").evaluate(SEND_TWICE)
    assert answers == [[200, f"{site.url}/replays/{replay}"]] * 2
    records.requeue()
    assert started(records, replay) == (1, 30)
    replayed = f"SELECT count(*) FROM {TRAIL} WHERE a.state = 'REPLAYED' AND d.replay_id = %s"
    assert records.value(replayed, replay) == 30


@pytest.mark.check(11)
def test_expired_draft_can_be_recounted_in_the_dialog(site: Site, page: Page) -> None:
    records = site.records
    sub = records.subscription("left open")
    records.dead(sub.id, 2)
    dialog, replay = ask(page, sub.id)
    records.conn.execute(
        "UPDATE webhook_replays SET expires_at = fencepost_now() WHERE id = %s", (replay,)
    )
    records.dead(sub.id, 3)
    page.allow("409")  # type: ignore[attr-defined]
    dialog.get_by_label("Reason").fill("repaired")
    dialog.get_by_test_id("replay-start").click()
    expect(dialog.get_by_role("heading")).to_have_text("This draft has expired")
    expect(dialog.get_by_test_id("replay-recount")).to_be_focused()
    expect(page.locator("#alerts")).to_be_empty()
    assert started(records, replay) == (0, 0)
    dialog.get_by_test_id("replay-recount").click()
    expect(dialog.get_by_test_id("count-dead")).to_have_text("5")
    expect(dialog.get_by_label("Reason")).to_be_focused()
    assert draft_in(dialog) != replay


@pytest.mark.check(12)
def test_replay_continues_with_its_page_closed_and_stops_when_cancelled(
    live_site: LiveSite, new_page: Callable[..., Page]
) -> None:
    records, sub = live_site.site.records, live_site.subscribe("bulk").id
    live_site.publish("bulk", 240)
    live_site.wait(sub, "DLQ", 240)
    page = new_page(at=live_site.site)
    dialog, replay = ask(page, sub)
    dialog.get_by_label("Reason").fill("they repaired it")
    dialog.get_by_text("Order and rate").click()
    dialog.get_by_label("Per second").fill("4")
    expect(dialog.get_by_test_id("replay-estimate")).to_contain_text("about 1 minute")
    dialog.get_by_label("Type 240 to confirm").fill("240")
    dialog.get_by_test_id("replay-start").click()
    page.wait_for_url(f"**/replays/{replay}")
    expect(page.get_by_test_id("replay-progress")).to_contain_text("You can close this page")
    requeued = "SELECT requeued FROM webhook_replays WHERE id = %s"
    left_at = records.value(requeued, replay)
    context = page.context
    page.close()
    eventually(lambda: records.value(requeued, replay) >= left_at + 8)
    page = context.new_page()
    page.goto(f"/replays/{replay}")
    is_live(page)
    expect(page.get_by_test_id("replay-sentence")).to_contain_text("to go")
    page.get_by_role("button", name="Pause").dblclick()
    expect(page.get_by_test_id("replay-state")).to_contain_text("Paused")
    page.get_by_role("button", name="Resume").dblclick()
    expect(page.get_by_test_id("replay-state")).to_contain_text("Running")
    page.get_by_role("link", name="Cancel…").click()
    expect(page.get_by_role("dialog")).to_contain_text("Stop it")
    told_at = records.value("SELECT fencepost_now()")
    page.get_by_role("dialog").get_by_role("button", name="Stop it").dblclick()
    expect(page.get_by_test_id("replay-state")).to_contain_text("Cancelled")
    eventually(lambda: records.value(
        "SELECT delivered = requeued FROM webhook_replays WHERE id = %s", replay))  # fmt: skip
    done = records.value(requeued, replay)
    late = f"{TRAIL} WHERE a.state = 'REPLAYED' AND d.replay_id = %s"
    assert records.value(f"SELECT count(DISTINCT d.id) FROM {late}", replay) == done
    lasted = records.value(f"SELECT max(a.created_at) FROM {late}", replay) - told_at
    assert lasted.total_seconds() < 2
    expect(page.get_by_test_id("replay-arrived")).to_have_text(str(done))
    expect(page.get_by_test_id("replay-rest")).to_contain_text(f"remaining {240 - done}")
    shown = numbers(page)
    assert shown == {"arrived": done, "failed": 0, "in-flight": 0, "remaining": 240 - done}
    assert records.value(
        "SELECT count(*) FROM webhook_deliveries WHERE subscription_id = %s"
        " AND current_state = 'DLQ'", sub) == shown["remaining"]  # fmt: skip
    acts = records.conn.execute(
        "SELECT action, actor, params ->> 'reason' FROM webhook_operator_actions"
        " WHERE target = %s ORDER BY id", (str(replay),)).fetchall()  # fmt: skip
    who = f"user {page.locator('.account .two').inner_text()}"
    assert acts[1:] == [
        (f"replay.{verb}", who, "they repaired it")
        for verb in ("start", "pause", "resume", "cancel")
    ]
    assert acts[0][:2] == ("replay.draft", who)
