"""Encrypting an event's references."""

import json
from collections.abc import Mapping
from uuid import UUID

from fencepost.encryption.keyring import Keyring


def seal_refs(keyring: Keyring, event_id: UUID, refs: Mapping[str, str]) -> bytes:
    """Encrypt an event's references with the payload keyring."""
    return keyring.seal_with_context(
        json.dumps(dict(refs)).encode(), context=("references", str(event_id))
    )


def unseal_refs(keyring: Keyring, event_id: UUID, blob: bytes) -> dict[str, str]:
    """Reverse ``seal_refs``. Raises like ``Keyring.unseal_with_context``."""
    return dict(
        json.loads(keyring.unseal_with_context(blob, context=("references", str(event_id))))
    )
