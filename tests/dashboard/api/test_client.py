"""The Python client: every operation against the real server, and its retries and errors."""

import re
import traceback
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import ANY
from uuid import UUID, uuid4

import pytest
import requests
from flask import Flask
from requests.adapters import HTTPAdapter

from fencepost import client as errors
from fencepost.client import Fencepost, NewEvent
from fencepost.dashboard.api.openapi import describe_api
from fencepost.errors import InvalidInputError
from support import dying_dashboard
from support.dashboard import Role
from support.example_pages import play_sources
from support.receiver import Answer, Receiver, in_turn
from support.records import Records
from support.transitions import make_failing


@pytest.fixture(name="fencepost", scope="module")
def _fencepost(site: str, role_tokens: Mapping[Role, str]) -> Iterator[Fencepost]:
    with Fencepost(site, role_tokens["admin"]) as client:
        yield client


@pytest.fixture(name="asked")
def _asked(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str]]:
    """The method and path of each request that was sent."""
    asked: list[tuple[str, str]] = []
    send = HTTPAdapter.send

    def noting(self: HTTPAdapter, request: requests.PreparedRequest, **options: Any) -> Any:
        asked.append((str(request.method).lower(), str(request.path_url)))
        return send(self, request, **options)

    monkeypatch.setattr(HTTPAdapter, "send", noting)
    return asked


@pytest.mark.slow
def test_client_covers_every_api_operation(
    app: Flask, fencepost: Fencepost, records: Records, asked: list[tuple[str, str]]
) -> None:
    use_events(fencepost)
    use_event_types(fencepost, "catalogued")
    use_subscriptions(fencepost)
    sub = records.subscription("reached")
    dead, *others = records.dead(sub.id, 6)
    use_deliveries(fencepost, records, dead)
    use_bulk_actions(fencepost, sub.id, len(others))
    records.beat("worker-a")
    use_figures(fencepost)
    use_incidents(fencepost, records)
    use_sources(fencepost, records)
    use_people(fencepost)
    use_tenants(fencepost, "acme")
    for path, operations in describe_api(app)["paths"].items():
        pattern = re.compile(re.sub(r"\{\w+\}", "[^/]+", path))
        for method in operations:
            places = [place.partition("?")[0] for verb, place in asked if verb == method]
            assert any(map(pattern.fullmatch, places)), f"{method} {path}"


def test_hold_release_can_be_forced_after_a_failed_discard(fencepost, records):
    draft = fencepost.discards.draft(unsent=True, type="forced.*", since="-1h", reason="wrong")
    fencepost.discards.start(draft["id"])
    records.conn.execute(
        "UPDATE webhook_discards SET state = 'FAILED', failure = 'x' WHERE id = %s", (draft["id"],)
    )
    hold = fencepost.holds.start("bad deploy", event_types=["forced.*"])
    with pytest.raises(errors.ConflictError):
        fencepost.holds.release(hold["id"])
    assert fencepost.holds.release(hold["id"], force=True)["released_at"]
    records.conn.execute("DELETE FROM webhook_discard_rules WHERE id = %s", (draft["id"],))


def test_metadata_takes_the_applications_own_ids(fencepost):
    hooks = fencepost.subscriptions
    id_ = hooks.create("zap", "http://127.0.0.1:9009/", metadata={"zap": 7, "old": "x"})["id"]
    assert hooks.update(id_, metadata={"old": None})["metadata"] == {"zap": "7"}
    assert [each["id"] for each in hooks.list(metadata={"zap": 7})] == [id_]


def use_events(fencepost: Fencepost) -> None:
    published = fencepost.publish("reach.all", {"n": 1}, idempotency_key="reach")
    assert fencepost.publish("reach.all", {"n": 1}, idempotency_key="reach")["duplicate"]
    several = fencepost.publish_many([("reach.all", [1]), NewEvent("reach.all", b"\n", "a/b")])
    assert [each["duplicate"] for each in several] == [False, False]
    assert fencepost.event(several[1]["id"])["content_type"] == "a/b"
    assert fencepost.event(published["id"])["deliveries"] is None
    assert fencepost.listen(cursor=fencepost.listen()["cursor"])["data"] == []
    assert fencepost.subscriptions.try_expressions(filter="true", event_types=["reach.*"])["data"]


def use_event_types(fencepost, name):
    types = fencepost.event_types
    assert types.create(name, schema={"type": "object"}) == types.get(name)
    assert types.update(name, schema=None)["has_schema"] is False
    assert types.import_file(f"- {{name: '{name}', group: A}}".encode())["updated"] == [name]
    assert [each["group"] for each in types.list() if each["name"] == name] == ["A"]
    types.delete(name)
    with pytest.raises(errors.NotFoundError):
        types.get(name)


@pytest.mark.parametrize("name", ["import", "orders/update", "customer:created"])
def test_event_type_methods_accept_unusual_names(fencepost, name):
    use_event_types(fencepost, name)


def use_subscriptions(fencepost: Fencepost) -> None:
    subscriptions = fencepost.subscriptions
    added = subscriptions.create("all", "http://127.0.0.1:9009/", event_types=["a.*"], ordered=True)
    id_ = added["id"]
    assert added["secret"].startswith("whsec_")
    assert subscriptions.update(id_, event_types=None, name="none")["event_types"] == ["*"]
    assert subscriptions.pause(id_, reason="they asked")["paused_reason"] == "they asked"
    assert subscriptions.resume(id_)["state"] == "active"
    assert subscriptions.reveal_secret(id_)["secret"] == added["secret"]
    assert subscriptions.rotate_secret(id_, overlap=timedelta(hours=1))["secret"] != added["secret"]
    assert subscriptions.revoke_secret(id_)["revoked"] == 1
    assert not subscriptions.test(id_)["duplicate"]
    assert id_ in {each["id"] for each in subscriptions.list()}
    subscriptions.update(id_, signature_scheme="ed25519")
    assert subscriptions.public_keys(id_)["data"][0]["key"].startswith("whpk_")
    subscriptions.delete(id_)
    with pytest.raises(errors.NotFoundError):
        subscriptions.get(id_)


def use_deliveries(fencepost: Fencepost, records: Records, dead: UUID) -> None:
    deliveries = fencepost.deliveries
    records.give_payload(dead, b"[1.10]")
    assert deliveries.reveal_payload(dead)["sha256"]
    with pytest.raises(errors.NotFoundError, match="no transformed body"):
        deliveries.reveal_body(dead)
    assert deliveries.get(dead)["state"] == "DLQ"
    assert deliveries.timeline(dead)["explanation"]["causes"]
    assert deliveries.attempt(dead, 1)["rows"]
    assert deliveries.replay(dead, reason="repaired")["state"] == "RETRIED"
    event = deliveries.discard(dead)["event_id"]
    assert fencepost.erase_event(event, reason="they asked")["erased_at"]
    found = deliveries.list(
        since=timedelta(hours=1), state=["dlq"], sub=deliveries.get(dead)["subscription_id"]
    )
    assert str(dead) in {each["id"] for each in found}


def use_bulk_actions(fencepost: Fencepost, sub: UUID, count: int) -> None:
    replays, discards = fencepost.replays, fencepost.discards
    draft = replays.draft(sub=str(sub), discarded="0", rate_per_second=5)
    assert (draft["state"], draft["eligible"]) == ("DRAFT", count)
    assert replays.start(draft["id"], reason="repaired", confirm=count)["state"] == "RUNNING"
    assert replays.pause(draft["id"])["state"] == "PAUSED"
    assert replays.wait(draft["id"], timeout=0)["state"] == "PAUSED"
    assert replays.resume(draft["id"])["state"] == "RUNNING"
    with pytest.raises(TimeoutError, match="RUNNING"):
        replays.wait(draft["id"], timeout=0)
    assert replays.cancel(draft["id"])["state"] == "CANCELLED"
    assert replays.wait(draft["id"], timeout=0)["requeued"] == 0
    rest = replays.redraft(draft["id"])
    assert (rest["state"], rest["eligible"], rest["rate_per_second"]) == ("DRAFT", count, 5)
    assert draft["id"] in {each["id"] for each in replays.list()}
    assert fencepost.deliveries.causes(sub=str(sub))["data"][0]["count"] == count
    assert replays.draft_backfill(sub, since="-1h")["state"] == "DRAFT"
    given_up = discards.draft(sub=str(sub), until="-0s", reason="obsolete")
    assert discards.start(given_up["id"])["state"] == "RUNNING"
    assert discards.cancel(given_up["id"]) == discards.get(given_up["id"])
    assert given_up["id"] in {each["id"] for each in discards.list()}


def use_people(fencepost: Fencepost) -> None:
    users, tokens = fencepost.users, fencepost.tokens
    added = users.add("Eve", role="viewer")
    id_ = added["id"]
    assert "/login/" in users.reset_password(id_)["login_url"]
    assert users.set_role(id_, "operator")["role"] == "operator"
    assert users.disable(id_)["disabled_at"]
    assert users.enable(id_) in users.all()
    assert users.end_sessions(id_)["name"] == "Eve"
    assert users.get(id_)["sessions"] == []
    made = tokens.create("shop", role="operator", scopes=["events"], days=30)
    assert made["token"].startswith("fp_")
    revoked = tokens.revoke(made["id"])
    assert revoked.pop("children") == []
    assert revoked in tokens.all()


def use_tenants(fencepost, tenant):
    tenants = fencepost.tenants
    assert tenants.create(tenant, max_in_flight=3) in tenants.list()
    assert tenants.update(tenant, max_in_flight=None)["max_in_flight"] is None
    added = fencepost.subscriptions.create("own", "http://127.0.0.1:9009/", tenant=tenant)
    assert [each["id"] for each in fencepost.subscriptions.list(tenant=tenant)] == [added["id"]]
    assert list(fencepost.events(tenant=tenant)) == []
    assert tenant in [row["tenant"] for row in tenants.report()["data"]]
    assert tenants.pause(tenant, reason="they asked")["paused_reason"] == "they asked"
    assert tenants.resume(tenant)["state"] == "active"
    assert "/portal/login/" in tenants.portal_link(tenant, read_only=True)["url"]
    assert tenants.end_sessions(tenant) == tenants.end_sessions(tenant)
    tenants.delete(tenant)
    shown = tenants.get(tenant)
    unread = [source["name"] for source in fencepost.sources.list()]  # no relay confirms an erasure
    assert (shown["tenant"], shown["awaited_sources"]) == (tenant, unread)
    assert shown["state"] == ("removing" if unread else "removed")


@pytest.mark.parametrize("tenant", ["..", "a/pause", "%2F?# 'é"])
def test_any_tenant_id_survives_a_url(fencepost, tenant):
    use_tenants(fencepost, tenant)


def use_incidents(fencepost, records):
    sub = records.subscription("troubled").id
    id_ = make_failing(records, sub)
    assert [each["id"] for each in fencepost.incidents.list(sub=sub)] == [str(id_)]
    assert fencepost.incidents.get(id_)["timeline"]
    assert fencepost.incidents.send_missing(id_)["replay"]
    assert fencepost.incidents.discard_missing(id_, count=0) == {"discards": [], "passed_by": 0}
    hold = fencepost.holds.start("bad deploy", event_types=["held.*"])
    assert hold["id"] in [each["id"] for each in fencepost.holds.list()]
    assert fencepost.holds.release(hold["id"])["released_at"]
    message = fencepost.mail.test("ops@example.com")
    assert fencepost.mail.get_test(message["id"])["state"] == "waiting"


def use_sources(fencepost, records):
    play_sources(records)
    assert fencepost.sources.list()[0] == fencepost.sources.get("billing") | {"lag_seconds": ANY}
    assert fencepost.sources.pause("billing")["state"] == "paused"
    assert fencepost.sources.resume("billing")["state"] != "paused"
    first, _ = fencepost.sources.refused("billing")
    assert fencepost.sources.retry("billing", code="invalid_json") == 2
    assert fencepost.sources.discard("billing", ids=[first["id"]]) == 1


def use_figures(fencepost: Fencepost) -> None:
    assert fencepost.stats(since=timedelta(hours=1))["received"]
    assert fencepost.steps()["step_seconds"] == 1800
    assert {each["kind"] for each in fencepost.search("reached")} == {"subscription"}
    assert fencepost.workers().keys() == {"data", "fenced"}
    assert fencepost.alerts() == []
    assert next(fencepost.actions(outcome="done"))["actor"] == "token the admin"
    assert fencepost.keys()
    assert fencepost.is_alive()
    assert fencepost.is_ready()
    assert fencepost.is_sending()
    assert "fencepost_dead_letters" in fencepost.metrics()
    assert fencepost.document()["openapi"].startswith("3.1")


def test_list_iterates_over_all_pages(fencepost, records, asked):
    sub = records.subscription("long")
    made = records.deliveries(sub.id, 1105)
    found = [each["id"] for each in fencepost.deliveries.list(sub=str(sub.id))]
    assert sorted(found) == sorted(map(str, made))
    assert len(asked) == 3


@pytest.mark.slow
def test_retry_after_a_server_crash_publishes_once(
    make_site: Callable[..., str],
    role_tokens: Mapping[Role, str],
    count_events: Callable[[], int],
    tmp_path: Path,
) -> None:
    grave = tmp_path / "grave"
    url = make_site(dying_dashboard.__file__, str(grave))
    before = count_events()
    with Fencepost(url, role_tokens["operator"]) as client:
        published = client.publish("lost.answer", {"n": 1})
        assert grave.exists()
        grave.unlink()
        several = client.publish_many([("lost.answer", 1), ("lost.answer", 2)])
        assert grave.exists()
    assert all(each["duplicate"] for each in (published, *several))
    assert count_events() == before + 3


PROBLEM = b'{"code": "busy", "detail": "Try again.", "field": "url", "line": 3, "request_id": "7"}'


@pytest.mark.parametrize(
    ("answer", "made"),
    [
        (Answer(503, {"Retry-After": "0"}), 2),  # the request had no effect
        (Answer(429), 2),
        (Answer(502), 1),  # the request may have had an effect
        (Answer(end="before_head"), 1),
    ],
)
def test_unkeyed_post_is_retried_only_if_it_certainly_had_no_effect(
    answer: Answer, made: int
) -> None:
    script = in_turn(answer, Answer(body=b"{}"))
    with Receiver(script) as server, Fencepost(server.url, "t") as client:
        try:
            client.deliveries.discard(uuid4())
        except errors.UnavailableError, errors.NoAnswerError:
            assert made == 1
        assert len(server.requests) == made


def test_token_is_stripped_and_never_appears_in_errors() -> None:
    script, secret = in_turn(Answer(200, body=b"ok")), uuid4().hex
    with Receiver(script) as server, Fencepost(server.url, f"{secret}\r\n") as client:
        assert client.is_alive()
        assert server.requests[0].header("Authorization") == f"Bearer {secret}"
    with pytest.raises(ValueError, match="the token contains") as told:
        Fencepost(server.url, f"{secret}\nword")
    assert secret not in "".join(traceback.format_exception(told.value))


@pytest.mark.slow
@pytest.mark.parametrize("answer", [502, 504, Answer(end="in_head"), Answer(end="before_head")])
def test_gets_and_requests_with_an_idempotency_key_are_retried(answer: Any) -> None:
    body = Answer(200, body=b'{"id": "1", "duplicate": true}')
    with Receiver(in_turn(answer, body)) as server, Fencepost(server.url, "t") as client:
        assert client.publish("a", b"1")["duplicate"]
        first, second = server.requests
        assert first.header("Idempotency-Key") == second.header("Idempotency-Key")
    with Receiver(in_turn(answer, body)) as server, Fencepost(server.url, "t") as client:
        assert client.deliveries.get("7")["id"] == "1"
        assert len(server.requests) == 2


@pytest.mark.parametrize(
    ("status", "kind"),
    [
        (400, errors.InvalidRequestError),
        (401, errors.UnauthenticatedError),
        (403, errors.ForbiddenError),
        (404, errors.NotFoundError),
        (409, errors.ConflictError),
        (422, errors.InvalidRequestError),
        (429, errors.TooManyRequestsError),
        (503, errors.UnavailableError),
        (500, errors.ApiError),
        (302, errors.ApiError),
    ],
)
def test_each_error_status_raises_its_exception_class(
    status: int, kind: type[errors.ApiError]
) -> None:
    headers = {"Location": "http://127.0.0.1:1/"}
    script = in_turn(Answer(status, headers, PROBLEM), Answer(status, headers, b"<html>"))
    with Receiver(script) as server, Fencepost(server.url, "t", retries=0) as client:
        with pytest.raises(kind, match=f"{status} busy: Try again") as caught:
            client.event("7")
        assert type(caught.value) is kind
        told = caught.value
        assert (told.status, told.field, told.line, told.request_id) == (status, "url", 3, "7")
        with pytest.raises(kind, match=f"{status} http_error"):
            client.event("7")


def test_unreachable_server_raises_no_answer_error() -> None:
    with Fencepost("http://127.0.0.1:1", "t", retries=0) as client:
        assert not client.is_alive()
        with pytest.raises(errors.NoAnswerError, match="GET /api/v1/workers"):
            client.workers()


def test_a_netrc_does_not_take_the_tokens_place(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "netrc").write_text("machine 127.0.0.1 login root password hunter2")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    with Receiver(Answer(body=b"{}")) as server, Fencepost(server.url, "t") as client:
        client.workers()
        assert server.requests[0].header("Authorization") == "Bearer t"


@pytest.mark.parametrize("name", ["customers/erase", "pod-created", "customer:created"])
def test_the_client_publishes_any_event_type_and_python_values(fencepost, name):
    payload = {"id": uuid4()}
    for published in (fencepost.publish(name, payload), *fencepost.publish_many([(name, payload)])):
        assert fencepost.event(published["id"])["event_type"] == name
    with pytest.raises(InvalidInputError, match="idempotency_key must be a str"):
        fencepost.publish(name, {}, idempotency_key=7.5)


@pytest.mark.parametrize("key", ["5€", "two\nlines"])
def test_idempotency_key_invalid_in_a_header_is_rejected_before_sending(fencepost, asked, key):
    with pytest.raises(InvalidInputError, match="Idempotency-Key must be printable ASCII"):
        fencepost.publish("a.b", {}, idempotency_key=key)
    with pytest.raises(InvalidInputError, match="Idempotency-Key must be printable ASCII"):
        fencepost.tenants.create("acme", idempotency_key=key)
    assert asked == []
