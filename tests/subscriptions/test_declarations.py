"""The API's schema, the settings, the form and the database follow the options' declarations."""

import re
from pathlib import Path
from typing import Annotated

import msgspec
import pytest

from fencepost import shapes
from fencepost.dashboard.ui.presentation import CHAT_TRANSFORM_LABELS
from fencepost.errors import InvalidInputError
from fencepost.settings import Settings
from fencepost.settings.table import settings_of
from fencepost.subscriptions import defaults
from fencepost.subscriptions.chat import BODY_TEMPLATES
from fencepost.subscriptions.conventions import DEFAULT_CONVENTIONS
from fencepost.subscriptions.options import OPTIONS_BY_NAME, ChoiceType, NumberType

SCHEMA_FILE = Path(__file__).parents[2] / "migrations/schema/subscriptions.sql"
PYTHON_TYPES = {"string": str, "integer": int, "number": float, "boolean": bool, "array": list}
HEADER_NAMES = {"signature_header", "signature_timestamp_header"}
"""Their stricter rules are those of ``headers``, and are checked with the whole signature."""
MAPS = {"metadata"}
"""Its rules are on its keys and values."""


def option_schemas(shape):
    """Yield each option of a shape, with the JSON Schema of its values other than null."""
    fields = msgspec.json.schema(shape)["$defs"][shape.__name__]["properties"]
    for name in fields.keys() & OPTIONS_BY_NAME.keys() - HEADER_NAMES - MAPS:
        (schema,) = (each for each in fields[name]["anyOf"] if each["type"] != "null")
        yield OPTIONS_BY_NAME[name], schema


def is_accepted(option, value):
    try:
        option.validate_or_default_if_none(value)
    except InvalidInputError:
        return False
    return True


@pytest.mark.parametrize(
    "shape",
    [shapes.NewSubscription, shapes.SubscriptionChange, shapes.TrialRequest, shapes.TenantChange],
)
def test_requests_have_exactly_the_declared_constraints(shape):
    for option, schema in option_schemas(shape):
        declared = Annotated[PYTHON_TYPES[schema["type"]], msgspec.Meta(**option.kind.constraints)]
        keywords = schema.keys() - {"description", "examples", "default", "items"}
        assert {key: schema[key] for key in keywords} == msgspec.json.schema(declared), option.name


def test_documented_bounds_are_where_validation_starts_to_refuse():
    for option, schema in option_schemas(shapes.NewSubscription):
        number = schema.get("items", schema)
        if "maximum" not in number:
            continue
        step = 1 if number["type"] == "integer" else 1e-6
        lowest = number.get("minimum") or number["exclusiveMinimum"] + step
        values = [lowest - step, lowest, number["maximum"], number["maximum"] + step]
        results = [is_accepted(option, [each] if "items" in schema else each) for each in values]
        assert results == [False, True, True, False], option.name


def test_settings_have_their_options_choices_and_defaults():
    settings = {each.name: each for each in settings_of(Settings)}
    built_in = defaults.fill({}, DEFAULT_CONVENTIONS)
    for name, option in OPTIONS_BY_NAME.items():
        if not option.has_setting:
            continue
        setting = settings[f"FENCEPOST_{name.upper()}"]
        if setting.default:
            assert setting.parse(setting.default) == built_in.get(name, option.default), name
        if name != "retry_preset":
            assert built_in.get(name, option.default) == option.default, name
        if isinstance(option.kind, ChoiceType):
            assert tuple(map(setting.parse, option.kind.values)) == option.kind.values


def test_the_form_offers_every_chat_service():
    assert CHAT_TRANSFORM_LABELS.keys() == BODY_TEMPLATES.keys()


def test_check_constraints_have_the_declared_choices_and_bounds():
    schema = SCHEMA_FILE.read_text(encoding="utf-8")
    checks = dict(re.findall(r"CONSTRAINT webhook_subscriptions_(\w+)_check CHECK (.*)", schema))
    for name in ("retry_preset", "signature_scheme"):
        choices = re.findall(r"'(.*?)'", checks[name])
        assert set(choices) == set(OPTIONS_BY_NAME[name].kind.values)
    bounds = map(int, re.findall(r"\d+", checks["max_attempts"]))
    assert NumberType(*bounds, is_whole=True) == OPTIONS_BY_NAME["max_attempts"].kind


def test_the_tenants_view_has_every_option():
    schema = SCHEMA_FILE.read_text(encoding="utf-8")
    view = re.search(r"(?s)CREATE VIEW @views@\.webhook_subscriptions AS(.*?)FROM", schema)
    assert OPTIONS_BY_NAME.keys() - set(re.findall(r"\w+", view[1])) == set()
