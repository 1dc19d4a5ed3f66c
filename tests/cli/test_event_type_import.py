"""``event-type import`` with markers such as ``x-internal``, which make new types private."""

import shlex

import pytest

from support.commands import Commands


@pytest.mark.parametrize(
    ("mark", "private"),
    [("x-internal: true", (True, None)), ("x-svix-feature-flag: beta", (False, "beta"))],
)
def test_marker_makes_a_new_type_private_and_only_warns_for_a_stored_type(
    environ, db_url, tmp_path, mark, private
):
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
    assert (privacy("stored"), privacy("new")) == ((False, "paid"), private)
    fencepost.run(*shlex.split(about_stored.partition("run: fencepost ")[2]))
    assert (privacy("stored"), warnings()) == (private, [])


def test_subscribed_type_stays_public_and_a_removed_marker_warns(fencepost, tmp_path):
    entry = "subscriptions: [{name: a, tenant: acme, url: 'https://a.example', event_types: used}]"
    fencepost.run("apply", "-f-", stdin=entry)
    file = tmp_path / "openapi.yaml"
    for mark in ("x-internal: true", ""):
        file.write_text("webhooks: {used: {post: {M}}, new: {post: {M}}}".replace("M", mark))
        warnings = fencepost.json("event-type", "import", str(file))["warnings"]
    (advice,) = (each for each in warnings if "stays private" in each)
    fencepost.run(*advice.partition("run: fencepost ")[2].split())
    for name in ("used", "new"):
        assert not fencepost.json("event-type", "show", name)["internal"]
