"""What a mutant is."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

MODEL: Final = "tests/system/simulation/test_model.py"
HISTORIES: Final = "tests/system/simulation/test_histories.py"
LEASES: Final = "tests/worker/leases/test_leases.py"
INTERLEAVINGS: Final = "tests/worker/leases/test_interleavings.py"
TENANT_CLAIMS: Final = "tests/worker/leases/test_tenant_claims.py"
PATHS: Final = "tests/migrations/test_every_path.py"


@dataclass(frozen=True, slots=True)
class Mutant:
    """One file with one fault in it.

    Attributes:
        name: what is wrong in it; unique, and the same as long as the fault is.
        file: from the top of the tree.
        text: all of the file; it may be a new one.
        tests: those that should notice, the first of them first.
    """

    name: str
    file: str
    text: str
    tests: tuple[str, ...]
