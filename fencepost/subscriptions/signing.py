"""Signs requests, and checks the secrets and settings that a signature needs.

============  ========================  =====================================
scheme        signed with HMAC          header's value
============  ========================  =====================================
``standard``  ``id.timestamp.body``     ``v1,`` and base64, for each secret
``svix``      the same                  the same, under Svix's names
``stripe``    ``timestamp.body``        ``t=…``, and ``v1=`` and hex for each
``prefixed``  ``t=timestamp.body``      the same
``github``    ``body``                  ``sha256=`` and hex, for one secret
``shopify``   ``body``                  base64, for one secret
``custom``    as its parts say          as its parts say, for one secret
============  ========================  =====================================

For ``standard`` and ``svix`` the key is the base64 after ``whsec_``; otherwise the secret's text.
``ed25519`` signs the same bytes as ``standard`` with a private key (``whsk_``), as version ``v1a``.
Receivers hold only the public key (``whpk_``).

Sources: Standard Webhooks 1.0; the webhook documentation of Stripe, GitHub, Shopify and Svix.
"""

import base64
import hmac
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import lru_cache
from secrets import token_bytes
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fencepost.encryption.sealing import hmac_sha256
from fencepost.errors import InvalidInputError
from fencepost.subscriptions.headers import HeaderNameAndValue, check_name

SIGNATURE_SCHEMES: Final = (
    "standard",
    "stripe",
    "prefixed",
    "ed25519",
    "github",
    "shopify",
    "svix",
    "custom",
)
STANDARD_WEBHOOKS_SCHEMES: Final = frozenset({"standard", "ed25519"})
"""The schemes that the Standard Webhooks specification defines."""

HMAC_ALGORITHMS: Final = ("sha256", "sha1", "sha512")
SIGNATURE_ENCODINGS: Final = ("hex", "base64")
SIGNATURE_PREFIX_PATTERN: Final = r"^[!-~][ -~]{0,31}$"
SIGNED_CONTENT_OPTION_PATTERN: Final = (
    r"^(body|(v[0-9]:)?timestamp(_ms)?(\\n|[ -/:-@_|~]{0,2})body)$"
)

CUSTOM_SCHEME_OPTION_NAMES: Final = (
    "signature_algorithm", "signature_encoding", "signature_prefix", "signature_content",
    "signature_timestamp_header",
)  # fmt: skip
"""The signature options that apply only to the scheme ``custom``."""
SIGNATURE_OPTION_NAMES: Final[tuple[str, ...]] = (
    "signature_scheme",
    "signature_header",
    *CUSTOM_SCHEME_OPTION_NAMES,
    "standard_signature",
)

DEFAULT_ROTATION_OVERLAP: Final = timedelta(hours=24)
"""How long the old secret stays valid after a rotation, by default."""
MAX_ROTATION_OVERLAP: Final = timedelta(days=30)
MAX_SECRET_LENGTH: Final = 256

_WHSEC_PREFIX: Final = "whsec_"
_PRIVATE_KEY_PREFIX = "whsk_"
_PUBLIC_KEY_PREFIX = "whpk_"
_STANDARD_SIGNATURE_HEADER_NAME: Final = "webhook-signature"
_STANDARD_KEY_SIZE_RANGE: Final = range(24, 65)
_BASE64_KEY_SCHEMES: Final = frozenset({"standard", "svix"})


@dataclass(frozen=True, slots=True)
class SignatureFormat:
    """How a subscription's requests are signed. ``signature_format_from_fields`` makes one."""

    scheme: str
    header: str
    algorithm: str = "sha256"
    encoding: str = "hex"
    prefix: str = ""
    content: str = "body"
    timestamp_header: str | None = None
    with_standard: bool = False

    @property
    def fits_one_signature_only(self) -> bool:
        """Whether the scheme's header has room for only one signature."""
        return self.scheme in {"github", "shopify", "custom"}

    @property
    def has_key_in_base64(self) -> bool:
        """Whether the HMAC key is the base64 after ``whsec_``, and not the secret's text."""
        return self.scheme in _BASE64_KEY_SCHEMES

    @property
    def header_names(self) -> list[str]:
        """The names of the headers that the signature sets."""
        names = ["svix-id"] if self.scheme == "svix" else []
        if self.timestamp_header:
            names.append(self.timestamp_header)
        if self.header:
            names.append(self.header)
        if self.with_standard:
            names.append(_STANDARD_SIGNATURE_HEADER_NAME)
        return names

    def describe(self) -> str:
        """Describe the signature format in one line."""
        if not self.header:
            return f"{self.scheme}, by its header templates"
        if not self.fits_one_signature_only:
            return f"{self.scheme}, in {self.header}"
        prefix = f" after {self.prefix!r}" if self.prefix else ""
        time = f", with the time in {self.timestamp_header}" if self.timestamp_header else ""
        return (
            f"{self.scheme}: the HMAC-{self.algorithm.upper()} of {self.content},"
            f" as {self.encoding}{prefix} in {self.header}{time}"
        )

    def sign(
        self, secrets: Sequence[str], *, message_id: str, timestamp: int, body: bytes
    ) -> list[HeaderNameAndValue]:
        """Return a request's signature headers. ``secrets`` are the valid secrets, newest first.

        Every secret signs, so a receiver may hold any of them. If only one signature fits, the
        oldest secret signs: the receiver has it for certain, and can add the new one during the
        overlap.
        """
        if not secrets:
            raise ValueError("a request needs at least one secret to be signed with")
        if self.scheme in STANDARD_WEBHOOKS_SCHEMES:
            return [(self.header, _sign_standard_webhook(secrets, message_id, timestamp, body))]
        headers = [("svix-id", message_id)] if self.scheme == "svix" else []
        time = str(timestamp * 1000) if "_ms" in self.content else str(timestamp)
        if self.timestamp_header:
            headers.append((self.timestamp_header, time))
        if self.scheme == "svix":
            value = _sign_standard_webhook(secrets, message_id, timestamp, body)
        elif self.fits_one_signature_only:
            signed = self.signed_text_before_body(time).encode() + body
            mac = hmac.digest(secrets[-1].encode(), signed, self.algorithm)
            encoded_mac = mac.hex() if self.encoding == "hex" else _encode_base64(mac)
            value = self.prefix + encoded_mac
        else:
            signed = self.signed_text_before_body(time).encode() + body
            # Receivers compare lower-case hex and split on commas, so do not add spaces.
            macs = [f"v1={hmac_sha256(secret.encode(), signed).hex()}" for secret in secrets]
            value = ",".join((f"t={time}", *macs))
        if self.header:
            headers.append((self.header, value))
        if self.with_standard:
            headers.append(
                (
                    _STANDARD_SIGNATURE_HEADER_NAME,
                    _sign_standard_webhook(secrets, message_id, timestamp, body),
                )
            )
        return headers

    def signed_text_before_body(self, time: str) -> str:
        """Return what precedes the body in the signed bytes, such as the timestamp and a dot."""
        text = self.content.removesuffix("body").replace("_ms", "").replace("\\n", "\n")
        return text.replace("timestamp", time)


_SIGNATURE_FORMAT_BY_SCHEME: Final = {
    each.scheme: each
    for each in (
        SignatureFormat("standard", _STANDARD_SIGNATURE_HEADER_NAME),
        SignatureFormat("ed25519", _STANDARD_SIGNATURE_HEADER_NAME),
        SignatureFormat("svix", "svix-signature", timestamp_header="svix-timestamp"),
        SignatureFormat("stripe", "Fencepost-Signature", content="timestamp.body"),
        SignatureFormat("prefixed", "Fencepost-Signature", content="t=timestamp.body"),
        SignatureFormat("github", "X-Hub-Signature-256", prefix="sha256="),
        SignatureFormat("shopify", "X-Shopify-Hmac-Sha256", encoding="base64"),
        SignatureFormat("custom", ""),
    )
}


def option_applies_to_scheme(name: str, scheme: str) -> bool:
    """Return whether ``name``, one of ``SIGNATURE_OPTION_NAMES``, applies to a scheme."""
    if name == "signature_header":
        return scheme not in {*STANDARD_WEBHOOKS_SCHEMES, "svix"}
    if name == "standard_signature":
        return scheme not in STANDARD_WEBHOOKS_SCHEMES
    return scheme == "custom" or name not in CUSTOM_SCHEME_OPTION_NAMES


def signature_format_from_fields(fields: Mapping[str, Any]) -> SignatureFormat:
    """Return the signature that stored ``SIGNATURE_OPTION_NAMES`` describe."""
    scheme = fields.get("signature_scheme") or "standard"
    overrides: dict[str, Any] = {}
    for name in SIGNATURE_OPTION_NAMES[1:]:
        value = fields.get(name)
        if not value or not option_applies_to_scheme(name, scheme):
            continue
        if name == "standard_signature":
            overrides["with_standard"] = value
        else:
            overrides[name.removeprefix("signature_")] = value
    signature = _SIGNATURE_FORMAT_BY_SCHEME[scheme]
    return replace(signature, **overrides) if overrides else signature


def validate_signature_format(
    fields: Mapping[str, Any], *, taken: Sequence[str] = (), has_signing_template: bool = False
) -> SignatureFormat:
    """Like ``signature_format_from_fields``, but raise InvalidInputError if the fields conflict.

    ``taken`` are header names already in use. ``custom`` needs no header if a template signs.
    """
    signature = signature_format_from_fields(fields)
    scheme = signature.scheme
    header = signature.header
    timestamp_header = signature.timestamp_header
    for name in SIGNATURE_OPTION_NAMES:
        if fields.get(name) and not option_applies_to_scheme(name, scheme):
            problem = f"only the scheme 'custom' has this, not {scheme!r}"
            if name not in CUSTOM_SCHEME_OPTION_NAMES:
                problem = f"the scheme {scheme!r} uses a fixed header"
            if name == "standard_signature":
                problem = f"the scheme {scheme!r} is that signature already"
            raise InvalidInputError(name, f"{name}: {problem}")
    if not header and (
        not has_signing_template or any(map(fields.get, CUSTOM_SCHEME_OPTION_NAMES))
    ):
        raise InvalidInputError(
            "signature_header", "signature_header: the scheme 'custom' needs it"
        )
    if header and scheme not in STANDARD_WEBHOOKS_SCHEMES:
        check_name("signature_header", header, taken=taken)
    if timestamp_header:
        check_name("signature_timestamp_header", timestamp_header, taken=[header, *taken])
    elif scheme == "custom" and signature.content != "body":
        name = "signature_timestamp_header"
        raise InvalidInputError(name, f"{name}: a signed timestamp needs a header; name one")
    return signature


# Signing secrets and keys


def generate_secret(scheme: str = "standard") -> str:
    """Return a new secret: a prefix and 32 random bytes in base64. The default suits any HMAC."""
    prefix = _PRIVATE_KEY_PREFIX if scheme == "ed25519" else _WHSEC_PREFIX
    return prefix + _encode_base64(token_bytes(32))


def derive_public_key(secret: str) -> str | None:
    """Return the ``whpk_`` key of a private key, or None for a shared secret."""
    key = _parse_private_key(secret)
    if key is None:
        return None
    return _PUBLIC_KEY_PREFIX + _encode_base64(key.public_key().public_bytes_raw())


def derive_verification_key(secret: str, scheme: str) -> str:
    """Return what a receiver verifies with: the public key for ed25519, else the shared secret."""
    key = derive_public_key(secret) if scheme == "ed25519" else None
    return key or secret_in_scheme_format(secret, scheme)


def secret_in_scheme_format(secret: str, scheme: str) -> str:
    """Return a stored secret in the scheme's format, even if it was set for another scheme."""
    return to_standard_webhooks_secret(secret) if scheme in _BASE64_KEY_SCHEMES else secret


def to_standard_webhooks_secret(secret: str) -> str:
    """Return a shared secret in the form that a Standard Webhooks library takes."""
    if _decode_prefixed_secret(secret, _WHSEC_PREFIX):
        return secret
    return _WHSEC_PREFIX + _encode_base64(secret.encode())


def parse_signing_secret(secret: str, scheme: str = "standard") -> str:
    """Validate a user's secret and return its stored form. Errors never include the secret.

    A missing prefix or padding is added, since Standard Webhooks libraries accept such secrets.
    """
    if scheme == "ed25519":
        if _parse_private_key(secret) is None:
            raise InvalidInputError(
                "secret",
                f"a private key must be {_PRIVATE_KEY_PREFIX} and base64 of 32 or 64 bytes",
            )
    elif secret.startswith((_PRIVATE_KEY_PREFIX, _PUBLIC_KEY_PREFIX)):
        raise InvalidInputError("secret", f"this secret is a key of ed25519, not of {scheme}")
    elif not (0 < len(secret) <= MAX_SECRET_LENGTH and secret.isprintable()):
        raise InvalidInputError(
            "secret",
            f"a secret must be 1 to {MAX_SECRET_LENGTH} characters, none of them invisible",
        )
    elif not secret.strip("•*"):
        raise InvalidInputError("secret", "this secret is masked; give the real one")
    elif secret != secret.strip() and (scheme in _BASE64_KEY_SCHEMES or secret.isspace()):
        raise InvalidInputError("secret", "this secret must not begin or end with a space")
    elif scheme in _BASE64_KEY_SCHEMES:
        text = secret.removeprefix(_WHSEC_PREFIX).rstrip("=")
        padding = "=" * (-len(text) % 4)
        secret = _WHSEC_PREFIX + text + padding
        if not _decode_prefixed_secret(secret, _WHSEC_PREFIX):
            raise InvalidInputError(
                "secret",
                f"a secret of the scheme {scheme!r} must be base64, with or without"
                f" {_WHSEC_PREFIX};"
                " one that is used as text needs another signature_scheme",
            )
    return secret


def has_nonstandard_key_size(secret: str, scheme: str) -> bool:
    """Return whether a standard secret's key is outside the specification's 24 to 64 bytes."""
    return (
        scheme == "standard"
        and len(_decode_prefixed_secret(secret, _WHSEC_PREFIX)) not in _STANDARD_KEY_SIZE_RANGE
    )


def _sign_standard_webhook(
    secrets: Sequence[str], message_id: str, timestamp: int, body: bytes
) -> str:
    signed = f"{message_id}.{timestamp}.".encode() + body
    return " ".join(
        [_sign_with_version_prefix(_standard_signing_key(secret), signed) for secret in secrets]
    )


def _sign_with_version_prefix(key: bytes | Ed25519PrivateKey, signed: bytes) -> str:
    if isinstance(key, bytes):
        return f"v1,{_encode_base64(hmac_sha256(key, signed))}"
    return f"v1a,{_encode_base64(key.sign(signed))}"


@lru_cache(maxsize=1024)
def _standard_signing_key(secret: str) -> bytes | Ed25519PrivateKey:
    return _parse_private_key(secret) or _decode_prefixed_secret(
        to_standard_webhooks_secret(secret), _WHSEC_PREFIX
    )


def _parse_private_key(secret: str) -> Ed25519PrivateKey | None:
    """Parse a ``whsk_`` key: a 32-byte seed, to which some libraries append the public key."""
    raw = _decode_prefixed_secret(secret, _PRIVATE_KEY_PREFIX)
    if len(raw) not in (32, 64):
        return None
    key = Ed25519PrivateKey.from_private_bytes(raw[:32])
    return key if raw[32:] in (b"", key.public_key().public_bytes_raw()) else None


def _decode_prefixed_secret(secret: str, prefix: str) -> bytes:
    """Decode the base64 after a prefix, or return empty bytes if either is invalid."""
    try:
        data = base64.b64decode(secret.removeprefix(prefix), validate=True)
    except ValueError:
        return b""
    return data if secret.startswith(prefix) else b""


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode("ascii")
