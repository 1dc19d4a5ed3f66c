"""Finished events in bulk, written by the statements of producers and workers."""

from fencepost.deliveries.states import Cause, State
from fencepost.models import ErrorClass
from fencepost.store.history.events import index_refs_for_search
from fencepost.store.sending.settlements import LeaseOutcome, record_lease_outcomes
from support.factories import fan_out
from support.transitions import attempt_claimed, claim

_PUBLISH = """
    SELECT webhook_publish('a.b'::text, '{}'::bytea, 'application/json'::text,
                           lpad(n::text, 20, '0'), 'acme'::text,
                           jsonb_build_object('order', n::text))
      FROM generate_series(%s::int, %s::int) n
"""
_DELIVERED = {"cause": Cause.SUCCEED, "status": 200}
_DEAD = {"cause": Cause.REJECT, "status": 404, "error": ErrorClass.HTTP_4XX, "reason": "http_4xx"}


def send_events(db, keyring, numbers):
    """Send events of the tenant acme, with a key and a reference. One in 100 ends in the DLQ."""
    ids = [id_ for (id_,) in db.execute(_PUBLISH, (numbers[0], numbers[-1]))]
    with db.transaction():
        fan_out(db)
        index_refs_for_search(db, keyring, ids)
    endings = (_DELIVERED if number % 100 else _DEAD for number in numbers)
    while claimed := claim(db, slots=200, share=200):
        attempt_claimed(db, *claimed)
        outcomes = [
            LeaseOutcome(each.lease, State.ATTEMPTED, latency_ms=80, **next(endings))
            for each in claimed
        ]
        record_lease_outcomes(db, outcomes, worker_id="a")
