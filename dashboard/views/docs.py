"""``/docs``: the webhook documentation that a company shows to its customers."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Final

from flask import Blueprint
from flask.blueprints import BlueprintSetupState

from fencepost.dashboard.picker import event_groups, picker_form
from fencepost.resources import resource

blueprint = Blueprint("docs", __name__)

_LANGUAGES: Final = ("Python", "Node", "Go", "PHP", "Ruby", "Java")


@blueprint.record_once
def _share_with_other_pages(state: BlueprintSetupState) -> None:
    jinja = state.app.jinja_env
    jinja.globals.update(event_groups=event_groups, picker_form=picker_form, snippets=_snippets)
    jinja.globals["pick"] = jinja.get_template("_event_types.html").module


@cache
def _snippets() -> Mapping[str, str]:
    folder = resource("static") / "verify"
    return {name: (folder / f"{name.lower()}.txt").read_text("utf-8") for name in _LANGUAGES}
