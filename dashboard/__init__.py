"""The dashboard and the HTTP API."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from flask import Flask

    from fencepost.settings import Settings


def create_app(settings: Settings, *, streams: int = 40) -> Flask:
    """Create the application. The import is lazy, so that gunicorn's master never loads Flask."""
    from fencepost.dashboard import app  # noqa: PLC0415

    return app.create_app(settings, streams=streams)
