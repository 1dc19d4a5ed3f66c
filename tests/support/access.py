"""The table of routes and required roles, generated from the route declarations."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal

from flask import Flask

from fencepost.dashboard.auth import (
    NO_LOGIN_REQUIRED,
    Role,
    is_portal_only_view,
    is_view_in_portal,
    role_required_by_view,
)

_IMPLICIT_METHODS: Final = frozenset({"HEAD", "OPTIONS"})
_CONVERTER: Final = re.compile(r"<(?:any\((?P<words>.*?)\):|\w+:)?(?P<name>\w+)>")


@dataclass(frozen=True, slots=True, order=True)
class Route:
    """One method of one path. ``needs`` is None if it declares no role, which denies all access."""

    path: str
    method: str
    needs: Role | Literal["public"] | None
    in_portal: bool
    only_in_portal: bool

    def is_open_to(self, role: Role | None) -> bool:
        """Return whether ``role`` may use this route. None means an anonymous user."""
        if self.needs == NO_LOGIN_REQUIRED:
            return True
        return role is not None and isinstance(self.needs, Role) and role.is_at_least(self.needs)


def routes(app: Flask) -> list[Route]:
    """List all routes, expanding each ``any(...)`` converter into its alternatives."""
    return sorted(
        Route(
            path,
            method,
            role_required_by_view(view),
            is_view_in_portal(view),
            is_portal_only_view(view),
        )
        for rule in app.url_map.iter_rules()
        for view in [app.view_functions[rule.endpoint]]
        for path in _expand(rule.rule)
        for method in (rule.methods or set()) - _IMPLICIT_METHODS
    )


def as_markdown(app: Flask) -> str:
    """Render the table of the operators' routes as Markdown."""
    lines = ["| | anonymous | viewer | operator | admin |", "|---|---|---|---|---|"]
    for route in routes(app):
        if route.only_in_portal:
            continue
        marks = ("✓" if route.is_open_to(role) else "" for role in (None, *Role))
        lines.append(f"| `{route.method} {route.path}` | {' | '.join(marks)} |")
    return "\n".join(lines)


def _expand(rule: str) -> Iterator[str]:
    choice = next((each for each in _CONVERTER.finditer(rule) if each["words"]), None)
    if choice is None:
        yield _CONVERTER.sub(r"<\g<name>>", rule)
        return
    for word in re.findall(r"[\w-]+", choice["words"]):
        yield from _expand(rule[: choice.start()] + word + rule[choice.end() :])
