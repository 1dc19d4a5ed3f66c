"""Which role each route needs, as a table for people: read from what the routes declare."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal

from flask import Flask

from fencepost.dashboard.auth import PUBLIC, Role, declared_role

_READS: Final = frozenset({"HEAD", "OPTIONS"})
_CONVERTER: Final = re.compile(r"<(?:any\((?P<words>.*?)\):|\w+:)?(?P<name>\w+)>")


@dataclass(frozen=True, slots=True, order=True)
class Route:
    """One method of one path.

    Attributes:
        path: with its places in angle brackets: ``/deliveries/<delivery_id>``.
        method: ``GET`` and the like.
        needs: the role that it declares; None: nobody may.
    """

    path: str
    method: str
    needs: Role | Literal["public"] | None

    def is_open_to(self, role: Role | None) -> bool:
        """Tell whether somebody of this role may use it; None: who is not logged in."""
        if self.needs == PUBLIC:
            return True
        return role is not None and isinstance(self.needs, Role) and role.may(self.needs)


def routes(app: Flask) -> list[Route]:
    """List every route there is; one that takes one of a few words is a route for each."""
    return sorted(
        Route(path, method, declared_role(app.view_functions[rule.endpoint]))
        for rule in app.url_map.iter_rules()
        for path in _spelled_out(rule.rule)
        for method in (rule.methods or set()) - _READS
    )


def as_markdown(app: Flask) -> str:
    """Write the table for the documentation."""
    lines = ["| | nobody | viewer | operator | admin |", "|---|---|---|---|---|"]
    for route in routes(app):
        marks = ("✓" if route.is_open_to(role) else "" for role in (None, *Role))
        lines.append(f"| `{route.method} {route.path}` | {' | '.join(marks)} |")
    return "\n".join(lines)


def _spelled_out(rule: str) -> Iterator[str]:
    found = next((each for each in _CONVERTER.finditer(rule) if each["words"]), None)
    if found is None:
        yield _CONVERTER.sub(r"<\g<name>>", rule)
        return
    for word in re.findall(r"[\w-]+", found["words"]):
        yield from _spelled_out(rule[: found.start()] + word + rule[found.end() :])
