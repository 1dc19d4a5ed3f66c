"""Replaying what a cancelled replay did not reach, and leaving out what was delivered."""

from urllib.parse import parse_qs, urlsplit
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

from fencepost.deliveries.states import State
from fencepost.models import Replay
from fencepost.store.rows import read_database_time
from fencepost.store.sending import bulk, replays
from support import factories, transitions
from support.dashboard import portal_client


def dead_letters_of(answer):
    """Return the URL of the draft that counts the dead letters of a choice."""
    return urlsplit(answer.location).path


def stored(records, url):
    return bulk.get_bulk_action(records.conn, Replay, UUID(url[-36:]))


def batch(records, url, limit=100):
    """Run one batch, and return the deliveries that the replay has queued."""
    conn, id_ = records.conn, UUID(url[-36:])
    with conn.transaction(), transitions.acting_as(conn, "worker"):
        transitions.take_turn(conn, id_, limit)
    query = "SELECT id FROM webhook_deliveries WHERE replay_id = %s"
    return {row[0] for row in conn.execute(query, (id_,))}


@pytest.mark.slow
@pytest.mark.parametrize("in_portal", [False, True])
def test_redraft_covers_exactly_the_deliveries_a_cancelled_replay_left(
    app, operator, post, records, in_portal
):
    sub = records.subscription(tenant="acme").id
    dead = set(records.dead(sub, 5))
    client, root = (portal_client(app, records), "/portal") if in_portal else (operator, "")

    def send(path, **fields):
        return client.post(path, data=fields) if in_portal else post(client, path, **fields)

    url = dead_letters_of(send(f"{root}/replays/new", since="-1d"))
    send(f"{url}/start", reason="outage", confirm=5)
    sent = batch(records, url, 2)
    assert send(f"{url}/redraft").status_code == 409
    for each in sent:
        records.send(each, 404)  # back in the DLQ
    send(f"{url}/cancel")
    records.dead(sub, 1)
    assert "Replay the remaining 3" in client.get(url).text

    expired = send(f"{url}/redraft").location
    records.conn.execute("UPDATE webhook_replays SET expires_at = fencepost_now()")
    assert f'action="{expired}/redraft"' in client.get(expired).text
    rest = send(f"{expired}/redraft").location
    assert 'replay-eligible">3</strong> deliveries?' in client.get(rest).text
    send(f"{rest}/start", reason="outage", confirm=3)
    assert batch(records, rest) == dead - sent
    assert "Nothing to replay" in client.get(send(f"{url}/redraft").location).text


def test_redraft_prefills_reason_rate_and_order_and_allows_changes(operator, post, draft, records):
    records.dead(records.subscription().id, 3)
    url = draft(operator)
    assert not replays.is_redraft(stored(records, url))
    post(operator, f"{url}/start", reason="outage", confirm=3, rate="2.5", order="newest_first")
    post(operator, f"{url}/cancel")
    rest = post(operator, f"{url}/redraft").location
    page = operator.get(rest).text
    for shown in ('value="outage"', 'value="2.5"', 'value="newest_first" checked'):
        assert shown in page
    post(operator, f"{rest}/start", reason="outage", confirm=3, rate="", order="oldest_first")
    assert stored(records, rest).kind_specific_options == {
        "rate_per_second": None,
        "order": "oldest_first",
    }


def test_redraft_of_a_backfill_keeps_its_period(operator, post, records):
    def publish(count):
        for _ in range(count):
            records.value("SELECT webhook_publish('a.b', '{}')")
        factories.fan_out(records.conn)

    publish(5)
    sub = records.subscription().id
    choice = urlsplit(
        post(operator, "/replays/new", sub=sub, choose="unsent", since="-1h").location
    )
    form = parse_qs(choice.query)
    url = post(operator, f"{choice.path}/start", **form, reason="late", confirm=5).location
    for each in batch(records, url, 2):
        records.send(each, 200)
    post(operator, f"{url}/cancel")
    assert "Replay the remaining 3" in operator.get(url).text
    rest = stored(records, post(operator, f"{url}/redraft").location)
    assert (rest.eligible, rest.filter) == (3, stored(records, url).filter)


@pytest.mark.parametrize("states", [["dlq", "delivered"], ["dlq", "delivered", "retried"]])
def test_mixed_selection_can_be_redrafted_without_delivered_deliveries(
    operator, post, records, states
):
    sub = records.subscription().id
    (delivered,) = records.deliveries(sub)
    records.send(delivered, 200)
    dead = records.dead(sub, 2)
    records.dead(sub, 1)
    url = post(operator, "/replays", pick=[delivered, *dead], state=states).location
    assert "Replay only the other 2" in operator.get(url).text
    url = post(operator, f"{url}/redraft", without="delivered").location
    assert "Replay only the other" not in operator.get(url).text
    post(operator, f"{url}/start", reason="fixed", confirm=2)
    assert batch(records, url) == set(dead)


def test_an_outage_is_replayed_by_from_and_to_in_the_readers_zone(operator, post, records):
    def typed():
        return (
            f"{read_database_time(records.conn).astimezone(ZoneInfo('Asia/Tokyo')):%Y-%m-%dT%H:%M}"
        )

    sub, dead, times = records.subscription().id, [], []
    for seconds in (0, 240, 480):
        dead.append(records.dead(sub, 2))
        factories.pass_time(records.conn, seconds + 120)
        times.append(typed())
        factories.pass_time(records.conn, seconds + 240)
    assert "Since the last success" in operator.get("/replays/new").text
    form = {"shown": "-1d,,,", "tz": "Asia/Tokyo", "sub": sub, "from": "custom"}
    wrong = post(operator, "/replays/new", **form, from_at=times[1], to_at=times[0])
    assert (wrong.status_code, "must be earlier than To" in wrong.text) == (422, True)
    url = dead_letters_of(post(operator, "/replays/new", **form, from_at=times[0], to_at=times[1]))
    post(operator, f"{url}/start", reason="outage", confirm=2)
    assert batch(records, url) == set(dead[1])
    url = dead_letters_of(post(operator, "/replays/new", **form | {"from": "last-success"}))
    assert stored(records, url).eligible == 4


def test_redraft_without_delivered_keeps_deliveries_that_failed_since(operator, post, records):
    delivered, failing = records.deliveries(records.subscription().id, 2)
    records.send(delivered, 200)
    states = [each.lower() for each in State]
    url = post(operator, "/replays", pick=[delivered, failing], state=states).location
    records.send(failing, 503)
    url = post(operator, f"{url}/redraft", without="delivered").location
    post(operator, f"{url}/start", reason="fixed", confirm=1)
    assert batch(records, url) == {failing}


def test_second_redraft_still_excludes_deliveries_already_replayed(operator, post, records):
    sub = records.subscription().id
    dead, (delivered,) = records.dead(sub, 2), records.deliveries(sub)
    records.send(delivered, 200)
    url = post(operator, "/replays", pick=[*dead, delivered], state=["dlq", "delivered"]).location
    post(operator, f"{url}/start", reason="fixed", confirm=3, again=1)
    (sent,) = batch(records, url, 1)
    records.send(sent, 404)
    post(operator, f"{url}/cancel")
    rest = post(operator, f"{url}/redraft").location
    rest = post(operator, f"{rest}/redraft", without="delivered").location
    assert stored(records, rest).eligible == 1
