"""The production, single sign-on and upgrade guides, run with the wheel in a temporary root."""

import re
import textwrap

import pytest
import requests

from fencepost.local.postgres import EmbeddedServer
from support.commands import Terminal
from support.host import make_host, read_files
from support.host_app import run
from support.manual import OUTSIDE, guide
from support.openid import run_provider
from support.ports import free_port
from support.receiver import Receiver

pytestmark = pytest.mark.slow


def blocks(text):
    """Yield what a reader types or saves, with its language."""
    for language, code in re.findall(r"```(sh|ini)\n(.*?) *```", text, re.DOTALL):
        yield language, textwrap.dedent(code)


def test_the_guides_lead_to_a_delivery_a_login_and_an_upgrade(wheel, place):
    root, site = place / "host", f"127.0.0.1:{free_port()}"
    environ = make_host(root, OUTSIDE)
    with (
        EmbeddedServer(place / "database") as server,
        Receiver() as receiver,
        run_provider() as provider,
        Terminal(root, environ, name="root") as terminal,
    ):
        client = provider.register(f"http://{site}")
        provider.person("u1", preferred_username="robin", groups=["sre"])
        config = root / "etc/fencepost/fencepost.conf"
        config.parent.mkdir()
        ours = f"BIND={site} ALLOW_HTTP=1 ALLOW_NETWORKS=127.0.0.1/32"
        config.write_text("\n".join(f"FENCEPOST_{each}" for each in ours.split()))
        (root / ".fencepost/postgres").mkdir(parents=True)  # as after `make demo`
        (root / "url").write_text(server.url())
        here = {
            "bin/fencepost setup": "bin/fencepost setup --database-url-file url --environment live",
            "/opt/": f"{root}/opt/",
            "/etc/": f"{root}/etc/",
            "'.[": f"'{wheel}[",
            "https://example.com": receiver.url,
            "https://example.okta.com": provider.url,
            "0oa1b2c3d4": client["oidc_client_id"],
            "echo '…'": f"echo {client['oidc_client_secret']}",
        }

        def follow(text):
            text = re.sub("|".join(map(re.escape, here)), lambda found: here[found[0]], text)
            for language, code in blocks(text):
                if language == "ini":
                    terminal.type(f"cat >> {config} <<'END'\n{code}END")
                else:
                    terminal.type(code)

        follow(guide("production"))
        assert b'"amount": 4200' in receiver.wait_for(1)[0].body
        warnings = re.findall(r"^(?:warning|problem) .*", terminal.output, re.MULTILINE)
        assert ["ALLOW_NETWORKS" in each for each in warnings] == [True], warnings
        assert requests.get(f"http://{site}/statusz", timeout=20).ok
        secrets = read_files(root)
        del secrets["fencepost.conf"]

        follow(guide("single-sign-on"))
        with requests.Session() as browser:
            at_provider = browser.get(f"http://{site}/login/sso").url
            assert "robin" in browser.get(provider.authorize(at_provider, "u1")).text

        follow(guide("maintenance").partition("## Backups")[0])
        terminal.type("""fencepost publish invoice.paid --data '"upgraded"'""")
        assert receiver.wait_for(2)[1].body == b'"upgraded"'
        assert run(server.url(), "SELECT count(*) FROM webhooks.webhook_workers") == [6]
    assert secrets.items() <= read_files(root).items()
