"""Checks the invariants of ``fencepost.store.history.verify``, including what receivers saw.

Call ``check(conn, receiver.requests)`` at the end of a test. Without requests, the rules about them
are skipped.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from datetime import timedelta
from types import MappingProxyType
from typing import Any, Final, LiteralString
from uuid import UUID

from psycopg import Connection
from psycopg_pool import ConnectionPool

from fencepost.encryption.keyring import Keyring
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.receiver import Inbox
from fencepost.store.history.verify import INVARIANT_RULES, verify_database
from support.factories import subscribe
from support.receiver import Answer, Received, Receiver, Script

RULES_OF_THE_WIRE: Final[Mapping[str, LiteralString]] = MappingProxyType({
    "intent: every request has a committed ATTEMPTED row": """
        SELECT r.* FROM recv r
         WHERE NOT EXISTS (SELECT FROM webhook_delivery_attempts a
                            WHERE a.delivery_id = r.delivery_id AND a.state = 'ATTEMPTED'
                              AND a.fencing_token = r.token
                              AND (a.detail ->> 'attempt')::int = r.attempt)""",
    "single: an ATTEMPTED row sends one request at most": """
        SELECT delivery_id, attempt, count(*) FROM recv GROUP BY 1, 2 HAVING count(*) > 1""",
    "received: what is DELIVERED was received": """
        SELECT d.id FROM webhook_deliveries d
         WHERE d.current_state = 'DELIVERED'
           AND NOT EXISTS (SELECT FROM recv r WHERE r.delivery_id = d.id)""",
    "explained: the trail has a reason for every duplicate": """
        SELECT r.delivery_id, r.requests, t.reasons
          FROM (SELECT delivery_id, count(*) AS requests FROM recv GROUP BY 1) r
     LEFT JOIN (SELECT a.delivery_id, count(*) AS reasons
                  FROM webhook_delivery_attempts a
                  JOIN webhook_delivery_attempts b
                    ON b.delivery_id = a.delivery_id AND b.seq = a.seq - 1
                 WHERE a.state = 'REPLAYED'
                    OR (a.state IN ('LEASE_EXPIRED', 'FAILED') AND b.state = 'ATTEMPTED')
                 GROUP BY 1) t ON t.delivery_id = r.delivery_id
         WHERE r.requests - 1 > coalesce(t.reasons, 0)""",
    "same: webhook-id is the event's, always": """
        SELECT r.*, d.event_id FROM recv r
          LEFT JOIN webhook_deliveries d ON d.id = r.delivery_id
         WHERE d.event_id IS DISTINCT FROM r.webhook_id""",
})  # fmt: skip


def broken(
    conn: Connection[Any], requests: Iterable[Received | Sequence[object]] | None = None
) -> dict[str, list[Any]]:
    """Return the violated rules, each with the offending rows.

    ``conn`` must be able to read everything and create temporary tables. ``requests`` is everything
    the receivers saw, as requests or (delivery, ``webhook-id``, attempt, token) tuples, or None if
    unknown.
    """
    found: dict[str, list[Any]] = {
        f"{name}: {INVARIANT_RULES[name].says}": rows
        for name, rows in verify_database(conn, grace=timedelta()).rows.items()
    }
    return found if requests is None else found | broken_on_the_wire(conn, requests)


def broken_on_the_wire(
    conn: Connection[Any], requests: Iterable[Received | Sequence[object]]
) -> dict[str, list[Any]]:
    """Like ``broken``, for the rules about requests only."""
    with conn.transaction(force_rollback=True):
        conn.execute(
            "CREATE TEMP TABLE recv (delivery_id uuid, webhook_id uuid, attempt int, token bigint)"
        )
        with conn.cursor().copy("COPY recv FROM STDIN") as copy:
            for request in requests:
                copy.write_row(_row(request) if isinstance(request, Received) else request)
        conn.execute("ANALYZE recv")
        wire = {rule: conn.execute(text).fetchall() for rule, text in RULES_OF_THE_WIRE.items()}
    return {rule: rows for rule, rows in wire.items() if rows}


def check(conn: Connection[Any], requests: Iterable[Received] | None = None) -> None:
    """Fail with the rule and the rows if any invariant is violated."""
    found = broken(conn, requests)
    told = "\n".join(f"{name}:\n  {rows[:5]}" for name, rows in found.items())
    assert not found, f"\n{told}"


def _row(received: Received) -> tuple[str, str, int, int]:
    return (
        received.header("fencepost-delivery"),
        received.header("webhook-id"),
        int(received.header("fencepost-attempt")),
        int(received.header("fencepost-token")),
    )


# Orders and payments, which must match after any fault. Each order commits with its event and has a
# twin that is rolled back. The receiver pays in its inbox transaction. ``shop.check()`` compares
# orders, trails, received requests and payments.


class Payments:
    """Payments made by receivers, kept in an initially empty database."""

    def __init__(self, pool: ConnectionPool) -> None:
        self._pool = pool
        with pool.connection() as conn:
            conn.execute(Inbox.ddl)
            conn.execute("CREATE TABLE payments (event_id uuid)")

    def pay_once(self, received: Received) -> None:
        """Pay for an event unless it is already paid."""
        with self._pool.connection() as conn:
            if Inbox(conn).once(received.headers):
                event_id = received.header("webhook-id")
                conn.execute("INSERT INTO payments VALUES (%s)", (event_id,))

    def count(self) -> Counter[UUID]:
        """Count the payments for each event."""
        with self._pool.connection() as conn:
            return Counter(row[0] for row in conn.execute("SELECT event_id FROM payments"))


class Payer(Receiver):
    """A scripted receiver that pays once for each event it accepts."""

    def __init__(self, payments: Payments, script: Script | Answer | int = 200) -> None:
        self._payments = payments
        super().__init__(script)

    def answer(self, received: Received) -> Answer:
        """Pay, unless the scripted response reports a failure."""
        answer = super().answer(received)
        if answer.status // 100 == 2:
            self._payments.pay_once(received)
        return answer


class Shop:
    """Orders, their events and their payments.

    ``db`` is an autocommit superuser connection to the database that producers and Fencepost share.
    """

    def __init__(
        self,
        db: Connection[Any],
        payments: Payments,
        endpoint_keyring: Keyring,
        producer: Producer | None = None,
    ) -> None:
        self._producer = producer
        self._db, self._payments, self._keyring = db, payments, endpoint_keyring
        self._receivers: list[Receiver] = []
        db.execute("CREATE TABLE orders (event_id uuid)")

    def receiver(self, script: Script | Answer | int = 200, **subscription: Any) -> Receiver:
        """Make a receiver and subscribe it; ``with shop.receiver(503) as receiver: …``."""
        receiver = Payer(self._payments, script)
        self._receivers.append(receiver)
        self.subscribe(receiver, **subscription)
        return receiver

    def subscribe(self, receiver: Receiver, path: str = "/", **subscription: Any) -> UUID:
        """Subscribe another path of a receiver."""
        url = f"{receiver.url}{path}"
        return subscribe(self._db, self._keyring, url, **subscription)[0]

    def order(self, event_type: str = "order.placed") -> UUID:
        """Commit one order, roll back another, and return the committed event's id."""
        ids = []
        for is_rolled_back in (True, False):
            with self._db.transaction(force_rollback=is_rolled_back):
                ids.append(self._publish(event_type))
                self._db.execute("INSERT INTO orders VALUES (%s)", ids[-1:])
        return ids[1]

    def _publish(self, event_type: str) -> UUID:
        if self._producer:
            return publish(self._db, event_type, {}, producer=self._producer)
        return self._db.execute("SELECT webhook_publish(%s, '{}')", (event_type,)).fetchone()[0]

    def are_settled(self) -> bool:
        """Return whether every event is fanned out and every delivery is finished."""
        row = self._db.execute(
            "SELECT NOT EXISTS (SELECT FROM webhook_tenant_outbox) AND NOT EXISTS"
            " (SELECT FROM webhook_deliveries WHERE current_state NOT IN ('DELIVERED', 'DLQ'))"
        ).fetchone()
        return row == (True,)

    def check(self) -> None:
        """Fail if an invariant is violated or an order was not paid exactly once.

        Orders in the DLQ may be unpaid, because an operator will see them there.
        """
        check(self._db, [got for receiver in self._receivers for got in receiver.requests])
        ordered = {row[0] for row in self._db.execute("SELECT event_id FROM orders")}
        paid = self._payments.count()
        dead = self._db.execute(
            "SELECT event_id FROM webhook_deliveries WHERE current_state = 'DLQ'"
        )
        assert [event_id for event_id, count in paid.items() if count > 1] == []
        assert paid.keys() - ordered == set(), "these events were paid without a committed order"
        assert ordered - paid.keys() <= {row[0] for row in dead}, "these were never paid"
