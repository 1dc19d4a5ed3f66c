"""``fencepost tenant``, and subscriptions of tenants."""

import json

import pytest

pytestmark = pytest.mark.slow

ADD = ("subscription", "add", "shop", "http://127.0.0.1:8999/", "--if-missing")


def test_duplicates_and_lists_are_per_tenant(fencepost):
    options = [("--tenant", "acme"), ("--tenant", "globex"), ("--tenant", "*"), ()]
    ids = [fencepost.json(*ADD, *each)["id"] for each in options * 2]
    assert ids[:4] == ids[4:]
    assert len(set(ids)) == 4
    (listed,) = fencepost.json("subscription", "list", "--tenant", "acme")["data"]
    assert listed["id"] == ids[0]
    assert "globex" in fencepost.run("subscription", "list").stdout
    assert "tenant" in fencepost.run(*ADD, "--tenant", "", status=2).stderr


def test_tenant_is_created_updated_paused_removed_and_recreated(fencepost):
    fencepost.run("tenant", "add", "acme", "--max-in-flight", "3", "--rate-limit-per-second", "0.5")
    updated = fencepost.json("tenant", "edit", "acme", "--max-in-flight", "none")
    assert (updated["max_in_flight"], updated["rate_limit_per_second"]) == (None, 0.5)
    for bad in ("0", "1.5", "nan", "many"):
        fencepost.run("tenant", "edit", "acme", "--max-in-flight", bad, status=2)
    fencepost.run(*ADD, "--tenant", "acme")
    fencepost.run("tenant", "pause", "acme")
    assert "paused" in fencepost.run("tenant", "list").stdout
    fencepost.run("tenant", "resume", "acme")
    assert "127.0.0.1:8999" in fencepost.run("tenant", "show", "acme").stdout
    link = fencepost.json("tenant", "link", "acme", "--read-only", "--expires-in", "60")
    assert link.keys() == {"url", "expires_at"}
    assert link["url"].startswith("http://127.0.0.1:")
    assert "ended: 1." in fencepost.run("tenant", "end-sessions", "acme").stdout
    fencepost.run("tenant", "remove", "acme", status=2, one_line=False)
    fencepost.run("tenant", "remove", "acme", "--yes")
    assert fencepost.json("tenant", "list")["data"] == []
    assert fencepost.json("tenant", "list", "--removed")["data"][0]["state"] == "removed"
    created = fencepost.json("tenant", "add", "acme")
    assert (created["state"], created["rate_limit_per_second"]) == ("active", None)


def test_no_command_makes_a_tenant_with_a_space_around_its_id(fencepost, records, tmp_path):
    entry = {"name": "other", "url": "http://127.0.0.1:8999/", "tenant": "acme "}
    (subscriptions := tmp_path / "a.json").write_text(json.dumps({"subscriptions": [entry]}))
    (tenants := tmp_path / "b.json").write_text(json.dumps({"tenants": [{"id": "acme "}]}))
    fencepost.run(*ADD)
    for command in (
        ("publish", "a.b", "--data", "{}", "--tenant", "acme "),
        ("tenant", "add", "acme "),
        ("tenant", "edit", "acme ", "--max-in-flight", "3"),
        (*ADD, "--tenant", "acme "),
        ("subscription", "edit", "shop", "--set-tenant", "acme "),
        ("token", "add", "theirs", "--role", "viewer", "--tenant", "acme "),
        ("apply", "-f", subscriptions, "--dry-run"),
        ("apply", "-f", tenants, "--dry-run"),
    ):
        refusal = fencepost.run(*command, status=2, one_line=False).stderr
        assert "must not begin or end with a space" in refusal, command
    assert not records.value("SELECT count(*) FROM webhook_tenants")


def test_a_stored_tenant_with_a_space_is_managed_until_it_is_removed(fencepost, records):
    records.conn.execute("INSERT INTO webhook_tenants (id) VALUES ('acme ')")
    fencepost.run("tenant", "edit", "acme ", "--max-in-flight", "3")
    fencepost.run("token", "add", "theirs", "--role", "viewer", "--tenant", "acme ")
    fencepost.run("tenant", "remove", "acme ", "--yes")
    assert "a space" in fencepost.run("tenant", "add", "acme ", status=2, one_line=False).stderr


@pytest.mark.parametrize("tenant", ["acme ", " acme", "acme\u00a0", "ac\u200bme"])
def test_tenant_that_only_looks_like_another_gets_a_warning(fencepost, records, tenant, tmp_path):
    wanted = {"name": "other", "url": "http://127.0.0.1:8999/", "tenant": tenant}
    (file := tmp_path / "wanted.json").write_text(json.dumps({"subscriptions": [wanted]}))
    fencepost.run(*ADD, "--tenant", "acme")
    assert "only looks like" not in fencepost.run("tenant", "list").stderr
    records.conn.execute("INSERT INTO webhook_tenants (id) VALUES (%s)", (tenant,))
    published = fencepost.run("publish", "a.b", "--data", "{}", "--tenant", tenant)
    for result in (
        published,
        fencepost.run("apply", "-f", str(file), "--dry-run"),
        fencepost.run("tenant", "add", tenant),
        fencepost.run(*ADD, "--tenant", tenant),
        fencepost.run("subscription", "show", "shop", "--tenant", tenant),
        fencepost.run("subscription", "list"),
        fencepost.run("event", "show", published.stdout.strip()),
        fencepost.run("tenant", "list"),
        fencepost.run("tenant", "show", tenant),
    ):
        assert result.stderr.count(f"{tenant!a} only looks like 'acme'") == 1


def test_a_name_is_set_by_commands_and_files_and_shown_beside_the_id(fencepost, tmp_path):
    def apply(entry):
        (tmp_path / "a.yaml").write_text(f"tenants: [{{id: '17', {entry}}}]")
        fencepost.run("apply", "-f", tmp_path / "a.yaml")
        return fencepost.json("tenant", "show", "17")["name"]

    fencepost.run(*ADD, "--tenant", "17")
    fencepost.run("tenant", "link", "17", "--tenant-name", "Acme")
    assert apply("max_in_flight: 3") == "Acme"
    assert "Acme" not in fencepost.run("export").stdout
    assert apply("name: Acme") == "Acme"
    fencepost.run("tenant", "link", "17", "--tenant-name", "Other")
    assert apply("max_in_flight: 4") == "Acme"
    assert "name: Acme" in fencepost.run("export").stdout
    fencepost.run("tenant", "edit", "17", "--name", "Acme Tools")
    for noun in ("tenant", "subscription"):
        row = fencepost.run(noun, "list").stdout.splitlines()[1]
        assert "17" in row.split()
        assert row.endswith("Acme Tools")
    assert fencepost.json("tenant", "edit", "17", "--name", "none")["name"] is None


def test_a_tenants_name_is_not_taken_for_a_new_id(fencepost):
    fencepost.run("tenant", "add", "17", "--name", "Initech")
    for command in (
        ("token", "add", "ci", "--role", "viewer"),
        ("subscription", "add", "shop", "http://127.0.0.1:9009/hook"),
    ):
        assert "'17'" in fencepost.run(*command, "--tenant", "Initech", status=2).stderr


def test_max_endpoints_is_set_kept_and_cleared(fencepost):
    def after(*arguments):
        return fencepost.json("tenant", *arguments)["max_endpoints"]

    assert after("add", "acme", "--max-endpoints", 0) == 0
    assert after("edit", "acme", "--max-in-flight", 3) == 0
    assert after("edit", "acme", "--max-endpoints", "none") is None
