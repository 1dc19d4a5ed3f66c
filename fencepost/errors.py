"""Fencepost's exceptions."""


class FencepostError(Exception):
    """Base class of Fencepost's errors. ``str(error)`` is one line that says what to do."""


class SettingsError(FencepostError):
    """The settings are invalid. The message has one line per problem."""


class KeyUnavailableError(FencepostError):
    """A required encryption key is not available. Restore it and try again."""


class UndecryptableError(FencepostError):
    """The ciphertext was modified, moved or truncated, and must never be sent."""


class InvalidInputError(FencepostError):
    """A value is invalid. ``field`` is the name of the field or parameter, as the user wrote it.

    If the field is an object, ``part`` names the member that is at fault.
    """

    def __init__(self, field: str, message: str, *, part: str | None = None) -> None:
        super().__init__(message)
        self.field = field
        self.part = part


class PayloadMismatchError(InvalidInputError):
    """The payload does not match the JSON Schema of an event type that refuses such payloads."""


class NotFoundError(FencepostError):
    """The resource does not exist, or no longer exists."""


class ConflictError(FencepostError):
    """The resource's current state does not allow this operation. Nothing was changed."""


class ForbiddenError(FencepostError):
    """The caller may not do this."""


class RateLimitedError(FencepostError):
    """The caller has done this too often, and may try again after ``retry_after`` seconds."""

    def __init__(self, message: str, *, retry_after: int) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class NotInTransactionError(FencepostError):
    """The connection has no open transaction that can be written in."""


class IdempotencyConflictError(ConflictError):
    """The idempotency key was already used with a different type, content type or payload."""


class OverloadedError(FencepostError):
    """Too many requests of one kind are in progress. Try again in a few seconds."""


class DatabaseUnavailableError(FencepostError):
    """The database is unreachable. Uncommitted work was not applied."""


class SchemaError(FencepostError):
    """The database's schema is not the one this version needs; run ``fencepost migrate``."""
