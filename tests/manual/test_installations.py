"""Each installation that the manual names does its job in an environment that has nothing else."""

import json
import re
import subprocess
import sys
from contextlib import contextmanager
from functools import cache

import psycopg
import pytest
from uv import find_uv_bin

from fencepost.encryption.keyring import Keyring
from fencepost.store.relay.outbox import outbox_table_ddl
from support import ROOT
from support.commands import Terminal
from support.kms import AwsKms
from support.manual import OUTSIDE, guide
from support.ports import free_port
from support.receiver import Receiver
from support.waiting import eventually

pytestmark = pytest.mark.slow

TESTED_HERE = {"", "client", "client,schemas", "embedded", "kms", "schemas", "server", "server,kms"}
TESTED_BY_THE_GUIDES = {"server,embedded"}
ENVIRON = {name: text for name, text in OUTSIDE.items() if not name.startswith("PYT")}

README = (ROOT / "README.md").read_text(encoding="utf-8")
(BILL,) = re.findall(r'^```python title="bill.py"\n(.*?)^```', README, re.MULTILINE | re.DOTALL)
PUBLISH = """
import os, sys, psycopg, fencepost
with psycopg.connect(os.environ["DATABASE_URL"]) as conn:
    try:
        print(fencepost.publish(conn, sys.argv[1], {}, tenant="acme"))
    except fencepost.PayloadMismatchError:
        print("refused")
"""
RECEIVE = """
import json, os, sys, psycopg
from fencepost.receiver import Inbox, verify
body, headers, secret = json.loads(sys.argv[1])
verify(body.encode(), headers, secret)
with psycopg.connect(os.environ["DATABASE_URL"]) as conn:
    conn.execute(Inbox.ddl)
    print([Inbox(conn).once(headers) for _ in range(2)])
"""
APPLICATIONS_TEST = """
import os, psycopg
from fencepost import publish, testing
with psycopg.connect(os.environ["DATABASE_URL"]) as conn:
    testing.install(conn)
    publish(conn, "a.b", {})
    assert testing.published(conn) == [("a.b", {})]
"""
IMPORT = """
import importlib, sys
for name in sys.argv[1:]:
    module = importlib.import_module(name)
    [getattr(module, each) for each in getattr(module, "__all__", ())]
"""


@pytest.fixture(scope="module")
def installed(wheel, place):
    """Return the ``bin`` of an environment with the wheel and these extras, at pinned versions."""

    @cache
    def install(extras):
        assert extras in TESTED_HERE
        folder = place / f"with-{extras}"
        uv = [find_uv_bin(), "--system-certs", "--quiet"]
        subprocess.run([*uv, "venv", "--python", sys.executable, folder], check=True)
        pins = ["--constraint", ROOT / "constraints.txt"]
        what = f"{wheel}[{extras}]" if extras else wheel
        subprocess.run([*uv, "pip", "install", "--python", folder, *pins, what], check=True)
        return folder / "bin"

    return install


class Site:
    """``fencepost up`` of one installation, with an endpoint for all events."""

    def __init__(self, installed, extras, folder, environ, receiver):
        self._installed = installed
        self._extras = extras
        self._folder = folder
        self.environ = environ
        self.receiver = receiver

    def run(self, extras, program, *arguments, status=0, **environ):
        done = subprocess.run(
            [self._installed(extras) / program, *arguments],
            cwd=self._folder,
            env=self.environ | environ,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == status, done.stdout + done.stderr
        return (done.stderr if status else done.stdout).strip()

    def python(self, extras, code, *arguments, **environ):
        return self.run(extras, "python", "-c", code, *arguments, **environ)

    def command(self, *arguments):
        return self.run(self._extras, "fencepost", *arguments)

    def request_of(self, id_):
        def find():
            return [got for got in self.receiver.requests if got.header("webhook-id") == id_]

        return eventually(find)[0]


@pytest.fixture(scope="module")
def serving(installed, place):
    @contextmanager
    def serve(extras, **settings):
        folder = place / f"site-{extras}"
        folder.mkdir()
        address = f"127.0.0.1:{free_port()}"
        environ = ENVIRON | settings
        environ |= {
            "FENCEPOST_ALLOW_HTTP": "1",
            "FENCEPOST_ALLOW_NETWORKS": "127.0.0.1/32",
            "FENCEPOST_BIND": address,
            "FENCEPOST_TENANT_ALLOW_NETWORKS": "127.0.0.1/32",
            "FENCEPOST_URL": f"http://{address}",
        }
        with Receiver() as receiver, Terminal(folder, environ, name="up") as terminal:
            terminal.type_ahead(f"{installed(extras)}/fencepost up")
            eventually(lambda: terminal.shows("Ctrl-C stops everything."), within=90)
            site = Site(installed, extras, folder, environ, receiver)
            site.environ["DATABASE_URL"] = site.command("database-url")
            site.command("subscription", "add", "billing", receiver.url, "--tenant=*")
            yield site
            assert terminal.end() == 0, terminal.output

    return serve


def own_database(url, keys=None):
    return {
        "FENCEPOST_DATABASE_URL": url,
        "FENCEPOST_KEYS": keys or Keyring.generate_key_setting(),
        "FENCEPOST_ENDPOINT_KEYS": Keyring.generate_key_setting(),
        "FENCEPOST_SECRET_KEY": "signs the cookies and cursors of tests",
    }


@pytest.fixture(scope="module")
def site(serving, fresh_database):
    with (
        fresh_database("template0", untouched=True) as url,
        serving("server", **own_database(url)) as site,
    ):
        site.environ["FENCEPOST_TOKEN"] = site.command("token", "add", "app", "--role=admin")
        yield site


def test_every_installation_that_the_manual_names_is_tested():
    manual = README + "".join(page.read_text("utf-8") for page in ROOT.glob("docs/**/*.md"))
    table = manual.partition("| Extra | Adds |")[2].partition("\n\n")[0]
    named = {
        "",
        *re.findall(r"(?:fencepost|'\.)\[([a-z,]+)\]", manual),
        *re.findall(r"EXTRAS=([a-z,]+)", manual),
        *re.findall(r"^\| `(\w+)`", table, re.MULTILINE),
    }
    assert named == TESTED_HERE | TESTED_BY_THE_GUIDES


def test_package_without_extras_brings_only_psycopg_and_cryptography(installed):
    found = installed("").parent.glob("lib/*/site-packages/*.dist-info")
    assert {path.name.partition("-")[0] for path in found} <= {
        "cffi", "cryptography", "fencepost", "psycopg", "psycopg_binary", "pycparser",
        "typing_extensions",
    }  # fmt: skip


def test_package_without_extras_publishes_and_receives(site):
    public = [f"fencepost{name}" for name in ("", ".alembic", ".producer", ".receiver", ".testing")]
    site.python("", IMPORT, *public)
    site.python("", BILL)
    got = site.request_of(site.python("", PUBLISH, "invoice.sent"))
    secret = site.command("subscription", "reveal-secret", "billing")
    request = json.dumps([got.body.decode(), dict(got.headers), secret])
    assert site.python("", RECEIVE, request) == "[True, False]"
    eventually(lambda: b'{"invoice":7,"amount":1999}' in [x.body for x in site.receiver.requests])


def test_package_without_extras_writes_to_an_outbox_and_tests_that(site, fresh_database):
    with fresh_database("template0", untouched=True) as url:
        site.python("", APPLICATIONS_TEST, DATABASE_URL=url, FENCEPOST_OUTBOX="1")
    with fresh_database("template0", untouched=True) as url:
        with psycopg.connect(url) as conn:
            conn.execute(outbox_table_ddl())
        site.command("source", "add", "shop", url)
        site.request_of(site.python("", PUBLISH, "a.b", DATABASE_URL=url, FENCEPOST_OUTBOX="1"))
        site.command("source", "remove", "shop", "--yes")


@pytest.mark.parametrize("extras", ["client", "client,schemas", "server"])
def test_client_runs_the_python_of_the_api_guide(site, extras):
    site.python(extras, IMPORT, "fencepost.client", "fencepost.shapes")
    blocks = re.findall(r"^```python\n(.*?)^```$", guide("api"), re.MULTILINE | re.DOTALL)
    program = "".join(blocks).replace('"store"', f'"store with {extras}"')
    _, id_, *_ = site.python(extras, program, ENDPOINT=site.receiver.url).splitlines()
    assert site.request_of(id_).body == b'{"order":1}'


def test_a_mismatch_is_refused_by_a_producer_with_schemas_or_else_by_a_worker(site, tmp_path):
    types = {"event_types": [{"name": "strict.one", "schema": {"required": ["id"]}}]}
    (tmp_path / "types.json").write_text(json.dumps(types))
    site.command("event-type", "import", tmp_path / "types.json", "--validation=refuse")
    for extras in ("schemas", "client,schemas", "server"):
        assert site.python(extras, PUBLISH, "strict.one") == "refused"
    id_ = site.python("", PUBLISH, "strict.one")
    dead_letters = ("delivery", "list", "--error=schema_mismatch", "--json")
    eventually(lambda: id_ in site.command(*dead_letters))
    assert id_ not in [got.header("webhook-id") for got in site.receiver.requests]


def test_server_has_every_module_and_creates_a_test_database(site, fresh_database):
    modules = [
        ".".join(("fencepost", *path.relative_to(ROOT).with_suffix("").parts)).replace(
            "fencepost.fencepost", "fencepost"
        )
        for folder in ("fencepost", "worker", "dashboard")
        for path in (ROOT / folder).rglob("[!_]*.py")
    ]
    site.python("server", IMPORT, *modules)
    with fresh_database("template0", untouched=True) as url:
        site.python("server", APPLICATIONS_TEST, DATABASE_URL=url)


@pytest.mark.parametrize("lacks_only_yaml", [False, True])
def test_command_without_the_server_extra_says_what_to_install(
    site, installed, tmp_path, lacks_only_yaml
):
    """An application often has some of the server's libraries for itself."""
    (packages,) = installed("server").parent.glob("lib/*/site-packages")
    for package in packages.iterdir() if lacks_only_yaml else ():
        if package.name != "yaml":
            (tmp_path / package.name).symlink_to(package)
    command = ("fencepost", "event-type", "import", ROOT / "docs/openapi.json")
    said = site.run("client", *command, status=1, PYTHONPATH=str(tmp_path))
    assert re.fullmatch(r".*: pip install 'fencepost\[server\]'", said)


@pytest.mark.release
def test_embedded_runs_the_readmes_job(serving):
    with serving("embedded") as site:
        site.python("embedded", BILL)
        assert site.receiver.wait_for(1)[0].body == b'{"invoice":7,"amount":1999}'


def test_kms_producer_publishes_to_a_server_with_kms(serving, fresh_database):
    with AwsKms() as kms, fresh_database("template0", untouched=True) as url:
        settings = own_database(url, f"aws-kms:{kms.create_key()}") | kms.environ
        with serving("server,kms", **settings) as site:
            assert site.request_of(site.python("kms", PUBLISH, "a.b")).body == b"{}"
            assert "fencepost[kms]" in site.python("", PUBLISH, "a.b", status=1)
