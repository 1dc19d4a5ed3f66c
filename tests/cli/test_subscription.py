"""``fencepost subscription``."""

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from fencepost.store.configuration.subscriptions import (
    add_subscription,
    find_duplicate_subscription,
)
from fencepost.store.connections import connect
from fencepost.subscriptions.spec import parse_subscription_spec
from support.commands import Commands
from support.factories import describe, fan_out
from support.waiting import eventually

URL = "http://127.0.0.1:8999/hooks?token=secret"


def add(fencepost: Commands, name: str = "shop", *options: str) -> Any:
    return fencepost.json("subscription", "add", name, URL, *options)


def test_delays_that_a_preset_overrides_are_marked(fencepost):
    add(fencepost, "preset", "--retry-preset", "standard-webhooks")
    add(fencepost, "own", "--max-attempts", "3")
    assert "3600 (ignored" in fencepost.run("subscription", "show", "preset").stdout
    assert "ignored" not in fencepost.run("subscription", "show", "own").stdout


def test_added_subscription_is_listed_and_shown_without_its_secrets(
    fencepost: Commands, tmp_path: Path
) -> None:
    lines = tmp_path / "headers.txt"
    lines.write_text("X-Api-Key: hush\r\n\r\nX-Region: eu\r\n", encoding="utf-16")
    added = add(
        fencepost, "shop", "--event-type", "invoice.*", "--event-type", "order.*",
        "--header", f"@{lines}", "--header", "X-Tenant: 7", "--signature-scheme", "stripe",
        "--max-attempts", "3", "--backoff-base-seconds", "1.5", "--retry-status", "404",
    )  # fmt: skip
    assert added["secret"].startswith("whsec_")
    assert added["event_types"] == ["invoice.*", "order.*"]
    assert sorted(added["headers"]) == ["X-Api-Key", "X-Region", "X-Tenant"]
    assert (added["max_attempts"], added["retry_statuses"]) == (3, [404])

    (listed,) = fencepost.json("subscription", "list")["data"]
    shown = fencepost.json("subscription", "show", "shop")
    assert "secret" not in listed
    assert shown["id"] == listed["id"] == added["id"]
    assert set(shown["deliveries"].values()) == {0}
    told = fencepost.run("subscription", "show", "shop").stdout
    assert re.search(r"^created at +\d{4}-\d\d-\d\d [\d:]{8}\.\d{3}Z$", told, re.MULTILINE)
    listing = fencepost.run("subscription", "list").stdout
    for text in (listing, told):
        assert "shop" in text
        assert "hush" not in text
    # `show` decrypts the full URL; `list` masks it.
    assert "token=secret" in told
    assert "token=secret" not in listing


def test_add_prints_the_secret_in_plain_output(fencepost: Commands) -> None:
    result = fencepost.run("subscription", "add", "shop", URL)
    assert "whsec_" in result.stdout
    assert "to the receiver" in result.stderr


def test_add_takes_an_existing_secret_from_a_file(fencepost: Commands, tmp_path: Path) -> None:
    secret = add(fencepost)["secret"]
    (tmp_path / "secret").write_text(secret + "\n", encoding="utf-8-sig")
    assert add(fencepost, "again", "--secret-file", str(tmp_path / "secret"))["secret"] == secret


@pytest.mark.parametrize(
    ("args", "says"),
    [
        (("shop", "http://10.0.0.1/"), "10.0.0.1"),
        (("shop", "ftp://x.example/"), "http"),
        (("shop", URL, "--event-type", "a b"), "event_types"),
        (("shop", URL, "--header", "Host: x"), "Host"),
        (("shop", URL, "--header", "nonsense"), "NAME: VALUE"),
        (("shop", URL, "--header", "@/nowhere"), "cannot read /nowhere"),
        (("shop", URL, "--max-attempts", "0"), "max_attempts"),
        (("shop", URL, "--max-in-flight", "0"), "max_in_flight"),
        (("shop",), "URL"),
    ],
)
def test_invalid_add_arguments_are_usage_errors(
    fencepost: Commands, args: tuple[str, ...], says: str
) -> None:
    assert says in fencepost.run("subscription", "add", *args, status=2).stderr
    assert fencepost.json("subscription", "list")["data"] == []


def test_pause_and_resume_change_the_subscriptions_state(fencepost: Commands) -> None:
    add(fencepost)
    fencepost.run("subscription", "pause", "shop", "--reason", "moving")
    paused = fencepost.json("subscription", "show", "shop")
    assert (paused["state"], paused["paused_reason"]) == ("paused", "moving")
    assert fencepost.run("subscription", "resume", "shop").stdout == "shop is active.\n"
    assert fencepost.json("subscription", "show", "shop")["state"] == "active"


def test_rotation_prints_the_new_secret_and_revocation_ends_the_old(fencepost: Commands) -> None:
    first = add(fencepost)["secret"]
    second = fencepost.run("subscription", "rotate-secret", "shop").stdout.strip()
    assert second.startswith("whsec_")
    assert second != first
    revoked = ("subscription", "revoke-secret", "shop")
    assert fencepost.run(*revoked).stdout == "Revoked 1 older secret of shop.\n"
    assert fencepost.run(*revoked).stdout == "Revoked 0 older secrets of shop.\n"
    third = fencepost.json("subscription", "rotate-secret", "shop", "--overlap-hours", "0")
    assert third["secret"] not in (first, second)


def test_the_test_command_publishes_a_test_event(fencepost: Commands, db_url: str) -> None:
    added = add(fencepost, "shop", "--event-type", "invoice.*")
    fencepost.json("subscription", "add", "other", f"{URL}2", "--event-type", "fencepost.*")
    event_id = fencepost.json("subscription", "test", "shop")["id"]
    event = fencepost.json("event", "show", event_id)
    assert event["event_type"] == "fencepost.test"
    assert event["deliveries"] is None, "no worker has fanned it out"
    assert "Not fanned out yet" in fencepost.run("event", "show", event_id).stdout
    with connect(db_url, role="worker") as conn:
        fan_out(conn)
    (delivery,) = fencepost.json("event", "show", event_id)["deliveries"]
    assert delivery["subscription_id"] == added["id"]


def test_remove_needs_confirmation_and_hides_the_subscription(fencepost: Commands) -> None:
    add(fencepost)
    refused = fencepost.run_quietly("subscription", "remove", "shop", stdin="shop\n", status=2)
    assert "no terminal to ask on: add --yes" in refused.stderr
    assert fencepost.run("subscription", "remove", "shop", "--yes").stdout == "shop is removed.\n"
    assert "shop" in fencepost.run("subscription", "show", "shop", status=1).stderr
    assert fencepost.json("subscription", "list")["data"] == []
    (removed,) = fencepost.json("subscription", "list", "--removed")["data"]
    assert removed["removed_at"] is not None


def test_ambiguous_subscription_name_needs_an_id(fencepost: Commands) -> None:
    add(fencepost)
    second = fencepost.json("subscription", "add", "shop", f"{URL}2")
    assert "id" in fencepost.run("subscription", "pause", "shop", status=1).stderr
    fencepost.run("subscription", "pause", second["id"])


def test_the_same_name_and_url_are_added_once(fencepost):
    first = add(fencepost, "shop", "--if-missing")
    del first["secret"]
    refused = fencepost.run("subscription", "add", " shop ", URL.replace("http", "HTTP"), status=1)
    assert f"subscription edit {first['id']}" in refused.stderr
    assert "token=secret" not in refused.stderr
    assert add(fencepost, "shop", "--if-missing", "--max-attempts", "2") == first
    assert first.pop("warnings") == []
    assert fencepost.json("subscription", "list")["data"] == [first]
    fencepost.run("subscription", "remove", "shop", "--yes")
    assert add(fencepost)["id"] != first["id"]


def test_concurrent_scripts_add_a_subscription_once(fencepost, db_url, settings, endpoint_keyring):
    spec = parse_subscription_spec(
        {"name": "shop", "url": URL}, settings(db_url).endpoint_url_rules
    )
    with ThreadPoolExecutor() as pool, connect(db_url, role="dashboard") as conn:
        with conn.transaction():
            assert find_duplicate_subscription(conn, endpoint_keyring, spec) is None
            second = pool.submit(add, fencepost, "shop", "--if-missing")
            eventually(lambda: conn.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone())
            first, _ = add_subscription(conn, endpoint_keyring, spec, actor="test")
        assert second.result()["id"] == str(first.id)


def test_catalogue_suggests_typo_fixes_and_supplies_test_events(
    fencepost: Commands, records
) -> None:
    describe(records.conn, "invoice.paid")
    added = fencepost.run("subscription", "add", "shop", URL, "--event-type", "invoice.paidd")
    assert "Did you mean invoice.paid?" in added.stderr
    fencepost.json("subscription", "test", "shop", "--event-type", "invoice.paid")
    assert records.value("SELECT event_type FROM webhook_events") == "fencepost.test.invoice.paid"
