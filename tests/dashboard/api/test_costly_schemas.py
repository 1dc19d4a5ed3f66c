"""The API and the CLI reject a payload that is costly to validate; a valid one is accepted."""

import json

import pytest

from support.commands import Commands
from support.costly_schemas import BAD_ORDERS, GOOD_ORDER, ORDER_SCHEMA
from support.factories import describe


@pytest.mark.slow
def test_api_and_cli_reject_payloads_that_are_costly_to_validate(api, owner, environment, database):
    commands = Commands(lambda *_, **__: environment, database)
    describe(owner, "order", schema=ORDER_SCHEMA, validation="refuse")
    for finding, order in BAD_ORDERS.items():
        text = json.dumps(order)
        lines = [
            json.dumps({"event_type": "order", "payload": each}) for each in (GOOD_ORDER, order)
        ]
        for problem in (
            api.publish("order", text.encode(), status=422),
            api.post(
                "/events", data="\n".join(lines), content_type="application/x-ndjson", status=422
            ),
        ):
            assert problem["code"] == "schema_mismatch"
            assert finding in problem["detail"]
        assert finding in commands.run("publish", "order", "--data", text, status=2).stderr
        api.publish("order", json.dumps(GOOD_ORDER).encode())
