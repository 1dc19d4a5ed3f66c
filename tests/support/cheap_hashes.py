"""Make password hashing take 1 ms instead of 200 ms in tests. Subprocesses are unaffected."""

from argon2 import PasswordHasher

from fencepost.access import passwords

PRODUCTION_HASHER = passwords._PASSWORD_HASHER  # noqa: SLF001 - a test checks the real parameters
passwords._PASSWORD_HASHER = PasswordHasher(time_cost=1, memory_cost=64, parallelism=1)  # type: ignore[misc]  # noqa: SLF001
