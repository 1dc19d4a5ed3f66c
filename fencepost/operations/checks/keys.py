"""Checks of the encryption keys, for ``doctor`` and a platform's release step."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.encryption.kms import SETTING_NAME_BY_PURPOSE, KeyPurpose
from fencepost.errors import KeyUnavailableError, SettingsError, UndecryptableError
from fencepost.operations.checks.findings import DoctorFinding, ok, problem, warning
from fencepost.settings import Settings
from fencepost.store.configuration.keys import DatabaseKeyStore
from fencepost.store.configuration.rewrapping import count_newest_payloads_by_key
from fencepost.store.installation import checks
from fencepost.store.sending.settlements import read_missing_encryption_keys
from fencepost.store.sending.workers import (
    find_workers_lacking_seal_key,
    keyring_workers_can_decrypt,
)
from fencepost.text import format_timestamp

_MAX_ROWS_PER_KEY_CHECK: Final = 1000  # check the encryption keys of this many URLs and payloads


def check_encryption_keys(
    conn: Connection[Any], settings: Settings, *, is_detached: bool = False
) -> Iterator[DoctorFinding]:
    """Check that the configured keys decrypt the stored data, and report which keys encrypt."""
    key_store = DatabaseKeyStore(settings, "dashboard", is_read_only=True)
    try:
        keyring = settings.keyring(key_store)
        endpoint_keyring = settings.endpoint_keyring(key_store)
    except SettingsError as error:
        yield problem("keys", str(error))
        return
    rings = {"FENCEPOST_KEYS": keyring, "FENCEPOST_ENDPOINT_KEYS": endpoint_keyring}
    effect = "New processes will wait; running ones keep their keys"
    problems = [
        problem("keys", f"{name}: {ring.kms_load_error}. {effect}")
        for name, ring in rings.items()
        if not ring.can_seal
    ]
    problems += check_stored_data(conn, keyring, endpoint_keyring, is_detached=is_detached)
    problems += check_workers_can_decrypt(conn, keyring, endpoint_keyring)
    for waiting in read_missing_encryption_keys(conn):
        about = "about " if waiting.is_estimate else ""
        since = format_timestamp(waiting.since)
        message = f"{about}{waiting.count:,} deliveries wait for a key since {since}"
        problems.append(problem("keys", message, waiting.why))
    checked = "endpoints" if is_detached else "endpoints, and pending and recent payloads"
    yield from problems or [ok("keys", f"{checked} decrypt")]
    for name, ring in rings.items():
        if ring.can_seal:
            others = ", ".join(key_id for key_id in ring.key_ids if key_id != ring.sealing_key_id)
            opens = f"; {others} opens, too" if others else ""
            yield ok("keys", f"{name}: {ring.sealing_key_id} seals{opens}")


def check_stored_data(
    conn: Connection[Any], keyring: Keyring, endpoint_keyring: Keyring, *, is_detached: bool
) -> Iterator[DoctorFinding]:
    """Check these keys against the stored data."""
    if keyring.can_seal and endpoint_keyring.can_seal:
        # After `fencepost environment detach`, a cloned database lacks the original's payload keys.
        if not is_detached:
            yield from _check_missing_payload_keys(conn, keyring)
        yield from _check_endpoints_decryptable(conn, endpoint_keyring)


def check_workers_can_decrypt(
    conn: Connection[Any], keyring: Keyring, endpoint_keyring: Keyring
) -> Iterator[DoctorFinding]:
    """Check that workers can decrypt what the local keys encrypt."""
    rings: Mapping[KeyPurpose, Keyring] = {"payloads": keyring, "endpoints": endpoint_keyring}
    for purpose, ring in rings.items():
        try:
            keyring_workers_can_decrypt(conn, ring, purpose)
        except KeyUnavailableError as error:
            message, _, fix = str(error).rpartition(": ")
            yield problem("keys", message, fix)
        else:
            if lacking := find_workers_lacking_seal_key(conn, ring, purpose):
                yield warning(
                    "keys",
                    f"worker {lacking[0]} lacks key {ring.sealing_key_id}, which comes first here",
                    f"add it to the {SETTING_NAME_BY_PURPOSE[purpose]} of every worker, and restart"
                    " them",
                )


def _check_missing_payload_keys(conn: Connection[Any], keyring: Keyring) -> Iterator[DoctorFinding]:
    missing = [key for key in checks.list_waiting_payload_key_ids(conn) if not keyring.has_key(key)]
    if missing:
        yield problem(
            "keys",
            f"waiting payloads are sealed with keys that are not set: {', '.join(missing)}",
            "append them to FENCEPOST_KEYS",
        )
    newest = count_newest_payloads_by_key(conn, keyring, _MAX_ROWS_PER_KEY_CHECK).keys() - missing
    if recent_missing := sorted(key for key in newest if key and not keyring.has_key(key)):
        yield warning(
            "keys",
            f"recent payloads are sealed with keys that are not set: {', '.join(recent_missing)}",
            "append them to FENCEPOST_KEYS until `fencepost keys rotate` has succeeded",
        )


def _check_endpoints_decryptable(
    conn: Connection[Any], endpoint_keyring: Keyring
) -> Iterator[DoctorFinding]:
    unreadable = []
    endpoints = checks.read_sealed_endpoint_urls(conn, maximum=_MAX_ROWS_PER_KEY_CHECK)
    for endpoint in endpoints:
        try:
            endpoint_keyring.unseal_with_context(
                endpoint.endpoint_sealed, context=("endpoint", str(endpoint.id))
            )
        except KeyUnavailableError, UndecryptableError:
            unreadable.append(endpoint.name)
    if unreadable:
        more = f" and {len(unreadable) - 1} more" if len(unreadable) > 1 else ""
        if len(endpoints) == _MAX_ROWS_PER_KEY_CHECK:
            more += f" of the oldest {_MAX_ROWS_PER_KEY_CHECK:,}"
        yield problem(
            "keys",
            f"the URL of subscription {unreadable[0]}{more} cannot be decrypted",
            "append the key that encrypted it to FENCEPOST_ENDPOINT_KEYS",
        )
