"""The manual's recipes, followed by a database's owner who is no superuser."""

import re
import shlex

import psycopg
import pytest

from support import ROOT
from support.host_app import as_login, run, tool
from support.manual import guide


def test_the_owner_restores_a_data_only_dump(guest, url, empty_url, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert run(url, "SHOW is_superuser") == run(empty_url, "SHOW is_superuser") == ["off"]
    with guest.serving(url):
        tool("pg_dump", "-Fc", "--schema-only", "-f", "schema.dump", url)
    tool("pg_dump", "-Fc", "--data-only", "-f", "data.dump", url)
    page = (ROOT / "docs/reference/database.md").read_text(encoding="utf-8")
    for line in re.findall(r"^\$ (pg_restore .*)", page, re.MULTILINE):
        tool(*shlex.split(line.replace("$NEW", empty_url)))
    guest.command(empty_url, "migrate")
    guest.confirm(empty_url)
    deliveries = "SELECT id FROM webhook_deliveries ORDER BY id"
    assert run(empty_url, deliveries) == run(url, deliveries)
    with guest.serving(empty_url):
        assert {each["level"] for each in guest.findings(empty_url, "rights")} == {"ok"}


@pytest.mark.release
def test_the_owner_restores_a_whole_dump_and_dumps_the_roles(guest, url, empty_url, restore):
    assert "fencepost_owner" in tool("pg_dumpall", "-d", url, "--roles-only", "--no-role-passwords")
    restore(url, empty_url, "--no-owner", "--no-acl")
    guest.command(empty_url, "migrate")
    guest.confirm(empty_url)
    with guest.serving(empty_url):
        assert {each["level"] for each in guest.findings(empty_url, "rights")} == {"ok"}


def test_trigger_recipe_publishes_only_the_columns_that_it_names(login, new_url):
    name, _ = login
    writer = as_login(new_url, name)
    (recipe,) = re.findall(r"```sql\n(CREATE FUNCTION.*?)```", guide("publishing"), re.DOTALL)
    run(new_url, "CREATE TABLE bills (invoice int, amount text, card text DEFAULT 'private')")
    run(new_url, f"GRANT INSERT ON bills TO {name}")
    run(new_url, recipe)
    run(writer, "INSERT INTO bills VALUES (1, 'a'), (NULL, 'b')")
    with pytest.raises(psycopg.errors.InvalidParameterValue, match="bytes, the limit is 262144"):
        run(writer, "INSERT INTO bills VALUES (3, 'c'), (4, repeat('x', 262144))")
    rows = [{"invoice": 1, "amount": "a"}, {"invoice": None, "amount": "b"}]
    assert run(new_url, "SELECT to_jsonb(b) - 'card' FROM bills b ORDER BY amount") == rows
    assert run(new_url, "SELECT payload FROM webhooks.webhook_published") == rows
