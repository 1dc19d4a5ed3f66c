"""``fencepost listen`` and the polls behind it."""

import base64
import json
import os
import random
import signal
import sys
from contextlib import ExitStack, contextmanager
from functools import partial
from uuid import uuid4

import psycopg
import pytest
from click.testing import CliRunner
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from standardwebhooks import Webhook, WebhookVerificationError

from fencepost.cli.root import cli
from fencepost.operations import listening as polls
from fencepost.store.connections import confine_to_tenant
from fencepost.store.history import listen
from support.dashboard import Api, start, stop
from support.ports import free_port
from support.programs import Running
from support.receiver import Answer, Receiver
from support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def tenant():
    return f"tenant-{uuid4().hex}"


@pytest.fixture
def bound(app, records, tenant):
    return Api(app.test_client(), {"admin": records.token("operator", tenant=tenant)})


@pytest.fixture(scope="module")
def subscribe(api):
    with Receiver() as endpoint:
        yield partial(api.subscribe, url=endpoint.url)


def publish(conn, tenant, event_type="a.b", payload="{}"):
    query = "SELECT webhook_publish(%s, %s, tenant => %s)"
    return str(conn.execute(query, (event_type, payload, tenant)).fetchone()[0])


class Listener:
    def __init__(self, api, **terms):
        self.api, self.terms = api, terms
        assert self.poll() == []

    def poll(self):
        heard = self.api.post("/listen/poll", json=self.terms)
        self.terms["cursor"] = heard["cursor"]
        return heard["data"]

    def ids(self):
        return [event["event_id"] for event in self.poll()]


def test_poll_omits_event_types_on_hold(api, bound, owner, tenant):
    listener = Listener(bound)
    hold = api.call("POST", "/holds", json={"event_types": ["wrong.*"], "reason": "x"}).json
    publish(owner, tenant, "wrong.total")
    other = publish(owner, tenant)
    assert listener.ids() == [other]
    api.post(f"/holds/{hold['id']}/release", json={})


def test_late_commit_is_returned_once_and_delays_no_other_event(bound, owner, database, tenant):
    publish(owner, tenant)
    listener = Listener(bound)
    with psycopg.connect(database) as slow, psycopg.connect(database) as undone:
        late = publish(slow, tenant)
        publish(undone, tenant)
        prompt = publish(owner, tenant)
        assert (listener.ids(), listener.ids()) == ([prompt], [])
        undone.rollback()
    cursor = listener.terms["cursor"]
    assert (listener.ids(), listener.ids()) == ([late], [])
    listener.terms["cursor"] = cursor  # as after a lost response
    assert listener.ids() == [late]


def test_events_of_interleaved_transactions_are_returned_exactly_once(
    bound, database, tenant, monkeypatch
):
    monkeypatch.setattr(listen, "MAX_EVENTS_PER_POLL", 3)
    listener, rng, heard, committed = Listener(bound), random.Random(7), [], []
    with ExitStack() as stack:
        open_ = {stack.enter_context(psycopg.connect(database)): [] for _ in range(5)}
        for _ in range(300):
            conn, die = rng.choice(list(open_)), rng.random()
            if die < 0.6:
                open_[conn].append(publish(conn, tenant))
            elif die < 0.8:
                conn.commit()
                committed += open_[conn]
                open_[conn] = []
            elif die < 0.85:
                conn.rollback()
                open_[conn] = []
            else:
                monkeypatch.setattr(polls, "_MAX_POLL_RESPONSE_BYTES", rng.choice([1, 100]))
                heard += listener.ids()
    committed += [id_ for ids in open_.values() for id_ in ids]
    while ids := listener.ids():
        heard += ids
    assert len(committed) > 100
    assert sorted(heard) == sorted(committed)


def test_poll_filters_by_tenant_event_type_and_subscription(api, subscribe, bound, owner, tenant):
    sub = subscribe(name=tenant, tenant=tenant, event_types=["a.*"], filter="payload.n > 1")
    other = subscribe(tenant=tenant, event_types=["z"])
    listeners = [
        Listener(bound),
        Listener(api, tenant=tenant, event_types=["b"]),
        Listener(bound, subscription=tenant),
        Listener(api),
        Listener(api, tenant="*"),
    ]
    small, large = (publish(owner, tenant, "a.b", json.dumps({"n": n})) for n in (1, 2))
    broken, b = publish(owner, tenant), publish(owner, tenant, "b")
    foreign, nobodys = publish(owner, "globex"), publish(owner, None)
    tests = [api.post(f"/subscriptions/{s['id']}/test", status=202)["id"] for s in (sub, other)]
    own = [small, large, broken, b]
    assert [listeners[n].ids() for n in (0, 1, 3, 4)] == [
        [*own, *tests], [b], [nobodys], [*own, foreign, nobodys, *tests],
    ]  # fmt: skip
    heard = listeners[2].poll()
    assert [(each["event_id"], each["outcome"], bool(each["body"])) for each in heard] == [
        (small, "filtered", False), (large, "sent", True), (broken, "filter_failed", False),
        (tests[0], "sent", True),
    ]  # fmt: skip
    assert heard[-1]["headers"]["Fencepost-Test"] == "true"
    bound.post("/listen/poll", json={"tenant": "globex"}, status=403)
    api.post("/listen/poll", role="viewer", status=403)


def test_poll_reports_an_erased_payload_and_continues(api, bound, fan_out, owner):
    owner.execute("DELETE FROM webhook_tenant_outbox")
    listener = Listener(bound)
    erased, _ = (bound.publish("a.b", b"1")["id"] for _ in range(2))
    fan_out()
    api.post(f"/events/{erased}/erase")
    assert [each["outcome"] for each in listener.poll()] == ["not_tried", "sent"]


def test_listening_is_audited_at_the_start_and_then_hourly(api, bound, owner, tenant, monkeypatch):
    def entries():
        return len(api.get(f"/audit?action=listen.poll&target={tenant}")["data"])

    listener = Listener(bound)
    publish(owner, tenant)
    assert listener.poll()
    assert entries() == 1
    monkeypatch.setattr(polls, "MIN_SECONDS_BETWEEN_AUDITS", 0)
    assert (listener.poll(), entries()) == ([], 1)
    publish(owner, tenant)
    assert (len(listener.poll()), entries()) == (1, 2)
    api.post("/listen/poll", json=listener.terms | {"tenant": tenant})  # with another token
    assert entries() == 3


def test_a_cursor_that_could_miss_events_is_refused(bound, monkeypatch):
    cursor = Listener(bound).terms["cursor"]
    assert bound.post("/listen/poll", json={"cursor": cursor[:-9]}, status=422)["field"] == "cursor"
    monkeypatch.setattr(listen, "MAX_POSITION_AGE_SECONDS", 0)
    assert bound.post("/listen/poll", json={"cursor": cursor}, status=422)["field"] == "cursor"


def test_events_are_indexed_only_while_a_listener_is_active(bound, owner, records, tenant):
    query = "SELECT written_in FROM webhook_events WHERE id = %s"
    owner.execute("SELECT setval('webhook_listened_until', extract(epoch FROM now())::bigint - 1)")
    assert records.value(query, publish(owner, tenant)) is None
    Listener(bound)
    assert records.value(query, publish(owner, tenant)) is not None


@pytest.mark.parametrize("is_bound", [False, True])
def test_a_poll_reads_only_new_events(records, database, tenant, is_bound):
    conn = records.conn
    insert = (
        "INSERT INTO webhook_events (id, event_type, content_type, payload_bytes, node, tenant,"
        " written_in) SELECT gen_random_uuid(), 'a', 'a/b', 0, 'n', %s, nullif(n %% 3, 0)"
        " FROM generate_series(1, 10000) n"
    )
    rows_read = (
        "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class"
        " WHERE relname LIKE 'webhook\\_events%%'"
    )
    position = listen.read_new_events(conn, None).position_after_events(0)
    with psycopg.connect(database) as slow:
        new = [publish(slow, tenant)]
        publish(conn, tenant)
        position = listen.read_new_events(conn, position, tenant=tenant).position_after_events(1)
    new += [publish(conn, tenant)]
    with conn.transaction(force_rollback=True):
        conn.execute(insert, (tenant,))
        before = records.value(rows_read)
        if is_bound:
            confine_to_tenant(conn, tenant)
        poll = listen.read_new_events(conn, position, tenant=tenant)
        assert [str(event.id) for event in poll.events] == new
        assert 0 < records.value(rows_read) - before < 20


# The command


@contextmanager
def listening(url, token, log, *arguments):
    with Receiver(502) as proxy:
        environ = {"FENCEPOST_URL": url, "FENCEPOST_TOKEN": token, "PATH": os.environ["PATH"]}
        environ |= dict.fromkeys(["http_proxy", "HTTP_PROXY", "ALL_PROXY"], proxy.url)
        command = [sys.executable, "-P", "-m", "fencepost", "listen", *arguments]
        with Running(command, environ, log) as program:
            eventually(lambda: "Ready" in log.read_text() or not program.is_running)
            yield log.read_text().partition("signatures with ")[2].split()[0]
            program.send(signal.SIGINT)
            assert program.wait() == 0
        assert proxy.connections == 0
    assert "Traceback" not in log.read_text()


def test_forwarded_request_uses_the_http_method_and_header_templates(
    api, site, records, tenant, tmp_path
):
    token = records.token("operator", tenant=tenant, scopes=["listen"])
    lines = ["X-Parts: {event.type} {event.refs.order} {secret}"]
    with Receiver() as local:
        api.subscribe(tenant=tenant, url=local.url, http_method="PATCH", header_templates=lines)
        arguments = ["--subscription", "orders", "--forward-to", str(local.port)]
        with listening(site, token, tmp_path / "log", *arguments) as secret:
            api.publish(f"a.b?tenant={tenant}&ref=order:7", b"{}")
            (got,) = local.wait_for(1)
    assert (got.method, got.header("X-Parts")) == ("PATCH", f"a.b 7 {secret}")


def test_forwarded_request_matches_a_workers_except_for_secrets(
    api, site, records, environment, tenant, tmp_path
):
    token, log = records.token("operator", tenant=tenant, scopes=["listen"]), tmp_path / "log"
    worker = [sys.executable, "-P", "-m", "fencepost.worker"]
    with Receiver() as real, Receiver() as local, Running(worker, environment, tmp_path / "worker"):
        sub = api.subscribe(
            tenant=tenant, url=real.url, filter="payload.n > 1", transform='{"m": payload.n}',
            headers={"X-Key": "production"},
        )  # fmt: skip
        arguments = ["--subscription", "orders", "--forward-to", f"{local.port}/hooks"]
        arguments += ["--header", "Host: shop.test"]
        with listening(site, token, log, *arguments, "--header", "X-Key: mine") as secret:
            trace = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01", "tracestate": "a=1"}
            for body in (b'{"n": 1}', b'{"n": 2}'):
                event = api.publish(f"a.b?tenant={tenant}", body, headers=trace)["id"]
            (theirs,), (ours,) = real.wait_for(1), local.wait_for(1)
            eventually(lambda: f"a.b  {event}  200  " in log.read_text())
    assert "payload.n > 1 is false" in log.read_text()
    assert ours.header("Host") == "shop.test"
    assert (ours.target, ours.body) == ("/hooks", theirs.body)
    assert Webhook(secret).verify(ours.body, dict(ours.headers)) == {"m": 2}
    with pytest.raises(WebhookVerificationError):
        Webhook(sub["secret"]).verify(ours.body, dict(ours.headers))
    sent, expected = ({k.lower(): v for k, v in each.headers} for each in (ours, theirs))
    assert sent.keys() == expected.keys()
    assert (sent["traceparent"], sent.get("tracestate")) == (trace["traceparent"], None)
    assert {name for name in sent if sent[name] != expected[name]} - {"webhook-timestamp"} == {
        "host", "webhook-signature", "fencepost-delivery", "x-key",
    }  # fmt: skip
    assert len(api.get(f"/deliveries?tenant={tenant}")["data"]) == 1
    again = CliRunner().invoke(cli, ["listen", "--print-secret", "--url", site, "--token", token])
    assert again.stdout == f"{secret}\n"


def test_listen_resumes_after_a_dashboard_restart_and_a_lost_connection(
    records, environment, tenant, tmp_path
):
    address, log = f"127.0.0.1:{free_port()}", tmp_path / "log"
    environ = {**os.environ, **environment, "FENCEPOST_BIND": address}
    url, token = f"http://{address}", records.token("operator", tenant=tenant)
    with ExitStack() as stack:
        local = stack.enter_context(Receiver())
        dashboard = start(environ, tmp_path / "dashboard", url)
        stack.callback(lambda: stop(dashboard))
        with listening(url, token, log, "--forward-to", local.url, "--json"):
            events = [publish(records.conn, tenant)]
            local.wait_for(1)
            stop(dashboard)
            eventually(lambda: "Waiting for Fencepost" in log.read_text())
            events += [publish(records.conn, tenant)]
            dashboard = start(environ, tmp_path / "dashboard", url)
            local.wait_for(2)
            records.conn.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                " WHERE datname = current_database() AND application_name = 'fencepost web'"
            )
            events += [publish(records.conn, tenant)]
            eventually(lambda: events[-1] in log.read_text())
    lines = [json.loads(line) for line in log.read_text().splitlines() if line.startswith("{")]
    assert [(line["event_id"], line["status"]) for line in lines] == [(id_, 200) for id_ in events]
    assert [request.header("webhook-id") for request in local.requests] == events


def test_each_failure_of_the_local_server_is_printed(subscribe, site, records, tenant, tmp_path):
    subscribe(tenant=tenant, signature_scheme="ed25519", failure_text="nope")
    token, log, port = records.token("operator", tenant=tenant), tmp_path / "log", free_port()

    def shows(text):
        event = publish(records.conn, tenant)
        eventually(lambda: text in log.read_text().partition(event)[2])

    arguments = ["--subscription", "orders", "--forward-to", f"127.0.0.1:{port}", "--deadline", "2"]
    arguments += ["--header", "X-Key: mine", "--header", "Host: shop.test"]
    with listening(site, token, log, *arguments) as key:
        shows("connection refused")
        with Receiver(port=port) as local:
            for answer, text in (
                (Answer(500, body="\x1b[2Jbro\x9bken\rover\x07".encode()), "over\\u0007"),
                (Answer(200, body=b"nope: mine at shop.test"), "    nope: *** at shop.test"),
                (Answer(307, {"Location": "/elsewhere"}), "307"),
                (Answer(end="before_head"), "closed without an answer"),
                (Answer(hold=True), "no response within 2 s"),
            ):
                local.script = lambda _, answer=answer: answer
                shows(text)
    assert log.read_bytes().decode().replace("\n", "").isprintable()
    assert len(local.requests) == 5
    request = local.requests[0]
    signed = f"{request.header('webhook-id')}.{request.header('webhook-timestamp')}.".encode()
    Ed25519PublicKey.from_public_bytes(base64.b64decode(key.removeprefix("whpk_"))).verify(
        base64.b64decode(request.header("webhook-signature").removeprefix("v1a,")),
        signed + request.body,
    )


@pytest.mark.parametrize(
    ("arguments", "status", "words"),
    [
        (["--forward-to", "ftp://localhost"], 2, "expected a URL"),
        (["--forward-to", "localhost:port"], 2, "expected a URL"),
        ([], 2, "add --forward-to"),
        (["--print-secret", "--secret", "hunter2!"], 2, "whsec_"),
        (["--print-secret", "--header", "webhook-id: 1"], 2, "a reserved header"),
        (["--print-secret", "--subscription", "absent"], 1, "no subscription named"),
        (["--print-secret", "--token", "fp_wrong"], 1, "unknown, expired or revoked"),
    ],
)
def test_bad_arguments_print_a_one_line_error(site, role_tokens, arguments, status, words):
    environ = {"FENCEPOST_URL": site, "FENCEPOST_TOKEN": role_tokens["operator"]}
    done = CliRunner().invoke(cli, ["listen", *arguments], env=environ)
    assert (done.exit_code, done.stderr.count("\n")) == (status, 1), done.stderr
    assert words in done.stderr
    assert "hunter2" not in done.stderr
