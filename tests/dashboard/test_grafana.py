"""The Grafana dashboard follows Grafana's schema, and its metrics exist."""

import json
import re
from enum import Enum
from itertools import product
from typing import get_args, get_type_hints

from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.cog.plugins import register_default_plugins
from grafana_foundation_sdk.models.dashboard import Dashboard
from prometheus_client import generate_latest

from fencepost.worker import metrics  # noqa: F401 - registers the worker's metrics
from support.grafana import DASHBOARD, QUERIES


def leaves(value, path=()):
    if not isinstance(value, dict | list):
        return {(*path, value)}
    items = value.items() if isinstance(value, dict) else enumerate(value)
    return {leaf for key, each in items for leaf in leaves(each, (*path, key))}


def check_choices(model):
    """Raise ValueError for a value that its enumeration lacks. The SDK does not check this."""
    if isinstance(model, list):
        for each in model:
            check_choices(each)
    elif type(model).__module__.startswith("grafana") and not isinstance(model, Enum):
        for name, hint in get_type_hints(type(model)).items():
            value = getattr(model, name)
            for kind in (hint, *get_args(hint)):
                if (
                    isinstance(kind, type)
                    and issubclass(kind, Enum)
                    and isinstance(value, str | int)
                ):
                    kind(value)
            check_choices(value)


def test_dashboard_json_is_valid_for_the_grafana_sdk():
    register_default_plugins()
    model = Dashboard.from_json(DASHBOARD)
    assert leaves(DASHBOARD) - leaves(json.loads(JSONEncoder().encode(model))) == set()
    check_choices(model)


def test_panels_use_the_chosen_data_source_and_do_not_overlap():
    panels, cells = DASHBOARD["panels"], []
    for panel in panels:
        assert panel["type"] == "row" or panel["datasource"]["uid"] == "${datasource}"
        x, y, w, h = (panel["gridPos"][key] for key in "xywh")
        cells += product(range(x, x + w), range(y, y + h))
    assert len(cells) == len(set(cells))
    assert len({panel["id"] for panel in panels}) == len(panels)


def test_every_metric_in_a_query_exists(viewer):
    text = viewer.get("/metrics").text + generate_latest().decode()
    exported = set(re.findall(r"^# TYPE (fencepost_\w+)", text, re.MULTILINE))
    assert set(re.findall(r"fencepost_\w+", " ".join(QUERIES))) <= exported
