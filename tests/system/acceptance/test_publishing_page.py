"""The code blocks of the publishing guide publish events that the example receivers process."""

import asyncio
import json
import re
import subprocess
from types import SimpleNamespace
from typing import Any

import asyncpg
import psycopg
import pytest

from fencepost.producer import _producer_of_this_process
from support import ROOT
from support.example_receivers import COMMANDS, ExampleReceiver, node_environ
from support.installation import Fencepost
from support.libraries import django_at
from support.waiting import eventually

PAGE = ROOT / "docs/guides/publishing.md"
# The trigger's block has its own test, tests/system/guest/test_recipes.py.
BLOCKS = re.findall(
    r"```(python|sql|js|diff)\n(?!CREATE FUNCTION)(.*?)```",
    PAGE.read_text(encoding="utf-8"),
    re.DOTALL,
)
IN_NODE = """
const client = new (require("pg").Client)(process.argv[1]);
(async () => {{ await client.connect(); {code} await client.end(); }})();
"""


@pytest.fixture
def db_url(new_url: str) -> str:
    return new_url


@pytest.fixture
def url(fencepost: Fencepost, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A database with bills; this process's settings point at it."""
    for name, value in fencepost.environ.items():
        monkeypatch.setenv(name, value)
    fencepost.db.execute("SET search_path = webhooks")
    url = fencepost.environ["FENCEPOST_DATABASE_URL"]
    with psycopg.connect(url) as conn:
        conn.execute("CREATE TABLE bills (invoice int, amount int)")
    monkeypatch.setenv("DATABASE_URL", url)
    _producer_of_this_process.cache_clear()
    yield url
    _producer_of_this_process.cache_clear()


def test_each_code_block_publishes_an_event_that_example_receivers_process(
    fencepost: Fencepost, url: str, receivers_url: str
) -> None:
    for name in COMMANDS:
        start_receiver(fencepost, name, receivers_url)
    fencepost.start_worker("a")
    assert [language for language, _ in BLOCKS] == [
        "python", "python", "python", "python", "python", "sql", "js", "diff",
    ]  # fmt: skip
    for number, (language, text) in enumerate(BLOCKS, start=1):
        match language:
            case "sql":
                with psycopg.connect(url, autocommit=True) as conn:
                    conn.execute(text)
            case "js":
                command = ["node", "--eval", IN_NODE.format(code=text), url]
                subprocess.run(command, env=dict(node_environ()), check=True, timeout=60)
            case "diff":
                run_python(after(text), url)
            case _:
                run_python(text, url)
        found = fencepost.rows("SELECT event_type, count(*) FROM webhook_events GROUP BY 1")
        assert found == [("invoice.paid", number)], text
    eventually(fencepost.is_settled)
    with psycopg.connect(receivers_url) as conn:
        for name in COMMANDS:
            paid = conn.execute(f"SELECT invoice, amount FROM {name}.payments ORDER BY 1".encode())
            assert [*paid] == [
                (invoice, 1999) for invoice in ("10", "7", "7", "7", "7", "7", "8", "9")
            ]


def start_receiver(fencepost: Fencepost, name: str, database_url: str) -> None:
    """Start an example and subscribe it; its tables are in a schema of its name."""
    with psycopg.connect(database_url) as conn:
        conn.execute(f"CREATE SCHEMA {name}".encode())
    own_url = f"{database_url}{'&' if '?' in database_url else '?'}options=-csearch_path%3D{name}"
    receiver = ExampleReceiver(name, own_url, fencepost.folder / f"{name}.log")
    added = fencepost.run("subscription", "add", name, receiver.url, "--json")
    receiver.secrets.append(json.loads(added)["secret"])
    fencepost.stack.enter_context(receiver)
    receiver.start()


def after(diff: str) -> str:
    """Return the new side of a diff."""
    return "\n".join(line[1:] for line in diff.splitlines() if not line.startswith("-"))


async def with_pool(function, url):
    async with asyncpg.create_pool(url, min_size=1) as pool:
        await function(pool)


def run_python(text: str, url: str) -> None:
    names: dict[str, Any] = {}
    exec(text, names)  # noqa: S102 - our own page
    if "engine" in names:
        names["engine"].dispose()
    if "bill" in names:
        asyncio.run(with_pool(names["bill"], url))
    if "pay" in names:  # call it as a Django view would, with a stub model
        with django_at(url):
            names["pay"](SimpleNamespace(pk=7, amount=1999, save=lambda: None))
