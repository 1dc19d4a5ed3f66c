"""Roles, token scopes, user names and argon2id password hashing."""

from __future__ import annotations

import secrets
import threading
import unicodedata
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Final

from argon2 import PasswordHasher
from argon2.exceptions import InvalidHashError, VerificationError

from fencepost.errors import InvalidInputError, OverloadedError
from fencepost.text import check_single_line_text, escape_to_one_line

USER_ROLES: Final = ("viewer", "operator", "admin")
"""Each role includes the permissions of those before it."""

CUSTOMER_ROLE: Final = "customer"
"""The role of a token that may do only what the portal allows, for one tenant."""
CUSTOMER_SCOPES: Final = (
    "deliveries",
    "replays",
    "subscriptions",
    "event-types",
    "events",
    "listen",
)
TOKEN_ROLES: Final = (*USER_ROLES, CUSTOMER_ROLE)

PORTAL_LINKS_SCOPE: Final = "portal-links"
"""The scope of a token that makes portal links, and nothing else."""
TOKEN_SCOPES: Final = (
    "events", "deliveries", "replays", "discards", "subscriptions", "stats", "workers", "audit",
    "users", "tokens", "metrics", "tenants", "event-types", "listen", "nodes", PORTAL_LINKS_SCOPE,
    "incidents", "mail", "sources", "holds",
)  # fmt: skip
"""The parts of the API that a token can be limited to. Most are a route's first path segment."""

MAX_ACCOUNT_NAME_LENGTH: Final = 64  # characters in a user or token name
MAX_PORTAL_DISPLAY_NAME_LENGTH: Final = (
    128  # characters in the user and tenant names of a portal link
)
MAX_TOKEN_LIFETIME_DAYS: Final = 3650
DEFAULT_PORTAL_LINK_TTL_SECONDS: Final = 3600
MAX_PORTAL_LINK_TTL_SECONDS: Final = 7 * 86400
SESSION_LIFETIME_SECONDS: Final = 12 * 3600
MIN_PASSWORD_LENGTH: Final = 12  # characters in a new password; NIST SP 800-63B requires at least 8
_MAX_PASSWORD_BYTES: Final = 1024  # longer passwords are rejected before hashing

_PASSWORD_HASHER: Final = PasswordHasher()

# Hashing a password deliberately takes 64 MiB and 0.2 s. Limit how many hashes run and how many
# wait, so that a flood of logins cannot exhaust the server's memory or threads.
_RUNNING_HASHES_SEMAPHORE: Final = threading.BoundedSemaphore(2)
_HASHING_QUEUE_SEMAPHORE: Final = threading.BoundedSemaphore(16)


def check_user_name(name: object) -> str:
    """Validate a user name and return it as one NFKC-normalized line."""
    line = check_single_line_text(name, field="name", max_length=MAX_ACCOUNT_NAME_LENGTH)
    return check_single_line_text(
        unicodedata.normalize("NFKC", line), field="name", max_length=MAX_ACCOUNT_NAME_LENGTH
    )


def fit_display_name(name: str | None) -> str | None:
    """Return any name as one short line without control characters, or None if that is blank.

    An application's users choose these names, and none of them may cost a user the portal.
    """
    line = " ".join((name or "").split())
    controls = {ord(each): None for each in set(line) if escape_to_one_line(each) != each}
    line = line.translate(controls).strip()
    if len(line) > MAX_PORTAL_DISPLAY_NAME_LENGTH:
        return line[: MAX_PORTAL_DISPLAY_NAME_LENGTH - 1] + "…"
    return line or None


def normalize_user_name(name: str) -> str:
    """Normalize a name for comparison, so that look-alike names are the same account."""
    folded = unicodedata.normalize("NFKC", " ".join(name.split())).casefold()
    # Replace characters that PostgreSQL cannot store. No valid name contains them.
    storable = folded.replace("\0", "\N{REPLACEMENT CHARACTER}").encode(errors="replace").decode()
    return unicodedata.normalize("NFKC", storable)


def hash_password(password: str) -> str:
    """Validate and hash a new password. Raise OverloadedError if too many hashes are queued."""
    if len(password) < MIN_PASSWORD_LENGTH:
        raise InvalidInputError(
            "password", f"the password must be at least {MIN_PASSWORD_LENGTH} characters long"
        )
    if len(_password_to_utf8(password)) > _MAX_PASSWORD_BYTES:
        raise InvalidInputError(
            "password", f"the password must be at most {_MAX_PASSWORD_BYTES} bytes long"
        )
    with _limit_concurrent_hashing():
        return _PASSWORD_HASHER.hash(_password_to_utf8(password))


def hash_random_password() -> str:
    """Return the hash of a random password, for an account that only logs in by link."""
    return hash_password(secrets.token_urlsafe(32))


def password_matches(password: str, password_hash: str | None) -> bool:
    """Check a password. Raise OverloadedError if too many hashes are queued.

    Pass None as the hash of an unknown account: the check then fails, but takes just as long.
    """
    # The decoy, which stands in for an unknown account's hash, is slow to compute the first time.
    # Get it for known accounts too, so that the delay does not reveal which accounts exist.
    decoy = _decoy_password_hash()
    too_long = len(_password_to_utf8(password)) > _MAX_PASSWORD_BYTES
    candidate = b"" if too_long else _password_to_utf8(password)
    with _limit_concurrent_hashing():
        try:
            _PASSWORD_HASHER.verify(password_hash or decoy, candidate)
        except (VerificationError, InvalidHashError):
            return False
    return not too_long and password_hash is not None


@contextmanager
def _limit_concurrent_hashing() -> Iterator[None]:
    if not _HASHING_QUEUE_SEMAPHORE.acquire(blocking=False):
        raise OverloadedError("Too many logins right now; try again in a few seconds.")
    try:
        with _RUNNING_HASHES_SEMAPHORE:
            yield
    finally:
        _HASHING_QUEUE_SEMAPHORE.release()


@cache
def _decoy_password_hash() -> str:
    return _PASSWORD_HASHER.hash(secrets.token_hex(16))


def _password_to_utf8(password: str) -> bytes:
    return password.encode("utf-8", "surrogatepass")
