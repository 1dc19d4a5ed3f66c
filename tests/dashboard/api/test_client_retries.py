"""The client retries a creating call whose response was lost, and creates no duplicate."""

import inspect
import os
import subprocess
import sys
from datetime import timedelta
from uuid import uuid4

import pytest
import requests
from requests.adapters import HTTPAdapter

from fencepost.client import Fencepost, NoAnswerError, resources
from fencepost.deliveries.retry import RetryPolicy
from support.programs import PREVIOUS, of_release

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("script", "is_answered"),
    [("lost 201", True), ("502 lost 201", True), ("lost lost lost", False)],
)
def test_a_creating_call_takes_effect_once(
    site, role_tokens, owner, monkeypatch, script, is_answered
):
    steps, send, name = script.split(), HTTPAdapter.send, uuid4().hex

    def balance(adapter, request, **options):
        fate = steps.pop(0)
        response = send(adapter, request, **options)
        assert response.status_code == 201
        if fate == "lost":
            response.close()
            raise requests.ConnectionError("the answer was lost")
        response.status_code = int(fate)
        return response

    monkeypatch.setattr(HTTPAdapter, "send", balance)
    monkeypatch.setattr(RetryPolicy, "delay_with_jitter", lambda *_: timedelta())
    with Fencepost(site, role_tokens["admin"], retries=2) as client:
        if is_answered:
            assert client.subscriptions.create(name, "http://127.0.0.1:9009/")["secret"]
        else:
            with pytest.raises(NoAnswerError):
                client.subscriptions.create(name, "http://127.0.0.1:9009/")
    assert not steps
    count = "SELECT count(*) FROM webhook_subscriptions WHERE name = %s"
    assert owner.execute(count, (name,)).fetchone() == (1,)


def test_the_client_of_the_previous_release_creates_and_publishes(site, role_tokens):
    """It adds ``?idempotent=true`` to each creating call, and leaves out a ``node`` of None."""
    program = """
import sys
from fencepost.client import Fencepost

with Fencepost(*sys.argv[1:]) as client:
    client.tenants.create("previous", node=None)
    terms = {"tenant": "previous", "idempotency_key": "once"}
    first, again = (client.subscriptions.create("a", "https://a.test/", **terms) for _ in "12")
    assert first == again
    client.event(client.publish("previous.paid", {}, tenant="previous")["id"])
"""
    command = [sys.executable, "-P", "-c", program, site, role_tokens["admin"]]
    subprocess.run(command, env=of_release(PREVIOUS, os.environ), check=True, timeout=60)


def test_every_creating_method_takes_an_idempotency_key():
    creating = [
        method
        for _, resource in inspect.getmembers(resources, inspect.isclass)
        for method in vars(resource).values()
        if resource.__module__ == resources.__name__
        and inspect.isfunction(method)
        and "_api.create(" in inspect.getsource(method)
    ]
    assert len(creating) > 10
    assert all("idempotency_key=idempotency_key" in inspect.getsource(each) for each in creating)


def test_a_restarted_script_can_repeat_a_call_with_its_own_key(site, role_tokens):
    def create():
        with Fencepost(site, token=role_tokens["admin"]) as client:
            made = client.subscriptions.create("own", "https://a.test/in", idempotency_key="own")
            return made, client.subscriptions.rotate_secret(made["id"], idempotency_key="next")

    assert create() == create()
