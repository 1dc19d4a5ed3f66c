"""The DLQ page on a phone."""

from fencepost.store.configuration import subscriptions


def test_the_dlq_fits_a_phone_when_a_group_cannot_be_replayed(new_page, site):
    records = site.records
    kept, removed = (
        records.subscription(name).id for name in ("kept on a phone", "gone on a phone")
    )
    for sub in (kept, removed):
        records.dead(sub, 2)
    with records.conn.transaction():
        subscriptions.remove_subscription(records.conn, removed, actor="test")
    page = new_page(viewport={"width": 320, "height": 640})
    for view in ("signature", "none"):
        page.goto(f"/dlq?sub={kept}&sub={removed}&group={view}")
        assert "not replayable" in page.inner_text("#results").lower()
        assert page.evaluate("document.documentElement.scrollWidth") <= 320
