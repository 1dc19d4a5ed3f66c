"""Only workers send requests to endpoints, and no delivery loops back into Fencepost."""

import socket
from typing import Any
from uuid import UUID

import pytest
from psycopg import Connection

from support.access import routes
from support.dashboard import Api
from support.factories import make_deliveries, make_subscription


@pytest.mark.bad_input(61)
def test_publish_request_from_our_own_delivery_is_rejected_as_a_loop(
    api: Api, owner: Connection[Any]
) -> None:
    (sent,) = make_deliveries(owner, make_subscription(owner), 1)
    headers = {"Fencepost-Delivery": str(sent)}
    ndjson = {"content_type": "application/x-ndjson"}
    for path, options in (("/events/a", {}), ("/events", ndjson)):
        problem = api.post(path, data=b"{}", headers=headers, status=403, **options)
        assert (problem["code"], problem["field"]) == ("loop", "Fencepost-Delivery")
    for other in ("01a22de9-dad9-7ef9-8482-d27f8cea0835", "x", ""):
        api.publish("a", b"{}", headers={"Fencepost-Delivery": other})


@pytest.mark.bad_input(63)
def test_no_route_ever_calls_an_endpoint(api: Api, owner: Connection[Any]) -> None:
    """Looking at, testing or changing a subscription must not make the dashboard a port scanner."""
    with socket.create_server(("127.0.0.1", 0)) as endpoint:
        endpoint.setblocking(False)
        url = f"http://127.0.0.1:{endpoint.getsockname()[1]}/hook"
        made = api.subscribe(url=url)
        (sent,) = make_deliveries(owner, UUID(made["id"]), 1)
        ids = {"<subscription_id>": made["id"], "<delivery_id>": str(sent)}
        asked = 0
        for route in routes(api.client.application):
            path = route.path.removeprefix("/api/v1")
            if path == route.path or not any(place in path for place in ids):
                continue
            for place, id_ in ids.items():
                path = path.replace(place, id_)
            body = {"url": f"{url}/again"} if route.method == "PATCH" else {}
            api.call(route.method, path.replace("<number>", "1"), json=body)
            asked += 1
        assert asked > 10
        with pytest.raises(BlockingIOError):
            endpoint.accept()


@pytest.mark.bad_input(54, 61)
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]"])
def test_a_subscription_cannot_lead_to_the_dashboard(api: Api, host: str) -> None:
    wanted = {"name": "itself", "url": f"http://{host}:8080/api/v1/events/a"}
    problem = api.post("/subscriptions", json=wanted, status=422)
    assert problem["field"] == "url"
    assert "Fencepost's own" in problem["detail"]
    there = api.subscribe()
    api.call("PATCH", f"/subscriptions/{there['id']}", json={"url": wanted["url"]}, status=422)
