"""Seals and reads a subscription's URL, headers, credentials and signing secrets.

The encryption context binds each value to its row. The audited changes are in ``subscriptions``.
"""

import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from types import EllipsisType
from typing import Any
from uuid import UUID

from psycopg import Connection
from psycopg.types.json import Jsonb

from fencepost.encryption.keyring import Keyring
from fencepost.errors import KeyUnavailableError, UndecryptableError
from fencepost.models import Subscription
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value
from fencepost.subscriptions import signing
from fencepost.subscriptions.credentials import CREDENTIAL_MASK, ClientCertificate, OAuth2Client
from fencepost.subscriptions.headers import check_custom_headers
from fencepost.subscriptions.spec import SubscriptionChange
from fencepost.subscriptions.urls import ValidatedUrl
from fencepost.text import escape_to_one_line

_SQL = load_named_statements("configuration/secrets.sql")


def seal_url(
    keyring: Keyring, subscription_id: UUID, endpoint: ValidatedUrl | None
) -> dict[str, Any]:
    """Return the column values for a URL, all None if it is unchanged."""
    if endpoint is None:
        return dict.fromkeys(("endpoint_sealed", "endpoint_origin", "endpoint_masked"))
    context = ("endpoint", str(subscription_id))
    return {
        "endpoint_sealed": keyring.seal_with_context(endpoint.url.encode(), context=context),
        "endpoint_origin": endpoint.origin,
        "endpoint_masked": endpoint.masked,
    }


def seal_headers(
    keyring: Keyring, subscription_id: UUID, headers: Mapping[str, str] | None
) -> dict[str, Any]:
    """Return the column values for custom headers, all None if they are unchanged."""
    if headers is None:
        return {"headers_sealed": None, "header_names": None}
    text = json.dumps(dict(headers), separators=(",", ":")).encode()
    context = ("headers", str(subscription_id))
    return {
        "headers_sealed": keyring.seal_with_context(text, context=context) if headers else None,
        "header_names": list(headers),
    }


def restore_masked_headers(
    conn: Connection[Any], keyring: Keyring, id_: UUID, new_headers: Mapping[str, str]
) -> dict[str, str]:
    """Replace masked header values with the stored ones, and validate the result."""
    ((_, sealed, _, _),) = conn.execute(_SQL.read_sealed_columns, {"id": id_})
    stored = {name.lower(): value for name, value in unseal_headers(keyring, id_, sealed).items()}
    headers = dict(new_headers)
    for name, value in new_headers.items():
        if value == CREDENTIAL_MASK:
            headers[name] = stored[name.lower()]
    check_custom_headers(headers)
    return headers


def restore_masked_oauth2(
    conn: Connection[Any], keyring: Keyring, id_: UUID, client: OAuth2Client
) -> OAuth2Client:
    """Replace an OAuth2 client's masked values with the stored ones."""
    ((_, _, sealed, _),) = conn.execute(_SQL.read_sealed_columns, {"id": id_})
    return client.with_stored_secrets(unseal_oauth2(keyring, id_, sealed))


def seal_oauth2(
    keyring: Keyring, subscription_id: UUID, client: OAuth2Client | EllipsisType | None
) -> dict[str, Any]:
    """Return the column values for an OAuth2 client. ``...`` keeps the stored one."""
    if not isinstance(client, OAuth2Client):
        return {"keeps_oauth2": client is ..., "oauth2": None, "oauth2_sealed": None}
    text = json.dumps(client.as_json()).encode()
    return {
        "keeps_oauth2": False,
        "oauth2": Jsonb(oauth2_in_clear(client.as_masked_json)),
        "oauth2_sealed": keyring.seal_with_context(text, context=("oauth2", str(subscription_id))),
    }


def oauth2_in_clear(masked: Mapping[str, Any]) -> dict[str, Any]:
    """Return what is stored unencrypted of a client. Of its parameters, that is a list of names.

    It has no masks, because the database's encoding may lack their characters.
    """
    clear = {name: value for name, value in masked.items() if name != "client_secret"}
    if "parameters" in clear:
        clear["parameters"] = list(clear["parameters"])
    return clear


def oauth2_with_masks(clear: Mapping[str, Any]) -> dict[str, Any]:
    """Undo ``oauth2_in_clear``."""
    masked = {**clear, "client_secret": CREDENTIAL_MASK}
    if "parameters" in masked:
        masked["parameters"] = dict.fromkeys(masked["parameters"], CREDENTIAL_MASK)
    return masked


def seal_client_certificate(
    keyring: Keyring, subscription_id: UUID, certificate: ClientCertificate | EllipsisType | None
) -> dict[str, Any]:
    """Return the column values for a client certificate. ``...`` keeps the stored one."""
    if not isinstance(certificate, ClientCertificate):
        columns = ("certificate_subject", "certificate_expires_at", "certificate_sealed")
        return {"keeps_certificate": certificate is ..., **dict.fromkeys(columns)}
    text = json.dumps(asdict(certificate)).encode()
    return {
        "keeps_certificate": False,
        "certificate_subject": escape_to_one_line(certificate.subject),
        "certificate_expires_at": certificate.expires_at,
        "certificate_sealed": keyring.seal_with_context(
            text, context=("certificate", str(subscription_id))
        ),
    }


def unseal_url(keyring: Keyring, subscription_id: UUID, sealed: bytes) -> str:
    """Decrypt a URL."""
    return keyring.unseal_with_context(sealed, context=("endpoint", str(subscription_id))).decode()


def unseal_headers(keyring: Keyring, subscription_id: UUID, sealed: bytes) -> dict[str, str]:
    """Decrypt custom headers."""
    text = keyring.unseal_with_context(sealed, context=("headers", str(subscription_id)))
    return dict(json.loads(text))


def unseal_oauth2(keyring: Keyring, subscription_id: UUID, sealed: bytes) -> OAuth2Client:
    """Decrypt an OAuth2 client."""
    text = keyring.unseal_with_context(sealed, context=("oauth2", str(subscription_id)))
    return OAuth2Client.from_json(json.loads(text))


def unseal_client_certificate(
    keyring: Keyring, subscription_id: UUID, sealed: bytes
) -> ClientCertificate:
    """Decrypt a client certificate and its key."""
    text = keyring.unseal_with_context(sealed, context=("certificate", str(subscription_id)))
    return ClientCertificate(**json.loads(text))


@dataclass(frozen=True, slots=True)
class SubscriptionSecrets:
    """A subscription's decrypted values. ``secret`` is the current signing secret or key."""

    url: str = field(repr=False)
    headers: Mapping[str, str] = field(repr=False)
    secret: str = field(repr=False)
    oauth2: OAuth2Client | None
    client_certificate: ClientCertificate | None

    def formatted_for_scheme(self, scheme: str) -> SubscriptionSecrets:
        """Return a copy whose signing secret is in the format that this scheme uses in a file."""
        return replace(self, secret=signing.secret_in_scheme_format(self.secret, scheme))


def read_secret_fingerprints(conn: Connection[Any], subscription_id: UUID) -> dict[str, str]:
    """Return a fingerprint of each sealed field, which changes when the field is replaced."""
    (row,) = conn.execute(_SQL.read_sealed_columns, {"id": subscription_id})
    names = ("url", "headers", "oauth2", "client_certificate")
    # Use the authentication tag at the end of the ciphertext, which a key rotation does not change.
    return {name: (blob or b"")[-16:].hex() for name, blob in zip(names, row, strict=True)}


def read_subscription_secrets(
    conn: Connection[Any], keyring: Keyring, id_: UUID
) -> SubscriptionSecrets:
    """Decrypt a subscription's secrets without auditing. Raises like ``Keyring.unseal_payload``."""
    ((url, headers, oauth2, pem),) = conn.execute(_SQL.read_sealed_columns, {"id": id_})
    return SubscriptionSecrets(
        url=unseal_url(keyring, id_, url),
        headers=unseal_headers(keyring, id_, headers) if headers else {},
        secret=get_current_secret(conn, keyring, id_),
        oauth2=unseal_oauth2(keyring, id_, oauth2) if oauth2 else None,
        client_certificate=unseal_client_certificate(keyring, id_, pem) if pem else None,
    )


def without_unchanged_values(
    conn: Connection[Any], keyring: Keyring, id_: UUID, change: SubscriptionChange
) -> SubscriptionChange:
    """Leave out the values that are stored already. Sealed again, they would count as a change."""
    ((url, headers, oauth2, pem),) = conn.execute(_SQL.read_sealed_columns, {"id": id_})
    with suppress(KeyUnavailableError, UndecryptableError):
        if change.endpoint and change.endpoint.url == unseal_url(keyring, id_, url):
            change = replace(change, endpoint=None)
        if headers and change.headers == unseal_headers(keyring, id_, headers):
            change = replace(change, headers=None)
        if oauth2 and change.oauth2 == unseal_oauth2(keyring, id_, oauth2):
            change = replace(change, oauth2=...)
        if pem and change.client_certificate == unseal_client_certificate(keyring, id_, pem):
            change = replace(change, client_certificate=...)
    return change


def seal_signing_secret(keyring: Keyring, id_: UUID, secret_id: UUID, text: str) -> bytes:
    """Seal a signing secret."""
    context = ("signing-secret", str(id_), str(secret_id))
    return keyring.seal_with_context(text.encode(), context=context)


def unseal_signing_secret(keyring: Keyring, id_: UUID, secret_id: UUID, sealed: bytes) -> str:
    """Decrypt a signing secret."""
    context = ("signing-secret", str(id_), str(secret_id))
    return keyring.unseal_with_context(sealed, context=context).decode()


def get_current_secret(conn: Connection[Any], keyring: Keyring, id_: UUID) -> str:
    """Decrypt the current signing secret without auditing."""
    (row,) = conn.execute(_SQL.get_current_secret, {"id": id_})
    return unseal_signing_secret(keyring, id_, *row)


def unseal_signing_secrets(conn: Connection[Any], keyring: Keyring, id_: UUID) -> list[str]:
    """Return the valid signing secrets as they were stored. Raise if one cannot be decrypted."""
    rows = conn.execute(_SQL.read_valid_secrets, {"id": id_})
    return [unseal_signing_secret(keyring, id_, *row) for row in rows]


def read_valid_secrets(
    conn: Connection[Any], keyring: Keyring, sub: Subscription
) -> dict[UUID, str | None]:
    """Return the valid signing secrets by id, newest first, in the format of the scheme.

    One that cannot be decrypted is None, so that a rotation can still replace it.
    """
    secrets: dict[UUID, str | None] = {}
    for id_, sealed in conn.execute(_SQL.read_valid_secrets, {"id": sub.id}):
        try:
            text = unseal_signing_secret(keyring, sub.id, id_, sealed)
            secrets[id_] = signing.secret_in_scheme_format(text, sub.signature_scheme)
        except KeyUnavailableError, UndecryptableError:
            secrets[id_] = None
    return secrets


def list_public_keys(
    conn: Connection[Any], subscription_id: UUID
) -> list[tuple[str, datetime | None]]:
    """Return the valid public keys, newest first, each with its expiry."""
    return conn.execute(_SQL.list_public_keys, {"id": subscription_id}).fetchall()


def has_valid_old_secrets(conn: Connection[Any], subscription_id: UUID) -> bool:
    """Return whether any secret other than the newest is still valid."""
    return len(conn.execute(_SQL.read_valid_secrets, {"id": subscription_id}).fetchall()) > 1


def read_old_secrets_expiry(conn: Connection[Any], subscription_id: UUID) -> datetime | None:
    """Return when the last old secret expires, or None if no old secret is valid."""
    return fetch_value(conn, _SQL.read_old_secrets_expiry, {"id": subscription_id})


def unseal_urls(
    conn: Connection[Any], endpoint_keyring: Keyring, ids: Collection[UUID]
) -> dict[UUID, str]:
    """Decrypt full URLs, skipping any that fail. They may hold tokens: show them only to admins."""
    urls = {}
    for id_, sealed in conn.execute(_SQL.read_sealed_urls, {"ids": list(ids)}):
        with suppress(KeyUnavailableError, UndecryptableError):  # callers use the masked URL
            urls[id_] = unseal_url(endpoint_keyring, id_, sealed)
    return urls
