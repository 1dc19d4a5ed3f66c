"""Credentials for authenticating to endpoints: OAuth2 clients and TLS client certificates."""

import base64
import difflib
import re
import ssl
from collections.abc import Container, Mapping
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, urlsplit

from fencepost.deliveries.masking import credentials_in_request
from fencepost.errors import InvalidInputError
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.options import MAX_PEM_LENGTH
from fencepost.subscriptions.urls import check_url_rejecting_masked, is_masked_url, stands_for_url
from fencepost.text import check_single_line_text, mask_url
from fencepost.trust import tls_context_without_cas
from fencepost.trust.pem import PEM_BLOCK_PATTERN, load_client_certificate

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
    from cryptography.x509 import Certificate

CREDENTIAL_MASK: Final = "••••"
"""Shown instead of a secret value. It is not a valid value, so it cannot be saved by mistake."""

OAUTH2_CLIENT_AUTH_METHODS: Final = ("basic", "body")
MAX_OAUTH2_VALUE_LENGTH: Final = 1000
MAX_CREDENTIAL_FILE_BYTES: Final = 4 * MAX_PEM_LENGTH  # fits a certificate and its key in UTF-16
MAX_OAUTH2_PARAMETERS: Final = 20
_MIN_RSA_BITS: Final = 2048
_OAUTH2_PARAM_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9_.:-]{1,100}")


@dataclass(frozen=True, slots=True, kw_only=True)
class OAuth2Client:
    """An endpoint's settings for OAuth2's client credentials grant (RFC 6749, section 4.4).

    ``client_auth`` says where the id and secret go: in a ``basic`` header or in the ``body``.
    ``parameters`` are further names and values for the token request, sorted by name.
    """

    token_url: str = field(repr=False)
    client_id: str
    client_secret: str = field(repr=False)
    scope: str | None = None
    audience: str | None = None
    client_auth: str = "basic"
    resource: str | None = None
    parameters: tuple[tuple[str, str], ...] = field(default=(), repr=False)

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> OAuth2Client:
        """Build a client from the fields that ``as_json`` returns."""
        parameters = tuple(sorted(fields.get("parameters", {}).items()))
        return cls(**{**fields, "parameters": parameters})

    def as_json(self) -> dict[str, Any]:
        """Return the fields, with ``resource`` and ``parameters`` only if they are set."""
        fields = asdict(self) | {"parameters": dict(self.parameters)}
        return {k: v for k, v in fields.items() if v or k not in {"resource", "parameters"}}

    @property
    def as_masked_json(self) -> dict[str, Any]:
        """The fields with their secrets masked."""
        parameters = tuple((name, CREDENTIAL_MASK) for name, _ in self.parameters)
        return replace(self, parameters=parameters).as_json() | {
            "token_url": mask_url(self.token_url),
            "client_secret": CREDENTIAL_MASK,
        }

    @property
    def basic_login(self) -> str:
        """The id and secret as a ``Basic`` header carries them (RFC 6749, section 2.3.1)."""
        pair = f"{quote(self.client_id, safe='')}:{quote(self.client_secret, safe='')}"
        return base64.b64encode(pair.encode()).decode()

    @property
    def sent_credentials(self) -> list[str]:
        """What a token request carries that must not be shown."""
        others = credentials_in_request(self.token_url, self.parameters)
        return [self.client_secret, self.basic_login, *others]

    @property
    def has_masked_values(self) -> bool:
        """Whether a secret, a parameter or a part of the token URL stands for the stored one."""
        values = [self.client_secret, *dict(self.parameters).values()]
        return CREDENTIAL_MASK in values or is_masked_url(self.token_url)

    def with_stored_secrets(self, stored: OAuth2Client) -> OAuth2Client:
        """Replace masked values with stored ones. A new token URL gets none of them."""
        if not stands_for_url(self.token_url, stored.token_url):
            raise _invalid_field_error(
                "oauth2",
                "a new token_url needs the client_secret and any parameters again",
                "client_secret" if self.client_secret == CREDENTIAL_MASK else "parameters",
            )
        secret = self.client_secret
        if secret == CREDENTIAL_MASK:
            secret = stored.client_secret
        stored_parameters = dict(stored.parameters)
        parameters = tuple(
            (name, stored_parameters[name] if value == CREDENTIAL_MASK else value)
            for name, value in self.parameters
        )
        return replace(
            self, token_url=stored.token_url, client_secret=secret, parameters=parameters
        )


@dataclass(frozen=True, slots=True)
class ClientCertificate:
    """A certificate, followed by its intermediates, and its unencrypted key. Both are PEM."""

    certificate: str = field(repr=False)
    key: str = field(repr=False)

    @property
    def subject(self) -> str:
        """The distinguished name, such as ``CN=fencepost``."""
        return self._chain[0].subject.rfc4514_string()

    @property
    def expires_at(self) -> datetime:
        """When the certificate or one of its intermediates expires."""
        return min(one.not_valid_after_utc for one in self._chain)

    @property
    def _chain(self) -> list[Certificate]:
        from cryptography import x509

        return x509.load_pem_x509_certificates(self.certificate.encode())


def check_token_origin(masked_url: str, rules: EndpointEgressRules) -> None:
    """Raise InvalidInputError if these rules forbid the host of a stored token URL."""
    url = urlsplit(masked_url)
    try:
        check_url_rejecting_masked(f"{url.scheme}://{url.netloc}", rules)
    except InvalidInputError as error:
        raise _invalid_field_error("oauth2", f"token_url: {error}", "token_url") from None


def parse_oauth2_client(
    value: object, rules: EndpointEgressRules, masked_stored: Mapping[str, Any] | None = None
) -> OAuth2Client | None:
    """Validate a subscription's ``oauth2``. Masked values are left masked."""
    if value is None:
        return None
    fields = _reject_unknown_fields("oauth2", value, tuple(OAuth2Client.__dataclass_fields__))
    if masked_stored is not None:
        fields.setdefault("client_secret", CREDENTIAL_MASK)
    for name in ("token_url", "client_id", "client_secret"):
        if name not in fields or (fields[name] == CREDENTIAL_MASK and masked_stored is None):
            raise _invalid_field_error("oauth2", f"{name} is missing", name)
    try:
        stored_names = (masked_stored or {}).get("parameters", ())
        fields["parameters"] = _parse_oauth2_parameters(fields.get("parameters", {}), stored_names)
        for name in fields.keys() - {"token_url", "parameters"}:
            fields[name] = check_single_line_text(
                fields[name], field=name, max_length=MAX_OAUTH2_VALUE_LENGTH
            )
        if masked_stored is None or fields["token_url"] != masked_stored["token_url"]:
            fields["token_url"] = check_url_rejecting_masked(fields["token_url"], rules).url
    except InvalidInputError as error:
        message_prefix = "token_url: " if error.field == "url" else ""
        part = "token_url" if error.field == "url" else error.field.partition(":")[0]
        raise _invalid_field_error("oauth2", f"{message_prefix}{error}", part) from None
    client = OAuth2Client.from_json(fields)
    if client.client_auth not in OAUTH2_CLIENT_AUTH_METHODS:
        raise _invalid_field_error(
            "oauth2", f"client_auth must be {' or '.join(OAUTH2_CLIENT_AUTH_METHODS)}"
        )
    return client


def _parse_oauth2_parameters(value: object, stored_names: Container[str]) -> dict[str, str]:
    def parameters_error(why: str) -> InvalidInputError:
        return InvalidInputError("parameters", f"parameters: {why}")

    if not isinstance(value, Mapping) or len(value) > MAX_OAUTH2_PARAMETERS:
        raise parameters_error(
            f"expected an object of at most {MAX_OAUTH2_PARAMETERS} names and values"
        )
    parameters = {}
    for name, text in value.items():
        if not isinstance(name, str) or not _OAUTH2_PARAM_NAME_PATTERN.fullmatch(name):
            raise parameters_error("a name has 1 to 100 letters, digits and _.:-")
        if name in {"client_id", "client_secret", "scope", "audience", "resource"}:
            raise parameters_error(f"{name} has a field of its own")
        if text in (None, ""):
            continue
        parameters[name] = check_single_line_text(
            text, field=f"parameters: {name}", max_length=MAX_OAUTH2_VALUE_LENGTH
        )
        if parameters[name] == CREDENTIAL_MASK and name not in stored_names:
            raise parameters_error(f"{name} has no saved value to keep; give it one, or remove it")
    return parameters


def parse_client_certificate(value: object) -> ClientCertificate | None:
    """Validate a subscription's ``client_certificate``. The key may be in the certificate's PEM."""
    if value is None:
        return None
    from cryptography import x509
    from cryptography.hazmat.primitives import serialization

    fields = _reject_unknown_fields("client_certificate", value, ("certificate", "key"))
    texts = [fields.get("certificate", ""), fields.get("key") or fields.get("certificate", "")]
    if not all(isinstance(text, str) and len(text) <= MAX_PEM_LENGTH for text in texts):
        raise _bad_certificate_error(
            f"certificate and key must be PEM of at most {MAX_PEM_LENGTH} bytes"
        )
    pem, key_pem = (text.encode("ascii", "ignore") for text in texts)
    try:
        chain = x509.load_pem_x509_certificates(pem)
    except ValueError, x509.InvalidVersion:
        raise _bad_certificate_error(f"certificate must be PEM, from {ssl.PEM_HEADER}") from None
    key = _parse_private_key(key_pem)
    chain.sort(key=lambda one: one.public_key() != key.public_key())
    if chain[0].public_key() != key.public_key():
        raise _bad_private_key_error("the key does not belong to the certificate; use its own")
    encoding = serialization.Encoding.PEM
    unencrypted_format = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    client_certificate = ClientCertificate(
        b"".join(one.public_bytes(encoding) for one in chain).decode(),
        key.private_bytes(encoding, *unencrypted_format).decode(),
    )
    if chain[0].public_key_algorithm_oid == x509.PublicKeyAlgorithmOID.RSASSA_PSS:
        # Keep the original PEM. `cryptography` would write an RSA-PSS key as plain RSA, which
        # OpenSSL does not match to the certificate.
        blocks = [
            block for block in PEM_BLOCK_PATTERN.findall(key_pem.decode()) if "PRIVATE KEY" in block
        ]
        client_certificate = replace(client_certificate, key="\n".join(blocks))
    _check_certificate_usable(client_certificate, chain[0].not_valid_before_utc)
    return client_certificate


def _parse_private_key(pem: bytes) -> PrivateKeyTypes:
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric import rsa

    try:
        key = serialization.load_pem_private_key(pem, None)
    except TypeError:
        raise _bad_private_key_error(
            "the key has a password; remove it with: openssl pkey"
        ) from None
    except ValueError, UnsupportedAlgorithm:
        raise _bad_private_key_error(
            "the certificate's private key is missing; add it as PEM"
        ) from None
    if isinstance(key, rsa.RSAPrivateKey) and key.key_size < _MIN_RSA_BITS:
        raise _bad_private_key_error(f"an RSA key needs at least {_MIN_RSA_BITS} bits")
    return key


def _check_certificate_usable(certificate: ClientCertificate, valid_from: datetime) -> None:
    now = datetime.now(UTC)
    if certificate.expires_at <= now:
        raise _bad_certificate_error(
            f"it expired on {certificate.expires_at:%Y-%m-%d}; use a renewed one"
        )
    if valid_from > now:
        raise _bad_certificate_error(f"it is not valid before {valid_from:%Y-%m-%d %H:%M} UTC")
    try:
        load_client_certificate(
            tls_context_without_cas(has_underscore=False), certificate.certificate, certificate.key
        )
    except ssl.SSLError as error:
        reason = (error.reason or "unreadable").lower().replace("_", " ")
        advice = "use RSA of 2048 bits or P-256, signed with SHA-256"
        raise _bad_certificate_error(f"TLS cannot use it ({reason}); {advice}") from None


def _reject_unknown_fields(
    name: str, value: object, field_names: tuple[str, ...]
) -> dict[str, Any]:
    if not isinstance(value, Mapping):
        raise _invalid_field_error(name, f"expected an object with {', '.join(field_names)}")
    for key in value:
        if key not in field_names:
            close_matches = difflib.get_close_matches(str(key), field_names, n=1)
            fix = (
                f"did you mean {close_matches[0]}?"
                if close_matches
                else f"use {', '.join(field_names)}"
            )
            raise _invalid_field_error(name, f"there is no field {str(key)[:40]!r}; {fix}")
    return {key: text for key, text in value.items() if text not in (None, "")}


def _bad_certificate_error(message: str) -> InvalidInputError:
    return _invalid_field_error("client_certificate", message, "certificate")


def _bad_private_key_error(message: str) -> InvalidInputError:
    return _invalid_field_error("client_certificate", message, "key")


def _invalid_field_error(name: str, message: str, part: str | None = None) -> InvalidInputError:
    return InvalidInputError(name, f"{name}: {message}", part=part)
