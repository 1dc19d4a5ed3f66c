"""The retry rate says whose retries they were and why, and each cause opens its deliveries."""

import html
import re
from datetime import timedelta

import pytest

from fencepost.models import ErrorClass
from support.dashboard import Api, assert_nothing_internal, matches, portal_client
from support.records import add_minute
from support.transitions import fail, roll


def causes(page, title="Retries by cause"):
    """Return the count and the link of each cause, by its name."""
    shares = page.partition(f'<ul aria-label="{title}">')[2].partition("</ul>")[0]
    found = re.findall(
        r'(?:href="([^"]+)"|"muted")>\s*<b><bdi>(.*?)</bdi></b>: ((?:at least )?\d+)', shares
    )
    return {name: (count, html.unescape(url)) for url, name, count in found}


def counts(found):
    return {name: count for name, (count, _) in found.items()}


def retry(records, sub, count, *statuses):
    for delivery in records.deliveries(sub, count):
        for status in statuses:
            records.send(delivery, status)


@pytest.mark.slow
def test_the_newest_of_many_subscriptions_is_named_after_it_has_recovered(viewer, records):
    oldest, *_, newest = (records.subscription("in", tenant=str(n)).id for n in range(100, 152))
    retry(records, oldest, 1, 503)
    retry(records, oldest, 1, 503, 200)
    retry(records, newest, 40, 503, 200)
    roll(records.conn)
    who = causes(viewer.get("/overview").text, "Retries by subscription")
    assert [(name, count) for name, (count, _) in who.items()] == [
        ("151/in", "40"),
        ("100/in", "1"),
    ]
    assert matches(viewer, who["151/in"][1]) == "40"


def test_a_status_opens_the_deliveries_that_succeeded_later(app, viewer, records):
    sub = records.subscription(tenant="acme").id
    retry(records, sub, 6, 503, 200)
    retry(records, sub, 2, 429, 503, 200)
    retry(records, sub, 3, 200)
    roll(records.conn)
    for path in ("/overview", f"/subscriptions/{sub}", "/deliveries?counted=retried&from=-1h"):
        found = causes(viewer.get(path).text)
        assert counts(found) == {"503": "8", "429": "2"}
        assert [matches(viewer, url) for _, url in found.values()] == ["8", "2"]
    api = Api(app.test_client(), {"admin": records.token("admin")})
    for query, expected in (("failed_with=503", 8), ("failed_with=4xx", 2), ("code=503", 0)):
        assert len(api.get(f"/deliveries?{query}")["data"]) == expected


def test_a_customer_sees_only_their_own_causes_and_ours_in_their_words(app, viewer, records):
    sub = records.subscription(tenant="acme").id
    retry(records, records.subscription(tenant="globex").id, 5, 429, 200)
    retry(records, sub, 3, 503, 200)
    for error in (ErrorClass.KEY_UNAVAILABLE, ErrorClass.PAYLOAD_UNDECRYPTABLE):
        (delivery,) = records.deliveries(sub)
        fail(records.conn, [delivery], status=None, error=error)
        records.send(delivery, 200)
    roll(records.conn)
    assert len(causes(viewer.get(f"/subscriptions/{sub}").text)) == 3
    customer = portal_client(app, records)
    page = customer.get(f"/portal/subscriptions/{sub}").text
    assert_nothing_internal(page, "globex")
    found = causes(page)
    assert [count for count, _ in found.values()] == ["3", "2"]
    assert "a problem on our side" in list(found)[1].lower()
    for count, url in found.values():
        assert matches(customer, url) == count


def test_retries_that_an_earlier_release_counted_have_no_cause(viewer, records):
    sub = records.subscription().id
    retry(records, sub, 1, 503, 200)
    roll(records.conn)
    now = records.value("SELECT fencepost_now() - interval '2 min'")
    add_minute(records, sub, now, ended=4, delivered=4, retries=4)
    found = causes(viewer.get("/overview").text)
    assert counts(found) == {"503": "at least 1", "Cause not recorded": "4"}
    assert 'data-testid="retrying"' not in viewer.get(found["503"][1]).text


def test_the_retry_rate_is_a_share_of_all_attempts_during_a_replay(viewer, records):
    sub = records.subscription().id
    minute = records.value("SELECT fencepost_now() - interval '3 minutes'")
    add_minute(records, sub, minute, ended=84, retries=84, delivered=2016, failed=84)
    add_minute(records, sub, minute + timedelta(minutes=1), delivered=2100)
    page = " ".join(viewer.get(f"/subscriptions/{sub}").text.split())
    assert "<strong>2.0 %</strong> of attempts" in page
    table = page.partition('id="retries-table"')[2].partition("</table>")[0]
    cells = " ".join(re.sub("<th.*?</th>|<[^>]+>", " ", table).split())
    assert "4.0 % 2,100 0.0 % 2,100" in cells
