"""Hashes and checks passwords, with argon2id."""

import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Final

from argon2 import PasswordHasher
from argon2.exceptions import InvalidHashError, VerificationError

from fencepost.errors import InvalidInputError, OverloadedError

MIN_PASSWORD_LENGTH: Final = 12  # characters in a new password; NIST SP 800-63B requires at least 8
_MAX_PASSWORD_BYTES: Final = 1024  # longer passwords are rejected before hashing

_PASSWORD_HASHER: Final = PasswordHasher()

# Hashing a password deliberately takes 64 MiB and 0.2 s. Limit how many hashes run and how many
# wait, so that a flood of logins cannot exhaust the server's memory or threads.
_RUNNING_HASHES_SEMAPHORE: Final = threading.BoundedSemaphore(2)
_HASHING_QUEUE_SEMAPHORE: Final = threading.BoundedSemaphore(16)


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
        except VerificationError, InvalidHashError:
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
