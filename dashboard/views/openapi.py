"""The document of the HTTP API, for programs and those who write them."""

from __future__ import annotations

from flask import Blueprint, Response, current_app, jsonify, request

from dashboard.api.openapi import describe_api
from dashboard.roles import requires

blueprint = Blueprint("openapi", __name__)


@blueprint.get("/openapi.json")
@requires("viewer")
def read_document() -> Response:
    """Give this document."""
    return jsonify({**describe_api(current_app), "servers": [{"url": request.script_root or "/"}]})
