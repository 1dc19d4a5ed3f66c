"""What the frame of every page shows: who is logged in, how full the DLQ is, what is running."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, cast

from flask import (
    Blueprint,
    Flask,
    Response,
    abort,
    current_app,
    g,
    redirect,
    request,
    send_file,
    url_for,
)
from sqlalchemy import select
from werkzeug.wrappers import Response as BaseResponse

from fencepost import __version__
from fencepost.dashboard import presentation
from fencepost.dashboard.auth import Actor, Role, public
from fencepost.dashboard.database import connection
from fencepost.dashboard.filters import dead_letters
from fencepost.dashboard.models import Replay, db
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries.filters import DeliveryFilter, moment
from fencepost.deliveries.models import COUNT_CAP
from fencepost.errors import InvalidInputError
from fencepost.resources import resource
from fencepost.store.deliveries import count_capped
from fencepost.text import keep_lines

_MOST_RUNNING: Final = 3
_BELONGS_TO: Final = {"events": "deliveries", "discards": "dlq"}
"""Pages that no link of the frame leads to, and whose section they are part of."""


class Navigation:
    """Read once, and only by templates that show it: a fragment asks for none of it."""

    @cached_property
    def dead(self) -> int:
        """How many dead letters there are, up to a limit."""
        return count_capped(connection(), dead_letters(DeliveryFilter()), COUNT_CAP)

    @cached_property
    def running(self) -> Sequence[Replay]:
        """The bulk replays that are running, or have paused themselves."""
        is_stuck = (Replay.state == "PAUSED") & Replay.paused_reason.is_not(None)
        query = select(Replay).where((Replay.state == "RUNNING") | is_stuck).order_by(Replay.id)
        return db.session.scalars(query.limit(_MOST_RUNNING)).all()


def init_app(app: Flask) -> None:
    """Set up what all templates need."""
    app.jinja_env.finalize = _safe_to_show
    app.jinja_env.globals["looks"] = presentation
    app.jinja_env.globals["present"] = presentation
    app.jinja_env.globals["version"] = __version__
    # As a global, so that a block rendered alone has the macros too.
    app.jinja_env.globals["ui"] = app.jinja_env.get_template("_ui.html").module
    app.context_processor(_context)


def _safe_to_show(value: object) -> object:
    """Escape what would turn the direction of a page's text, or could not be sent in UTF-8."""
    return keep_lines(value) if type(value) is str else value  # markup was made from such text


def _context() -> dict[str, Any]:
    actor: Actor | None = g.get("actor")
    return {
        "actor": actor,
        "may": lambda role: actor is not None and actor.role.may(Role(role)),
        "environment": runtime().settings.environment,
        "nav": Navigation(),
        "now": g.get("now"),
        "section": _section(),
        "prefs": chosen(),
    }


def _section() -> str:
    """Name the page of the frame's links that this one is part of."""
    own = request.blueprint or ""
    return f"{_BELONGS_TO.get(own, own)}.index"


# What a reader likes, in cookies of one browser: how it looks, never what may be done.

SECONDS: Final = 365 * 24 * 3600


@dataclass(frozen=True, slots=True)
class Preference:
    """One choice.

    Attributes:
        label: what is chosen.
        values: what there is, and how each is called; the first one holds until another is chosen.
    """

    label: str
    values: Mapping[str, str]

    @property
    def default(self) -> str:
        """Give what holds where nothing is chosen."""
        return next(iter(self.values))


PREFERENCES: Final[Mapping[str, Preference]] = MappingProxyType(
    {
        "theme": Preference(
            "Theme", {"system": "as the system has it", "light": "light", "dark": "dark"}
        ),
        "times": Preference(
            "Times",
            {"relative": "relative: 12 s ago", "local": "local time", "UTC": "UTC"},
        ),
        "shortcuts": Preference("Single-key shortcuts", {"on": "on", "off": "off"}),
        "window": Preference(
            "Deliveries of",
            {
                "1d": "the last 24 hours",
                "1h": "the last hour",
                "7d": "the last 7 days",
                "30d": "the last 30 days",
                "any": "any time",
            },
        ),
        "rows": Preference("Rows of a list", {"50": "50", "25": "25", "100": "100"}),
    }
)
"""By name; the cookie of each is ``fencepost_<name>``. ``app.js`` writes them too."""


def chosen() -> Mapping[str, str]:
    """Give every preference of the browser that asks; a value that there is not is none."""
    found = {name: request.cookies.get(cookie(name), "") for name in PREFERENCES}
    return {
        name: found[name] if found[name] in one.values else one.default
        for name, one in PREFERENCES.items()
    }


def rows_per_page() -> int:
    """Give how many rows a list shows where its address does not say."""
    return int(chosen()["rows"])


def usual_window() -> timedelta | None:
    """Give how far back the list of deliveries goes where its address does not say; None: all."""
    text = chosen()["window"]
    return None if text == "any" else cast("timedelta", moment("window", f"-{text}"))


def read_form() -> Mapping[str, str]:
    """Read what the form chose; InvalidInputError names the field."""
    given = {name: request.form.get(name, one.default) for name, one in PREFERENCES.items()}
    for name, value in given.items():
        if value not in PREFERENCES[name].values:
            raise InvalidInputError(name, f"{name} is one of {', '.join(PREFERENCES[name].values)}")
    return given


def cookie(name: str) -> str:
    """Give the name of a preference's cookie."""
    return f"fencepost_{name}"


# Static files under names that carry their content's hash, so that browsers keep them for good.

blueprint = Blueprint("assets", __name__)

_SERVED: Final = frozenset({".css", ".js", ".svg"})
_YEAR: Final = 365 * 86400


class Assets:
    """The static folder, read once.

    Attributes:
        build: changes whenever a file does.
    """

    def __init__(self, folder: Path) -> None:
        self._hashed: dict[str, str] = {}
        self._files: dict[str, Path] = {}
        everything = hashlib.sha256()
        for path in sorted(folder.rglob("*")):
            if path.suffix not in _SERVED:
                continue
            digest = hashlib.sha256(path.read_bytes()).hexdigest()
            everything.update(digest.encode())
            name = path.relative_to(folder)
            hashed = str(name.with_name(f"{name.stem}.{digest[:12]}{name.suffix}"))
            self._hashed[str(name)] = hashed
            self._files[hashed] = path
        self.build = everything.hexdigest()[:12]

    @property
    def names(self) -> Mapping[str, str]:
        """Plain name to the name that is served."""
        return MappingProxyType(self._hashed)

    def url(self, name: str) -> str:
        """Give the address of a file; KeyError when there is none."""
        return url_for("assets.file", name=self._hashed[name])

    def find(self, hashed: str) -> Path | None:
        """Give the file of a served name; only what was there at the start can be asked for."""
        return self._files.get(hashed)


def serve_assets(app: Flask) -> Assets:
    """Serve the files, and let templates ask for their addresses."""
    found = Assets(resource("static"))
    app.extensions["fencepost_assets"] = found
    app.register_blueprint(blueprint)
    app.jinja_env.globals["asset"] = found.url
    return found


@blueprint.get("/static/<path:name>")
@public
def file(name: str) -> Response:
    """Serve a file; its name changes with its content, so it is never asked for again."""
    path = _assets().find(name)
    if path is None:
        abort(404)
    response = send_file(path, max_age=_YEAR, conditional=True)
    response.headers["Cache-Control"] = f"public, max-age={_YEAR}, immutable"
    return response


@blueprint.get("/favicon.ico")
@public
def favicon() -> BaseResponse:
    """Answer browsers that ask without having read the page."""
    return redirect(_assets().url("favicon.svg"))


@blueprint.get("/robots.txt")
@public
def robots() -> Response:
    """Keep crawlers out."""
    return Response("User-agent: *\nDisallow: /\n", mimetype="text/plain")


def _assets() -> Assets:
    return cast("Assets", current_app.extensions["fencepost_assets"])
