"""Pages show the rows that the database refuses."""

import psycopg
import pytest

from fencepost.store.sending.refused_rows import record_database_refusals
from support.factories import publish


@pytest.mark.parametrize(
    ("step", "pages", "region"),
    [("fan-out", "events", "deliveries"), ("claim", "deliveries", "panel")],
)
def test_the_overview_and_its_page_say_why_a_row_is_set_aside(viewer, records, step, pages, region):
    sub = records.subscription().id
    bad, good = publish(records.conn, "a.b", 2) if pages == "events" else records.deliveries(sub, 2)
    record_database_refusals(records.conn, step, {bad: psycopg.Error("not <this> one")})
    assert f'href="/{pages}/{bad}"' in viewer.get("/overview").text
    for path in ("/overview", f"/{pages}/{bad}", f"/_f/{pages}/{bad}/{region}"):
        assert "not &lt;this&gt; one" in viewer.get(path).text
    assert "Set aside" not in viewer.get(f"/{pages}/{good}").text


def test_delivered_delivery_is_no_longer_shown_as_set_aside(viewer, records):
    (bad,) = records.deliveries(records.subscription().id)
    record_database_refusals(records.conn, "replay", {bad: psycopg.Error("not this one")})
    records.send(bad, 200)
    assert "Set aside" not in viewer.get(f"/deliveries/{bad}").text
