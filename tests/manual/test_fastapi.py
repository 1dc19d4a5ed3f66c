"""The guide for FastAPI, typed into an empty directory."""

import re

import pytest

from support.commands import Terminal, steps
from support.manual import guide, with_uv
from support.ports import free_port
from support.waiting import eventually

pytestmark = pytest.mark.slow

SPAN = re.compile(r"trace (\w{32}) span (\w{16}) parent (\w{16}) (.+)\n")
WITHOUT_OUR_SETTINGS = re.compile(r"^(?=alembic |pytest$|uv run |python |uvicorn )", re.MULTILINE)


def ancestors(output, name):
    """Return the names of the exported spans above those with this name."""
    spans = {(trace, id_): (parent, title) for trace, id_, parent, title in SPAN.findall(output)}
    found = []
    for (trace, _), (parent, title) in spans.items():
        above = parent
        while title == name and (trace, above) in spans:
            above, ancestor = spans[trace, above]
            found.append(ancestor)
    return found


def test_fastapi_guide_leads_to_a_signed_delivery_in_one_trace(
    wheel, place, tmp_path, fresh_database
):
    ports = {"8000": str(free_port()), "8080": str(free_port())}
    page = re.sub("8000|8080", lambda port: ports[port[0]], guide("fastapi"))
    page = page.replace("path/to/fencepost", str(wheel))
    *until_delivered, (stop, _) = steps(WITHOUT_OUR_SETTINGS.sub("FENCEPOST_CONFIG= ", page))
    environ = with_uv(tmp_path) | {"FENCEPOST_BIND": f"127.0.0.1:{ports['8080']}"}
    with (
        fresh_database("template0", untouched=True) as url,
        fresh_database("template0", untouched=True) as test_url,
    ):
        environ |= {"DATABASE_URL": url, "TEST_DATABASE_URL": test_url}
        with Terminal(place, environ, name="fastapi") as terminal:
            for commands, shown in until_delivered:
                terminal.type(commands)
                eventually(lambda shown=shown: terminal.shows(shown), within=120)
            eventually(lambda: "POST /invoices" in ancestors(terminal.output, "POST /hooks"))
            terminal.type(stop)
    (migration,) = place.glob("migrations/versions/*.py")
    assert re.findall(r"drop_table\('(\w+)", migration.read_text()) == ["invoices"]  # its downgrade
