"""The API's shapes and the workers' constants agree with the option and filter definitions."""

from typing import get_type_hints

import pytest

from fencepost import shapes
from fencepost.deliveries.filters import FILTER_PARAMETERS
from fencepost.deliveries.retry import RETRY_PRESETS
from fencepost.subscriptions.options import OPTIONS_BY_NAME
from fencepost.subscriptions.signing import SIGNATURE_SCHEMES


@pytest.mark.parametrize(
    "shape", [shapes.Subscription, shapes.NewSubscription, shapes.SubscriptionChange]
)
def test_the_api_has_every_option(shape):
    assert OPTIONS_BY_NAME.keys() <= get_type_hints(shape).keys()


def test_scheme_and_preset_choices_match_the_implemented_values():
    assert OPTIONS_BY_NAME["signature_scheme"].kind.values == SIGNATURE_SCHEMES
    assert OPTIONS_BY_NAME["retry_preset"].kind.values == tuple(RETRY_PRESETS)


def test_every_default_passes_its_own_check():
    for option in OPTIONS_BY_NAME.values():
        assert option.validate_or_default_if_none(option.default) == option.default


def test_the_dlq_takes_the_same_filters_as_in_the_api():
    for_dlq = {name for name, each in FILTER_PARAMETERS.items() if each.is_for_dlq}
    assert for_dlq == get_type_hints(shapes.DeadQuery).keys()


def test_a_boolean_option_is_off_by_default():
    """Forms cannot tell an unticked box from a missing one."""
    assert [name for name, option in OPTIONS_BY_NAME.items() if option.default is True] == []
