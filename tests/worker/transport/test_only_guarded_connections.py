"""Only the transports, which check addresses, may connect to URLs that users supply."""

import ast
from collections.abc import Iterator

import pytest

from support import ROOT

ABLE = {
    "aiohttp", "asyncio", "ftplib", "http.client", "httpx", "pycurl", "requests", "smtplib",
    "socket", "telnetlib", "urllib.request", "urllib3", "xmlrpc.client",
}  # fmt: skip
"""Modules with which a program can open connections. psycopg is not among them: it goes to the
database, by the one function of ``fencepost.store.connections``."""

GUARDED = "worker/transport/"
"""This package connects to users' endpoints, through the resolver that checks addresses."""
OTHERS = {
    "dashboard/__main__.py": "closes its clients' connections",
    "dashboard/security.py": "gives up on a client that keeps silent",
    "dashboard/server/fast_path.py": "answers its clients",
    "dashboard/views/live.py": "notices that a client has left",
    "fencepost/bench/bulk.py": "exports from the dashboard that it started",
    "fencepost/bench/caller.py": "calls the dashboard that it started",
    "fencepost/bench/delay.py": "forwards to the benchmark's database",
    "fencepost/bench/hosts.py": "is many receivers",
    "fencepost/bench/receivers.py": "asks receivers of its own",
    "fencepost/bench/responder.py": "is a receiver",
    "fencepost/client/connection.py": "programs of others use it to ask a dashboard",
    "fencepost/client/svix.py": "reads the Svix that an operator names on the command line",
    "fencepost/demo/environment.py": "looks for a free port",
    "fencepost/local/ports.py": "looks for a free port",
    "fencepost/local/practice.py": "asks its own receiver",
    "fencepost/local/services.py": "waits for the dashboard that it started",
    "fencepost/child_processes.py": "talks to its child or parent process",
    "fencepost/subscriptions/egress.py": "looks up where Fencepost itself listens",
    "fencepost/publish.py": "seals in a thread of a producer's own loop",
    "fencepost/store/deadlines.py": "cuts a connection to a database that does not answer",
    "fencepost/store/publishing/schema_cache.py": "checks in a thread of a producer's own loop",
    "fencepost/systemd.py": "talks to systemd",
    "fencepost/settings/__init__.py": "reads this machine's name",
    "worker/metrics.py": "listens for probes",
    "worker/jobs/smtp.py": "sends to the operator's mail server",
}


def imported(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


@pytest.mark.slow
def test_only_transports_and_listed_modules_import_network_libraries() -> None:
    found = {
        str(path.relative_to(ROOT))
        for package in ("fencepost", "worker", "dashboard")
        for path in (ROOT / package).rglob("*.py")
        if ABLE & set(imported(ast.parse(path.read_text(encoding="utf-8"))))
    }
    assert {path for path in found if not path.startswith(GUARDED)} == set(OTHERS)
