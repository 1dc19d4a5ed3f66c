"""Put one fault at a time into a copy of the code, and see which test notices.

``python -m mutants``, with ``tests`` on the path. What was found is kept in ``.mutants``: a run
that is stopped goes on from there, until something in the code has changed. After that, each
mutant meets its last killer first.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import random
import sys
import tempfile
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue
from typing import Final

import psycopg

from fencepost.local.postgres import EmbeddedServer
from fencepost.settings.secrets import POSTGRES_DATA_FOLDER
from fencepost.store.schema import head_revision, migrate
from mutants import faults, guards
from mutants.mutant import Mutant
from mutants.tree import Told, Tree

ROOT: Final = Path(__file__).resolve().parent.parent.parent
KEPT: Final = ROOT / ".mutants"

EQUIVALENT: Final[dict[str, str]] = {
    "a failure that is sent twice is written twice": (
        "once it is written nobody holds the delivery, and the guard before it refuses the second"
    ),
    "bulk.sql, start: without the guard 'started once'": (
        "who starts one has locked it before, and found a draft"
    ),
    "leases.sql, renew_many: without the guard 'still held'": (
        "a delivery has a worker only while it is held: the constraint held_has_lease"
    ),
    "subscriptions.sql, update_subscription: without the guard 'not removed'": (
        "who changes one has locked it before, and found it there"
    ),
    "subscriptions.sql, remove_subscription: without the guard 'removed once'": (
        "who removes one has locked it before, and found it there"
    ),
    "webhook_deliveries, webhook_deliveries_replayed: without (new.worker_id IS NULL)": (
        "the function notes nothing of claims and attempts: the condition spares its calls"
    ),
    "webhook_deliveries, webhook_deliveries_replayed: without ((new.current_state <>"
    " old.current_state) OR (new.replay_id IS DISTINCT FROM old.replay_id))": (
        "the function notes nothing of what stays as it is: the condition spares its calls"
    ),
    "webhook_subscriptions, webhook_subscriptions_redirect: without (old.tenant_since IS NOT"
    " NULL)": "otherwise it has no deliveries without a tenant: the condition spares calls",
}
"""Mutants that behave as the code does, and why."""


def all_mutants(home: Path) -> Iterator[Mutant]:
    """Make every mutant there is, and leave a cluster with the tests' template in ``home``."""
    yield from faults.mutants(ROOT)
    yield from guards.of_statements(ROOT)
    yield from guards.of_moves(ROOT)
    with EmbeddedServer(home, configuration={"fsync": "off"}) as server:
        migrate(server.url())
        with psycopg.connect(server.superuser_url()) as conn:
            yield from guards.of_database(conn, head_revision())
        with psycopg.connect(server.superuser_url("postgres"), autocommit=True) as conn:
            conn.execute("ALTER DATABASE fencepost RENAME TO fencepost_template")
            conn.execute("CREATE DATABASE fencepost OWNER fencepost STRATEGY FILE_COPY")


class Records:
    """What was found before, for as long as the code is the same.

    Args:
        tree: the copy that it was found in.
    """

    def __init__(self, tree: Path) -> None:
        digest = hashlib.sha256()
        for path in sorted(tree.rglob("*")):
            if path.suffix in {".py", ".sql", ".toml", ".html"} and ".venv" not in path.parts:
                digest.update(path.read_bytes())
        self._file = KEPT / f"{digest.hexdigest()[:16]}.jsonl"
        self._told: dict[str, Told] = {}
        self._killers: dict[str, str | None] = {}
        for file in sorted(KEPT.glob("*.jsonl"), key=lambda file: file.stat().st_mtime):
            for name, killer, took in map(json.loads, file.read_text("utf-8").splitlines()):
                self._killers[name] = killer
                if file == self._file:
                    self._told[name] = Told(killer, took)

    def hint(self, mutant: Mutant) -> str:
        """Return its last killer in any version of the code, or else its name."""
        return self._killers.get(mutant.name) or mutant.name

    def get(self, mutant: Mutant) -> Told | None:
        """Give what tests said of it."""
        return self._told.get(mutant.name)

    def add(self, mutant: Mutant, told: Told) -> None:
        """Keep what tests said of it."""
        with self._file.open("a", encoding="utf-8") as file:
            print(json.dumps([mutant.name, told.killer, told.seconds]), file=file)


def main() -> int:
    """Try all mutants, or a sample; 0 when each is killed, or known to be no fault."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--sample", type=int, help="only so many, drawn by chance")
    parser.add_argument("--only", nargs="+", default=[""], help="names or files with any of these")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="how many at a time")
    parser.add_argument("--list", action="store_true", help="only print their names")
    chosen = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="fencepost-mutants-") as folder:
        home = Path(folder) / "home"
        found = [
            mutant
            for mutant in all_mutants(home)
            if any(text in mutant.name or text in mutant.file for text in chosen.only)
        ]
        if chosen.sample is not None:
            found = random.SystemRandom().sample(found, min(chosen.sample, len(found)))
        if not found:
            parser.error("no mutant matches")
        if chosen.list:
            print(*(mutant.name for mutant in found), sep="\n")
            return 0
        jobs = min(chosen.jobs, len(found))
        trees = [
            Tree(ROOT, KEPT / f"tree{job}", home / POSTGRES_DATA_FOLDER) for job in range(jobs)
        ]
        return report(try_all(found, trees))


def try_all(found: list[Mutant], trees: list[Tree]) -> Iterator[tuple[Mutant, Told]]:
    """Try each mutant in a free tree. Then exit if a killer fails without any mutant, too."""
    records = Records(trees[0].folder)
    free: SimpleQueue[Tree] = SimpleQueue()
    for tree in trees:
        free.put(tree)

    def try_one(mutant: Mutant) -> Told:
        if (told := records.get(mutant)) is None:
            tree = free.get()
            try:
                told = tree.try_out(mutant, records.hint(mutant))
            finally:
                free.put(tree)
            records.add(mutant, told)
        return told

    killers: dict[str, set[str]] = {}
    with ThreadPoolExecutor(len(trees)) as pool:
        for mutant, told in zip(found, pool.map(try_one, found), strict=True):
            yield mutant, told
            if told.killer is not None:
                # Where a file hung or did not start, all of it is the killer.
                test = told.killer if "::" in told.killer else told.killer.split()[0]
                killers.setdefault(test.partition("::")[0], set()).add(test)
        for failed in pool.map(lambda tests: trees[0].run(*sorted(tests)), killers.values()):
            if failed is not None:
                sys.exit(f"{failed} fails without any mutant: fix that first")


def report(results: Iterable[tuple[Mutant, Told]]) -> int:
    """Print each result as it comes, and return the exit status."""
    tried = killed = equivalent = 0
    for mutant, told in results:
        tried += 1
        if told.killer is not None:
            killed += 1
            said = f"killed in {told.seconds:.1f} s by {told.killer}"
        elif mutant.name in EQUIVALENT:
            equivalent += 1
            said = f"equivalent: {EQUIVALENT[mutant.name]}"
        else:
            said = "SURVIVED"
        print(f"{mutant.name}\n    {said}", flush=True)
    print(f"{killed} of {tried} mutants killed, {equivalent} equivalent")
    return 0 if killed + equivalent == tried else 1


if __name__ == "__main__":
    sys.exit(main())
