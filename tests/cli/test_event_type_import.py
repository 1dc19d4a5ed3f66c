"""``event-type import`` with markers such as ``x-internal``, which make types private."""

import pytest

from fencepost.store.sending import fanout
from support.commands import Commands


@pytest.mark.parametrize(
    ("mark", "private"),
    [("x-internal: true", (True, None)), ("x-svix-feature-flag: beta", (False, "beta"))],
)
def test_marker_makes_a_new_and_a_stored_type_private(environ, db_url, tmp_path, mark, private):
    fencepost = Commands(environ, db_url)
    file = tmp_path / "openapi.yaml"

    def privacy(name):
        shown = fencepost.json("event-type", "show", name)
        return shown["internal"], shown["feature"]

    def warnings():
        found = fencepost.json("event-type", "import", str(file))["warnings"]
        return [each for each in found if "is marked" in each]

    file.write_text("webhooks: {stored: {post: {x-fencepost: {feature: paid}}}}")
    assert warnings() == []
    file.write_text("webhooks: {stored: {post: {MARK}}, new: {post: {MARK}}}".replace("MARK", mark))
    about_stored, about_new = warnings()
    assert about_new.startswith("new: it is marked")
    assert about_stored.startswith("stored: it is marked")
    assert (privacy("stored"), privacy("new"), warnings()) == (private, private, [])


@pytest.mark.parametrize("mark", ["", "x-internal: false", "x-svix-feature-flag: beta"])
def test_no_marker_opens_an_internal_type(fencepost, mark):
    for each in ("x-internal: true", mark):
        file = "webhooks: {a: {post: {MARK}}}".replace("MARK", each)
        ran = fencepost.run("event-type", "import", "-", stdin=file)
    assert fencepost.json("event-type", "show", "a")["internal"]
    (advice,) = (each for each in ran.stderr.splitlines() if "stays private" in each)
    fencepost.run(*advice.partition("run: fencepost ")[2].split())
    assert not fencepost.json("event-type", "show", "a")["internal"]


def test_customer_gets_no_event_of_a_stored_type_that_an_import_marks(fencepost, records):
    records.subscription("theirs", tenant="acme", event_types=["used"])
    ours = records.subscription("ours", tenant="*")
    for mark in ("", "x-internal: true"):
        file = "webhooks: {used: {post: {MARK}}}".replace("MARK", mark)
        fencepost.run("event-type", "import", "-", stdin=file)
    records.conn.execute("SELECT webhook_publish('used', '{}', tenant => 'acme')")
    rows = fanout.read_outbox(records.conn, 9)
    fanout.fan_out(records.conn, [(row, None) for row in rows], worker_id="a")
    assert records.value("SELECT array_agg(subscription_id) FROM webhook_deliveries") == [ours.id]
