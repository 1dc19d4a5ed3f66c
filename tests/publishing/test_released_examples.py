"""The previous release's Python examples publish into today's schema, with either library."""

import os
import subprocess
import sys

import psycopg
import pytest

from fencepost.worker.worker import Worker
from support import ROOT
from support.example_receivers import ExampleReceiver
from support.factories import subscribe
from support.programs import PREVIOUS, of_release, unpacked
from support.waiting import eventually
from support.workers import WorkerThread

pytestmark = pytest.mark.slow

PAY_IN_THE_SHOP = """
from shop import app
assert app.test_client().post("/acme/invoices", data={"amount": 3}).status_code == 303
"""


@pytest.fixture
def examples():
    return unpacked(PREVIOUS) / "examples"


@pytest.fixture
def second_database(request, fresh_database):
    """The environment of a project that writes an audit log elsewhere, if the test has one."""
    if not request.param:
        yield {}
        return
    with fresh_database("template0") as url, psycopg.connect(url, autocommit=True) as conn:
        conn.execute("CREATE TABLE audit (id integer)")
        yield {
            "SECOND_DATABASE_URL": url,
            "PYTHONPATH": str(ROOT / "tests/support/second_database"),
        }
        assert conn.execute("SELECT FROM audit").rowcount


@pytest.mark.parametrize(
    ("framework", "second_database", "library"),
    [
        *((name, False, "today") for name in ("django", "flask", "fastapi")),
        *((name, True, "today") for name in ("django", "flask")),
        ("flask", False, PREVIOUS),
    ],
    indirect=["second_database"],
)
def test_released_producers_reach_a_released_receiver(
    examples, framework, second_database, db_url, receivers_url, records, environ, settings,
    endpoint_keyring, tmp_path, library,
):  # fmt: skip
    def run(folder, *arguments):
        ours = environ(url="http://127.0.0.1:1", token="unused")
        if library == PREVIOUS:
            ours = of_release(PREVIOUS, ours)
        urls = {"DATABASE_URL": db_url, "SHOP_DATABASE_URL": db_url}
        command = [sys.executable, *arguments]
        return subprocess.call(command, cwd=examples / folder, env=os.environ | ours | urls)

    with psycopg.connect(db_url) as conn:
        conn.execute((examples / "producers/tables.sql").read_text())
    folder = examples / "receivers"
    with (
        ExampleReceiver(
            framework, receivers_url, tmp_path / "log", folder=folder, **second_database
        ) as receiver,
        psycopg.connect(receivers_url, autocommit=True) as theirs,
    ):
        _, secret = subscribe(records.conn, endpoint_keyring, receiver.url, tenant="acme")
        receiver.secrets.append(secret)
        receiver.start()
        for producer in sorted((examples / "producers/python").glob("*.py")):
            assert run("producers/python", producer, producer.stem, "acme", "7") == 0
            assert run("producers/python", producer, "over the limit", "acme", "10001") == 1
        assert run("portal", "-c", PAY_IN_THE_SHOP) == 0
        with WorkerThread(Worker(settings(db_url))):
            handled = "SELECT DISTINCT webhook_id FROM webhook_inbox"
            eventually(lambda: theirs.execute(handled).rowcount == 3, within=20)
        assert theirs.execute("SELECT * FROM payments").fetchall() == [("INV-1", 3)]
    assert records.value("SELECT count(*) FROM webhook_events") == 3
