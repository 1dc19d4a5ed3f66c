"""A worker gets its tokens from a real OAuth2 server, which is Authlib's."""

import threading
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import trustme
from authlib.integrations.flask_oauth2 import AuthorizationServer
from authlib.oauth2.rfc6749 import ClientMixin, grants
from flask import Flask, request
from werkzeug.serving import make_server

from fencepost.cli.session import Session
from fencepost.deliveries import customer_wording, explanation
from fencepost.operations import subscriptions
from fencepost.store.connections import confine_to_tenant
from fencepost.store.history.timelines import read_detailed_delivery
from fencepost.worker.sending import oauth
from support.commands import Commands
from support.factories import publish
from support.ports import free_port
from support.proxy import tinyproxy
from support.receiver import Answer, Receiver
from support.sending import Sending, demanding, pem
from support.waiting import eventually

pytestmark = pytest.mark.slow

SECRET = "s3cret: +/%é"


class Client(ClientMixin):
    def check_client_secret(self, client_secret):
        return client_secret == SECRET

    def check_endpoint_auth_method(self, method, endpoint):  # noqa: ARG002
        return True

    def check_grant_type(self, grant_type):
        return grant_type == "client_credentials"

    def get_allowed_scope(self, scope):
        return scope or ""


class Grant(grants.ClientCredentialsGrant):
    TOKEN_ENDPOINT_AUTH_METHODS = ("client_secret_basic", "client_secret_post")


@contextmanager
def token_server(life=3600, tls=None):
    """Issue tokens of 6 kB, once ``is_open`` is set."""
    seen = SimpleNamespace(issued=[], forms=[], is_open=threading.Event())
    seen.is_open.set()
    app = Flask(__name__)
    app.config["OAUTH2_TOKEN_EXPIRES_IN"] = {"client_credentials": life}
    app.config["OAUTH2_ACCESS_TOKEN_GENERATOR"] = lambda **_: f"{len(seen.issued)}.{'j' * 6000}"
    authlib = AuthorizationServer(
        app,
        query_client=lambda id_: Client() if id_ == "fencepost" else None,
        save_token=lambda token, _: seen.issued.append(f"Bearer {token['access_token']}"),
    )
    authlib.register_grant(Grant)

    @app.post("/token")
    def issue():
        seen.forms.append(request.form.to_dict())
        seen.is_open.wait(60)
        return authlib.create_token_response()

    server = make_server("127.0.0.1", 0, app, threaded=True, ssl_context=tls)
    threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    seen.port, url = server.port, f"{'https' if tls else 'http'}://127.0.0.1:{server.port}/token"
    seen.client = {"token_url": url, "client_id": "fencepost", "client_secret": SECRET}
    try:
        yield seen
    finally:
        seen.is_open.set()
        server.shutdown()


@pytest.fixture
def sending(records, settings, db_url, endpoint_keyring, monkeypatch):
    monkeypatch.setenv("AUTHLIB_INSECURE_TRANSPORT", "1")
    return Sending(records, partial(settings, db_url), endpoint_keyring)


def bearers(receiver):
    return [got.header("Authorization") for got in receiver.requests]


@pytest.mark.programs
@pytest.mark.parametrize(("transport", "client_auth"), [("native", "basic"), ("requests", "body")])
def test_token_is_shared_and_fetched_with_the_proxy_and_client_certificate(
    sending, tmp_path, transport, client_auth
):
    authority, trust = trustme.CA(), tmp_path / "ca.pem"
    authority.cert_pem.write_to_path(trust)
    own = dict(zip(("certificate", "key"), pem(authority.issue_cert("a.test")), strict=True))
    with (
        token_server(tls=demanding(authority)) as server,
        Receiver(tls=demanding(authority)) as receiver,
        tinyproxy(tmp_path, server.port, receiver.port) as proxy,
    ):
        client = server.client | {"scope": "a b", "audience": "api", "client_auth": client_auth}
        client |= {"resource": "urn:api", "parameters": {"organization": "a&b=é"}}
        for name in ("one", "two"):
            sending.subscribe(receiver.url, name=name, oauth2=client, client_certificate=own)
        publish(sending.db, "invoice.paid", 30)
        with sending.worker(trust, transport=transport, outgoing_proxy=proxy.url):
            sending.rows("DELIVERED", 60)
        assert f"127.0.0.1:{server.port}" in proxy.targets
    assert bearers(receiver) == server.issued * 60
    (form,) = server.forms
    assert (form["scope"], form["audience"]) == ("a b", "api")
    assert (form["resource"], form["organization"]) == ("urn:api", "a&b=é")
    assert ("client_secret" in form) == (client_auth == "body")
    assert len(sending.rows("LEASED")) == 60


def test_a_token_is_renewed_while_the_old_one_is_in_use(sending, monkeypatch):
    monkeypatch.setattr(oauth, "RENEW_AT_LIFETIME_FRACTION", 0)
    with token_server() as server, Receiver() as receiver, sending.worker():
        sending.subscribe(receiver.url, oauth2=server.client)

        def deliver():
            count = len(receiver.requests) + 1
            publish(sending.db, "invoice.paid")
            return receiver.wait_for(count)[-1].header("Authorization")

        first = deliver()
        server.is_open.clear()
        eventually(lambda: deliver() and len(server.forms) == 2)
        assert (deliver(), len(server.forms)) == (first, 2)
        server.is_open.set()
        eventually(lambda: deliver() != first)
    assert sending.rows("RELEASED", 0) == []


def test_an_expired_token_is_not_sent(sending):
    with token_server(life=1) as server, Receiver() as receiver, sending.worker():
        sending.subscribe(
            receiver.url, oauth2=server.client, backoff_base_seconds=3, backoff_cap_seconds=3
        )
        receiver.script = lambda _: Answer(503 if len(receiver.requests) == 1 else 200)
        publish(sending.db, "invoice.paid")
        sending.rows("DELIVERED")
    assert bearers(receiver) == server.issued


@pytest.mark.parametrize("status", [401, 403])
def test_rejected_token_is_replaced_once_for_all_deliveries(sending, monkeypatch, status):
    monkeypatch.setattr(oauth, "MIN_REJECTED_TOKEN_USE_SECONDS", 2.0)

    def third_token_only(got):
        return Answer(status if got.header("Authorization")[7] in "01" else 200)

    with token_server() as server, Receiver(third_token_only) as receiver, sending.worker():
        sending.subscribe(receiver.url, oauth2=server.client, max_attempts=3)
        publish(sending.db, "invoice.paid", 20)
        sending.rows("DELIVERED", 20)
    assert len(server.issued) == 3


def test_wrong_client_secret_uses_attempts_and_opens_an_incident(sending, caplog):
    with token_server() as server, Receiver() as receiver:
        wrong = server.client | {"client_secret": "wr0ng"}
        subscription, _ = sending.subscribe(receiver.url, oauth2=wrong, max_attempts=2)
        publish(sending.db, "invoice.paid", 20)
        with sending.worker():
            sending.rows("DLQ", 20)
            query = "SELECT subscription_id FROM webhook_open_incidents"
            eventually(lambda: sending.db.execute(query).fetchall() == [(subscription.id,)])
            assert (sending.attempts_used(), receiver.requests) == (40, [])
            query = "SELECT DISTINCT last_error, dead_reason FROM webhook_deliveries"
            assert sending.db.execute(query).fetchall() == [("token_unavailable", "budget_spent")]
            assert len(server.forms) < 20
            sending.change(subscription, oauth2=server.client)
            publish(sending.db, "invoice.paid")
            sending.rows("DELIVERED")
    ((status, message),) = set(sending.rows("FAILED"))
    assert status is None
    assert message.startswith("the token server answered 401 (invalid_client)")
    assert caplog.text.count("token.unavailable") == 1
    assert "wr0ng" not in caplog.text


def test_token_failure_is_explained_to_operator_and_tenant(sending):
    expired = b'{"error": "invalid_client", "error_description": "AADSTS7000222: It expired."}'
    with (
        Receiver() as receiver,
        Receiver(Answer(401, body=expired)) as refusing,
        token_server() as silent,
    ):
        silent.is_open.clear()
        causes = {
            refusing.url: "answered 401 (invalid_client): AADSTS7000222: It expired.",
            silent.client["token_url"]: "did not answer in time",
            f"http://127.0.0.1:{free_port()}/": "could not be reached",
        }
        ids = {}
        for url, cause in causes.items():
            client = silent.client | {"token_url": url}
            deadline = {"deadline_seconds": 0.3} if "in time" in cause else {}
            added, _ = sending.subscribe(
                receiver.url, name=url, oauth2=client, tenant="acme", max_attempts=1, **deadline
            )
            ids[added.id] = f"the token server {cause}"
        sending.db.execute("SELECT webhook_publish('a', '{}', tenant => 'acme')")
        with sending.worker(tenant_allow_networks="127.0.0.1/32"):
            sending.rows("DLQ", 3)
    assert receiver.requests == []
    query = "SELECT id, subscription_id FROM webhook_deliveries"
    for id_, subscription_id in sending.db.execute(query).fetchall():
        story = read_detailed_delivery(sending.db, id_)
        told = explanation.explain_delivery(story.delivery, story.timeline, story.about)
        assert "no request was sent to the endpoint" in told.state
        assert ids[subscription_id] in told.causes[0]
        with sending.db.transaction(force_rollback=True):
            confine_to_tenant(sending.db, "acme")
            story = read_detailed_delivery(sending.db, id_)
        told = customer_wording.explain_delivery_to_customer(
            story.delivery, story.timeline, story.about
        )
        assert told.state.startswith("Nothing was sent")
        assert told.state.rstrip(".").endswith(ids[subscription_id].rstrip("."))


@pytest.mark.programs
def test_a_proxy_that_refuses_our_login_costs_no_attempt(sending, tmp_path):
    with token_server() as server, tinyproxy(tmp_path, server.port) as proxy:
        sending.subscribe(server.client["token_url"], oauth2=server.client, max_attempts=1)
        publish(sending.db, "invoice.paid")
        with sending.worker(outgoing_proxy=proxy.url.replace("s3cret", "wrong")):
            assert "FENCEPOST_OUTGOING_PROXY" in sending.rows("FAILED")[0][1]
    assert (sending.attempts_used(), sending.rows("DLQ", 0)) == (0, [])


def test_an_edit_applies_to_deliveries_that_wait_for_a_token(sending):
    with token_server() as server, Receiver() as receiver, sending.worker():
        server.is_open.clear()
        subscription, _ = sending.subscribe(f"{receiver.url}/before", oauth2=server.client)
        publish(sending.db, "invoice.paid")
        eventually(lambda: server.forms)
        sending.change(subscription, url=f"{receiver.url}/after")
        server.is_open.set()
        sending.rows("DELIVERED")
    assert [got.target for got in receiver.requests] == ["/after"]


def test_wait_for_a_token_blocks_neither_other_deliveries_nor_the_drain(sending):
    with token_server() as server, Receiver() as receiver:
        server.is_open.clear()
        sending.subscribe(receiver.url, oauth2=server.client, event_types=["a"])
        sending.subscribe(receiver.url, name="plain", event_types=["b"])
        with sending.worker() as running:
            publish(sending.db, "a")
            eventually(lambda: server.forms)
            publish(sending.db, "b")
            sending.rows("DELIVERED")
    assert (running.status, sending.rows("RELEASED")) == (0, [(None, None)])


def test_a_tenants_token_server_is_guarded_as_its_endpoint_is(sending):
    with token_server() as server, Receiver(address="127.0.0.2") as receiver:
        sending.subscribe(receiver.url, oauth2=server.client, tenant="acme")
        sending.db.execute("SELECT webhook_publish('a', '{}', tenant => 'acme')")
        with sending.worker(tenant_allow_networks="127.0.0.2/32"):
            sending.rows("RELEASED")
    ((reason,),) = sending.db.execute("SELECT reason FROM webhook_releases")
    assert (reason, server.forms) == ("url_forbidden", [])


def test_parts_of_an_oauth2_client_can_be_cleared(records, settings, environ, db_url):
    client = {"token_url": "https://a.example/token", "client_id": "a", "client_secret": "b"}
    client |= {"scope": "write", "resource": "urn:a", "parameters": {"a": "b"}}
    ctx = Session(records.conn, settings(db_url), "dashboard")
    sub = subscriptions.edit_subscription(ctx, records.subscription().id, {"oauth2": client})
    commands = Commands(environ, db_url)
    clear = ("--clear=oauth2.resource", "--clear=oauth2-parameters")
    left = commands.json("subscription", "edit", sub.id, *clear)["oauth2"]
    assert (left["scope"], left.get("resource"), left.get("parameters")) == ("write", None, None)
    plain = records.subscription("plain").id
    assert commands.json("subscription", "edit", plain, *clear)["oauth2"] is None
    both = commands.run("subscription", "edit", sub.id, *clear, "--oauth2-resource=a", status=2)
    assert "oauth2.resource is both set and cleared" in both.stderr
