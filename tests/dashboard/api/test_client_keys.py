"""The idempotency keys that the client makes."""

import time

from fencepost.client.connection import new_idempotency_key


def test_generated_idempotency_keys_are_unique_and_sort_by_time(monkeypatch):
    keys = []
    for millisecond in range(20):
        monkeypatch.setattr(time, "time_ns", lambda at=millisecond: at * 1_000_000)
        keys += sorted([new_idempotency_key(), new_idempotency_key()])
    assert keys == sorted(set(keys))
