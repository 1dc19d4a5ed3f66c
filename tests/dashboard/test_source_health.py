"""Pages, the API, metrics, alerts and doctor agree on a source's health."""

import pytest

from fencepost.health.alerts import find_source_breaches
from fencepost.store.relay.sources import get_source
from support.factories import stop_time

# The lease is renewed and no problem is stored, so only the figures can tell of one.
REPORT = """
    INSERT INTO webhook_sources (id, name, url_sealed, address, outbox_schema, keep_seconds,
                                 worker_id, lease_expires_at, backlog, lag_seconds, read_at)
    VALUES (gen_random_uuid(), 'shop', '', 'db', 'public', 0,
            'w', 'infinity', %s, %s, fencepost_now() - make_interval(secs => %s))"""


def read_from_api(app, records):
    headers = {"Authorization": f"Bearer {records.token('viewer')}"}
    return app.test_client().get("/api/v1/sources/shop", headers=headers).json


@pytest.mark.parametrize(
    ("report", "expected"),
    [
        ((0, 0, 3), ("relaying", 0, "ok")),
        ((0, 0, 10), ("unread", 10, "warning")),
        ((0, 0, 60), ("unread", 60, "problem")),
        ((9, 55, 5), ("behind", 60, "warning")),
    ],
)
def test_time_since_the_last_read_counts_as_lag_in_api_pages_and_metrics(
    app, viewer, records, report, expected
):
    state, lag, _ = expected
    records.subscription()
    stop_time(records.conn, records.value("SELECT now()"))
    records.conn.execute(REPORT, report)
    source = get_source(records.conn, "shop")
    answer = read_from_api(app, records)
    assert (answer["state"], answer["lag_seconds"], source.severity) == expected
    metrics = viewer.get("/metrics").text
    assert f'fencepost_source_lag_seconds{{source="shop"}} {lag}.0' in metrics
    assert f'fencepost_source_up{{source="shop"}} {state != "unread":d}.0' in metrics
    assert ('data-testid="trouble-shop"' in viewer.get("/sources").text) == (state != "relaying")
    assert ("Events from source shop" in viewer.get("/overview").text) == (lag >= 60)
    assert bool(list(find_source_breaches(source))) == (lag >= 60)


def test_source_warnings_appear_in_pages_api_and_metrics(app, viewer, records):
    warning = "<b> may insert; run `REVOKE ALL FROM <b>`"
    records.conn.execute(REPORT, (0, 0, 0))
    records.conn.execute("UPDATE webhook_sources SET warnings = %s", ([warning],))
    for url in ("/sources", "/sources/shop"):
        assert "run <code>REVOKE ALL FROM &lt;b&gt;</code>." in viewer.get(url).text
    assert read_from_api(app, records)["warnings"] == [warning]
    assert 'fencepost_source_warnings{source="shop"} 1.0' in viewer.get("/metrics").text
