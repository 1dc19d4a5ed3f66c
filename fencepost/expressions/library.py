"""The CEL library, without the interactive shell that its package imports.

The shell would take over half of the time that an evaluator needs to start.

The library is ``common-expression-language``, a binding of the Rust implementation. Google's
``cel-expr-python`` is closer to the specification, but its version 0.1.4 has no source
distribution, so pip cannot install it where it has no wheel. Ours can be built there with Rust.

Its ``map`` and ``filter`` take quadratic time, so they reach the time limit at some hundreds of
objects. ``exists`` and ``all`` do not.
"""

import sys
from types import ModuleType

sys.modules.setdefault("cel.cli", ModuleType("cel.cli"))

import cel  # noqa: E402
from cel import stdlib  # noqa: E402

__all__ = ["cel", "stdlib"]
