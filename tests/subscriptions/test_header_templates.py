"""Header templates: validation, rendering of placeholders, and safety from header injection."""

import hmac
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencepost.errors import InvalidInputError
from fencepost.settings import values
from fencepost.subscriptions import templates
from fencepost.subscriptions.conventions import InstallationConventions
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.headers import is_valid_value
from fencepost.subscriptions.spec import parse_subscription_spec

ID = UUID(int=1)
SIGNER = templates.SigningSecretsAndBody(["new", "old"], b"BODY")


def value_of(text, *, signer=SIGNER, label=None, tenant=None, refs=None):
    lines = templates.check_templates([f"X-A: {text}"])
    known = templates.used_placeholder_values(
        lines, event_id=ID, event_type="a.b", label=label, tenant=tenant, refs=refs or {},
        delivery_id=ID,
    )  # fmt: skip
    return dict(templates.render_headers(lines, known, timestamp=7, signer=signer)).get("X-A")


def mac(secret, content):
    return hmac.digest(secret, content, "sha256").hex()


def spec_of(conventions=None, **fields):
    given = {"name": "a", "url": "https://a.example/", **fields}
    return parse_subscription_spec(
        given, EndpointEgressRules(), conventions or InstallationConventions()
    )


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("{{{event.type}}}", "{a.b}"),
        ("{event.label}", "a.b"),
        ("{event.tenant} {event.refs.order}", None),
        ("t={timestamp_ms}", "t=7000"),
        ("{secret}", "old"),
        ("{signature sha256 hex}", mac(b"old", b"BODY")),
        ("{signature sha256 hex v0:timestamp:body}", mac(b"old", b"v0:7:BODY")),
        ("{signature sha256 hex id.body+timestamp}", mac(b"old", f"{ID}.BODY7".encode())),
        ("{signatures sha256 hex}", f"{mac(b'new', b'BODY')},{mac(b'old', b'BODY')}"),
    ],
)
def test_placeholders_are_filled_in(text, expected):
    assert value_of(text) == expected


def test_displayed_request_masks_secret_and_signature_placeholders():
    assert value_of("{secret} {signature sha1 base64} {timestamp}", signer="*") == "* * 7"


@given(st.text(st.characters(exclude_categories=["Cs"]), min_size=1))
def test_any_placeholder_value_renders_a_valid_header_value(text):
    parts = "{event.label}{event.tenant}{event.refs.a}{secret}"
    signer = templates.SigningSecretsAndBody([text], b"")
    assert is_valid_value(
        value_of(parts, signer=signer, label=text, tenant=text, refs={"a": text}) or ""
    )


def test_placeholder_value_is_escaped_and_not_expanded_again():
    assert value_of("{event.tenant}", tenant="{secret}\r\nX-B: é") == "{secret}%0D%0AX-B: %C3%A9"


@pytest.mark.parametrize(
    ("lines", "said"),
    [
        ("X-A: b", "expected a list"),
        (["X-A"], "NAME: VALUE"),
        (["X-A: a\nX-B: b"], "NAME: VALUE"),
        (["Host: a"], "reserved"),
        (["Content-Length: 1"], "reserved"),
        (["webhook-id: {event.id}"], "reserved"),
        (["X-A: a", "x-a: b"], "twice"),
        (["X-A: {payload.a}"], "unknown part {payload.a}"),
        (["X-A: {event.id"], "lone {"),
        (["X-A: {signature md5 hex}"], "write a signature as"),
        (["X-A: {signature sha256 hex timestamp}"], "content that has the body"),
        (["X-A: {signature sha256 hex time.body}"], "write a signature as"),
        ([f"X-{n}: a" for n in range(21)], "more than 20"),
    ],
)
def test_invalid_template_is_rejected_with_the_reason(lines, said):
    with pytest.raises(InvalidInputError) as raised:
        templates.check_templates(lines)
    assert said in str(raised.value)


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"signature_scheme": "ed25519"}, "needs a shared secret"),
        ({"headers": {"x-token": "a"}}, "reserved"),
        ({"signature_scheme": "github", "signature_header": "X-Token"}, "something else"),
        ({"signature_scheme": "custom", "secret": "é"}, "must be ASCII"),
        ({"signature_scheme": "custom", "header_templates": ["X-A: b"]}, "'custom' needs it"),
    ],
)
def test_options_that_conflict_with_the_templates_are_rejected(fields, said):
    with pytest.raises(InvalidInputError, match=said):
        spec_of(**{"header_templates": ["X-Token: {secret}"], **fields})


def test_new_subscription_defaults_to_the_installations_templates():
    ours = InstallationConventions(header_templates=("X-A: {event.id}",))
    assert spec_of(ours).terms.header_templates == ours.header_templates
    assert spec_of(ours, header_templates=[]).terms.header_templates == ()


def test_a_custom_header_stays_literal():
    assert spec_of(headers={"X-A": "{event.id}"}).headers == {"X-A": "{event.id}"}


def test_templates_setting_is_split_only_before_a_header_name():
    text = "X-A: t=1;v=2; X-B: b\r\n\nX-C: c;"
    assert values.parse_header_templates(text) == ("X-A: t=1;v=2", "X-B: b", "X-C: c")
