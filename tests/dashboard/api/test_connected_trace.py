"""With OpenTelemetry's SDK at both ends, the receiver's span is a child of the producer's."""

import psycopg
import pytest
from opentelemetry.propagate import extract, inject
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from fencepost import publish
from fencepost.client import Fencepost
from fencepost.producer import Producer
from fencepost.worker.worker import Worker
from support.receiver import Answer, Receiver, in_turn
from support.samples import VALID
from support.waiting import eventually
from support.workers import WorkerThread

STATE = "vendor=th:8,shop=eu"


@pytest.mark.slow
def test_every_attempt_continues_the_producers_trace_from_any_interface(
    api, site, role_tokens, database, api_settings
):
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    span = provider.get_tracer("shop").start_as_current_span
    upstream = extract({"traceparent": VALID[0], "tracestate": STATE})

    with (
        Receiver(in_turn(Answer(500), Answer(204), Answer(204))) as receiver,
        Fencepost(site, role_tokens["operator"]) as client,
    ):
        api.subscribe(url=receiver.url, transform='{"all": payload}', backoff_base_seconds=0.01)
        with span("by.python", upstream), psycopg.connect(database) as conn:
            publish(conn, "by.python", {}, producer=Producer(api_settings.keyring()))
        with span("by.sql", upstream), psycopg.connect(database) as conn:
            headers: dict[str, str] = {}
            inject(headers)
            for name, value in headers.items():
                conn.execute("SELECT set_config(%s, %s, true)", (f"fencepost.{name}", value))
            conn.execute("SELECT webhook_publish_json('by.sql', '{}')")
        with span("by.client", upstream):
            client.publish("by.client", {})
        with span("by.batch", upstream):
            client.publish_many([("by.batch", {})])
        with WorkerThread(Worker(api_settings)):
            receiver.wait_for(8)
            delivered = eventually(lambda: api.get("/deliveries?state=DELIVERED")["data"])
            client.deliveries.replay(delivered[0]["id"])
            requests = receiver.wait_for(9)

    exported = {each.name: each.context for each in exporter.get_finished_spans()}
    assert {request.header("fencepost-event-type") for request in requests} == exported.keys()
    for request in requests:
        with span("receive", extract(dict(request.headers))):
            pass
        received = exporter.get_finished_spans()[-1]
        published = exported[request.header("fencepost-event-type")]
        assert received.parent is not None
        assert received.parent.span_id == published.span_id
        assert received.context.trace_id == published.trace_id
        assert received.context.trace_state.to_header() == STATE
