"""``receiver.verify`` accepts Fencepost's signatures, and agrees with the schemes' libraries."""

import hmac
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from email.message import Message
from typing import Any

import pytest
import standardwebhooks
import stripe
import svix.webhooks
from django.http.request import HttpHeaders  # type: ignore[import-untyped]
from hypothesis import given
from hypothesis import strategies as st
from standardwebhooks.exceptions import WebhookVerificationError
from starlette.datastructures import Headers as StarletteHeaders
from svix.webhooks import WebhookVerificationError as SvixVerificationError
from werkzeug.datastructures import EnvironHeaders

from fencepost.receiver import (
    MalformedHeaderError,
    MissingHeaderError,
    NoMatchError,
    RefusedError,
    TooNewError,
    TooOldError,
    signatures,
    verify,
)
from fencepost.subscriptions import signing
from support.signatures import sign as sign_request

SCHEMES = ("standard", "stripe", "prefixed", "ed25519")
BODY = '{"amount":1999,"note":"café"}'.encode()
ID = "0193b6f2-7c1e-7000-8000-000000000001"
NOW = 1_700_000_000
SECRET = "whsec_AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="
PREVIOUS = "whsec_ICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj8="
OTHER = signing.generate_secret()


def signed(
    scheme: str = "standard",
    *secrets: str,
    body: bytes = BODY,
    at: int = NOW,
    message_id: str = ID,
    header: str | None = None,
) -> dict[str, str]:
    """The headers of a request as we send it."""
    name, value = sign_request(
        scheme,
        secrets=secrets or (SECRET,),
        message_id=message_id,
        timestamp=at,
        body=body,
        header=header,
    )
    return {"webhook-id": message_id, "webhook-timestamp": str(at), name: value}


def signature_header(scheme: str) -> str:
    return signing.signature_format_from_fields({"signature_scheme": scheme}).header


@pytest.fixture(params=SCHEMES)
def scheme(request: pytest.FixtureRequest) -> Any:
    return request.param


def test_request_signed_by_fencepost_is_accepted(scheme: Any) -> None:
    verify(BODY, signed(scheme), SECRET, scheme=scheme, now=NOW)
    verify(BODY, signed(scheme, at=int(time.time())), SECRET, scheme=scheme)


@given(body=st.binary(max_size=300), scheme=st.sampled_from(SCHEMES))
def test_any_signed_body_is_accepted_and_a_modified_body_is_rejected(
    body: bytes, scheme: Any
) -> None:
    headers = signed(scheme, body=body)
    verify(body, headers, SECRET, scheme=scheme, now=NOW)
    for other in (body + b"\n", body[:-1] if body else b" ", b" " + body):
        with pytest.raises(NoMatchError):
            verify(other, headers, SECRET, scheme=scheme, now=NOW)


@pytest.mark.parametrize("held", [(SECRET,), (PREVIOUS,), (OTHER, PREVIOUS), (SECRET, OTHER)])
def test_sender_and_receiver_may_each_hold_several_secrets(
    scheme: Any, held: Sequence[str]
) -> None:
    both = signed(scheme, SECRET, PREVIOUS)
    verify(BODY, both, held, scheme=scheme, now=NOW)
    verify(BODY, both, iter(held), scheme=scheme, now=NOW)
    with pytest.raises(NoMatchError):
        verify(BODY, both, OTHER, scheme=scheme, now=NOW)


def test_one_scheme_does_not_pass_for_another(scheme: Any) -> None:
    for other in ("stripe", "prefixed"):
        headers = {**signed(other), **signed("standard")}
        if scheme in (other, *signing.STANDARD_WEBHOOKS_SCHEMES):
            verify(BODY, headers, SECRET, scheme=scheme, now=NOW)
        else:
            with pytest.raises(NoMatchError):
                verify(BODY, headers, SECRET, scheme=scheme, now=NOW)


def test_custom_signature_header_name_is_used() -> None:
    headers = signed("stripe", header="X-Signature")
    verify(BODY, headers, SECRET, scheme="stripe", header="x-signature", now=NOW)
    with pytest.raises(MissingHeaderError, match="Fencepost-Signature"):
        verify(BODY, headers, SECRET, scheme="stripe", now=NOW)


def test_timestamp_tolerance_applies_to_past_and_future(scheme: Any) -> None:
    headers = signed(scheme)
    for now in (NOW + 300, NOW - 300):
        verify(BODY, headers, SECRET, scheme=scheme, now=now)
    with pytest.raises(TooOldError, match="signed 301 seconds ago"):
        verify(BODY, headers, SECRET, scheme=scheme, now=NOW + 301)
    with pytest.raises(TooNewError, match="signed 301 seconds in the future"):
        verify(BODY, headers, SECRET, scheme=scheme, now=NOW - 301)
    minute = timedelta(minutes=1)
    with pytest.raises(TooOldError):
        verify(BODY, headers, SECRET, scheme=scheme, now=NOW + 60.5, tolerance=minute)


def test_signature_is_checked_before_the_timestamp(scheme: Any) -> None:
    with pytest.raises(NoMatchError):
        verify(BODY, signed(scheme), OTHER, scheme=scheme, now=NOW + 10_000)


@pytest.mark.parametrize("offset", [0, 290, 310, -290, -310])
def test_timestamp_tolerance_agrees_with_the_official_libraries(offset: int) -> None:
    """Only Stripe's library accepts any timestamp in the future."""
    at = int(time.time()) - offset
    standard, stripes = signed(at=at), signed("stripe", at=at)
    is_fine = abs(offset) < 300

    def accepts(judge: Any, *args: Any, **options: Any) -> bool:
        try:
            judge(*args, **options)
        except (
            RefusedError,
            WebhookVerificationError,
            SvixVerificationError,
            stripe.SignatureVerificationError,
        ):
            return False
        return True

    assert accepts(verify, BODY, standard, SECRET) == is_fine
    assert accepts(verify, BODY, stripes, SECRET, scheme="stripe") == is_fine
    assert accepts(standardwebhooks.Webhook(SECRET).verify, BODY, standard) == is_fine
    assert accepts(svix.webhooks.Webhook(SECRET).verify, BODY, standard) == is_fine
    value = stripes["Fencepost-Signature"]
    judged = accepts(stripe.WebhookSignature.verify_header, BODY, value, SECRET, 300)
    assert judged == (is_fine or offset < 0)


def test_signatures_made_by_the_official_libraries_are_accepted() -> None:
    at = datetime.fromtimestamp(NOW, UTC)
    for library in (standardwebhooks.Webhook, svix.webhooks.Webhook):
        value = library(SECRET).sign(ID, at, BODY.decode())
        headers = {"webhook-id": ID, "webhook-timestamp": str(NOW), "webhook-signature": value}
        verify(BODY, headers, SECRET, now=NOW)


def carriers() -> Iterator[Any]:
    headers = signed()
    yield headers
    yield {name.upper(): value for name, value in headers.items()}
    yield list(headers.items())
    yield headers.items()
    message = Message()
    for name, value in headers.items():
        message[name.title()] = value
    yield message
    environ = {f"HTTP_{name.upper().replace('-', '_')}": text for name, text in headers.items()}
    yield EnvironHeaders(environ)
    yield HttpHeaders(environ)
    yield StarletteHeaders(headers)
    yield StarletteHeaders(headers).raw
    yield {name.title(): [value] for name, value in headers.items()}  # AWS's multiValueHeaders


@pytest.mark.parametrize("headers", [pytest.param(h, id=type(h).__name__) for h in carriers()])
def test_header_containers_of_common_frameworks_are_accepted(headers: Any) -> None:
    verify(BODY, headers, SECRET, now=NOW)


def test_a_body_may_come_as_text(scheme: Any) -> None:
    verify(BODY.decode(), signed(scheme), SECRET, scheme=scheme, now=NOW)
    for other in (BODY.decode("latin-1"), "\ud800"):
        with pytest.raises(NoMatchError):
            verify(other, signed(scheme), SECRET, scheme=scheme, now=NOW)


def test_error_names_the_missing_header(scheme: Any) -> None:
    needed = {signature_header(scheme)}
    if scheme == "standard":
        needed |= {"webhook-id", "webhook-timestamp"}
    for name in needed:
        headers = {key: value for key, value in signed(scheme).items() if key != name}
        with pytest.raises(MissingHeaderError, match=name):
            verify(BODY, headers, SECRET, scheme=scheme, now=NOW)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("webhook-timestamp", ""),
        ("webhook-timestamp", "now"),
        ("webhook-timestamp", "1700000000.0"),
        ("webhook-timestamp", "-1700000000"),
        ("webhook-timestamp", " 1700000000"),
        ("webhook-timestamp", "1700000000\n"),
        ("webhook-timestamp", "\uff11700000000"),
        ("webhook-timestamp", "9" * 400),
        ("webhook-signature", ""),
        ("webhook-signature", "v1"),
        ("webhook-signature", "v2,AAAA"),
        ("webhook-signature", "V1,AAAA"),
        ("webhook-id", ""),
        ("webhook-id", "a b"),
        ("webhook-id", "a" * 256),
        ("webhook-id", "é"),
    ],
)
def test_error_names_the_malformed_header(name: str, value: str) -> None:
    with pytest.raises(MalformedHeaderError, match=name):
        verify(BODY, {**signed(), name: value}, SECRET, now=NOW)


@pytest.mark.parametrize(
    "value", ["", "v1=00", "t=1,t=2,v1=00", "t=,v1=00", "t=1.5,v1=00", "t=1700000000", "t=1;v1=0"]
)
def test_a_stripe_header_that_cannot_be_read_is_malformed(value: str) -> None:
    headers = {"fencepost-signature": value}
    with pytest.raises(MalformedHeaderError, match="Fencepost-Signature"):
        verify(BODY, headers, SECRET, scheme="stripe", now=NOW)


def test_a_header_that_came_twice_is_refused() -> None:
    headers = signed()
    for doubled in (
        [*headers.items(), ("Webhook-Id", "another")],
        {**headers, "webhook-id": [ID, "another"]},
    ):
        with pytest.raises(MalformedHeaderError, match="webhook-id appears 2 times"):
            verify(BODY, doubled, SECRET, now=NOW)


@pytest.mark.parametrize("garbage", ["v1,", "v1,é\udcff", "v1,%%%", "v2,AAAA", "x", ""])
def test_garbage_beside_a_good_signature_does_no_harm(garbage: str) -> None:
    good = signed()
    for value in (
        f"{garbage} {good['webhook-signature']}",
        f"{good['webhook-signature']} {garbage}",
    ):
        verify(BODY, {**good, "webhook-signature": value}, SECRET, now=NOW)
    if garbage.startswith("v1,"):
        with pytest.raises(NoMatchError):
            verify(BODY, {**good, "webhook-signature": garbage}, SECRET, now=NOW)


def test_a_dot_cannot_be_moved_from_the_body_into_the_id() -> None:
    """Both sign ``a.1700000000.1700000000.5``, so accepting both would process an event twice."""
    body = f"{NOW}.5".encode()
    headers = signed(body=body, message_id="a")
    moved = {**headers, "webhook-id": f"a.{NOW}"}
    verify(body, headers, SECRET, now=NOW)
    with pytest.raises(MalformedHeaderError, match="webhook-id"):
        verify(b"5", moved, SECRET, now=NOW)


@pytest.mark.parametrize("secret", ["", "whsec_", "a secret", SECRET + "\nmore", "whsec_é"])
def test_malformed_secret_raises_value_error_instead_of_refusing_the_request(secret: str) -> None:
    with pytest.raises(ValueError, match="scheme 'standard'") as caught:
        verify(BODY, signed(), [SECRET, secret], now=NOW)
    assert not isinstance(caught.value, RefusedError)
    assert SECRET.removeprefix("whsec_") not in str(caught.value)


def test_missing_secret_or_unknown_scheme_raises_value_error() -> None:
    with pytest.raises(ValueError, match="no secret"):
        verify(BODY, signed(), [], now=NOW)
    with pytest.raises(ValueError, match="no secret"):
        verify(BODY, signed("stripe"), "", scheme="stripe", now=NOW)
    with pytest.raises(ValueError, match="no signature scheme"):
        verify(BODY, signed(), SECRET, scheme="none", now=NOW)  # type: ignore[arg-type]


@given(
    headers=st.dictionaries(
        st.sampled_from(["webhook-id", "webhook-timestamp", "webhook-signature"]),
        st.text(max_size=40) | st.from_regex(r"(v1,[A-Za-z0-9+/=]{0,44} ?){1,3}"),
    ),
    body=st.binary(max_size=20),
)
def test_arbitrary_unsigned_request_is_refused_with_400_or_401(
    headers: dict[str, str], body: bytes
) -> None:
    with pytest.raises(RefusedError) as caught:
        verify(body, headers, SECRET, now=NOW)
    assert caught.value.status in (400, 401)


def test_every_signature_is_compared_whichever_of_them_matches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    compared = []
    compare = hmac.compare_digest

    def counting(first: bytes, second: bytes) -> bool:
        compared.append((first, second))
        return bool(compare(first, second))

    monkeypatch.setattr(hmac, "compare_digest", counting)
    verify(BODY, signed("standard", SECRET, PREVIOUS), (SECRET, PREVIOUS), now=NOW)
    assert len(compared) == 4


def test_signatures_module_needs_only_the_standard_library() -> None:
    program = f"""
import runpy, sys
names = runpy.run_path({signatures.__file__!r})
names["verify"]({BODY!r}, {signed()!r}, {SECRET!r}, now={NOW})
assert not [name for name in sys.modules if name.split(".")[0] in ("fencepost", "psycopg")]
"""
    isolated = [sys.executable, "-I", "-S", "-c", program]
    subprocess.run(isolated, check=True, cwd="/")


def test_secret_may_be_bytes_or_have_surrounding_whitespace() -> None:
    for secret in (SECRET.encode(), f"{SECRET}\r\n", [f" {SECRET}\n".encode()]):
        verify(BODY, signed(), secret, now=NOW, tolerance=300)
    with pytest.raises(ValueError, match="unset"):
        verify(BODY, signed(), None, now=NOW)
    with pytest.raises(TypeError, match="raw body"):
        verify({"parsed": True}, signed(), SECRET, now=NOW)
