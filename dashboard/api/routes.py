"""The blueprint shared by all API routes."""

import re
from typing import Final

from flask import Blueprint, Response, g
from werkzeug.routing import PathConverter

from fencepost.dashboard import idempotency
from fencepost.dashboard.api.errors import (
    ProblemError,
    install_error_handlers,
    response_for_exception,
)
from fencepost.dashboard.api.requests import check_request_query_string
from fencepost.dashboard.runtime import process_services

_EVENT_TYPE_IN_JSON_PATTERN: Final = re.compile(r'(?<=[{,]"event_type":")[^"]+')


class EventTypeConverter(PathConverter):
    """Matches the rest of a path as an event type, which may contain slashes."""

    regex = r"(?!\.+/)[^/]+(?:/[^/]+)*/?"
    part_isolating = False

    def to_python(self, value: str) -> str:
        """Ignore a trailing slash, as every route does."""
        return value.removesuffix("/")


blueprint: Final = Blueprint("api", __name__, url_prefix="/api/v1")

blueprint.record_once(lambda state: state.app.url_map.converters.update(type=EventTypeConverter))
install_error_handlers(blueprint)
blueprint.before_request(check_request_query_string)
blueprint.after_request(idempotency.store_response)


@blueprint.after_request
def _rename_builtin_event_types(response: Response) -> Response:
    """Show customers the types of test events and notices under the names they are sent with."""
    conventions = process_services().settings.conventions
    is_branded_for_customer = (
        conventions.has_custom_header_prefix and "actor" in g and g.actor.is_customer
    )
    if is_branded_for_customer and response.is_json:
        text = _EVENT_TYPE_IN_JSON_PATTERN.sub(
            lambda found: conventions.white_label_event_type(found[0]),
            response.get_data(as_text=True),
        )
        response.set_data(text)
    return response


@blueprint.errorhandler(idempotency.KeyAlreadyUsedError)
def _replay_response(_error: Exception) -> Response:
    try:
        return idempotency.load_stored_response()
    except idempotency.FirstResponseMissingError as error:
        return response_for_exception(ProblemError(409, str(error), code="answer_lost"))
    except Exception as error:  # noqa: BLE001  # no other Flask handler would catch it
        return response_for_exception(error)
