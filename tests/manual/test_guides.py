"""The README and the guides, typed in reading order, with the wheel."""

import re
from contextlib import contextmanager

import psycopg
import pytest

from support import ROOT
from support.commands import Terminal, steps
from support.manual import INCIDENT_STORIES, OUTSIDE, TUTORIAL, follow_readme, guide, running_up
from support.ports import free_port

pytestmark = pytest.mark.slow

WITH_A_RIG_OF_THEIR_OWN = {
    "django": "manual/test_django.py",
    "fastapi": "manual/test_fastapi.py",
    "flask": "manual/test_flask.py",
    "product": "manual/test_product.py",
    "switching": "manual/test_switching.py",
    "production": "manual/test_production.py",
    "single-sign-on": "manual/test_production.py",
    "maintenance": "manual/test_production.py",
    "platforms": "manual/test_platforms.py",
    "relay": "manual/test_relay.py",
    "scale-out": "manual/test_scale_out.py",
    "containers": "system/deploy/test_containers.py",
}
"""Guides that need more than `fencepost up`, and the tests that follow them."""
START, _ = TUTORIAL[1]
GUIDES = re.findall(r"\(guides/([\w-]+)\.md\)", (ROOT / "docs/contents.md").read_text("utf-8"))


@pytest.fixture(scope="module")
def follow(server_env, place):
    """Types a page into a new terminal. The proxy is closed, so nothing leaves this machine."""
    proxy = {
        "FENCEPOST_OUTGOING_PROXY": f"http://127.0.0.1:{free_port()}",
        "FENCEPOST_OUTGOING_PROXY_RESOLVES": "1",
        "FENCEPOST_OUTGOING_PROXY_BYPASS": "127.0.0.1",
    }

    @contextmanager
    def follow(page, **more):
        page = page.replace("127.0.0.1:8080", environ["FENCEPOST_BIND"])
        page = re.sub(r"\b(3000|9001)\b", str(free_port()), page)
        with Terminal(place / "guides", environ | more, name="second") as terminal:
            terminal.type(". venv/bin/activate")
            for commands, shown in (*steps(page), *python_of(page)):
                terminal.follow(commands, shown)
            yield terminal

    with running_up(server_env, place / "guides", START, **proxy) as environ:
        yield follow


def python_of(page):
    """Yield a page's Python that has no file, as one program. Django's needs a project."""
    blocks = re.findall(r"^```python\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    if code := "".join(block for block in blocks if "django" not in block):
        yield f"python - <<'END'\n{code}END", ""


def test_the_readme_delivers_an_event_without_a_warning_of_doctor(server_env, place):
    folder = place / "readme"
    folder.mkdir()
    (folder / "venv").symlink_to(server_env.parent)
    environ = OUTSIDE | {"FENCEPOST_BIND": f"127.0.0.1:{free_port()}"}
    with (
        Terminal(folder, environ, name="first") as first,
        Terminal(folder, environ, name="second") as second,
    ):
        first.type(". venv/bin/activate")
        follow_readme(first, second)


def test_the_contents_list_every_guide_and_each_has_a_test():
    assert sorted(GUIDES) == sorted(path.stem for path in ROOT.glob("docs/guides/*.md"))
    for name, test in WITH_A_RIG_OF_THEIR_OWN.items():
        assert re.search(f'guide(s/|\\("){name}', (ROOT / "tests" / test).read_text("utf-8"))


@pytest.mark.parametrize("name", [each for each in GUIDES if each not in WITH_A_RIG_OF_THEIR_OWN])
def test_guide_commands_run_and_print_the_documented_output(follow, name, server, fresh_database):
    assert list(steps(guide(name)))
    with fresh_database("template0", untouched=True) as url:
        empty = server.superuser_url(psycopg.conninfo.conninfo_to_dict(url)["dbname"])
        with follow(INCIDENT_STORIES.sub("", guide(name)), TEST_DATABASE_URL=empty) as terminal:
            terminal.type("fencepost delivery list --error filter_failed --error transform_failed")
            assert not terminal.shows("_failed")
