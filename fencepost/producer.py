"""What a process publishes with: ``configure``, and the ``Producer`` that ``publish`` takes."""

from typing import Protocol

from fencepost.errors import SettingsError
from fencepost.publish import NewEvent, Producer, Published, _producer_of_this_process
from fencepost.settings.producing import override_producer_settings

__all__ = ["NewEvent", "Producer", "Published"]


class _Secret(Protocol):
    def get_secret_value(self) -> str: ...


def configure(
    *,
    keys: str | _Secret | None = None,
    schema: str | None = None,
    outbox: bool | None = None,
    outbox_compression: bool | None = None,
    node_name: str | None = None,
    max_payload_bytes: int | None = None,
) -> None:
    """Set what ``publish`` and ``fencepost.testing`` would read from the environment.

    Each argument replaces the setting of its name, such as ``FENCEPOST_KEYS``, unless it is None or
    blank. ``keys`` may be Pydantic's ``SecretStr``. Each call replaces the one before.

    Raises:
        SettingsError: A value is invalid. Nothing was changed.
    """
    if keys is not None and hasattr(keys, "get_secret_value"):
        keys = keys.get_secret_value()
    if not isinstance(keys, str | None):
        raise SettingsError(f"keys must be a str or a SecretStr, not {type(keys).__name__}")
    override_producer_settings(
        keys=keys,
        schema=schema,
        outbox=outbox,
        outbox_compression=outbox_compression,
        node_name=node_name,
        max_payload_bytes=max_payload_bytes,
    )
    _producer_of_this_process.cache_clear()
