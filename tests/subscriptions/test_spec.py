"""Parsing and validating the fields of a new subscription, and of a change to one."""

from dataclasses import replace
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencepost.errors import InvalidInputError
from fencepost.models import Subscription
from fencepost.shapes.convert import subscription_json
from fencepost.subscriptions import signing
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.options import SubscriptionOptions
from fencepost.subscriptions.spec import (
    CREDENTIAL_MASK,
    WRITABLE_FIELDS,
    SubscriptionChange,
    SubscriptionSpec,
    parse_subscription_change,
    parse_subscription_spec,
)

REQUIRED = {"name": "orders", "url": "https://example.com/hook"}

CURRENT = Subscription(
    id=UUID(int=7),
    name="orders",
    endpoint_origin="https://example.com",
    endpoint_masked="https://example.com/hook",
    event_types=("invoice.*",),
    signature_scheme="standard",
    signature_header=None,
    header_names=("X-Team",),
    max_attempts=7,
    backoff_base_seconds=2.0,
    backoff_cap_seconds=60.0,
    retry_preset=None,
    retry_statuses=(404,),
    no_retry_statuses=(501,),
    max_in_flight=None,
    rate_limit_per_second=None,
    ordered=False,
    state="active",
    paused_reason=None,
    created_at=datetime(2026, 11, 30, tzinfo=UTC),
    removed_at=None,
)


def spec(**fields: object) -> SubscriptionSpec:
    return parse_subscription_spec({**REQUIRED, **fields}, EndpointEgressRules())


def change(**fields: object) -> SubscriptionChange:
    return parse_subscription_change(fields, CURRENT, EndpointEgressRules())


def terms(**fields: Any) -> SubscriptionOptions:
    kept = {name: getattr(CURRENT, name) for name in SubscriptionOptions.__dataclass_fields__}
    return SubscriptionOptions(**{**kept, **fields})


def fault(**fields: object) -> str:
    with pytest.raises(InvalidInputError) as caught:
        spec(**fields)
    return caught.value.field


def test_name_and_url_are_enough() -> None:
    found = spec()
    assert found.terms == SubscriptionOptions(
        name="orders", retry_preset="three-days", max_attempts=24, backoff_cap_seconds=43200
    )
    assert found.endpoint.masked == "https://example.com/hook"
    assert (found.headers, found.secret) == ({}, None)
    assert found.terms.event_types == ("*",)


def test_null_or_false_options_keep_the_default_preset() -> None:
    found = spec(max_attempts=None, backoff_base_seconds=None, ordered=False).terms
    assert (found.retry_preset, found.max_attempts) == ("three-days", 24)


def test_only_other_attempts_end_a_preset() -> None:
    was = replace(CURRENT, retry_preset="three-days", max_attempts=24)
    for fields, found in (
        ({"max_attempts": 3}, (None, 3)),
        ({"backoff_base_seconds": 1}, ("three-days", 1000)),
        ({"max_attempts": 24, "backoff_base_seconds": 2.0}, ("three-days", 24)),
        ({"name": "crm"}, ("three-days", 24)),
    ):
        changed = parse_subscription_change(fields, was, EndpointEgressRules()).terms
        assert (changed.retry_preset, changed.max_attempts) == found


@pytest.mark.parametrize("missing", ["name", "url"])
def test_name_and_url_are_required(missing: str) -> None:
    fields = {name: value for name, value in REQUIRED.items() if name != missing}
    with pytest.raises(InvalidInputError) as caught:
        parse_subscription_spec(fields, EndpointEgressRules())
    assert caught.value.field == missing


def test_explicit_options_are_parsed_and_secrets_stay_out_of_repr() -> None:
    found = spec(
        event_types=["invoice.*", "crm.deal.won"],
        signature_scheme="stripe",
        signature_header="Stripe-Signature",
        headers={"X-Team": "billing"},
        max_attempts=3,
        backoff_base_seconds=0.5,
        backoff_cap_seconds=30,
        retry_preset=None,
        retry_statuses=[409, 404, 404],
        no_retry_statuses=[501],
        max_in_flight=7,
        rate_limit_per_second=2.5,
        ordered=True,
        secret="a secret that moves here 1234".replace(" ", "-"),
    )
    assert found.terms.retry_statuses == (404, 409)
    assert found.terms.signature_header == "Stripe-Signature"
    assert found.headers == {"X-Team": "billing"}
    terms = found.terms
    assert (terms.max_in_flight, terms.rate_limit_per_second, terms.ordered) == (7, 2.5, True)
    assert "moves" not in repr(found)
    assert "billing" not in repr(found)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("name", ""),
        ("name", "  "),
        ("name", "x" * 121),
        ("name", "a\0b"),
        ("name", "\ud800"),
        ("name", 7),
        ("url", "http://example.com/"),
        ("url", "https://127.0.0.1/"),
        ("url", 7),
        ("url", None),
        ("event_types", []),
        ("event_types", "invoice.paid"),
        ("event_types", ["a b"]),
        ("event_types", ["a"] * 201),
        ("event_types", {"a": 1}),
        ("signature_scheme", "rsa"),
        ("signature_scheme", ["standard"]),
        ("signature_header", "X-Signature"),
        ("headers", {"Host": "evil"}),
        ("headers", {"X-A": "é"}),
        ("headers", {"X-A": CREDENTIAL_MASK}),
        ("headers", {"X-A": 1}),
        ("headers", ["X-A"]),
        ("max_attempts", 0),
        ("max_attempts", 1001),
        ("max_attempts", 2.0),
        ("max_attempts", True),
        ("max_attempts", "5"),
        ("backoff_base_seconds", 0),
        ("backoff_base_seconds", -1),
        ("backoff_base_seconds", float("nan")),
        ("backoff_base_seconds", True),
        ("backoff_cap_seconds", float("inf")),
        ("backoff_cap_seconds", 10**9),
        ("backoff_cap_seconds", 14.9),
        ("retry_preset", "fast"),
        ("retry_preset", ["three-days"]),
        ("retry_statuses", [200]),
        ("retry_statuses", [600]),
        ("retry_statuses", [True]),
        ("retry_statuses", [404.0]),
        ("retry_statuses", 404),
        ("retry_statuses", [404] * 101),
        ("no_retry_statuses", ["501"]),
        ("max_in_flight", 0),
        ("max_in_flight", True),
        ("max_in_flight", 1.5),
        ("max_in_flight", 10_001),
        ("rate_limit_per_second", 0),
        ("rate_limit_per_second", -1),
        ("rate_limit_per_second", float("inf")),
        ("rate_limit_per_second", "5"),
        ("ordered", "no"),
        ("ordered", 1),
        ("secret", ""),
        ("secret", "whsec_"),
        ("secret", "1234 5678"),
        ("secret", 7),
        ("id", "x"),
        ("state", "paused"),
        ("urls", []),
        ("", 1),
    ],
)
def test_invalid_field_is_rejected_with_its_name(field: str, value: object) -> None:
    assert fault(**{field: value}) == field


def test_status_cannot_be_both_retried_and_not_retried() -> None:
    assert fault(retry_statuses=[404], no_retry_statuses=[404]) == "no_retry_statuses"


def test_a_header_may_not_take_the_signatures_name() -> None:
    chosen = {"signature_scheme": "stripe", "signature_header": "X-Sig"}
    assert fault(**chosen, headers={"x-sig": "1"}) == "headers"
    assert fault(signature_scheme="prefixed", headers={"Fencepost-Signature": "1"}) == "headers"


@pytest.mark.parametrize(("preset", "attempts"), [("standard-webhooks", 10), ("three-days", 24)])
def test_a_preset_sets_the_attempts_too(preset: str, attempts: int) -> None:
    assert spec(retry_preset=preset).terms.max_attempts == attempts
    assert spec(retry_preset=preset, max_attempts=attempts).terms.max_attempts == attempts
    assert fault(retry_preset=preset, max_attempts=3) == "max_attempts"


@pytest.mark.parametrize("body", [None, [], "x", 1])
def test_body_that_is_not_an_object_is_rejected(body: object) -> None:
    with pytest.raises(InvalidInputError) as caught:
        parse_subscription_spec(body, EndpointEgressRules())
    assert caught.value.field == "body"


def test_supplied_secret_must_fit_the_signature_scheme() -> None:
    assert spec(secret=signing.generate_secret()).secret is not None
    assert fault(secret="a-text-secret-of-a-stripe-endpoint") == "secret"


# PATCH


def test_an_empty_change_changes_nothing() -> None:
    assert change() == SubscriptionChange(terms=terms(), endpoint=None, headers=None)


def test_given_fields_replace_the_current_values() -> None:
    found = change(name="crm", url="https://example.org/", headers={}, event_types=["a"])
    assert found.terms == terms(name="crm", event_types=("a",))
    assert found.endpoint is not None
    assert found.headers == {}


def test_null_resets_a_field_to_its_default() -> None:
    found = change(max_attempts=None, retry_statuses=None, event_types=None, headers=None)
    assert found.terms == terms(
        retry_preset="three-days", max_attempts=1000, retry_statuses=(), event_types=("*",)
    )
    assert found.headers == {}


def test_masked_value_is_accepted_only_for_a_stored_header() -> None:
    kept = change(headers={"x-team": CREDENTIAL_MASK, "X-New": "1"})
    assert kept.headers == {"x-team": CREDENTIAL_MASK, "X-New": "1"}
    with pytest.raises(InvalidInputError, match="X-New has no saved value to keep"):
        change(headers={"X-Team": CREDENTIAL_MASK, "X-New": CREDENTIAL_MASK})


@pytest.mark.parametrize("rest", ["/hook/***", "/***/v2", "/hook?***", "/hook?***&v=2"])
def test_a_masked_url_is_not_saved_as_the_url(rest):
    url = f"https://example.org{rest}"
    oauth2 = {"token_url": url, "client_id": "id", "client_secret": "secret"}
    for fields in ({"url": url}, {"oauth2": oauth2}):
        with pytest.raises(InvalidInputError, match="enter the whole URL"):
            change(**fields)
        with pytest.raises(InvalidInputError, match="enter the whole URL"):
            parse_subscription_spec(REQUIRED | fields, EndpointEgressRules())


def test_setting_a_preset_sets_max_attempts_and_null_keeps_a_custom_value() -> None:
    assert change(retry_preset="three-days").terms.max_attempts == 24
    assert change(retry_preset=None).terms.max_attempts == 7
    assert change(retry_preset="three-days", max_attempts=None).terms.max_attempts == 24


def test_change_is_validated_together_with_the_unchanged_fields() -> None:
    with pytest.raises(InvalidInputError):
        change(no_retry_statuses=[404])
    with pytest.raises(InvalidInputError):
        change(backoff_base_seconds=61)
    with pytest.raises(InvalidInputError) as caught:
        change(signature_scheme="stripe", signature_header="x-team")
    assert caught.value.field == "signature_header"


@pytest.mark.parametrize("field", ["secret", "state", "id", "created_at", "paused_reason"])
def test_secret_state_and_read_only_fields_cannot_be_patched(field: str) -> None:
    with pytest.raises(InvalidInputError) as caught:
        change(**{field: "x"})
    assert caught.value.field == field


def test_patching_with_the_displayed_values_changes_nothing() -> None:
    shown = subscription_json(CURRENT)
    assert change(**{name: shown[name] for name in WRITABLE_FIELDS}) == change()


anything = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner),
    max_leaves=5,
)


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from((*WRITABLE_FIELDS, "secret")), anything, max_size=4))
def test_arbitrary_fields_raise_only_invalid_input_error(fields: dict[str, object]) -> None:
    for read in (lambda: spec(**fields), lambda: change(**fields)):
        try:
            read()
        except InvalidInputError as error:
            assert error.field in {*WRITABLE_FIELDS, "secret"}  # noqa: PT017 - either outcome is right
