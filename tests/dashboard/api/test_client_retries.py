"""The client retries a creating call whose response was lost, and creates no duplicate."""

import inspect
import os
from datetime import timedelta
from uuid import uuid4

import pytest
import requests
from requests.adapters import HTTPAdapter

from fencepost.client import Fencepost, NoAnswerError, resources
from fencepost.deliveries.retry import RetryPolicy
from support.dashboard import start, stop
from support.ports import free_port
from support.programs import PREVIOUS, of_release

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def old_site(environment, tmp_path_factory):
    """A dashboard of the release before, on the same database."""
    folder, address = tmp_path_factory.mktemp("old"), f"127.0.0.1:{free_port()}"
    environ = of_release(PREVIOUS, {**os.environ, **environment, "FENCEPOST_BIND": address})
    process = start(environ, folder / "log", f"http://{address}")
    yield f"http://{address}"
    stop(process)


@pytest.mark.parametrize(
    ("script", "is_answered"),
    [
        ("new-lost new", True),
        ("new-502 new-lost new", True),
        ("old", True),
        ("old-lost old", True),
        ("new-lost old", True),
        ("new-502 old-lost old", True),
        ("old-lost new", True),
        ("old-lost new-lost old-lost", False),
    ],
)
def test_a_creating_call_takes_effect_once_whichever_release_answers(
    site, old_site, role_tokens, owner, monkeypatch, script, is_answered
):
    steps, send, name = script.split(), HTTPAdapter.send, uuid4().hex

    def balance(adapter, request, **options):
        release, _, fate = steps.pop(0).partition("-")
        request.url = {"new": site, "old": old_site}[release] + request.path_url
        response = send(adapter, request, **options)
        if fate == "lost":
            response.close()
            raise requests.ConnectionError("the answer was lost")
        response.status_code = int(fate or response.status_code)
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


@pytest.mark.parametrize(("value", "field"), [("true", "Idempotency-Key"), ("0", "idempotent")])
def test_idempotent_parameter_must_be_true_and_needs_an_idempotency_key(api, value, field):
    refusal = api.post(f"/tenants?idempotent={value}", json={"tenant": "a"}, status=422)
    assert refusal["field"] == field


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
