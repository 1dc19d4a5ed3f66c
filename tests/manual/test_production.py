"""The production, single sign-on and upgrade guides, run with the wheel in a temporary root."""

import re
import sys
import textwrap
from pathlib import Path

import psycopg
import pytest
import requests

from fencepost.local.postgres import EmbeddedServer
from support.commands import Terminal
from support.manual import OUTSIDE, guide
from support.openid import run_provider
from support.ports import free_port
from support.receiver import Receiver

pytestmark = pytest.mark.slow

SYSTEMCTL = f'systemctl() {{ "{sys.executable}" "{Path(__file__).parent}/systemctl.py" "$@"; }}'


def blocks(text):
    """Yield what a reader types or saves, with its language."""
    for language, code in re.findall(r"```(sh|sql|ini)\n(.*?) *```", text, re.DOTALL):
        yield language, textwrap.dedent(code)


def test_the_guides_lead_to_a_delivery_a_login_and_an_upgrade(wheel, place):
    root, site = place / "host", f"127.0.0.1:{free_port()}"
    (root / "bin").mkdir(parents=True)
    environ = OUTSIDE | {"ROOT": str(root), "PATH": f"{root}/bin:{OUTSIDE['PATH']}"}
    with (
        EmbeddedServer(place / "database") as server,
        psycopg.connect(server.superuser_url("fencepost"), autocommit=True) as admin,
        Receiver() as receiver,
        run_provider() as provider,
        Terminal(root, environ, name="root") as terminal,
    ):
        client = provider.register(f"http://{site}")
        provider.person("u1", preferred_username="robin", groups=["sre"])
        ours = f"BIND={site} ALLOW_HTTP=1 ALLOW_NETWORKS=127.0.0.1/32"
        configure = f"printf 'FENCEPOST_%s\\n' {ours} >> fencepost.conf"
        here = {
            "/opt/": f"{root}/opt/",
            "/etc/": f"{root}/etc/",
            "/usr/local/bin/": f"{root}/bin/",
            "'.[": f"'{wheel}[",
            "fencepost units": f"fencepost units --root {root}",
            "systemd-sysusers && ": "",
            "systemctl enable": f"{configure}; systemctl enable",
            "postgresql://owner:…@db/app": server.url(),
            "postgresql://fencepost_login:…@db/app": server.url().replace("@", "_login@"),
            "--role admin": "--role admin --password-stdin < secret-key",
            "https://example.com": receiver.url,
            "https://example.okta.com": provider.url,
            "0oa1b2c3d4": client["oidc_client_id"],
            "echo '…'": f"echo {client['oidc_client_secret']}",
        }

        def follow(text):
            text = re.sub("|".join(map(re.escape, here)), lambda found: here[found[0]], text)
            for language, code in blocks(text):
                if language == "sql":
                    admin.execute(code)
                elif language == "ini":
                    terminal.type(f"cat >> fencepost.conf <<'END'\n{code}END")
                else:
                    terminal.type(code)

        admin.execute("CREATE ROLE your_application")
        terminal.type(SYSTEMCTL)
        follow(re.sub(r"(?s)## A remote database.*?(?=\n## )", "", guide("production")))
        assert b'"amount": 4200' in receiver.wait_for(1)[0].body

        before = {path: path.read_text() for path in root.glob("etc/fencepost/*")}
        follow(re.search(r"(?s)## Settings and secrets.*?\n## ", guide("production"))[0])
        assert {path: path.read_text() for path in before} == before, "a repeat replaces nothing"

        follow(guide("single-sign-on"))
        with requests.Session() as browser:
            at_provider = browser.get(f"http://{site}/login/sso").url
            assert "robin" in browser.get(provider.authorize(at_provider, "u1")).text

        follow(guide("maintenance").partition("## Backups")[0])
        terminal.type("""fencepost publish invoice.paid --data '"upgraded"'""")
        assert receiver.wait_for(2)[1].body == b'"upgraded"'
        assert admin.execute("SELECT count(*) FROM webhooks.webhook_workers").fetchone() == (4,)
    modes = {path.name: path.stat().st_mode & 0o777 for path in root.glob("etc/fencepost/*")}
    assert modes.pop("fencepost.conf") == 0o644
    assert set(modes.values()) == {0o600}
