"""A dashboard that dies once, between committing an event and responding."""

import os
import sys
from pathlib import Path

from flask import Flask, Response, request

from fencepost.dashboard.__main__ import GunicornApplication, GunicornMasterSettings
from fencepost.settings import Settings


class DyingServer(GunicornApplication):
    """Creates the file ``grave`` when a process dies, so that its replacement survives."""

    def __init__(self, settings: Settings, grave: Path) -> None:
        self._grave = grave
        super().__init__(GunicornMasterSettings.from_settings(settings))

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
