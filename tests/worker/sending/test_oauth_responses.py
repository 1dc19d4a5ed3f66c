"""Parsing a token response yields a token, or an error message without secrets."""

import pytest

from fencepost.models import AttemptResult
from fencepost.subscriptions.credentials import OAuth2Client
from fencepost.worker.sending.oauth import (
    DEFAULT_TOKEN_LIFETIME_SECONDS,
    MAX_TOKEN_LIFETIME_SECONDS,
    TokenNotIssuedError,
    parse_token_response,
)

CLIENT = OAuth2Client(token_url="https://a.test/?key=hush-2", client_id="a", client_secret="hush")


@pytest.mark.parametrize(
    ("expires_in", "life"),
    [("60", 60), ('"60"', 60), ("1e999", MAX_TOKEN_LIFETIME_SECONDS)]
    + [
        (odd, DEFAULT_TOKEN_LIFETIME_SECONDS)
        for odd in ("0", "-1", "null", "NaN", '"soon"', "[]", "9" * 400)
    ],
)
def test_expires_in_is_parsed_capped_or_replaced_by_the_default(expires_in, life):
    body = f'\ufeff{{"access_token": "t", "expires_in": {expires_in}}}'.encode()
    assert parse_token_response(AttemptResult(200, body=body), CLIENT) == ("t", life)


@pytest.mark.parametrize(
    ("status", "body", "why"),
    [
        (200, b"<html>hush", "no JSON object"),
        (200, b"\xff\xfe\xfd", "no JSON object"),
        (200, b"[" * 60_000, "no JSON object"),
        (200, b"x" * 65_536, "more than 64 KiB"),
        (200, b'{"access_token": "hush\\r\\nHost: b"}', "access_token"),
        (200, b'{"access_token": "hush\\n"}', "access_token"),
        (200, b'{"access_token": 7}', "access_token"),
        (200, b'{"access_token": "hush", "token_type": "DPoP"}', "dpop"),
        (
            400,
            b'{"error": "invalid_scope", "error_description": "No\\r\\n a\\u0000"}',
            r": No a.x00$",
        ),
        (400, b'{"error": "invalid_client", "error_description": "Basic YTpodXNo"}', r"Basic ...$"),
        (400, b'{"error": "no", "error_description": "POST /?key=hush-2"}', r"key=...$"),
        (200, b'{"error": "invalid_scope", "error_description": "hush"}', "200 .invalid_scope"),
        (400, b'{"error": "bad_hush"}', "400 .an error"),
        (302, b"", "302"),
        (503, b'{"access_token": "hush"}', "503"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_invalid_token_response_raises_an_error_without_secrets(status, body, why):
    with pytest.raises(TokenNotIssuedError, match=why) as raised:
        parse_token_response(AttemptResult(status, body=body), CLIENT)
    assert "hush" not in str(raised.value)


@pytest.mark.parametrize("kind", ["bearer", "BearerToken", "jwt-bearer", "JWT", "access_token", ""])
def test_variants_of_the_bearer_token_type_are_accepted(kind):
    body = f'{{"access_token": "t", "token_type": "{kind}"}}'.encode()
    assert parse_token_response(AttemptResult(200, body=body), CLIENT)[0] == "t"
