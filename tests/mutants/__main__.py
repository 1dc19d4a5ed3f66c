"""Put one bug at a time into a copy of the code, and report which test catches it.

Run ``python -m mutants`` with ``tests`` on the path. Results are cached in ``.mutants``, so an
interrupted run resumes as long as the code is unchanged. After a change, the test that last
killed a mutant runs first.
"""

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
from fencepost.store.installation.migration import migrate
from fencepost.store.schema_version import head_revision
from mutants import faults, guards
from mutants.mutant import Mutant
from mutants.tree import MutantResult, Tree

ROOT: Final = Path(__file__).resolve().parent.parent.parent
CACHE_FOLDER: Final = ROOT / ".mutants"

EQUIVALENT: Final[dict[str, str]] = {
    "a failure that is sent twice is written twice": (
        "the first write ends the lease, so the lease guard rejects the second"
    ),
    "bulk.sql, start_action: without the guard 'started once'": (
        "the caller has already locked the bulk action and checked that it is a draft"
    ),
    "leases.sql, renew_leases: without the guard 'still held'": (
        "the constraint held_has_lease allows a worker_id only on a leased delivery"
    ),
    "subscriptions.sql, update_subscription: without the guard 'not removed'": (
        "the caller has already locked the subscription and checked that it is not removed"
    ),
    "subscriptions.sql, remove_subscription: without the guard 'removed once'": (
        "the caller has already locked the subscription and checked that it is not removed"
    ),
    "webhook_deliveries, webhook_deliveries_replayed: without (new.worker_id IS NULL)": (
        "the trigger function ignores claims and attempts; the condition only saves calls"
    ),
    "webhook_deliveries, webhook_deliveries_replayed: without ((new.current_state <>"
    " old.current_state) OR (new.replay_id IS DISTINCT FROM old.replay_id))": (
        "the trigger function ignores unchanged rows; the condition only saves calls"
    ),
    "webhook_replays, webhook_replays_follow: without (new.state <> 'DONE'::text)": (
        "a replay that is done has nothing to withdraw; the condition only saves a turn"
    ),
    "webhook_subscriptions, webhook_subscriptions_redirect: without (old.tenant_since IS NOT"
    " NULL)": "without tenant_since no delivery lacks a tenant; the condition only saves calls",
}
"""Mutants that do not change behaviour, each with the reason."""


def all_mutants(home: Path) -> Iterator[Mutant]:
    """Yield every mutant, and leave a cluster with the tests' template in ``home``."""
    yield from faults.mutants(ROOT)
    yield from guards.of_statements(ROOT)
    yield from guards.of_moves(ROOT)
    with EmbeddedServer(home, configuration={"fsync": "off"}) as server:
        migrate(server.url(), "public")
        with psycopg.connect(server.superuser_url()) as conn:
            yield from guards.of_database(conn, head_revision())
        with psycopg.connect(server.superuser_url("postgres"), autocommit=True) as conn:
            conn.execute("ALTER DATABASE fencepost RENAME TO fencepost_template")
            conn.execute("CREATE DATABASE fencepost OWNER fencepost STRATEGY FILE_COPY")


class ResultCache:
    """Cached results of earlier runs, which are valid while the code is unchanged.

    Args:
        tree: the copy of the code, whose hash is the cache key.
    """

    def __init__(self, tree: Path) -> None:
        digest = hashlib.sha256()
        for path in sorted(tree.rglob("*")):
            if path.suffix in {".py", ".sql", ".toml", ".html"} and ".venv" not in path.parts:
                digest.update(path.read_bytes())
        self._file = CACHE_FOLDER / f"{digest.hexdigest()[:16]}.jsonl"
        self._results: dict[str, MutantResult] = {}
        self._killers: dict[str, str | None] = {}
        for file in sorted(CACHE_FOLDER.glob("*.jsonl"), key=lambda file: file.stat().st_mtime):
            for name, killer, took in map(json.loads, file.read_text("utf-8").splitlines()):
                self._killers[name] = killer
                if file == self._file:
                    self._results[name] = MutantResult(killer, took)

    def hint(self, mutant: Mutant) -> str:
        """Return the test that last killed the mutant, or else the mutant's name."""
        return self._killers.get(mutant.name) or mutant.name

    def get(self, mutant: Mutant) -> MutantResult | None:
        """Return the mutant's cached result, if any."""
        return self._results.get(mutant.name)

    def add(self, mutant: Mutant, result: MutantResult) -> None:
        """Append the mutant's result to the cache file."""
        with self._file.open("a", encoding="utf-8") as file:
            print(json.dumps([mutant.name, result.killer, result.seconds]), file=file)


def main() -> int:
    """Try all mutants, or a sample. Return 0 if each is killed or equivalent."""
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
            Tree(ROOT, CACHE_FOLDER / f"tree{job}", home / POSTGRES_DATA_FOLDER)
            for job in range(jobs)
        ]
        return report(try_all(found, trees))


def try_all(found: list[Mutant], trees: list[Tree]) -> Iterator[tuple[Mutant, MutantResult]]:
    """Try each mutant in a free tree. Then exit if a killer fails without any mutant, too."""
    cache = ResultCache(trees[0].folder)
    free: SimpleQueue[Tree] = SimpleQueue()
    for tree in trees:
        free.put(tree)

    def try_one(mutant: Mutant) -> MutantResult:
        if (result := cache.get(mutant)) is None:
            tree = free.get()
            try:
                result = tree.try_out(mutant, cache.hint(mutant))
            finally:
                free.put(tree)
            cache.add(mutant, result)
        return result

    killers: dict[str, set[str]] = {}
    with ThreadPoolExecutor(len(trees)) as pool:
        for mutant, result in zip(found, pool.map(try_one, found), strict=True):
            yield mutant, result
            if result.killer is not None:
                # If a file hung or did not start, the whole file counts as the killer.
                test = result.killer if "::" in result.killer else result.killer.split()[0]
                killers.setdefault(test.partition("::")[0], set()).add(test)
        for failed in pool.map(lambda tests: trees[0].run(*sorted(tests)), killers.values()):
            if failed is not None:
                sys.exit(f"{failed} fails without any mutant: fix that first")


def report(results: Iterable[tuple[Mutant, MutantResult]]) -> int:
    """Print each result as it comes, and return the exit status."""
    tried = killed = equivalent = 0
    for mutant, result in results:
        tried += 1
        if result.killer is not None:
            killed += 1
            verdict = f"killed in {result.seconds:.1f} s by {result.killer}"
        elif mutant.name in EQUIVALENT:
            equivalent += 1
            verdict = f"equivalent: {EQUIVALENT[mutant.name]}"
        else:
            verdict = "SURVIVED"
        print(f"{mutant.name}\n    {verdict}", flush=True)
    print(f"{killed} of {tried} mutants killed, {equivalent} equivalent")
    return 0 if killed + equivalent == tried else 1


if __name__ == "__main__":
    sys.exit(main())
