"""Put one fault at a time into a copy of the code, and see which test notices.

``python -m mutants``, with ``tests`` on the path. What was found is kept in ``.mutants``: a run
that is stopped goes on from there, until something in the code has changed.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import random
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import psycopg

from fencepost.local.postgres import Embedded
from fencepost.store.schema import head, migrate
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
    "webhook_delivery_attempts, webhook_trail_no_truncate: without it": (
        "who truncates the table truncates its partitions, which have the trigger, too"
    ),
}
"""Mutants that behave as the code does, and why."""


def all_mutants() -> Iterator[Mutant]:
    """Make every mutant there is."""
    yield from faults.mutants(ROOT)
    yield from guards.of_statements(ROOT)
    yield from guards.of_moves(ROOT)
    with (
        tempfile.TemporaryDirectory(prefix="fencepost-mutants-") as home,
        Embedded(Path(home) / "home") as server,
    ):
        migrate(server.url())
        with psycopg.connect(server.superuser_url()) as conn:
            yield from guards.of_database(conn, head())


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
        lines = self._file.read_text("utf-8").splitlines() if self._file.exists() else []
        self._told = {name: Told(killer, took) for name, killer, took in map(json.loads, lines)}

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
    parser.add_argument("--only", default="", help="only those with this in their names")
    chosen = parser.parse_args()
    found = [mutant for mutant in all_mutants() if chosen.only in mutant.name]
    if chosen.sample is not None:
        found = random.SystemRandom().sample(found, min(chosen.sample, len(found)))
    tree = Tree(ROOT, KEPT / "tree")
    records = Records(tree.folder)
    killed = equivalent = 0
    for mutant in found:
        told = records.get(mutant)
        if told is None:
            told = tree.try_out(mutant)
            records.add(mutant, told)
        if told.killer is not None:
            killed += 1
            said = f"killed in {told.seconds:.1f} s by {told.killer}"
        elif mutant.name in EQUIVALENT:
            equivalent += 1
            said = f"equivalent: {EQUIVALENT[mutant.name]}"
        else:
            said = "SURVIVED"
        print(f"{mutant.name}\n    {said}", flush=True)
    print(f"{killed} of {len(found)} mutants killed, {equivalent} equivalent")
    return 0 if killed + equivalent == len(found) else 1


if __name__ == "__main__":
    sys.exit(main())
