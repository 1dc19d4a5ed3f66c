"""The DLQ page: grouping, listing, selection for bulk actions, and CSV export."""

import csv
import html
import re
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
from flask.testing import FlaskClient

from fencepost.dashboard.ui import export
from fencepost.spreadsheets import escape_csv_cell
from fencepost.store.statistics import dead_groups
from fencepost.worker.worker import Worker
from support.commands import Commands
from support.factories import pass_time
from support.receiver import Receiver
from support.records import Records
from support.transitions import make_failing
from support.waiting import eventually
from support.workers import WorkerThread

Post = Callable[..., Any]
DEAD = "SELECT count(*) FROM webhook_deliveries WHERE dead_at IS NOT NULL AND discarded_at IS NULL"
REGION = {"HX-Request": "true", "HX-Target": "tbody#groups"}


def rows_of(page: str) -> list[str]:
    """Return the text of each group's row, without tags."""
    found = re.findall(r'<tr id="g-[0-9a-f]{8}".*?</tr>', page, re.DOTALL)
    return [" ".join(re.sub(r"<[^>]+>", " ", row).split()) for row in found]


def test_dlq_groups_by_cause_with_counts_and_replay_buttons(
    operator: FlaskClient, records: Records
) -> None:
    shop, gone = records.subscription("shop"), records.subscription("gone")
    records.dead(shop.id, 3)
    records.dead(gone.id, 1)
    records.conn.execute(
        "UPDATE webhook_subscriptions SET removed_at = fencepost_now() WHERE id = %s", (gone.id,)
    )
    page = operator.get("/dlq").text
    first, second = rows_of(page)
    assert re.match(r"shop .* Healthy .* 3 Replay", first)
    assert page.count('<span title="http_4xx">The endpoint rejected the request') == 1
    assert "Replay 3…" in first
    assert second.startswith("gone ")
    assert "not replayable" in second
    assert "The subscription was removed: there is nowhere to send them." in second
    assert "Replay all 4…" in page
    assert re.search(r"<b>4</b> in all \(<a [^>]+>\+4 in the last hour", page)


def test_cause_links_to_its_rows_and_a_viewer_has_no_buttons(
    viewer: FlaskClient, records: Records
) -> None:
    shop = records.subscription("shop")
    dead = records.dead(shop.id, 2)
    records.dead(records.subscription("other").id, 1)
    page = viewer.get("/dlq").text
    assert "<button" not in page[page.index('id="groups"') : page.index("</tbody>")]
    link = re.search(r'data-main href="([^"]+)" title="List them">', page)
    assert link is not None
    rows = viewer.get(link[1].replace("&amp;", "&")).text
    assert set(re.findall(r'<tr id="row-([0-9a-f-]+)"', rows)) == {str(one) for one in dead}
    assert 'type="checkbox" id="pick' not in rows


def test_dlq_counts_ready_to_replay_and_still_failing_separately(viewer, records):
    well, down = records.subscription("well").id, records.subscription("down").id
    records.dead(well, 3)
    records.send(records.deliveries(well)[0], 200)
    pass_time(records.conn, 60)
    records.dead(down, 1)
    make_failing(records, down)
    page = viewer.get("/dlq").text
    said = re.search(r'data-testid="outlook">(.*?)</p>', page, re.DOTALL)[1]
    assert " ".join(re.sub("<[^>]+>", "", said).split()) == (
        "3 are ready to replay, because their endpoints are not failing now."
        " 1 belongs to down, which is still failing."
    )
    assert ["Failing" in row for row in rows_of(page)] == [False, True]


def test_refresh_keeps_the_order_of_causes(viewer, records):
    records.send(records.deliveries(records.subscription("a").id)[0], 503)
    address = re.search(r'hx-get="(/_f/dlq/groups[^"]+)"', viewer.get("/dlq").text)[1]
    for name in "bc":
        records.dead(records.subscription(name).id, 1)
    pages = (viewer.get(address, headers=REGION).text, viewer.get("/dlq").text)
    causes = [re.findall(r'"cause-http_.xx-(\d+)', page) for page in pages]
    assert causes == [["503", "404"], ["404", "503"]]


def test_unknown_grouping_gets_422(viewer: FlaskClient) -> None:
    assert viewer.get("/dlq?group=reason").status_code == 422


def test_refresh_keeps_the_order_of_groups(viewer: FlaskClient, records: Records) -> None:
    small, large = records.subscription("small"), records.subscription("large")
    records.dead(small.id, 1)
    records.dead(large.id, 2)
    page = viewer.get("/dlq").text
    url = re.search(r'hx-get="(/_f/dlq/groups[^"]+)"', page)
    assert url is not None
    address = url[1].replace("&amp;", "&")
    records.dead(small.id, 5)
    records.dead(records.subscription("new").id, 9)
    region = viewer.get(address, headers=REGION)
    order = [[row.split()[0], row.split()[-1]] for row in rows_of(region.text)]
    assert order == [["large", "2"], ["small", "6"], ["new", "9"]]
    same = viewer.get(address, headers={**REGION, "If-None-Match": region.headers["ETag"]})
    assert same.status_code == 304
    fresh = [[row.split()[0], row.split()[-1]] for row in rows_of(viewer.get("/dlq").text)]
    assert fresh == [["new", "9"], ["small", "6"], ["large", "2"]]


def test_large_dlq_shows_cached_counts_with_their_time(
    operator: FlaskClient, records: Records, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_groups, "DLQ_SIZE_CACHE_THRESHOLD", 1)
    records.dead(records.subscription("shop").id, 120)
    assert "<b>120</b>" in operator.get("/dlq").text
    monkeypatch.setattr("fencepost.store.history.deliveries.MAX_ROWS_COUNTED", 1)
    assert "Only the latest 1 are counted." in operator.get("/dlq").text
    with records.conn.transaction():
        dead_groups.recount_dead_letters(records.conn)
    page = operator.get("/dlq").text
    assert "Counted <time" in page
    assert "about 120" in rows_of(page)[0]
    assert re.search(r'data-testid="dlq-totals"><b>about 120</b> in all at <time', page)


def test_empty_dlq_shows_the_last_dead_letter_time_and_recent_replays(
    viewer: FlaskClient, records: Records
) -> None:
    page = viewer.get("/dlq").text
    assert "No dead letters." in page
    assert "when they run out of attempts" in page
    records.conn.execute(
        "INSERT INTO webhook_rollups SELECT '00000000-0000-0000-0000-000000000000', 1,"
        " date_trunc('minute', fencepost_now()), 0, 0, 0, 0, 0, 0, 0, 0, 1, 7, 0, 0, '{}', '{}'"
    )
    for group in ("signature", "none"):
        page = viewer.get(f"/dlq?group={group}").text
        assert "The last one entered <time" in page
        assert "7 deliveries were replayed in the last seven days." in page


def test_empty_result_lists_the_active_filters(viewer: FlaskClient, records: Records) -> None:
    records.dead(records.subscription().id, 1)
    for group in ("signature", "none"):
        page = viewer.get(f"/dlq?group={group}&code=418&type=a.*").text
        assert "No dead letters match." in page
        assert "Filtered by event type a.*, response 418." in page
        assert "Clear the filters" in page


def test_oldest_link_opens_the_last_page(viewer: FlaskClient, records: Records) -> None:
    records.dead(records.subscription().id, 60)
    first = viewer.get("/dlq?group=none&limit=25").text
    oldest = re.search(r'href="([^"]+)"[^>]*>Oldest<', first)
    assert oldest is not None
    page = viewer.get(oldest[1].replace("&amp;", "&")).text
    shown = re.findall(r'<tr id="row-([0-9a-f-]+)"', page)
    earliest = records.conn.execute(
        "SELECT id::text FROM webhook_deliveries ORDER BY dead_at, id LIMIT 25"
    ).fetchall()
    assert shown == [row[0] for row in earliest[::-1]]
    assert ">Older<" not in page
    assert ">Newest<" in page
    assert ">Newer<" in page


def test_unreplayable_dead_letter_shows_the_reason(viewer: FlaskClient, records: Records) -> None:
    records.dead(records.subscription().id, 1)
    records.conn.execute("UPDATE webhook_events SET erased_at = fencepost_now()")
    assert "Not replayable: payload erased" in viewer.get("/dlq?group=none").text


def test_shareable_dlq_link_has_absolute_times(viewer: FlaskClient, records: Records) -> None:
    records.dead(records.subscription().id, 1)
    for group in ("signature", "none"):
        page = viewer.get(f"/dlq?group={group}&from=-1h").text
        link = re.search(r'id="pinned">([^<]+)<', page)
        assert link is not None
        url = urlsplit(link[1].replace("&amp;", "&"))
        params = parse_qs(url.query)
        assert url.netloc == "localhost"
        assert params["from"][0].startswith("20")
        assert params.get("group") == (["none"] if group == "none" else None)
        assert viewer.get(f"{url.path}?{url.query}").status_code == 200


# selection


def hidden(page: str) -> dict[str, str]:
    form = page[page.index('id="selection"') :]
    form = form[: form.index("</form>")]
    found = dict(re.findall(r'type="hidden" name="([a-z]+)" value="([^"]+)"', form))
    return {name: value.replace("&amp;", "&") for name, value in found.items()}


def test_draft_covers_only_the_selected_rows_unless_all_is_set(
    operator: FlaskClient, post: Post, records: Records
) -> None:
    sub = records.subscription()
    dead = records.dead(sub.id, 5)
    fields = hidden(operator.get(f"/dlq?group=none&sub={sub.id}").text)
    assert fields == {"filter": f"sub={sub.id}&state=dlq&discarded=0"}
    picked = [str(one) for one in dead[:3]]
    for path, thing in (("/replays", "replay"), ("/discards", "discard")):
        answer = post(operator, path, **fields, pick=picked)
        assert answer.status_code == 303
        page = operator.get(answer.location).text
        assert f'data-testid="{thing}-eligible">3<' in page
        assert "3 selected dead letters" in page
        everything = operator.get(post(operator, path, **fields, pick=picked, all="1").location)
        count = "count-dead" if thing == "replay" else "discard-eligible"
        assert f'data-testid="{count}">5<' in everything.text


@pytest.mark.bad_input(90)
@pytest.mark.parametrize("path", ["/replays", "/discards"])
def test_bulk_action_without_a_selection_gets_422(
    operator: FlaskClient, post: Post, records: Records, path: str
) -> None:
    records.dead(records.subscription().id, 1)
    answer = post(operator, path, state="dlq", discarded="0")
    assert answer.status_code == 422
    assert "Select at least one" in answer.text
    assert post(operator, path, state="dlq", pick="nonsense").status_code == 422
    assert records.value("SELECT count(*) FROM webhook_replays") == 0
    assert records.value("SELECT count(*) FROM webhook_discards") == 0


# files


def read_csv(text: str) -> list[dict[str, str]]:
    assert text.startswith("\ufeff"), "Excel would not take it for UTF-8"
    assert text.count("\n") == text.count("\r\n")
    return list(csv.DictReader(text[1:].splitlines()))


def test_filtered_dlq_is_exported_as_csv(
    viewer: FlaskClient, records: Records, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export, "EXPORT_BATCH_ROWS", 2)
    formula = records.subscription("=cmd|'/c calc'!A1")
    dead = records.dead(formula.id, 5)
    records.dead(records.subscription("other").id, 1)
    answer = viewer.get(f"/dlq/export.csv?sub={formula.id}")
    assert answer.headers["Content-Disposition"] == 'attachment; filename="dead-letters.csv"'
    assert answer.mimetype == "text/csv"
    rows = read_csv(answer.text)
    assert [row["delivery_id"] for row in rows] == [str(one) for one in sorted(dead)[::-1]]
    assert {row["subscription"] for row in rows} == {"'=cmd|'/c calc'!A1"}
    assert {(row["last_status"], row["last_error"]) for row in rows} == {("404", "http_4xx")}
    assert read_csv(viewer.get("/dlq/export.csv?code=418").text) == []


def test_truncated_export_has_the_row_counts_in_its_filename(
    viewer: FlaskClient, records: Records, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export, "EXPORT_BATCH_ROWS", 2)
    monkeypatch.setattr(export, "MAX_EXPORT_ROWS", 3)
    records.dead(records.subscription().id, 5)
    answer = viewer.get("/dlq/export.csv")
    assert 'filename="dead-letters-first-3-of-5.csv"' in answer.headers["Content-Disposition"]
    assert len(read_csv(answer.text)) == 3


@pytest.mark.bad_input(89)
@pytest.mark.parametrize("text", ["=1", "+1", "-1", "@x", "\tx", "\rx", "＝1"])  # noqa: RUF001
def test_csv_cell_that_looks_like_a_formula_is_escaped(text: str) -> None:
    assert escape_csv_cell(text) == f"'{text}"


@pytest.mark.parametrize("value", ["a=1", "", None, 503, -1, "Käse 👩‍👩‍👧"])
def test_ordinary_csv_cell_is_unchanged(value: object) -> None:
    assert escape_csv_cell(value) == ("" if value is None else str(value))


def test_control_characters_in_a_csv_cell_are_escaped() -> None:
    assert escape_csv_cell("\x1b[31mred \u202ea\nb") == "\\u001b[31mred \\u202ea\nb"


@pytest.mark.slow
def test_late_fanned_out_events_are_exported_and_replayed_by_publish_time(
    viewer, records, environ, settings, db_url
):
    fencepost, dead = Commands(environ, db_url), "SELECT count(dead_at) FROM webhook_deliveries"
    with Receiver(400) as receiver:
        fencepost.run("subscription", "add", "shop", receiver.url)
        fencepost.run("publish", "a", "--data", "1", "--ref", "order:=4711")
        midnight = records.value("SELECT fencepost_now()").isoformat()
        fencepost.run("publish", "a", "--data", "2")
        with WorkerThread(Worker(settings(db_url))):
            eventually(lambda: records.value(dead) == 2)
            rows = read_csv(viewer.get("/dlq/export.csv").text)
            assert {row["references"] for row in rows} == {"'=4711", ""}
            done = fencepost.json("dlq", "replay", "--to", midnight, "--with-retrying", "--yes")
            assert (done["requeued"], receiver.wait_for(3)[2].body) == (1, b"1")


def test_a_type_is_replayed_or_discarded_within_the_filter(operator, post, records):
    shop = records.subscription("shop").id
    records.dead(shop, 3)
    for sub in (shop, shop, records.subscription("other").id):
        records.send(*records.deliveries(sub, event_type="refund.created"), 404)
    page = operator.get(f"/dlq?group=type&sub={shop}").text
    assert re.match(r"refund.created shop .* 2 Replay", rows_of(page)[1])
    scope = html.unescape(re.findall(r'name="filter" value="([^"]*)"', page)[-1])
    post(operator, "/replays", all="1", filter=scope)
    post(operator, "/discards", all="1", filter=scope)
    assert records.value("SELECT sum(eligible) FROM webhook_replays") == 2
    assert records.value("SELECT eligible FROM webhook_discards") == 2


def test_event_type_groups_keep_their_order_and_mark_capped_counts(viewer, records, monkeypatch):
    assert 'data-testid="empty"' in viewer.get("/dlq?group=type").text
    shop = records.subscription("shop").id
    records.send(*records.deliveries(shop, event_type="refund.created"), 404)
    url = re.search(r'hx-get="(/_f/dlq/groups[^"]+)"', viewer.get("/dlq?group=type").text)[1]
    records.dead(shop, 3)
    rows = rows_of(viewer.get(html.unescape(url)).text)
    assert [row.split()[0] for row in rows] == ["refund.created", "invoice.paid"]
    monkeypatch.setattr("fencepost.store.history.deliveries.MAX_ROWS_COUNTED", 2)
    (row,) = rows_of(viewer.get("/dlq?group=type").text)
    assert row.endswith(" 2+")
