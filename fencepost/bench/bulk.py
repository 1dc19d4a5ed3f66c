"""The benchmark part that times the interfaces which handle many rows at once.

It uses only public interfaces, in processes of their own, so it can also measure another release.
"""

import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from typing import Final

from fencepost.bench.api import cpu_seconds_by_program
from fencepost.bench.customers import subscribe_tenants
from fencepost.bench.database import (
    BenchmarkDatabase,
    SubprocessFailedError,
    running_workers_and_api,
)
from fencepost.bench.limits import add_backlog
from fencepost.bench.plan import BenchmarkPlan
from fencepost.bench.receivers import RunningReceivers, find_unused_port, is_listening
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value

_SQL: Final = load_named_statements("bench.sql")
_DELIVERIES_PER_SUBSCRIPTION: Final = 10
_IMPORT_CLIENT: Final = "from fencepost.client import Fencepost"
_LIST_DELIVERIES: Final = f"""{_IMPORT_CLIENT}
import os
with Fencepost(os.environ["BENCH_URL"], os.environ["BENCH_TOKEN"]) as client:
    print(sum(1 for _ in client.deliveries.list(tenant="bulk")))
"""


def measure_bulk_interfaces(
    db: BenchmarkDatabase, plan: BenchmarkPlan, receivers: RunningReceivers
) -> dict[str, float]:
    """Return the seconds of each, and its CPU in all programs. No worker may be running."""
    figures: dict[str, float] = {}
    port = find_unused_port()
    token = db.run_fencepost_cli("token", "add", "bulk", "--role", "admin")
    url = receivers.endpoint_url("bulk")

    def read_cpu() -> float:
        ended = os.times()
        running = sum(cpu_seconds_by_program(conn, programs, {}).values())
        return running + ended.children_user + ended.children_system

    @contextmanager
    def timing(label: str) -> Iterator[None]:
        cpu_before, began = read_cpu(), time.monotonic()
        yield
        figures[f"{label}, seconds"] = time.monotonic() - began
        figures[f"{label}, CPU seconds"] = read_cpu() - cpu_before

    def run_python(code: str) -> str:
        environ = {**db.environ, "BENCH_URL": f"http://127.0.0.1:{port}", "BENCH_TOKEN": token}
        return subprocess.check_output([db.python, "-P", "-c", code], env=environ, text=True)  # noqa: S603 - our own program

    with running_workers_and_api(db, 1, port) as programs, db.connect("owner") as conn:
        programs.wait_until("the API to start", lambda: is_listening(port))
        subscribe_tenants(db, {"bulk": url})
        add_backlog(conn, plan, "bulk", programs)
        programs.wait_until(
            "the deliveries",
            lambda: not fetch_value(conn, _SQL.has_unfinished_deliveries_of_bulk),
            timeout=60 + plan.deliveries / 100,
        )
        conn.execute(_SQL.analyze_deliveries)
        run_python(_IMPORT_CLIENT)  # which compiles it
        with timing("starting Python and importing the client"):
            run_python(_IMPORT_CLIENT)
        with timing(f"the client lists {plan.deliveries:,} deliveries"):
            listed = int(run_python(_LIST_DELIVERIES))
        with timing(f"exporting {plan.deliveries:,} deliveries"):
            exported = _count_exported_rows(port, token)
        if {listed, exported} != {plan.deliveries}:
            raise SubprocessFailedError(f"{listed} deliveries were listed, and {exported} exported")
        count = 1 + plan.deliveries // _DELIVERIES_PER_SUBSCRIPTION
        with timing(f"applying {count:,} new subscriptions"):
            subscribe_tenants(db, {f"bulk-{number}": url for number in range(count)})
    return figures


def _count_exported_rows(port: int, token: str) -> int:
    with closing(HTTPConnection("127.0.0.1", port)) as http:
        headers = {"Authorization": f"Bearer {token}"}
        http.request("GET", "/deliveries/export.csv?tenant=bulk", headers=headers)
        return http.getresponse().read().count(b"\n") - 1
