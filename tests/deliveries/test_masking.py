"""Credentials that a response echoes are masked in every encoding; the rest stays readable."""

import base64
import gzip
import html
import json
import zlib
from urllib.parse import quote, quote_plus

import pytest

from fencepost.deliveries.masking import CredentialMask, credentials_in_request
from fencepost.models import MAX_STORED_RESPONSE_BYTES, AttemptResult

KEY = "k9Zr-4Qx7/Lm2+Vb8=Tn5"
URL = "https://a.test/hooks"


def mask_for(url=URL, **headers):
    return CredentialMask(credentials_in_request(url, headers.items()))


def in_json(text):
    return json.dumps(text)[1:-1].replace("/", "\\/")


SPELLINGS = {
    "plain": str,
    "capitals": lambda text: text.encode().upper().decode(),
    "HTML": html.escape,
    "HTML's numbers": lambda text: "".join(f"&#x{ord(char):x};" for char in text),
    "form": quote_plus,
    "URL twice": lambda text: quote(quote(text, safe="")),
    "every byte": lambda text: "".join(f"%{byte:02X}" for byte in text.encode()),
    "JSON": in_json,
    "JSON twice": lambda text: in_json(in_json(text)),
    "JSON's numbers": lambda text: "".join(f"\\u{ord(char):04X}" for char in text),
    "URL in JSON in HTML": lambda text: html.escape(in_json(quote(text))),
    "Python": lambda text: repr(text.encode())[2:-1],
}


@pytest.mark.parametrize("spell", SPELLINGS.values(), ids=SPELLINGS)
@pytest.mark.parametrize("secret", [KEY, 'Old/Se c"ret+&<x>=\\77', "a%41&amp;b\\n/é9", "p@ss/1"])
def test_credential_is_masked_in_every_encoding(secret, spell):
    assert CredentialMask([secret]).mask_text(f"got [{spell(secret)}] é") == "got [***] é"


def basic(login, charset="utf-8"):
    return "Basic " + base64.b64encode(login.encode(charset)).decode()


@pytest.mark.parametrize(
    ("url", "headers", "answer", "shown"),
    [
        (URL, {"Authorization": f"Bearer {KEY}"}, f"Bearer {KEY}, {KEY}", "Bearer ***, ***"),
        (URL, {"Authorization": "Splunk ab12"}, "bad token ab12", "bad token ***"),
        (URL, {"Authorization": 'Token token="ab12", v=1'}, "not ab12", "not ***"),
        (URL, {"Authorization": basic("dana:hush")}, basic("dana:hush"), "Basic ***"),
        (URL, {"Authorization": basic("dana:hush")}, "dana:hush", "dana:***"),
        (URL, {"Authorization": basic("thekey:X")}, "user thekey", "user ***"),
        (URL, {"Authorization": basic("al:hush").rstrip("=")}, "al:hush", "al:***"),
        (URL, {"Authorization": basic("jü:hush", "latin-1")}, "not hush", "not ***"),
        (URL, {"Authorization": "shop:hunter2"}, "not hunter2", "not ***"),
        (URL, {"X-Api-Key": "test"}, "test is not the latest", "*** is not the latest"),
        (URL, {"X-Shop": "swordfish"}, "HTTP_X_SHOP=swordfish", "HTTP_X_SHOP=***"),
        (URL, {"X-Shop": KEY}, f"{KEY[:5]}... or {KEY[-9:]}", "***... or ***"),
        (f"{URL}/T0k3nT0k3n", {}, "Cannot POST /hooks/T0k3nT0k3n", "Cannot POST /hooks/***"),
        (f"{URL}?v=2&key=a%2Fb1", {}, "?v=2&key=a%2Fb1 or a/b1", "?v=2&key=*** or ***"),
        (f"{URL}?T0k3nT0k3n", {}, "T0k3nT0k3n", "***"),
        ("http://dana:h%40sh@localhost/", {}, f"h@sh {basic('dana:h@sh')}", "*** Basic ***"),
    ],
)
def test_each_kind_of_credential_is_masked(url, headers, answer, shown):
    assert mask_for(url, **headers).mask_text(answer) == shown


def test_non_secret_request_values_are_not_masked():
    headers = {
        "Accept": "application/json",
        "X-Version": "1",
        "X-Api-Version": "2026-11-30",
        "X-Env": "production",
        "X-Region": "eu",
        "X-Auth": "true",
        "Authorization": f"Bearer {KEY}",
    }
    body = b"Bearer refused at /hooks in production (eu), 2026-11-30: line 1 is not true, error\xff"
    reply = AttemptResult(400, headers=(("Content-Type", "application/json"),), body=body)
    assert mask_for(f"{URL}?format=line&on=error", **headers).mask_response(reply) == reply


@pytest.mark.parametrize("spell", [str, in_json, quote_plus, SPELLINGS["JSON's numbers"]])
def test_a_credential_that_the_limit_cuts_off_is_masked(spell):
    mask = CredentialMask([KEY])
    spelled = spell(KEY).encode()
    for kept in range(len(spell(KEY[:4])), len(spelled)):
        padding = b"-" * (MAX_STORED_RESPONSE_BYTES - kept)
        masked = mask.mask_response(AttemptResult(400, body=padding + spelled))
        rest = masked.body.removeprefix(padding + b"***")
        assert masked.body_truncated
        assert len(rest) < len("\\u0000"), kept
        assert rest[:1] in {b"", b"%", b"\\"}, "at most an unfinished escape"


@pytest.mark.parametrize(
    ("coding", "pack", "unpack"),
    [("gzip", gzip.compress, gzip.decompress), ("Deflate", zlib.compress, zlib.decompress)],
)
def test_a_compressed_body_is_masked_inside(coding, pack, unpack):
    reply = AttemptResult(400, None, None, (("Content-Encoding", coding),), pack(KEY.encode()))
    assert unpack(CredentialMask([KEY]).mask_response(reply).body) == b"***"


@pytest.mark.parametrize("codings", [["br"], ["identity, gzip"], ["identity", "gzip"]])
def test_undecodable_body_is_dropped_if_the_request_had_credentials(codings):
    headers = tuple(("Content-Encoding", each) for each in codings)
    reply = AttemptResult(400, headers=headers, body=b"\x0b\x02\x80")
    assert CredentialMask([KEY]).mask_response(reply).body == b""
    assert mask_for().mask_response(reply) == reply


def test_utf_16_is_masked():
    masked = CredentialMask([KEY]).mask_bytes(f"got {KEY}".encode("utf-16"))
    assert masked.replace(b"\0", b"").endswith(b"got ***")


def test_headers_that_are_too_long_to_search_are_masked_whole():
    headers = (("A", f"is {KEY}"), *[("B", "b" * 1000)] * 9, ("C", KEY[:3]))
    masked = CredentialMask([KEY]).mask_headers(headers)
    assert (masked[:2], masked[-1]) == ((("A", "is ***"), headers[1]), ("C", "***"))


def test_a_headers_name_is_masked_only_for_a_whole_credential():
    headers = (("X-Quota-content-k3y", "0"), ("Content-Type", "text/plain"))
    masked = CredentialMask(["content-k3y"]).mask_headers(headers)
    assert masked == (("X-Quota-***", "0"), headers[1])
