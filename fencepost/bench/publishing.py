"""The benchmark part that measures what one publishing transaction costs PostgreSQL.

Like ``transaction``, it uses only public interfaces, so it can also measure another release.
"""

from collections import Counter
from dataclasses import replace
from itertools import product
from typing import Final

from fencepost.bench import machine
from fencepost.bench.customers import TrafficProfile, running_customer_servers
from fencepost.bench.database import BenchmarkDatabase
from fencepost.bench.plan import BenchmarkPlan
from fencepost.bench.transaction import PublishMethod, prepare_database, running_application
from fencepost.errors import SettingsError
from fencepost.store.pooling import server_pid

_ROUNDS: Final = 5  # short turns, since a shared machine's speed fluctuates
_TRANSACTIONS: Final[tuple[tuple[str, PublishMethod, bool], ...]] = (
    ("an invoice alone", "invoice", True),
    ("with an event by SQL", "sql", True),
    ("with an event, a key and a reference by SQL", "sql", False),
    ("with an event by publish()", "python", True),
    ("with an event, a key and a reference by publish()", "python", False),
)
_CASES: Final = {
    f"{what}{where}, PostgreSQL's CPU in ms": (way, {"is_bare": is_bare, "reconnects": reconnects})
    for where, reconnects in (("", False), (", on a new connection", True))
    for what, way, is_bare in _TRANSACTIONS
}


def measure_publishing(db: BenchmarkDatabase, plan: BenchmarkPlan) -> dict[str, float]:
    """Return the CPU of a whole transaction, by label. The events are left in the outbox."""
    seconds = dict.fromkeys(_CASES, 0.0)
    commits: Counter[str] = Counter()
    with (
        running_customer_servers(db, plan, "publish", TrafficProfile()) as servers,
        db.connect("owner") as conn,
    ):
        if not (server := machine.postmaster_pid(server_pid(conn))):
            raise SettingsError("--part publish measures PostgreSQL's CPU; run it on that host")
        prepare_database(conn, replace(plan, aged=0), servers.tenants)
        with running_application(servers, plan, environ=db.environ) as app:
            for way, options in _CASES.values():
                app.commit_at_full_speed(way, 0.05, clients=1, **options)
            for _, (label, (way, options)) in product(range(_ROUNDS), _CASES.items()):
                turn = plan.seconds / 2 / _ROUNDS
                seconds[label] -= machine.cpu_seconds_with_children(server)
                commits[label] += len(app.commit_at_full_speed(way, turn, clients=1, **options))
                seconds[label] += machine.cpu_seconds_with_children(server)
    return {label: 1000 * used / commits[label] for label, used in seconds.items()}
