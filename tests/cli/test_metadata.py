"""What the application sets, through the commands, ``apply`` and ``export``."""

import pytest

from fencepost.operations.configuration.applying import Plan

pytestmark = pytest.mark.slow

URL = "https://hooks.example/in"


def apply(fencepost, text, *options, **more):
    return fencepost.run_quietly("apply", "-f", "-", *options, stdin=text, **more)


def listed(fencepost, *options):
    subs = fencepost.json("subscription", "list", *options)["data"]
    return {sub["name"]: sub["metadata"] for sub in subs}


def test_an_edit_merges_and_the_list_filters(fencepost):
    fencepost.run("subscription", "add", "a", URL, "--metadata", "x=1=2", "--metadata", "y=2")
    fencepost.run("subscription", "add", "b", URL)
    fencepost.run("subscription", "edit", "a", "--metadata", "y=", "--metadata", "z=3")
    assert listed(fencepost, "--metadata", "x=1=2") == {"a": {"x": "1=2", "z": "3"}}
    assert "x=1=2, z=3" in fencepost.run("subscription", "show", "a").stdout


def test_a_file_replaces_metadata_as_written_and_otherwise_leaves_it(fencepost):
    entry = f"subscriptions: [{{name: a, url: '{URL}', %s}}]"
    apply(fencepost, entry % "metadata: {old: x}, managed: true")
    apply(fencepost, entry % "metadata: {id: 007, 12: 1.10, on: no, home: '$${HOME}'}")
    apply(fencepost, entry % "max_in_flight: 2")
    assert listed(fencepost) == {"a": {"id": "007", "12": "1.10", "on": "no", "home": "${HOME}"}}
    assert fencepost.json("subscription", "show", "a")["managed"]
    apply(fencepost, fencepost.run("export").stdout, "--exit-code")
    for bad in ("[a]", "{a: [b]}", '{a: "\\0"}', "{a: }", "{a b: c}"):
        assert ":1: " in apply(fencepost, entry % f"metadata: {bad}", status=2).stderr
    apply(fencepost, entry % "metadata: {}")
    assert listed(fencepost) == {"a": {}}


def test_what_the_application_sets_during_an_apply_stays(fencepost, records, monkeypatch):
    fencepost.run("subscription", "add", "a", URL, "--metadata", "x=1")
    apply_changes = Plan.apply_changes

    def after_the_application(plan):
        records.conn.execute("""UPDATE webhook_subscriptions SET metadata = '{"x": "2"}'""")
        apply_changes(plan)

    monkeypatch.setattr(Plan, "apply_changes", after_the_application)
    apply(fencepost, f"subscriptions: [{{name: a, url: '{URL}', max_in_flight: 2}}]")
    assert listed(fencepost) == {"a": {"x": "2"}}


def test_a_managed_subscription_is_not_pruned_renamed_or_brought_back(fencepost):
    fencepost.run("subscription", "add", "hook", URL, "--tenant", "acme", "--managed")
    exported = fencepost.run("export").stdout
    apply(fencepost, f"subscriptions: [{{name: own, tenant: acme, url: '{URL}'}}]", "--prune")
    assert listed(fencepost).keys() == {"hook", "own"}
    fencepost.run("subscription", "remove", "hook", "--yes")
    assert "skipped" in apply(fencepost, exported).stderr
    assert listed(fencepost).keys() == {"own"}


def test_max_endpoints_changes_only_if_the_file_names_it(fencepost):
    def after(text, *options):
        apply(fencepost, text, *options)
        return fencepost.json("tenant", "show", "acme")["max_endpoints"]

    assert after("tenants: [{id: acme, max_endpoints: 0}]") == 0
    exported = fencepost.run("export").stdout
    assert after("tenants: [{id: acme, max_in_flight: 3}]") == 0
    assert after("tenants: []", "--prune") == 0
    assert after("tenants: [{id: acme, max_endpoints: null}]") is None
    assert after(exported) == 0
    apply(fencepost, exported, "--exit-code")
