"""The CEL library, without the interactive shell that its package imports.

The shell would take over half of the time that an evaluator needs to start.
"""

import sys
from types import ModuleType

sys.modules.setdefault("cel.cli", ModuleType("cel.cli"))

import cel  # noqa: E402
from cel import stdlib  # noqa: E402

__all__ = ["cel", "stdlib"]
