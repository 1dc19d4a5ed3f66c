"""The HTML pages of the dashboard and the portal, with one module for each subject."""

from importlib import import_module
from pkgutil import iter_modules

from flask import Flask


def register_blueprints(app: Flask) -> None:
    """Register each blueprint once, even if several modules share it."""
    views = [import_module(f"{__name__}.{module.name}") for module in iter_modules(__path__)]
    for blueprint in dict.fromkeys(view.blueprint for view in views):
        app.register_blueprint(blueprint)
