"""Header templates: values that are put together from fixed text and parts of a request.

A template is one line, such as ``X-Signature: sha256={signature sha256 hex}``. It has no
conditions and no functions, and substituted values cannot inject line breaks.
"""

import base64
import hmac
import re
import string
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import quote
from uuid import UUID

from fencepost.errors import InvalidInputError
from fencepost.subscriptions.headers import (
    MAX_CUSTOM_HEADERS,
    HeaderNameAndValue,
    check_name,
    is_valid_value,
)
from fencepost.subscriptions.signing import HMAC_ALGORITHMS, SIGNATURE_ENCODINGS

TEMPLATES_OPTION_NAME: Final = "header_templates"
MAX_TEMPLATE_LENGTH: Final = 300

PLACEHOLDER_DESCRIPTIONS: Final = {
    "event.id": "the event's id, which is the same in every request for it",
    "event.type": "the event's type",
    "event.label": "the label of the event's type, or the type if it has none",
    "event.tenant": "the account that the event belongs to",
    "event.refs.NAME": "the event's reference of that name",
    "delivery.id": "the delivery's id, which is the same in its retries",
    "delivery.hex": "the delivery's id without hyphens",
    "timestamp": "the time of the request, in seconds since 1970",
    "timestamp_ms": "the time of the request, in milliseconds since 1970, to the second",
    "signature HASH ENCODING CONTENT": (
        "an HMAC that is keyed with the secret's text; it covers the body, or else that content,"
        " in which + joins two values directly"
    ),
    "signatures HASH ENCODING CONTENT": "the same for each valid secret, with commas between",
    "secret": "the secret itself",
}
"""The placeholders allowed between braces, with descriptions for operators and customers."""

_REF_PLACEHOLDER_PREFIX: Final = "event.refs."
_TEMPLATE_PIECE_PATTERN: Final = re.compile(r"\{\{|\}\}|\{([^{}]*)\}|[{}]|[^{}]+")
_SIGNED_FIELD_NAME_PATTERN: Final = re.compile(r"(body|timestamp_ms|timestamp|id)")
_HMAC_INPUT_SEPARATOR_PATTERN: Final = re.compile(r"(v[0-9])?[!-/:-@|~]{0,2}")
_UNESCAPED_HEADER_CHARACTERS: Final = " " + string.punctuation.replace("%", "")
# Headers that start with "content-" are reserved, but Ghost's webhook format needs Content-Version.
_ALLOWED_RESERVED_HEADERS: Final = frozenset({"content-version"})


class NonSecretPlaceholder(NamedTuple):
    """A placeholder whose value does not depend on the secret."""

    name: str


class SecretPlaceholder(NamedTuple):
    """The placeholder ``{secret}``, which is replaced by the signing secret itself."""


class HmacPlaceholder(NamedTuple):
    """A signature placeholder. ``content`` alternates between fixed text and names of values."""

    algorithm: str
    encoding: str
    content: tuple[str, ...]
    of_each_secret: bool


Placeholder = NonSecretPlaceholder | SecretPlaceholder | HmacPlaceholder


class ParsedHeaderTemplate(NamedTuple):
    """A header's name, and the pieces of its value."""

    name: str
    pieces: tuple[str | Placeholder, ...]


class SigningSecretsAndBody(NamedTuple):
    """The inputs for signature and secret placeholders. ``secrets`` are sorted newest first."""

    secrets: Sequence[str]
    body: bytes


@lru_cache(maxsize=1024)
def parse_header_template(line: str) -> ParsedHeaderTemplate:
    """Parse one ``NAME: VALUE`` header template, or raise InvalidInputError."""
    name, colon, text = (part.strip() for part in line.partition(":"))
    is_well_formed = colon and text and is_valid_value(text)
    if not is_well_formed or len(line) > MAX_TEMPLATE_LENGTH:
        raise _invalid_template_error(
            f"each is NAME: VALUE, in at most {MAX_TEMPLATE_LENGTH} printable ASCII characters"
        )
    if name.lower() not in _ALLOWED_RESERVED_HEADERS:
        check_name(TEMPLATES_OPTION_NAME, name)
    return ParsedHeaderTemplate(
        name,
        tuple(
            _parse_text_or_placeholder(name, token)
            for token in _TEMPLATE_PIECE_PATTERN.finditer(text)
        ),
    )


def check_templates(lines: object) -> tuple[str, ...]:
    """Return valid templates as they are stored, or raise InvalidInputError."""
    if not isinstance(lines, list | tuple) or not all(isinstance(each, str) for each in lines):
        raise _invalid_template_error('expected a list of texts such as "X-Event: {event.type}"')
    if len(lines) > MAX_CUSTOM_HEADERS:
        raise _invalid_template_error(f"more than {MAX_CUSTOM_HEADERS} headers")
    lowered = [name.lower() for name in templated_header_names(lines)]
    if duplicates := [
        name for name in templated_header_names(lines) if lowered.count(name.lower()) > 1
    ]:
        raise _invalid_template_error(f"{duplicates[0]} appears twice")
    return tuple(line.strip() for line in lines)


def check_no_header_conflicts(lines: Sequence[str], *, scheme: str, taken: Iterable[str]) -> None:
    """Raise InvalidInputError if templates conflict with the signature scheme or other headers."""
    if scheme == "ed25519" and needs_signing_secret(lines):
        raise _invalid_template_error(
            "a signature or the secret needs a shared secret, which ed25519 lacks"
        )
    taken_names = {name.lower() for name in taken}
    if clashing := [name for name in templated_header_names(lines) if name.lower() in taken_names]:
        raise _invalid_template_error(f"the header {clashing[0]} is used for something else")


def check_secret_fits_header(lines: Sequence[str], secret: str) -> None:
    """Raise InvalidInputError if templates would send a secret that no header can hold."""
    if sends_plain_secret(lines) and not is_valid_value(secret):
        message = "a secret that is sent in a header must be ASCII, with no space at either end"
        raise InvalidInputError("secret", message)


def templated_header_names(lines: Iterable[str]) -> list[str]:
    """Return the names of the headers that the templates set."""
    return [parse_header_template(line).name for line in lines]


def needs_signing_secret(lines: Iterable[str]) -> bool:
    """Return whether any template contains a signature or the secret."""
    return any(
        isinstance(piece, SecretPlaceholder | HmacPlaceholder)
        for piece in _pieces_of_all_templates(lines)
    )


def sends_plain_secret(lines: Iterable[str]) -> bool:
    """Return whether any template puts the signing secret itself into a header."""
    return any(isinstance(piece, SecretPlaceholder) for piece in _pieces_of_all_templates(lines))


def any_uses_only_one_secret(lines: Iterable[str]) -> bool:
    """Return whether any template uses only one secret, even while several secrets are valid."""
    return any(
        isinstance(piece, SecretPlaceholder)
        or (isinstance(piece, HmacPlaceholder) and not piece.of_each_secret)
        for piece in _pieces_of_all_templates(lines)
    )


def needs_event_type_label(lines: Iterable[str]) -> bool:
    """Return whether any template uses the event type's label from the catalogue."""
    return "event.label" in _non_secret_placeholder_names(lines)


def needs_event_refs(lines: Iterable[str]) -> bool:
    """Return whether any template needs an event's references."""
    return any(
        name.startswith(_REF_PLACEHOLDER_PREFIX) for name in _non_secret_placeholder_names(lines)
    )


def list_used_placeholders(lines: Iterable[str]) -> dict[str, str]:
    """Return the entries of ``PLACEHOLDER_DESCRIPTIONS`` that templates use."""
    used = {
        _documented_placeholder_name(piece)
        for piece in _pieces_of_all_templates(lines)
        if not isinstance(piece, str)
    }
    return {
        name: description for name, description in PLACEHOLDER_DESCRIPTIONS.items() if name in used
    }


def used_placeholder_values(
    lines: Iterable[str],
    *,
    event_id: UUID,
    event_type: str,
    label: str | None,
    tenant: str | None,
    refs: Mapping[str, str],
    delivery_id: UUID,
) -> dict[str, str]:
    """Return the values of the event and delivery placeholders that the templates use."""
    all_values = {
        "event.type": event_type,
        "event.label": label or event_type,
        "event.tenant": tenant or "",
        "delivery.id": str(delivery_id),
        "delivery.hex": delivery_id.hex,
        **{_REF_PLACEHOLDER_PREFIX + name: value for name, value in refs.items()},
    }
    needed = {
        name: all_values[name]
        for name in _non_secret_placeholder_names(lines)
        if name in all_values
    }
    return needed | {"event.id": str(event_id)}


def render_headers(
    lines: Iterable[str],
    values: Mapping[str, str],
    *,
    timestamp: int,
    signer: SigningSecretsAndBody | str,
) -> list[HeaderNameAndValue]:
    """Render the templates as headers, omitting those whose value is empty.

    Args:
        lines: the templates.
        values: from ``used_placeholder_values``. A missing value renders as empty text.
        timestamp: the time of the request, in Unix seconds.
        signer: the secrets and body or, for display only, a text to show in place of secrets.
    """
    all_values = {**values, "timestamp": str(timestamp), "timestamp_ms": str(timestamp * 1000)}

    def render_text_or_placeholder(piece: str | Placeholder) -> str:
        if isinstance(piece, str):
            return piece
        if isinstance(piece, NonSecretPlaceholder):
            return quote(all_values.get(piece.name, ""), safe=_UNESCAPED_HEADER_CHARACTERS)
        if isinstance(signer, str):
            return signer
        if isinstance(piece, SecretPlaceholder):
            return quote(signer.secrets[-1], safe=f"{_UNESCAPED_HEADER_CHARACTERS}%")
        return _render_signature(piece, all_values, signer)

    templates = map(parse_header_template, lines)
    headers = (
        (template.name, "".join(map(render_text_or_placeholder, template.pieces)).strip())
        for template in templates
    )
    return [(name, value) for name, value in headers if value]


def _render_signature(
    placeholder: HmacPlaceholder, values: Mapping[str, str], signer: SigningSecretsAndBody
) -> str:
    """Compute a signature placeholder. ``{signature}`` uses only the oldest valid secret."""
    hmac_inputs = {
        "body": signer.body,
        "id": values["event.id"].encode(),
        "timestamp": values["timestamp"].encode(),
        "timestamp_ms": values["timestamp_ms"].encode(),
    }
    content = b"".join(hmac_inputs.get(word, word.encode()) for word in placeholder.content)
    secrets = signer.secrets if placeholder.of_each_secret else signer.secrets[-1:]
    macs = [hmac.digest(secret.encode(), content, placeholder.algorithm) for secret in secrets]
    if placeholder.encoding == "hex":
        return ",".join(mac.hex() for mac in macs)
    return ",".join(base64.b64encode(mac).decode() for mac in macs)


def _parse_text_or_placeholder(header: str, token: re.Match[str]) -> str | Placeholder:
    if token[0] in {"{", "}"}:
        raise _invalid_template_error(f"{header} has a lone {token[0]}; write it twice to send it")
    if token[1] is None:
        return token[0][0] if token[0] in {"{{", "}}"} else token[0]
    name, *arguments = token[1].split() or [""]
    if name in {"signature", "signatures"}:
        return _parse_hmac_placeholder(header, arguments, of_each_secret=name == "signatures")
    is_ref = re.fullmatch(rf"{re.escape(_REF_PLACEHOLDER_PREFIX)}[\w.-]{{1,64}}", name)
    if arguments or not (is_ref or name in PLACEHOLDER_DESCRIPTIONS):
        raise _invalid_template_error(
            f"{header} has the unknown part {token[0]}; use {', '.join(PLACEHOLDER_DESCRIPTIONS)}"
        )
    return SecretPlaceholder() if name == "secret" else NonSecretPlaceholder(name)


def _parse_hmac_placeholder(
    header: str, arguments: Sequence[str], *, of_each_secret: bool
) -> HmacPlaceholder:
    match arguments:
        case [algorithm, encoding, *rest] if (
            algorithm in HMAC_ALGORITHMS and encoding in SIGNATURE_ENCODINGS and len(rest) <= 1
        ):
            signed_content = rest[0] if rest else "body"
            content = _SIGNED_FIELD_NAME_PATTERN.split(signed_content)
            if "body" in content and all(
                map(_HMAC_INPUT_SEPARATOR_PATTERN.fullmatch, content[::2])
            ):
                content_parts = tuple("" if word == "+" else word for word in content)
                return HmacPlaceholder(algorithm, encoding, content_parts, of_each_secret)
    raise _invalid_template_error(
        f"{header}: write a signature as {{signature sha256 hex timestamp.body}}, with"
        f" {' or '.join(HMAC_ALGORITHMS)}, {' or '.join(SIGNATURE_ENCODINGS)}, and content that"
        " has the body"
    )


def _pieces_of_all_templates(
    lines: Iterable[str],
) -> Iterator[str | Placeholder]:
    return (piece for line in lines for piece in parse_header_template(line).pieces)


def _non_secret_placeholder_names(lines: Iterable[str]) -> set[str]:
    return {
        piece.name
        for piece in _pieces_of_all_templates(lines)
        if isinstance(piece, NonSecretPlaceholder)
    }


def _documented_placeholder_name(
    piece: Placeholder,
) -> str:
    if isinstance(piece, HmacPlaceholder):
        keyword = "signatures" if piece.of_each_secret else "signature"
        return f"{keyword} HASH ENCODING CONTENT"
    if isinstance(piece, SecretPlaceholder):
        return "secret"
    if piece.name.startswith(_REF_PLACEHOLDER_PREFIX):
        return f"{_REF_PLACEHOLDER_PREFIX}NAME"
    return piece.name


def _invalid_template_error(message: str) -> InvalidInputError:
    return InvalidInputError(TEMPLATES_OPTION_NAME, f"{TEMPLATES_OPTION_NAME}: {message}")
