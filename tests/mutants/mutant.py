"""The ``Mutant`` record, and the test files that many mutants name."""

from dataclasses import dataclass
from typing import Final

MODEL: Final = "tests/system/simulation/test_model.py"
HISTORIES: Final = "tests/system/simulation/test_histories.py"
LEASES: Final = "tests/worker/sending/leases/test_leases.py"
INTERLEAVINGS: Final = "tests/worker/sending/leases/test_interleavings.py"
TENANT_CLAIMS: Final = "tests/worker/sending/leases/test_tenant_claims.py"
PATHS: Final = "tests/migrations/test_every_path.py"


@dataclass(frozen=True, slots=True)
class Mutant:
    """One file with one fault in it.

    Attributes:
        name: describes the fault. It is unique, and stable between runs.
        file: the path from the repository's root.
        text: the whole mutated file, which may be a new file.
        tests: the test files that should catch the fault, likeliest first.
    """

    name: str
    file: str
    text: str
    tests: tuple[str, ...]
