"""Rails and dbmate load a test database from a dump, as ``docs/guides/testing.md`` says.

The test server has none of Fencepost's roles, and its login can only create databases.
"""

import json
import os
import re
import shutil
import tempfile
from pathlib import Path

import pytest

from fencepost.local.postgres import EmbeddedServer, packaged_bin_dir
from support import host_app
from support.manual import guide
from support.toolchains import TOOLCHAINS, rails_database


def blocks(heading):
    section = guide("testing").partition(f"\n### {heading}\n")[2].partition("\n##")[0]
    return re.findall(r"^```\w+\n(.*?)^```", section, re.DOTALL | re.MULTILINE)


@pytest.fixture(scope="module")
def plain_server():
    with (
        tempfile.TemporaryDirectory(prefix="fencepost-test-") as folder,
        EmbeddedServer(Path(folder) / "home", configuration={"fsync": "off"}) as server,
    ):
        host_app.run(server.superuser_url("postgres"), "CREATE ROLE shop LOGIN CREATEDB")
        yield server


@pytest.fixture
def shell(run):
    """Type a ``console`` block, with the server's pg_dump and psql."""
    path = f"{packaged_bin_dir()}:{(os.environ | TOOLCHAINS)['PATH']}"

    def type_(block, folder, **environ):
        return run("sh", "-ec", re.sub(r"(?m)^\$ ", "", block), cwd=folder, PATH=path, **environ)

    return type_


def test_rails_reads_events_rolls_them_back_and_truncates_them(
    new_url, plain_server, shell, tmp_path
):
    settings, test, commands = blocks("Rails")
    url = host_app.as_login(plain_server.superuser_url("rails"), "shop")
    app = shutil.copytree(Path(__file__).with_name("rails"), tmp_path / "shop")
    (app / "db").mkdir()
    config = app / "config/application.rb"
    config.write_text(config.read_text().replace("# The guide's settings go here.", settings))
    databases = {
        "development": rails_database(new_url),
        "test": rails_database(url),
    }
    (app / "config/database.yml").write_text(json.dumps(databases))
    (app / "test/invoice_test.rb").write_text(test)
    host_app.run(new_url, "CREATE TABLE invoices (id bigint PRIMARY KEY)")
    published = "SELECT event_type FROM webhooks.webhook_published"

    assert "1 runs, 1 assertions, 0 failures" in shell(commands, app)
    assert host_app.run(url, published) == []

    publish = "SELECT webhooks.webhook_publish_json(%s, '7', 'the-same-key')"
    host_app.run(url, publish, "before")
    shell("bin/rails db:truncate_all", app, RAILS_ENV="test")
    host_app.run(url, publish, "after")
    assert host_app.run(url, published) == ["after"]


def test_node_reads_events_and_rolls_them_back(new_url, plain_server, shell, copy_of):
    test, commands = blocks("Node with dbmate")
    url = host_app.as_login(plain_server.superuser_url("node"), "shop")
    app = copy_of("tests/system/languages/dbmate")
    (app / "billing.test.js").write_text(test)
    shell("node_modules/.bin/dbmate --no-dump-schema migrate", app, DATABASE_URL=new_url)

    assert " pass 1\n" in shell(commands, app, DATABASE_URL=new_url, TEST_DATABASE_URL=url)
    assert host_app.run(url, "SELECT id FROM webhooks.webhook_published") == []
