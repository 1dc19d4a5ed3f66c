"""Verifies the signature and timestamp of a webhook request.

This file only uses the standard library, so you can copy it into your project. Public keys also
need the package ``cryptography``.
"""

import base64
import hmac
import re
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import timedelta
from functools import lru_cache
from typing import Any, ClassVar, Final, Literal, NamedTuple, Protocol, cast

type Scheme = Literal["standard", "stripe", "prefixed", "ed25519", "github", "shopify", "svix"]

_WHSEC_PREFIX: Final = "whsec_"
_PUBLIC_KEY_PREFIX: Final = "whpk_"
_PUBLIC_KEY_BYTES: Final = 32
# The most Ed25519 signatures to check in one request, because each check hashes the whole body.
_MAX_ED25519_SIGNATURES: Final = 20
_SIGNED_CONTENT_FORMAT_PATTERN: Final = re.compile(r"body|(.*)timestamp(_ms)?(.*)body", re.DOTALL)
_MESSAGE_ID_PATTERN: Final = re.compile(r"[A-Za-z0-9_-]{1,255}")
_UNIX_SECONDS_PATTERN: Final = re.compile(r"[0-9]{1,12}")

type _StrOrBytes = str | bytes
type _HeaderPairs = Iterable[tuple[_StrOrBytes, _StrOrBytes | Iterable[_StrOrBytes]]]


class _HeaderMapping(Protocol):
    """A mapping or similar object, such as Flask's headers."""

    def items(self) -> _HeaderPairs: ...


type Headers = _HeaderMapping | _HeaderPairs
"""An object with ``items()``, or pairs of a case-insensitive name and one or more values.

Names and values may be bytes, as in ASGI. AWS Lambda's ``headers`` and ``multiValueHeaders`` work.
"""


class Custom(NamedTuple):
    """The scheme ``custom``, with the values of the subscription's fields ``signature_…``."""

    header: str
    algorithm: str = "sha256"
    encoding: str = "hex"
    prefix: str = ""
    content: str = "body"
    timestamp_header: str | None = None


_PRESET_SCHEME_BY_NAME: Final = {
    "github": Custom("X-Hub-Signature-256", prefix="sha256="),
    "shopify": Custom("X-Shopify-Hmac-Sha256", encoding="base64"),
}


class RefusedError(Exception):
    """Base class for rejected requests. Respond with ``status``; the message is safe to include."""

    status: ClassVar[int] = 400


class MissingHeaderError(RefusedError):
    """A required header is missing."""


class MalformedHeaderError(RefusedError):
    """A header is invalid or repeated."""


class NoMatchError(RefusedError):
    """No signature matches the body and any of the secrets."""

    status = 401


class TooOldError(RefusedError):
    """The signature is valid but too old: the request was replayed, or a clock is wrong."""

    status = 401


class TooNewError(RefusedError):
    """The signature is valid but dated in the future: a clock is wrong."""

    status = 401


def verify(
    body: bytes | str,
    headers: Headers,
    secrets: str | bytes | Iterable[str | bytes],
    *,
    scheme: Scheme | Custom = "standard",
    header: str | None = None,
    tolerance: timedelta | float = timedelta(minutes=5),
    now: float | None = None,
) -> None:
    """Raise an error unless a request is authentic and recent.

    ``github``, ``shopify`` and a ``Custom`` scheme of the body alone sign no timestamp, so they do
    not protect against replay attacks.

    Args:
        body: The raw body, before any parsing. A string is encoded as UTF-8.
        headers: The request headers.
        secrets: The endpoint's secret or public key, or all valid ones during a rotation.
            Whitespace around one, such as a file's line end, is ignored.
        scheme: The subscription's signature scheme. ``standard`` includes ``ed25519``.
        header: The signature header, if the subscription uses a custom one.
        tolerance: How far the timestamp may be in the past or the future. A number is seconds.
        now: Seconds since 1970. Defaults to the current time.

    Raises:
        MissingHeaderError: A header that the scheme requires is missing.
        MalformedHeaderError: A header is invalid or repeated.
        NoMatchError: The secret is wrong or the body was changed.
        TooOldError: The signature matches but is older than ``tolerance``.
        TooNewError: The signature matches but is more than ``tolerance`` in the future.
        ValueError: ``secrets`` is empty or invalid for the scheme. This is a configuration error.
        TypeError: ``body`` was already parsed.
    """
    secret_list = _secrets_as_strings(secrets)
    body = _body_as_bytes(body)
    custom_scheme = scheme if isinstance(scheme, Custom) else _PRESET_SCHEME_BY_NAME.get(scheme)
    if custom_scheme:
        signed_at = _verify_single_signature(
            body,
            headers,
            secret_list,
            custom_scheme._replace(header=header or custom_scheme.header),
        )
    elif scheme in ("standard", "ed25519", "svix"):
        family = "svix" if scheme == "svix" else "webhook"
        signed_at = _verify_standard_webhook(body, headers, secret_list, family)
    elif scheme in ("stripe", "prefixed"):
        keys = list(map(_key_from_text_secret, secret_list))
        timestamp, candidates = _parse_timestamped_header(headers, header or "Fencepost-Signature")
        signed = f"{timestamp}." if scheme == "stripe" else f"t={timestamp}."
        _accept(headers, _matching_hmac_keys(candidates, keys, signed.encode() + body, "hex"))
        signed_at = int(timestamp)
    else:
        raise ValueError(f"there is no signature scheme {scheme!r}; for custom, pass a Custom")
    if signed_at is None:
        return
    if now is None:
        now = time.time()
    age = now - signed_at
    tolerance_seconds = tolerance.total_seconds() if isinstance(tolerance, timedelta) else tolerance
    if age > tolerance_seconds:
        raise TooOldError(f"signed {age:.0f} seconds ago")
    if -age > tolerance_seconds:
        raise TooNewError(f"signed {-age:.0f} seconds in the future")


def _verify_standard_webhook(body: bytes, headers: Headers, secrets: list[str], family: str) -> int:
    """Verify the headers of Standard Webhooks, whose names begin with ``family``."""
    public_keys = [
        _decode_public_key(text) for text in secrets if text.startswith(_PUBLIC_KEY_PREFIX)
    ]
    keys = [
        _key_from_base64_secret(text) for text in secrets if not text.startswith(_PUBLIC_KEY_PREFIX)
    ]
    message_id = message_id_of(headers, f"{family}-id")
    timestamp = _check_unix_seconds(
        require_header(headers, f"{family}-timestamp"), f"{family}-timestamp"
    )
    entries = require_header(headers, f"{family}-signature").split(" ")
    hmac_signatures = [text.removeprefix("v1,") for text in entries if text.startswith("v1,")]
    ed25519_signatures = [text.removeprefix("v1a,") for text in entries if text.startswith("v1a,")]
    if not hmac_signatures and not (ed25519_signatures and public_keys):
        version = "v1a" if public_keys else "v1"
        raise MalformedHeaderError(f"the header {family}-signature has no signature {version},…")
    signed = f"{message_id}.{timestamp}.".encode() + body
    matching = _matching_hmac_keys(hmac_signatures, keys, signed, "base64")
    matching += [key for key in public_keys if _matches_ed25519(ed25519_signatures, key, signed)]
    _accept(headers, matching)
    return int(timestamp)


def _verify_single_signature(
    body: bytes, headers: Headers, secrets: list[str], scheme: Custom
) -> float | None:
    """Verify a header with one signature. Return the signed timestamp, if there is one."""
    keys = list(map(_key_from_text_secret, secrets))
    content = _SIGNED_CONTENT_FORMAT_PATTERN.fullmatch(scheme.content)
    if content is None or scheme.encoding not in ("hex", "base64"):
        raise ValueError("content is body or like timestamp.body, and encoding is hex or base64")
    signed_at = None
    if scheme.content != "body":
        if not scheme.timestamp_header:
            raise ValueError("a signed timestamp needs its timestamp_header")
        timestamp = require_header(headers, scheme.timestamp_header)
        if not re.fullmatch(r"[0-9]{1,15}", timestamp):
            raise MalformedHeaderError(
                f"the header {scheme.timestamp_header} has no time since 1970"
            )
        body = f"{content[1]}{timestamp}{content[3]}".replace("\\n", "\n").encode() + body
        units_per_second = 1000 if content[2] else 1
        signed_at = int(timestamp) / units_per_second
    value = require_header(headers, scheme.header)
    if not value.startswith(scheme.prefix):
        raise MalformedHeaderError(
            f"the header {scheme.header} does not begin with {scheme.prefix}"
        )
    signatures = [value.removeprefix(scheme.prefix)]
    _accept(headers, _matching_hmac_keys(signatures, keys, body, scheme.encoding, scheme.algorithm))
    return signed_at


def _accept(headers: Headers, matching_keys: list[bytes]) -> None:
    if not matching_keys:
        raise NoMatchError("no signature matches: the secret is wrong or the body was changed")
    list_verified_keys(headers)[:] = matching_keys


def list_verified_keys(headers: Headers) -> list[bytes]:
    """Return the keys that signed a request, if this process has just verified it."""
    event_ids = find_headers(headers, lambda name: name == "webhook-id")
    return _keys_of_request(*event_ids, *list_delivery_ids(headers))


# A framework may verify in another thread or context than it handles the request in.
@lru_cache(maxsize=4096)
def _keys_of_request(*_ids: str) -> list[bytes]:
    return []


def list_delivery_ids(headers: Headers) -> list[str]:
    """Return the unsigned ids of the request's delivery, under whatever prefix the sender uses."""
    return find_headers(headers, lambda name: name.endswith("-delivery"))


def _secrets_as_strings(secrets: object) -> list[str]:
    is_several = isinstance(secrets, Iterable) and not isinstance(secrets, str | bytes)
    secret_list = list(cast("Iterable[Any]", secrets)) if is_several else [cast("Any", secrets)]
    if not secret_list or None in secret_list:
        raise ValueError("there is no secret to verify with; is its variable unset?")
    if not all(isinstance(one, str | bytes) for one in secret_list):
        raise ValueError("a secret must be str or bytes")
    texts = (secret if isinstance(secret, str) else secret.decode() for secret in secret_list)
    return [text.strip() for text in texts]


def _body_as_bytes(body: object) -> bytes:
    if isinstance(body, str):
        return body.encode(errors="surrogatepass")
    if isinstance(body, bytes | bytearray | memoryview):
        return bytes(body)
    raise TypeError(f"pass the request's raw body as bytes, not a {type(body).__name__}")


def require_header(headers: Headers, name: str) -> str:
    """Return a required header. Reject a repeated one, which two parsers could read differently."""
    values = find_headers(headers, lambda key: key == name.lower())
    if not values:
        raise MissingHeaderError(f"there is no header {name}")
    if len(values) > 1:
        raise MalformedHeaderError(f"the header {name} appears {len(values)} times")
    return values[0]


def find_headers(headers: Headers, is_wanted: Callable[[str], bool]) -> list[str]:
    """Return the values of the headers whose names, in lower case, are wanted."""
    pairs = headers.items() if hasattr(headers, "items") else headers
    values: list[str] = []
    for key, entry in pairs:
        if is_wanted(_decode_if_bytes(key).lower()):
            raw_values = [entry] if isinstance(entry, str | bytes) else entry
            values.extend(map(_decode_if_bytes, raw_values))
    return values


def _decode_if_bytes(value: _StrOrBytes) -> str:
    return value if isinstance(value, str) else value.decode("latin-1")


def message_id_of(headers: Headers, name: str = "webhook-id") -> str:
    """Return the validated ``webhook-id``.

    Dots are rejected because they delimit the signed ``id.timestamp.body``. Otherwise part of a
    body could pass as a timestamp, and one signature would be valid for two ids.
    """
    message_id = require_header(headers, name)
    if not _MESSAGE_ID_PATTERN.fullmatch(message_id):
        raise MalformedHeaderError(f"the header {name} may only contain letters, digits, _ and -")
    return message_id


def _parse_timestamped_header(headers: Headers, name: str) -> tuple[str, list[str]]:
    """Return the timestamp and the signatures of a header of the form ``t=…,v1=…,v1=…``."""
    entries = require_header(headers, name).split(",")
    times = [entry.removeprefix("t=") for entry in entries if entry.startswith("t=")]
    if len(times) != 1:
        raise MalformedHeaderError(f"the header {name} must have one t=, not {len(times)}")
    return _check_unix_seconds(times[0], name), _extract_v1_signatures(entries, name)


def _extract_v1_signatures(entries: list[str], name: str) -> list[str]:
    """Return the version 1 signatures, ignoring other versions."""
    prefix = "v1="
    signatures = [entry.removeprefix(prefix) for entry in entries if entry.startswith(prefix)]
    if not signatures:
        raise MalformedHeaderError(f"the header {name} has no signature {prefix}…")
    return signatures


def _check_unix_seconds(text: str, name: str) -> str:
    if not _UNIX_SECONDS_PATTERN.fullmatch(text):
        raise MalformedHeaderError(f"the header {name} has no time in seconds since 1970")
    return text


def _matching_hmac_keys(
    candidates: list[str],
    keys: list[bytes],
    signed: bytes,
    encoding: str,
    algorithm: str = "sha256",
) -> list[bytes]:
    """Compare every signature with every key in constant time, without stopping at a match."""
    matching = []
    for key in keys:
        digest = hmac.digest(key, signed, algorithm)
        expected = digest.hex().encode() if encoding == "hex" else base64.b64encode(digest)
        matching += [
            key
            for candidate in candidates
            if hmac.compare_digest(expected, candidate.encode("utf-8", "replace"))
        ]
    return matching


def _matches_ed25519(signatures: list[str], public_key: bytes, signed: bytes) -> bool:
    """Return whether any Ed25519 signature was made with the key's private half."""
    from cryptography.exceptions import InvalidSignature  # noqa: PLC0415
    from cryptography.hazmat.primitives.asymmetric import ed25519  # noqa: PLC0415

    key = ed25519.Ed25519PublicKey.from_public_bytes(public_key)
    for signature in signatures[:_MAX_ED25519_SIGNATURES]:
        with suppress(InvalidSignature, ValueError):
            key.verify(base64.b64decode(signature, validate=True), signed)
            return True
    return False


def _decode_public_key(text: str) -> bytes:
    with suppress(ValueError):
        key = base64.b64decode(text.removeprefix(_PUBLIC_KEY_PREFIX), validate=True)
        if len(key) == _PUBLIC_KEY_BYTES:
            return key
    raise ValueError(
        f"a public key is {_PUBLIC_KEY_PREFIX} and base64 of {_PUBLIC_KEY_BYTES} bytes"
    )


def _key_from_base64_secret(secret: str) -> bytes:
    """Decode a Standard Webhooks secret into its HMAC key. Errors never include the secret."""
    text = secret.removeprefix(_WHSEC_PREFIX).rstrip("=")
    with suppress(ValueError):
        if key := base64.b64decode(text + "=" * (-len(text) % 4), validate=True):
            return key
    raise ValueError(f"a secret of the scheme 'standard' or 'svix' is {_WHSEC_PREFIX} and base64")


def _key_from_text_secret(secret: str) -> bytes:
    if not secret:
        raise ValueError("there is no secret to verify with; is its variable empty?")
    return secret.encode()
