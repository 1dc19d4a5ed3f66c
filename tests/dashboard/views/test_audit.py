"""The audit log's page and API: entries, filters and pagination."""

from collections.abc import Callable
from typing import Any

from flask import Flask
from flask.testing import FlaskClient

from support.records import Records


def test_audit_page_lists_actor_reason_and_target(
    operator: FlaskClient, records: Records, post: Callable[..., Any]
) -> None:
    (dead,) = records.dead(records.subscription().id, 1)
    assert post(operator, f"/deliveries/{dead}/replay", reason="repaired, INC-7").status_code == 303
    page = operator.get("/audit?action=delivery").text
    assert "user operator person" in page
    assert "repaired, INC-7" in page
    assert f'href="/deliveries/{dead}"' in page
    assert "subscription.add" not in page


def test_audit_page_shows_bulk_filters_reasons_and_target_names(
    operator: FlaskClient, records: Records, post: Callable[..., Any]
) -> None:
    sub = records.subscription("bills")
    records.dead(sub.id, 1)
    draft = post(operator, "/replays", all="1", state="dlq", err="http_4xx").location
    draft = draft.partition("?")[0]
    assert post(operator, f"{draft}/start", reason="repaired, INC-8").status_code == 303
    started = operator.get("/audit?action=replay.start").text
    assert '"reason">repaired, INC-8</td>' in started
    assert "filter: state dlq, err http_4xx" in started
    given_up = post(operator, "/discards", all="1", state="dlq").location
    assert f'href="{given_up}"' in operator.get("/audit?action=discard").text
    assert (
        f'href="/subscriptions/{sub.id}">bills<' in operator.get("/audit?action=subscription").text
    )


def test_audit_page_lists_denied_actions(
    viewer: FlaskClient, records: Records, post: Callable[..., Any]
) -> None:
    (dead,) = records.dead(records.subscription().id, 1)
    assert post(viewer, f"/deliveries/{dead}/replay").status_code == 403
    page = viewer.get("/audit?outcome=denied").text
    assert "user viewer person" in page
    assert f'href="/deliveries/{dead}"' in page
    assert viewer.get("/audit?outcome=done&actor=user+viewer+person").text.count('id="row-') == 0


def test_audit_pagination_has_no_gaps_or_duplicates(admin: FlaskClient, records: Records) -> None:
    for number in range(30):
        records.subscription(f"sub {number}")
    admin.set_cookie("fencepost_rows", "25")
    seen, url = [], "/audit?action=subscription"
    while True:
        page = admin.get(url).text
        seen += [part.split('"')[0] for part in page.split('id="row-')[1:]]
        if 'rel="next"' not in page:
            break
        url = page.split('rel="next" href="')[1].split('"')[0].replace("&amp;", "&")
    assert len(seen) == len(set(seen)) == 30
    assert seen == sorted(seen, key=int, reverse=True)


def test_a_cursor_of_another_filter_is_refused(admin: FlaskClient, records: Records) -> None:
    for number in range(26):
        records.subscription(f"sub {number}")
    admin.set_cookie("fencepost_rows", "25")
    page = admin.get("/audit").text
    cursor = page.split('rel="next" href="')[1].split('"')[0].split("after=")[1].split("&")[0]
    assert admin.get(f"/audit?after={cursor}").status_code == 200
    assert admin.get(f"/audit?action=delivery&after={cursor}").status_code == 422


def test_audit_api_filters_entries_and_rejects_invalid_filters(
    app: Flask, records: Records
) -> None:
    client, headers = app.test_client(), {"Authorization": f"Bearer {records.token('viewer')}"}
    records.subscription()
    answer = client.get("/api/v1/audit?action=subscription&from=-1h&limit=1", headers=headers)
    assert answer.status_code == 200
    assert answer.json is not None
    assert [row["action"] for row in answer.json["data"]] == ["subscription.add"]
    assert client.get("/api/v1/audit?actor=x&actor=y", headers=headers).status_code == 422
    assert client.get("/api/v1/audit?outcome=maybe", headers=headers).status_code == 422
    assert client.get("/api/v1/audit?to=yesterday", headers=headers).status_code == 422
    nothing = client.get("/api/v1/audit?to=-1h", headers=headers)
    assert nothing.json == {"data": [], "next": None, "prev": None}
