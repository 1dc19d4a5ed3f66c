"""Each example commits an event with its invoice, rolls it back with it, and can be repeated.

They connect as a new user's would: to ``fencepost up``, with what ``database-url`` prints.
"""

import json
import os
import sys

import psycopg
import pytest

from support import ROOT
from support.commands import Terminal
from support.ports import free_port
from support.receiver import Receiver
from support.waiting import eventually

EXAMPLES = {
    "node": ("node", "node", "with-pg.js"),
    "drizzle": ("node", "node", "with-drizzle.js"),
    "prisma": ("node", "node", "with-prisma.js"),
    "go": ("go", "go", "run", "."),
    "java": ("java", "java", "-cp", "/usr/share/java/postgresql.jar", "Bill.java"),
    "ruby": ("ruby", "ruby", "bill.rb"),
    "php": ("php", "php", "bill.php"),
    "asyncpg": ("python", sys.executable, "with_asyncpg.py"),
    "psycopg2": ("python", sys.executable, "with_psycopg2.py"),
}
FOLDER = ROOT / "examples" / "producers"


@pytest.fixture(scope="module")
def up(tmp_path_factory, run):
    """Return a function that runs a command beside ``up``, acme's receiver and ``up``'s home."""
    folder = tmp_path_factory.mktemp("up")
    settings = {
        "FENCEPOST_BIND": f"127.0.0.1:{free_port()}",
        "FENCEPOST_TENANT_ALLOW_NETWORKS": "127.0.0.1/32",
    }

    def fencepost(*arguments):
        return run(sys.executable, "-m", "fencepost", *arguments, cwd=folder, **settings).strip()

    with Receiver() as receiver, Terminal(folder, os.environ | settings, name="up") as terminal:
        terminal.type_ahead(f"{sys.executable} -m fencepost up")
        eventually(lambda: terminal.shows("Ctrl-C stops"), within=120)
        assert terminal.shows(f"Database   {fencepost('database-url')}")
        with psycopg.connect(fencepost("database-url")) as conn:
            conn.execute((FOLDER / "tables.sql").read_bytes())
        fencepost("subscription", "add", "shop", receiver.url, "--tenant", "acme")
        yield fencepost, receiver, folder / ".fencepost"
        terminal.end()


def test_every_example_is_run():
    programs = {each.name for each in FOLDER.glob("*/*") if "CUSTOMER AMOUNT" in each.read_text()}
    assert programs == {command[-1] for command in EXAMPLES.values()} - {"."} | {"main.go"}


@pytest.mark.parametrize("name", EXAMPLES)
def test_the_event_is_committed_and_rolled_back_with_the_invoice(name, up, run, copy_of):
    fencepost, receiver, home = up
    language, *command = EXAMPLES[name]
    folder, before = copy_of(f"examples/producers/{language}"), len(receiver.requests)
    url = fencepost("database-url")
    given = fencepost("database-url", "--jdbc") if name == "java" else url
    settings = {"DATABASE_URL": given, "FENCEPOST_HOME": str(home)}
    if name == "prisma":
        run("npx", "prisma", "generate", cwd=folder, CHECKPOINT_DISABLE="1")

    refusal = run(*command, "too-high", "acme", 99_999, cwd=folder, fails=True, **settings)
    for _ in range(2):
        run(*command, name, "acme", 19, cwd=folder, **settings)

    assert "invoices_amount_check" in refusal
    with psycopg.connect(url) as conn:
        invoices = conn.execute("SELECT id, amount FROM invoices").fetchall()
        events = conn.execute("SELECT tenant, idempotency_key FROM webhooks.webhook_events")
        assert sorted(events) == sorted(("acme", f"created-{id_}") for id_, _ in invoices)
    assert [amount for _, amount in invoices] == [19] * (before + 1)
    sent = json.loads(receiver.wait_for(before + 1)[-1].body)
    assert sent == {"type": "invoice.created", "invoice": name, "amount": 19}
