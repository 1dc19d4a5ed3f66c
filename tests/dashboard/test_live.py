"""Live updates: the stream hub on a real database, and its server-sent event streams."""

import json
from collections.abc import Iterator, Mapping
from datetime import timedelta
from itertools import islice
from typing import Any
from uuid import UUID

import pytest
from flask import Flask
from flask.testing import FlaskClient

from fencepost.dashboard.live import DatabaseChangePoller, SseSubscriber, StreamHub
from fencepost.store.access import logins
from support.records import Records
from support.waiting import eventually


@pytest.fixture
def hub(source: DatabaseChangePoller) -> Iterator[StreamHub]:
    found = StreamHub(source, limit=3, interval=0.02)
    yield found
    found.stop_and_wait()


def told(hub: StreamHub, viewer: SseSubscriber) -> Mapping[str, Mapping[str, Any]]:
    return eventually(lambda: without_ticks(hub.wait_for_signals(viewer, seconds=1).signals))


def without_ticks(signals):
    return {name: data for name, data in signals.items() if name != "tick"}


def join(hub: StreamHub, *topics: str) -> SseSubscriber:
    viewer = hub.open_stream(frozenset(topics))
    assert viewer is not None
    assert list(told(hub, viewer)) == ["resync"]
    return viewer


def is_silent(hub: StreamHub, viewer: SseSubscriber) -> bool:
    """Return whether the stream gets no signal during ten more polls."""
    return not without_ticks(hub.wait_for_signals(viewer, seconds=0.2).signals)


def test_resumed_stream_gets_the_changes_since_its_mark(hub: StreamHub, records: Records) -> None:
    sub = records.subscription()
    viewer = join(hub, "overview", "dlq")
    mark = hub.wait_for_signals(viewer, seconds=0).mark
    hub.close_stream(viewer)
    idle = hub.open_stream(frozenset({"overview", "dlq"}), mark=mark)
    assert idle is not None
    assert is_silent(hub, idle), "nothing has changed since the mark"
    records.dead(sub.id, 1)
    late = hub.open_stream(frozenset({"dlq"}), mark=mark)
    assert late is not None
    assert told(hub, late) == {"dlq": {"delta": 1}}


def test_stream_ends_when_its_session_ends(hub: StreamHub, records: Records) -> None:
    cookies = [records.user(name) for name in ("leaves", "is disabled", "idles", "stays")]
    viewers = [
        hub.open_stream(frozenset({"overview"}), session=logins.hash_session_token(cookie))
        for cookie in cookies[:3]
    ]
    assert not any(
        hub.wait_for_signals(viewer, seconds=0.2).is_over for viewer in viewers if viewer
    )
    with records.conn.transaction():
        logins.log_out(records.conn, cookies[0])
    records.conn.execute("UPDATE webhook_users SET disabled_at = now() WHERE name = 'is disabled'")
    records.conn.execute(
        "UPDATE webhook_sessions SET last_seen_at = last_seen_at - %s WHERE credential_hash = %s",
        (logins.SESSION_IDLE_TIMEOUT + timedelta(seconds=1), logins.hash_session_token(cookies[2])),
    )
    for viewer in viewers:
        assert viewer is not None
        assert eventually(lambda one=viewer: hub.wait_for_signals(one, seconds=1).is_over)  # type: ignore[misc]
        hub.close_stream(viewer)
    stays = hub.open_stream(frozenset({"overview"}), session=logins.hash_session_token(cookies[3]))
    assert stays is not None
    told(hub, stays)
    assert not hub.wait_for_signals(stays, seconds=0.2).is_over


@pytest.mark.slow
def test_delivery_topic_signals_transitions_and_fenced_writes(
    hub: StreamHub, records: Records
) -> None:
    watched, other = records.deliveries(records.subscription().id, 2)
    viewer = join(hub, f"delivery:{watched}")
    lease = records.claim(watched)
    assert told(hub, viewer)["delivery"] == {"id": str(watched), "state": "LEASED", "seq": 3}
    records.attempt(lease)
    told(hub, viewer)
    records.expire(watched)
    told(hub, viewer)
    assert records.settle(lease, 200) is False
    assert told(hub, viewer)["delivery"]["state"] == "RETRIED"
    records.claim(other)
    assert is_silent(hub, viewer)


def test_stream_gets_signals_only_for_its_topics(hub: StreamHub, records: Records) -> None:
    sub = records.subscription()
    overview, queue = join(hub, "overview"), join(hub, "dlq")
    records.deliveries(sub.id)
    assert told(hub, overview) == {"overview": {}}
    assert is_silent(hub, queue)
    (dead,) = records.deliveries(sub.id)
    records.send(dead, 404)
    assert told(hub, queue) == {"dlq": {"delta": 1}}


def test_a_thousand_changes_are_one_signal(hub: StreamHub, records: Records) -> None:
    viewer = join(hub, "overview")
    records.deliveries(records.subscription().id, 1000)
    assert told(hub, viewer) == {"overview": {}}
    assert is_silent(hub, viewer)


@pytest.mark.bad_input(92)
def test_hub_limits_the_number_of_open_streams(hub: StreamHub) -> None:
    viewers = [hub.open_stream(frozenset({"overview"})) for _ in range(3)]
    assert hub.open_stream(frozenset({"overview"})) is None
    assert viewers[0] is not None
    hub.close_stream(viewers[0])
    hub.close_stream(viewers[0])
    assert hub.open_stream(frozenset({"overview"})) is not None


@pytest.mark.slow
def test_streams_get_a_resync_after_a_database_outage(hub: StreamHub, records: Records) -> None:
    viewer = join(hub, "overview")
    records.conn.execute("ALTER FUNCTION fencepost_now() RENAME TO fencepost_gone")
    records.conn.execute(
        "CREATE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE plpgsql AS"
        " $$BEGIN RAISE EXCEPTION USING ERRCODE = '57P03'; END$$"
    )
    records.conn.execute("GRANT EXECUTE ON FUNCTION fencepost_now() TO PUBLIC")
    eventually(lambda: viewer.is_new)
    records.conn.execute("DROP FUNCTION fencepost_now()")
    records.conn.execute("ALTER FUNCTION fencepost_gone() RENAME TO fencepost_now")
    assert told(hub, viewer) == {"resync": {}}


def test_stopping_the_hub_ends_waits_and_rejects_new_streams(hub: StreamHub) -> None:
    viewer = join(hub, "overview")
    hub.request_stop()
    assert hub.wait_for_signals(viewer, seconds=60).is_over
    assert hub.open_stream(frozenset()) is None


def events(answer: Any) -> Iterator[tuple[str, Any]]:
    """Read a stream as the browser does."""
    name = ""
    for chunk in answer.response:
        for line in chunk.decode().splitlines():
            kind, _, rest = line.partition(": ")
            if kind == "event":
                name = rest
            elif kind == "data":
                yield name, json.loads(rest)


@pytest.mark.slow
def test_a_stream_carries_signals_and_no_content(
    app: Flask, viewer: FlaskClient, records: Records
) -> None:
    (one,) = records.deliveries(records.subscription().id)
    answer = viewer.get(f"/live?t=delivery:{one},overview", buffered=False)
    assert answer.mimetype == "text/event-stream"
    assert answer.headers["Cache-Control"] == "no-store"
    assert answer.headers["X-Accel-Buffering"] == "no"
    found = events(answer)
    assert next(found) == ("resync", {})
    records.claim(one)
    signals = (event for event in islice(found, 5) if event[0] != "hb")
    assert dict(islice(signals, 2)) == {
        "delivery": {"id": str(one), "state": "LEASED", "seq": 3},
        "overview": {},
    }
    assert app.extensions["fencepost"].hub.stream_count == 1
    answer.close()
    assert app.extensions["fencepost"].hub.stream_count == 0


def test_stream_over_the_limit_gets_503_with_retry_after(viewer: FlaskClient) -> None:
    taken = [viewer.get("/live?t=overview", buffered=False) for _ in range(3)]
    full = viewer.get("/live?t=overview")
    assert (full.status_code, full.headers["Retry-After"]) == (503, "15")
    for answer in taken:
        answer.close()
    again = viewer.get("/live?t=overview", buffered=False)
    assert again.status_code == 200
    again.close()


def test_streams_end_when_the_server_stops(app: Flask, viewer: FlaskClient) -> None:
    answer = viewer.get("/live?t=overview", buffered=False)
    found = events(answer)
    assert next(found)[0] == "resync"
    app.extensions["fencepost"].hub.request_stop()
    assert [name for name, _ in found][-1] == "bye"
    answer.close()


@pytest.mark.parametrize(
    "topics", ["nonsense", "delivery:1", "delivery:", f"worker:{UUID(int=1)}", "overview,,x",
               ",".join(f"delivery:{UUID(int=number)}" for number in range(17))]
)  # fmt: skip
def test_an_unknown_topic_is_refused(viewer: FlaskClient, topics: str) -> None:
    assert viewer.get(f"/live?t={topics}").status_code == 422


def test_a_stream_needs_a_login(app: Flask) -> None:
    answer = app.test_client().get("/live?t=overview", headers={"Accept": "text/event-stream"})
    assert answer.status_code == 401


@pytest.mark.slow
@pytest.mark.bad_input(92)
def test_a_stream_holds_no_database_connection(viewer: FlaskClient, records: Records) -> None:
    answers = [viewer.get("/live?t=overview", buffered=False) for _ in range(3)]
    for answer in answers:
        assert next(events(answer))[0] == "resync"
    busy = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND "
    eventually(
        lambda: records.value(
            f"{busy} application_name = 'fencepost web' AND state LIKE 'idle in%%'"
        ) == 0
    )  # fmt: skip
    for answer in answers:
        answer.close()
