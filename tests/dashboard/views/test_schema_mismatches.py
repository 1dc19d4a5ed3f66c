"""What the pages say of a payload that a worker has refused."""

import pytest

from fencepost.worker.worker import Worker
from support.dashboard import Api, portal_client
from support.factories import describe
from support.receiver import Receiver
from support.waiting import eventually
from support.workers import WorkerThread

SCHEMA = {"properties": {"total": {"type": "integer"}}}
FINDING = "$.total: the value is not of type"


@pytest.mark.slow
def test_an_operator_reads_the_path_and_the_remedy_and_a_customer_neither(
    app, viewer, records, settings, db_url
):
    describe(records.conn, schema=SCHEMA, validation="refuse")
    dead = "SELECT max(id::text) FROM webhook_deliveries WHERE current_state = 'DLQ'"
    with Receiver() as receiver:
        records.subscription(tenant="acme", url=receiver.url)
        records.value(
            "SELECT webhook_publish('invoice.paid', %s, tenant => 'acme')", b'{"total":"unquoted"}'
        )
        with WorkerThread(Worker(settings(db_url, tenant_allow_networks="127.0.0.0/8"))):
            id_ = eventually(lambda: records.value(dead))
    assert not receiver.requests
    page = viewer.get(f"/deliveries/{id_}").text
    assert FINDING in page
    assert "correct the schema and replay" in page
    assert "unquoted" not in page
    assert "does not match" in viewer.get("/dlq").text
    theirs = portal_client(app, records, "acme").get(f"/portal/deliveries/{id_}")
    assert (theirs.status_code, FINDING in theirs.text) == (200, False)
    assert ('data-testid="withheld"' in theirs.text, "unquoted" in theirs.text) == (True, False)


@pytest.mark.slow
@pytest.mark.parametrize("bound_to", ["acme", None])
def test_only_a_payload_that_has_passed_is_forwarded_and_shown(
    app, records, settings, db_url, bound_to
):
    describe(records.conn, schema=SCHEMA, validation="refuse")
    api = Api(app.test_client(), {"admin": records.token("operator", tenant=bound_to)})
    portal = portal_client(app, records, "acme")
    terms = {"tenant": "acme"}

    def poll():
        heard = api.post("/listen/poll", json=terms)
        terms["cursor"] = heard["cursor"]
        return [(each["outcome"], bool(each["body"])) for each in heard["data"]]

    def shown():
        return ["unquoted" in portal.get(f"/portal/events/{event}").text for event in events]

    poll()
    events = [
        records.value("SELECT webhook_publish('invoice.paid', %s, tenant => 'acme')", payload)
        for payload in (b'{"total":"unquoted"}', b'{"note":"unquoted"}')
    ]
    assert (poll(), shown()) == ([], [False, False])
    waiting = "SELECT FROM webhook_tenant_outbox UNION ALL SELECT FROM webhook_unchecked_events"
    with WorkerThread(Worker(settings(db_url))):
        eventually(lambda: not records.conn.execute(waiting).rowcount)
    assert (poll(), shown()) == ([("not_tried", False), ("sent", True)], [False, True])
    describe(records.conn, schema=SCHEMA, validation="note")
    assert shown() == [True, True]
