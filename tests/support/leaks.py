"""Detects leaks by using marker strings as secrets and then searching for them."""

import base64
import re
import subprocess
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

import requests

from fencepost.local.postgres import EmbeddedServer, packaged_bin_dir
from fencepost.settings.secrets import POSTGRES_DATA_FOLDER
from support import ROOT
from support.installation import Fencepost, HttpApi

STEM = "Xq7marked9Zk"
"""The prefix of every marker. It mixes digits and cases to look like a token."""


def mark(name: str) -> str:
    """Return the marker for a secret. ``name`` must be lowercase letters."""
    return f"{STEM}{name}0"


def find(data: bytes, *secrets: str) -> set[str]:
    """Return the ``secrets`` found in ``data`` as plain text, hex (as in dumps) or base64.

    ``STEM`` matches every marker.
    """
    found = set()
    for secret in secrets:
        for form, pattern in _forms(secret.encode()):
            if pattern not in data:  # much quicker than the search
                continue
            for hit in re.finditer(re.escape(pattern) + rb"([a-z]*)", data):
                found.add(f"{secret[:12]}{hit[1].decode()} ({form})")
    return found


def _forms(text: bytes) -> Iterator[tuple[str, bytes]]:
    yield "plain", text
    yield "hex", text.hex().encode()
    yield "hex", text.hex().upper().encode()
    for before in range(3):
        # Try each base64 alignment, without the characters that depend on adjacent bytes.
        encoded = base64.b64encode(b"\0" * before + text)
        middle = encoded[-(-before * 4 // 3) : (before + len(text)) * 4 // 3]
        yield "base64", middle
        yield "base64", middle.replace(b"+", b"-").replace(b"/", b"_")  # as in cursors


# What an installation leaves in its database, files and logs

DOCS: Final = ROOT / "docs/reference/security.md"

CLEAR: Final[Mapping[str, tuple[str, ...]]] = {
    "event types and idempotency keys": ("cleartype", "clearkey"),
    "names of subscriptions, users, API tokens and custom headers": (
        "clearname", "clearuser", "the admin", "X-Clearheader",
    ),
    "origin and common words of an endpoint's URL": ("clear.localhost", "/callbacks/"),
    "reasons of replays and discards": ("clearreason",),
}  # fmt: skip
"""What a dump shows, with an example of each."""


def look(
    server: EmbeddedServer, home: Path, fencepost: Fencepost, api: HttpApi
) -> Iterator[tuple[str, tuple[bytes, bytes]]]:
    """Yield the contents of each place a secret could leak to, with a control string it must have.

    The installation needs its own ``server``, a worker and a dashboard. It must have published
    events of type ``cleartype`` and run a failing statement containing ``clearliteral``.
    """
    dump = [
        str(packaged_bin_dir() / "pg_dump"),
        "--data-only",
        f"--dbname={server.superuser_url()}",
    ]
    yield "pg_dump", (subprocess.check_output(dump), b"cleartype")
    data = home / POSTGRES_DATA_FOLDER
    files = [path for path in data.rglob("*") if path.is_file()]
    for name, control in (("pg_wal", b"cleartype"), ("log", b"clearliteral"), ("", b"cleartype")):
        here = [path for path in files if path.is_relative_to(data / name)]
        files = [path for path in files if path not in here]
        yield f"files of the server: {name or 'all others'}", (_read(here), control)
    activity = fencepost.rows("SELECT query FROM pg_stat_activity")
    yield "pg_stat_activity", (repr(activity).encode(), b"SELECT")
    for name, control in (("worker", b"cleartype"), ("dashboard", b"Listening at")):
        yield f"log of the {name}", (_read([fencepost.folder / f"{name}.log"]), control)
    bind = fencepost.environ["FENCEPOST_WORKER_BIND"]
    metrics = requests.get(f"http://{bind}/metrics", timeout=10).content
    metrics += api.session.get(f"{api.url}/metrics", timeout=10).content
    yield "/metrics", (metrics, b"fencepost_settled_total")


def _read(paths: Iterable[Path]) -> bytes:
    return b"\n".join(path.read_bytes() for path in paths)


def read_dump(dump: bytes, sealed: Mapping[str, Collection[str]]) -> dict[str, bool]:
    """Return whether the dump reveals each kind of data. ``sealed`` lists the secrets by kind."""
    told = {kind: all(text.encode() in dump for text in texts) for kind, texts in CLEAR.items()}
    return told | {kind: bool(find(dump, *texts)) for kind, texts in sealed.items()}


def read_docs() -> dict[str, bool]:
    """Return whether docs/reference/security.md lists each kind of data as readable."""
    rows = re.findall(r"^\| ([^|]+) \| (yes|no)\b", DOCS.read_text(), re.MULTILINE)
    return {kind: answer == "yes" for kind, answer in rows}
