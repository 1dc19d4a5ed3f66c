"""Saying why events were not sent costs the same with any number of subscriptions."""

import pytest

from fencepost.store.history.event_log import explain_unsent
from fencepost.store.history.events import get_event
from support.factories import fan_out
from support.postgres import rows_read

COPY = """
INSERT INTO webhook_tenants (id) SELECT generate_series(1001, 6000);
INSERT INTO webhook_subscriptions
SELECT (jsonb_populate_record(s, jsonb_build_object('id', gen_random_uuid(), 'tenant', n))).*
  FROM webhook_subscriptions s, generate_series(1001, 6000) AS n
"""


@pytest.mark.slow
def test_other_customers_subscriptions_are_not_read(records):
    conn = records.conn
    records.subscription(tenant="other")
    conn.execute(COPY)
    conn.execute("ANALYZE webhook_subscriptions")
    publish = "SELECT webhook_publish('a.b', '{}', tenant => %s)"
    ids = [records.value(publish, tenant) for tenant in ("1", None)]
    fan_out(conn)
    events = [get_event(conn, id_) for id_ in ids]
    with conn.transaction():
        before = rows_read(conn, "webhook_subscriptions")
        for event in events:
            explain_unsent(conn, event)
        assert rows_read(conn, "webhook_subscriptions") - before < 100
