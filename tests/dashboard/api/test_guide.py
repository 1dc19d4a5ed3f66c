"""The API's guide can be followed: its blocks run, in their order, as a reader would run them."""

import os
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from support import ROOT
from support.dashboard import Role
from support.programs import Running
from support.receiver import Receiver

GUIDE = ROOT / "docs/guides/api.md"


def blocks(language: str) -> list[str]:
    """Return the code blocks in one language."""
    text = GUIDE.read_text(encoding="utf-8")
    found = re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    assert found, language
    return found


@pytest.mark.slow
def test_code_blocks_of_the_api_guide_run_in_order(
    site: str, environment: dict[str, str], role_tokens: Mapping[Role, str], tmp_path: Path
) -> None:
    with (
        Receiver(400) as endpoint,
        Running(
            [sys.executable, "-P", "-m", "fencepost.worker"], environment, tmp_path / "worker.log"
        ),
    ):
        environ = {
            **os.environ,
            "FENCEPOST_URL": site,
            "FENCEPOST_TOKEN": role_tokens["admin"],
            "ENDPOINT": f"{endpoint.url}/hook",
        }

        def run(*command: str) -> str:
            done = subprocess.run(
                command, env=environ, capture_output=True, text=True, timeout=120, check=False
            )
            assert done.returncode == 0, done.stdout + done.stderr
            return done.stdout

        published = run("sh", "-euc", "\n".join(blocks("sh")[1:]))
        assert published.count('"duplicate":false') == 3
        # The endpoint answers 400. Wait for the dead letter, which the guide then replays.
        first, *others = blocks("python")
        died = (
            "while next(fencepost.deliveries.list(state='dlq', sub=shop['id']), None) is None: pass"
        )
        output = run(sys.executable, "-c", "\n".join([first, died, *others]))
    assert "1 can be sent again" in output
    assert "DONE 0 have arrived" in output
    assert "event_type 422 invalid" in output
    assert endpoint.requests[0].target == "/hook"
