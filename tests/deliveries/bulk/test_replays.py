"""Drafting, starting and listing bulk replays. Tests commit: a draft sees only committed rows."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from psycopg import Connection

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError
from fencepost.models import Replay
from fencepost.shapes.convert import detailed_replay_json
from fencepost.store.history import deliveries
from fencepost.store.sending import bulk, replays
from support.factories import make_deliveries, make_subscription, pass_time, trail
from support.transitions import DANA, EVE, dead_letter, deliver, draft, lease, start


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url) as conn:
        yield conn


# drafts


def test_a_draft_counts_exactly_and_touches_nothing(db: Connection[Any]) -> None:
    sub, gone = make_subscription(db), make_subscription(db)
    dead = make_deliveries(db, sub, 6)
    dead_letter(db, dead)
    dead_letter(db, lost := make_deliveries(db, gone, 2))
    deliver(db, done := make_deliveries(db, sub, 3))
    db.execute("UPDATE webhook_subscriptions SET removed_at = now() WHERE id = %s", (gone,))
    db.execute(
        "INSERT INTO webhook_events (id, event_type, content_type, payload_bytes, node, erased_at)"
        " SELECT event_id, 'a', 'text/plain', 1, 'n', now() FROM webhook_deliveries WHERE id = %s",
        (dead[0],),
    )
    deliveries.discard_delivery(db, dead[1], actor=DANA)
    before = {one: trail(db, one) for one in [*dead, *lost, *done]}
    found = draft(db)
    assert (found.state, found.matched, found.eligible) == ("DRAFT", 8, 4)
    assert (found.requeued, found.skipped, found.remaining) == (0, 0, 4)
    assert found.filter == {"state": ["dlq"]}
    assert found.created_by == DANA
    assert found.expires_at - found.created_at == timedelta(minutes=15)
    assert {one: trail(db, one) for one in before} == before
    assert draft(db, state=["delivered"]).eligible == 3
    assert draft(db, discarded=["1"]).eligible == 1
    assert draft(db, id=[str(dead[2]), str(dead[3])]).eligible == 2
    assert draft(db, sub=[str(uuid4())]).matched == 0


def test_draft_counts_ineligible_by_reason_and_eligible_by_subscription(
    db: Connection[Any],
) -> None:
    sub, other, gone = (make_subscription(db) for _ in range(3))
    dead_letter(db, make_deliveries(db, sub, 4))
    dead_letter(db, dead := make_deliveries(db, other, 5))
    dead_letter(db, make_deliveries(db, gone, 3))
    deliver(db, make_deliveries(db, other, 2))
    db.execute("UPDATE webhook_subscriptions SET removed_at = now() WHERE id = %s", (gone,))
    db.execute(
        "INSERT INTO webhook_events (id, event_type, content_type, payload_bytes, node, erased_at)"
        " SELECT event_id, 'a', 'text/plain', 1, 'n', now() FROM webhook_deliveries WHERE id = %s",
        (dead[0],),
    )
    deliveries.discard_delivery(db, dead[1], actor=DANA)
    deliveries.replay_delivery(db, dead[2], actor=DANA)
    lease(db, [dead[2]])
    deliveries.replay_delivery(db, dead[3], actor=DANA)
    make_deliveries(db, sub)
    found = draft(db, state=["dlq", "delivered", "retried", "encrypted", "leased"])
    assert found.not_eligible == {
        "removed": 3, "erased": 1, "discarded": 1, "held": 1, "replayed": 1, "waiting": 1,
    }  # fmt: skip
    assert (found.matched, found.eligible, found.already_delivered) == (15, 7, 2)
    parts = replays.list_replay_parts(db, found.id)
    assert [(part.subscription_id, part.eligible) for part in parts] == [(sub, 4), (other, 3)]
    assert replays.summarize_replay_parts(db, found.id) == replays.ReplayPartsSummary(2, 4)
    shown = detailed_replay_json(found, parts)
    assert shown["not_eligible"] == found.not_eligible
    part = shown["subscriptions"][0]
    assert (part["subscription_id"], part["eligible"], part["requeued"]) == (str(sub), 4, 0)


def test_relative_bounds_are_fixed_when_drafted(db: Connection[Any]) -> None:
    dead_letter(db, make_deliveries(db, make_subscription(db)))
    since = {"from": ["-1h"]}
    found = draft(db, **since)  # type: ignore[arg-type]
    (pinned,) = found.filter["from"]
    assert pinned.endswith("Z")
    assert found.matched == 1


@pytest.mark.parametrize("rate", [0, -1, float("nan"), float("inf"), 1e9, "5", True])
def test_a_bad_rate_is_refused(db: Connection[Any], rate: Any) -> None:
    with pytest.raises(InvalidInputError) as caught:
        replays.draft_replay(db, DeliveryFilter(), rate=rate, actor=DANA)
    assert caught.value.field == "rate_per_second"


def test_a_draft_expires(db: Connection[Any]) -> None:
    found = draft(db)
    pass_time(db, 15 * 60)
    with pytest.raises(ConflictError, match="expired"):
        start(db, found)


# start


def test_start_requires_a_reason_if_the_draft_has_none(db: Connection[Any]) -> None:
    dead_letter(db, make_deliveries(db, make_subscription(db)))
    db.commit()
    with db.transaction():
        found = replays.draft_replay(db, DeliveryFilter(), actor=DANA)
    with pytest.raises(InvalidInputError) as caught:
        replays.start_replay(db, found.id, actor=EVE)
    assert caught.value.field == "reason"
    started = replays.start_replay(db, found.id, actor=EVE, reason="now I know")
    assert (started.state, started.reason, started.started_by) == ("RUNNING", "now I know", EVE)


def test_a_confirmation_must_be_the_eligible_number(db: Connection[Any]) -> None:
    dead_letter(db, make_deliveries(db, make_subscription(db), 2))
    found = draft(db)
    for wrong in (0, 1, 3):
        with pytest.raises(InvalidInputError) as caught:
            replays.start_replay(db, found.id, actor=EVE, confirm=wrong)
        assert caught.value.field == "confirm"
    assert start(db, found, confirm=2).state == "RUNNING"


def test_a_draft_with_nothing_to_send_again_is_not_started(db: Connection[Any]) -> None:
    dead_letter(db, dead := make_deliveries(db, make_subscription(db)))
    deliveries.discard_delivery(db, dead[0], actor=DANA)
    found = draft(db)
    with pytest.raises(ConflictError, match="of 1 deliveries that match its filter none"):
        start(db, found)


# get and list


def test_an_unknown_replay_is_not_found(db: Connection[Any]) -> None:
    with pytest.raises(NotFoundError):
        bulk.get_bulk_action(db, Replay, uuid4())
    with pytest.raises(NotFoundError):
        replays.start_replay(db, uuid4(), actor=DANA)
    with pytest.raises(NotFoundError):
        bulk.pause_resume_or_cancel(db, Replay, uuid4(), "cancel", actor=DANA)


def test_replays_are_listed_newest_first_without_drafts(db: Connection[Any]) -> None:
    dead_letter(db, make_deliveries(db, make_subscription(db)))
    found = [start(db, draft(db)) for _ in range(3)]
    draft(db)
    bulk.pause_resume_or_cancel(db, Replay, draft(db).id, "cancel", actor=DANA)
    page = bulk.list_non_draft_actions(db, Replay, limit=2)
    assert [one.id for one in page.rows] == [found[2].id, found[1].id]
    rest = bulk.list_non_draft_actions(db, Replay, limit=2, after=page.next)
    assert [one.id for one in rest.rows] == [found[0].id]
