"""Named points in a worker's run at which tests can intervene."""

from collections.abc import Callable
from typing import Final

HOOK_POINTS: Final = frozenset(
    {"fanned_out", "claimed", "attempted", "answered", "settled", "beat", "reaped"}
)
"""The hook points. Each is reached right after its statement commits or its response is read."""

HookCallback = Callable[[object], None]
_callbacks_by_hook: dict[str, HookCallback] = {}


def register_hook(hook_point: str, listener: HookCallback) -> None:
    """Call ``listener`` whenever the worker reaches a hook point, in the thread that reaches it."""
    if hook_point not in HOOK_POINTS:
        raise ValueError(f"unknown moment {hook_point!r}")
    _callbacks_by_hook[hook_point] = listener


def run_hook(hook_point: str, argument: object) -> None:
    """Call the listener that a test has registered for a hook point, if there is one."""
    if _callbacks_by_hook and (listener := _callbacks_by_hook.get(hook_point)):
        listener(argument)
