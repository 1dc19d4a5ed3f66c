"""Payloads that compress about as well as real ones."""

import json
from random import Random


def invoice(size=10_000, number=0):
    """Return JSON of exactly ``size`` bytes, which is the same for the same arguments."""
    rng = Random(number)
    lines = [
        {"id": f"il_{rng.randbytes(4).hex()}", "amount": rng.randrange(9999), "text": "Café"}
        for _ in range(size // 60)
    ]
    return json.dumps({"n": number, "lines": lines}, ensure_ascii=False).encode().ljust(size)


def is_compressed(conn, event_id):
    """Return whether an event's payload is stored in less than half of its size."""
    query = (
        "SELECT length(p.sealed) < e.payload_bytes / 2"
        " FROM webhook_events e JOIN webhook_payloads p ON p.event_id = e.id WHERE e.id = %s"
    )
    return conn.execute(query, (event_id,)).fetchone()[0]
