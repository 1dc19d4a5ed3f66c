"""A dashboard whose first process to publish dies between its commit and the answer."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from flask import Flask, Response, request

from fencepost.dashboard.__main__ import Server
from fencepost.settings import Settings


class DyingServer(Server):
    """gunicorn puts a new process in the place of the one that dies.

    Args:
        settings: of the dashboard.
        grave: a file that is there once a process has died.
    """

    def __init__(self, settings: Settings, grave: Path) -> None:
        self._grave = grave
        super().__init__(settings)

    def load(self) -> Flask:
        app = super().load()

        @app.after_request
        def _die_once(response: Response) -> Response:
            if request.method == "POST" and "/events" in request.path and not self._grave.exists():
                self._grave.touch()
                os._exit(9)
            return response

        return app


if __name__ == "__main__":
    DyingServer(Settings.load(), Path(sys.argv[1])).run()
