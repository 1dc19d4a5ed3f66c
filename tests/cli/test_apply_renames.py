"""``fencepost apply`` takes no rename for a removal and an addition."""

import json

import pytest
import standardwebhooks

from fencepost.worker.worker import Worker
from support.receiver import Receiver
from support.workers import WorkerThread

URL = "https://shop.example/hooks/3bq9xkz7Lm2Vd81"


@pytest.fixture
def apply(fencepost):
    def run(entries, *options, status=0, section="subscriptions"):
        file = json.dumps({section: [{"url": URL} | each for each in entries]})
        return fencepost.run_quietly("apply", "-f", "-", *options, stdin=file, status=status)

    return run


def list_ids(fencepost):
    return {sub["name"]: sub["id"] for sub in fencepost.json("subscription", "list")["data"]}


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--prune",)])
def test_what_waited_arrives_once_under_the_old_secret(apply, fencepost, db_url, settings, options):
    with Receiver() as receiver, WorkerThread(Worker(settings(db_url))):
        apply([{"name": "old", "url": receiver.url, "paused": True}])
        secret = fencepost.run("subscription", "reveal-secret", "old").stdout.strip()
        for number in range(3):
            fencepost.run("publish", "a.b", "--data", json.dumps({"n": number}))

        printed = apply([{"name": "new", "url": receiver.url}], *options).stdout

        assert "name: old -> new\n0 added, 1 updated, 0 removed" in printed
        assert list(list_ids(fencepost)) == ["new"]
        fencepost.run("subscription", "resume", "new")
        receiver.wait_for(3)
    verify = standardwebhooks.Webhook(secret).verify
    assert sorted(verify(got.body, dict(got.headers))["n"] for got in receiver.requests) == [
        0,
        1,
        2,
    ]


def test_a_rename_in_an_export_is_recognised_by_the_masked_url(apply, fencepost):
    apply([{"name": "old"}])
    before = list_ids(fencepost)
    exported = fencepost.run("export").stdout
    assert URL not in exported
    fencepost.run("apply", "-f", "-", "--prune", stdin=exported.replace("name: old", "name: new"))
    assert list_ids(fencepost) == {"new": before["old"]}


def test_an_id_renames_while_the_url_changes(apply, fencepost):
    apply([{"name": "old"}])
    id_ = list_ids(fencepost)["old"]
    apply([{"name": "new", "id": id_, "url": "https://new.example/"}])
    assert list_ids(fencepost) == {"new": id_}


def test_subscriptions_of_one_url_are_told_apart_by_their_types(apply, fencepost):
    types = {"a": ["invoice.*"], "b": ["order.*"]}
    apply([{"name": name, "event_types": globs} for name, globs in types.items()])
    before = list_ids(fencepost)
    apply([{"name": name * 2, "event_types": globs} for name, globs in types.items()], "--prune")
    assert list_ids(fencepost) == {"aa": before["a"], "bb": before["b"]}


def test_another_file_may_use_the_url_for_other_events(apply, fencepost):
    apply([{"name": "pager"}], section="alerts")
    apply([{"name": "invoices", "event_types": ["invoice.*"]}])
    apply([{"name": "orders", "event_types": ["order.*"]}])
    apply([{"name": "theirs", "tenant": "acme"}])
    assert list_ids(fencepost).keys() == {"pager", "invoices", "orders", "theirs"}


@pytest.mark.parametrize(
    ("entries", "options"),
    [
        ([{"name": "new", "event_types": ["invoice.paid"]}], ()),
        ([{"name": "new", "headers": {"X-Account": "2"}}], ()),
        ([{"name": "one"}, {"name": "two"}], ("--prune",)),
    ],
)
def test_in_doubt_nothing_changes_and_the_id_decides(apply, fencepost, entries, options):
    apply([{"name": "old"}])
    before = list_ids(fencepost)
    assert f"`id: {before['old']}`" in apply(entries, *options, status=2).stderr
    assert list_ids(fencepost) == before

    first, *others = entries
    apply([first | {"id": before["old"]}, *others], *options)
    assert list_ids(fencepost)[first["name"]] == before["old"]


def test_the_plan_counts_the_deliveries_that_a_removal_ends(apply, records):
    sub = records.subscription()
    records.dead(sub.id, 2)
    records.deliveries(sub.id, 3)
    assert (
        "    waiting deliveries that will never be sent: 3\n"
        "    dead letters that can no longer be replayed: 2\n"
    ) in apply([], "--prune", "--dry-run").stdout


@pytest.mark.parametrize("names", [("billing-old", "billing"), ("billing-new", "billing")])
def test_a_name_that_passes_to_another_subscription_needs_the_ids(apply, fencepost, names):
    urls = ("https://old.example/", "https://new.example/")
    apply([{"name": "billing", "url": urls[0]}, {"name": "billing-new", "url": urls[1]}])
    before = list_ids(fencepost)
    ids = before["billing"], before["billing-new"]
    entries = [{"name": name, "url": url} for name, url in zip(names, urls, strict=True)]

    refusal = apply(entries, "--prune", status=2).stderr

    assert [f"`id: {id_}`" in refusal for id_ in ids] == [True, True]
    assert list_ids(fencepost) == before
    apply([entry | {"id": id_} for entry, id_ in zip(entries, ids, strict=True)], "--prune")
    assert list_ids(fencepost) == dict(zip(names, ids, strict=True))
