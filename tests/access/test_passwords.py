"""Password hashing: its parameters, length limits, and the limit on concurrent hashes."""

import threading

import pytest
from argon2 import Type

from fencepost.access import passwords
from fencepost.errors import InvalidInputError, OverloadedError
from support.cheap_hashes import PRODUCTION_HASHER
from support.factories import HASH, PASSWORD


def test_an_argon2id_hash_matches_only_its_own_password() -> None:
    assert HASH.startswith("$argon2id$")
    assert passwords.password_matches(PASSWORD, HASH)
    assert not passwords.password_matches(PASSWORD + " ", HASH)
    assert not passwords.password_matches(PASSWORD, None)
    assert not passwords.password_matches("", None)
    assert not passwords.password_matches(PASSWORD, "not a hash")


def test_hash_parameters_are_the_low_memory_profile_of_rfc_9106() -> None:
    assert PRODUCTION_HASHER.type is Type.ID
    assert (
        PRODUCTION_HASHER.memory_cost,
        PRODUCTION_HASHER.time_cost,
        PRODUCTION_HASHER.parallelism,
    ) == (64 * 1024, 3, 4)


@pytest.mark.parametrize("password", ["", "short", "x" * 1025, "é" * 513])
def test_a_too_short_or_too_long_password_is_rejected(password: str) -> None:
    with pytest.raises(InvalidInputError) as caught:
        passwords.hash_password(password)
    assert caught.value.field == "password"


def test_a_huge_or_unencodable_password_fails_to_match_without_an_error() -> None:
    assert not passwords.password_matches("x" * 1_000_000, HASH)
    assert not passwords.password_matches("\ud800" * 20, HASH)


def test_random_passwords_are_long_and_differ_each_time(monkeypatch):
    # Compare the passwords, because salts make any two hashes differ.
    monkeypatch.setattr(passwords, "hash_password", lambda password: password)
    password = passwords.hash_random_password()
    assert len(password) >= 32
    assert password != passwords.hash_random_password()


def test_concurrent_hashing_is_limited_and_excess_checks_are_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    at_once, maximum = [0], [0]
    admitted, go_on, lock = threading.Semaphore(0), threading.Event(), threading.Lock()

    class Slow:
        def verify(self, *_: object) -> bool:
            with lock:
                at_once[0] += 1
                maximum[0] = max(maximum[0], at_once[0])
            admitted.release()
            assert go_on.wait(30)
            with lock:
                at_once[0] -= 1
            return True

    assert passwords.password_matches(PASSWORD, HASH)  # creates the decoy hash before the patch
    monkeypatch.setattr(passwords, "_PASSWORD_HASHER", Slow())
    refused: list[str] = []

    def check() -> None:
        try:
            passwords.password_matches(PASSWORD, HASH)
        except OverloadedError as error:
            with lock:
                refused.append(str(error))
            admitted.release()

    threads = [threading.Thread(target=check) for _ in range(40)]
    for thread in threads:
        thread.start()
    for _ in range(2 + 40 - 16):  # two are hashing, and all beyond 16 are rejected without waiting
        assert admitted.acquire(timeout=30)
    go_on.set()
    for thread in threads:
        thread.join(30)
    assert maximum == [2]
    assert len(refused) == 40 - 16
    assert passwords.password_matches(PASSWORD, HASH)  # all slots are free again
