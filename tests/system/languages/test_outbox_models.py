"""The models of ``docs/reference/outbox.md`` commit an event, and roll one back."""

import json
import re
import shutil
import sys
from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict

from fencepost.store.history import events
from fencepost.store.relay.outbox import outbox_table_ddl
from support import ROOT
from support.relay import Application, Relaying
from support.toolchains import rails_database

PAGE = (ROOT / "docs/reference/outbox.md").read_text(encoding="utf-8")

DJANGO_PROGRAM = """
import json, sys
import django
from django.conf import settings
settings.configure(INSTALLED_APPS=["shop"], DATABASES={"default": json.loads(sys.argv[1])})
django.setup()
from django.core.management import call_command
from django.db import transaction
from shop.models import invoice_paid
call_command("migrate")
for invoice in ("6", "7", "8"):
    with transaction.atomic():
        invoice_paid(invoice, "acme")
        transaction.set_rollback(invoice == "6")
"""
DJANGO_MIGRATION = """
from pathlib import Path
from django.db import migrations
class Migration(migrations.Migration):
    operations = [{}]
"""
RAILS_PROGRAM = """
%w[6 7 8].each do |invoice|
  Outbox.transaction do
    Outbox.invoice_paid(invoice, "acme")
    raise ActiveRecord::Rollback if invoice == "6"
  end
end
"""
RAILS_MIGRATION = "class AddOutbox < ActiveRecord::Migration[6.1]\n  def up\n    {}\n  end\nend\n"
DRIZZLE_PROGRAM = """
import { drizzle } from "drizzle-orm/node-postgres";
import { invoicePaid } from "./outbox.js";
const db = drizzle(process.env.DATABASE_URL);
const undone = db.transaction((tx) => invoicePaid(tx, "6", "acme").then(() => tx.rollback()));
await undone.catch(() => {});
for (const invoice of ["7", "8"]) await db.transaction((tx) => invoicePaid(tx, invoice, "acme"));
await db.$client.end();
"""


def section(heading):
    """Return the first inline code after "migration:", and the model."""
    text = PAGE.partition(f"\n### {heading}\n")[2]
    migration = re.search(r"migration: `(.*?)`", text.partition("```")[0])
    return migration and migration[1], re.search(r"```\w+\n(.*?)```", text, re.DOTALL)[1]


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@pytest.fixture
def url(fresh_database):
    with fresh_database("template0") as url:
        yield url


@pytest.fixture
def check_relayed(url, db_url, keyring, endpoint_keyring):
    def check():
        with Relaying(db_url, keyring, endpoint_keyring) as ours:
            ours.add(url)
            ours.drain(ours.relay())
            ids = ours.event_ids()
            assert [json.loads(ours.payload(id_)) for id_ in ids] == [{"invoice": n} for n in "78"]
            assert ours.event(ids[0]).tenant == "acme"
            assert events.read_decrypted_refs(ours.conn, keyring, ids[0]) == {"invoice": "7"}

    return check


def test_django_model_publishes_only_committed_events(url, run, tmp_path, check_relayed):
    migration, model = section("Django")
    files = {
        "shop/__init__.py": "",
        "shop/models.py": model,
        "shop/migrations/__init__.py": "",
        "shop/migrations/0001_outbox.py": DJANGO_MIGRATION.format(migration),
        "shop/migrations/outbox.sql": outbox_table_ddl(),
    }
    write(tmp_path, files)
    parts = conninfo_to_dict(url)
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": parts.pop("dbname"),
        "OPTIONS": parts,
    }
    run(sys.executable, "-c", DJANGO_PROGRAM, json.dumps(database), cwd=tmp_path)
    check_relayed()


@pytest.mark.parametrize("tasks", [[], ["db:schema:load"]], ids=["migrated", "from schema.rb"])
def test_rails_model_publishes_only_committed_events(url, run, tmp_path, check_relayed, tasks):
    migration, model = section("Rails")
    app = shutil.copytree(Path(__file__).with_name("rails"), tmp_path / "shop")
    files = {
        "config/database.yml": json.dumps({"development": rails_database(url)}),
        "app/models/outbox.rb": model,
        "db/migrate/1_add_outbox.rb": RAILS_MIGRATION.format(migration),
        "db/outbox.sql": outbox_table_ddl(),
    }
    write(app, files)
    run("bin/rails", "db:migrate", *tasks, cwd=app)
    run("bin/rails", "runner", RAILS_PROGRAM, cwd=app)
    check_relayed()


def test_drizzle_model_publishes_only_committed_events(url, run, copy_of, check_relayed):
    app = copy_of("examples/producers/node")
    write(app, {"outbox.js": section("Drizzle")[1], "pay.js": DRIZZLE_PROGRAM})
    with Application(url):
        run("node", "pay.js", cwd=app, DATABASE_URL=url)
    check_relayed()
