"""Imports an endpoint and sends events with the settings of ``docs/reference/formats.md``."""

import re
import shlex
from contextlib import contextmanager

from fencepost.worker.worker import Worker
from support import ROOT
from support.workers import WorkerThread

SECRET = "an old secret"
_PAGE = (ROOT / "docs/reference/formats.md").read_text(encoding="utf-8")


def _settings(block):
    pairs = (word.split("=", 1) for word in shlex.split(block))
    return {name.removeprefix("FENCEPOST_").lower(): value for name, value in pairs}


FORMATS = {
    name: _settings(block)
    for name, block in re.findall(
        r"^## (.+?)\n.*?^```ini\n(.*?)^```", _PAGE, re.DOTALL | re.MULTILINE
    )
}


def import_endpoint(fencepost, product, url, folder, **columns):
    """Import acme's endpoint from a table, under a product's settings."""
    row = {"tenant": "acme", "url": url, "secret": SECRET, "events": "*", **columns}
    cells = ('"' + cell.replace('"', '""') + '"' for cell in row.values())
    (folder / "endpoints.csv").write_text(f"{','.join(row)}\n{','.join(cells)}\n")
    chosen = FORMATS[product] | {"tenant_allow_networks": "127.0.0.0/8"}
    file = fencepost.run("import", "csv", folder / "endpoints.csv", "-o", "-", **chosen).stdout
    fencepost.run("apply", "-f", "-", stdin=file, **chosen)


@contextmanager
def sending(fencepost, settings, db_url, event_type, label, payload):
    """Describe a type, publish one event of it with a worker running, and yield the event's id."""
    types = f"event_types: [{{name: {event_type}, label: '{label}'}}]"
    fencepost.run("apply", "-f", "-", stdin=types)
    event = ("publish", event_type, "--tenant", "acme", "--ref", "id:4711", "--data", payload)
    with WorkerThread(Worker(settings(db_url, tenant_allow_networks="127.0.0.0/8"))):
        yield fencepost.json(*event)["id"]
