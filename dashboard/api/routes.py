"""The blueprint shared by all API routes."""

from __future__ import annotations

from typing import Final

from flask import Blueprint, Response
from werkzeug.routing import PathConverter

from fencepost.dashboard import repeats
from fencepost.dashboard.api.errors import ProblemError, answer, install
from fencepost.dashboard.api.requests import refuse_unknown
from fencepost.dashboard.context import ctx


class EventTypeConverter(PathConverter):
    """Matches the rest of a path as an event type, which may contain slashes."""

    regex = r"(?!\.+/)[^/]+(?:/[^/]+)*/?"
    part_isolating = False

    def to_python(self, value: str) -> str:
        """Ignore a trailing slash, as every route does."""
        return value.removesuffix("/")


blueprint: Final = Blueprint("api", __name__, url_prefix="/api/v1")

blueprint.record_once(lambda state: state.app.url_map.converters.update(type=EventTypeConverter))
install(blueprint)
blueprint.before_request(refuse_unknown)
blueprint.after_request(repeats.keep_answer)


@blueprint.errorhandler(repeats.RepeatError)
def _answer_again(_error: Exception) -> Response:
    try:
        first = repeats.first_answer()
    except repeats.AnswerLostError as error:
        return answer(ProblemError(409, str(error), code="answer_lost"))
    except Exception as error:  # noqa: BLE001  # Flask calls no second handler
        return answer(error)
    ctx.report_lag(ctx.put_in_force())  # a node may still lack the first call's edit
    return first
