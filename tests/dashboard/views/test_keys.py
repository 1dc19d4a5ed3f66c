"""Encryption key ids, and deliveries that wait for a missing key, in pages, API and metrics."""

from collections.abc import Callable
from datetime import timedelta
from html import unescape
from typing import Any
from uuid import UUID

import pytest
from flask.testing import FlaskClient

from fencepost.deliveries.states import Cause, State
from fencepost.encryption.keyring import Keyring
from fencepost.store.sending.settlements import (
    LeaseOutcome,
    read_missing_encryption_keys,
    record_lease_outcomes,
    record_missing_encryption_keys,
)
from support.records import Records

WHY = "key k1 sealed this and is not in the keyring: put it back"


@pytest.fixture
def give_back(records: Records) -> Callable[[UUID], None]:
    """Claim a delivery and release it, like a worker that lacks its key."""

    def act(delivery: UUID) -> None:
        lease = records.claim(delivery)
        released = LeaseOutcome(
            lease, State.LEASED, Cause.RELEASE, delay=timedelta(seconds=30), message=WHY,
            reason="key_unavailable",
        )  # fmt: skip
        record_lease_outcomes(records.conn, [released], worker_id=lease.worker_id)
        record_missing_encryption_keys(records.conn, {delivery: WHY})

    return act


@pytest.mark.slow
def test_deliveries_waiting_for_a_missing_key_show_in_pages_and_metrics(
    viewer: FlaskClient, records: Records, give_back: Callable[[UUID], None]
) -> None:
    records.beat()
    first, second = records.deliveries(records.subscription().id, 2)
    assert "keyless" not in viewer.get("/overview").text
    give_back(first)
    (noted,) = read_missing_encryption_keys(records.conn)
    give_back(second)
    give_back(first)
    (waiting,) = read_missing_encryption_keys(records.conn)
    assert (waiting.why, waiting.count, waiting.since) == (WHY, 2, noted.since)
    page = viewer.get("/overview").text
    assert "2 deliveries are waiting for a key" in page
    assert WHY in page
    told = unescape(viewer.get(f"/deliveries/{first}").text)
    assert "It has waited since " in told
    assert WHY in told
    assert "fencepost_deliveries_without_key 2.0" in viewer.get("/metrics").text

    records.send(first, 200)
    records.discard(second)
    assert read_missing_encryption_keys(records.conn) == []
    assert "keyless" not in viewer.get("/overview").text


def test_workers_that_cannot_reach_kms_are_shown_as_unable_to_deliver(
    viewer: FlaskClient, records: Records
) -> None:
    trouble = "AWS KMS cannot be asked (ConnectTimeoutError)"
    for worker in ("well", "ill"):
        records.beat(worker)
    (delivery,) = records.deliveries(records.subscription().id)
    records.conn.execute(
        "UPDATE webhook_workers SET trouble = %s, trouble_since = fencepost_now()"
        " WHERE worker_id = 'ill'",
        (trouble,),
    )
    assert "1 of 2 workers cannot deliver" in viewer.get("/overview").text
    assert trouble in viewer.get("/workers").text
    assert trouble not in viewer.get(f"/deliveries/{delivery}").text
    records.conn.execute("UPDATE webhook_workers SET state = 'stopped' WHERE worker_id = 'well'")
    assert (
        f"No worker can claim deliveries: {trouble}" in viewer.get(f"/deliveries/{delivery}").text
    )


def test_the_ids_of_keys_are_shown_and_never_the_keys(
    make_app: Callable[..., Any], records: Records, give_back: Callable[[UUID], None]
) -> None:
    new, old, endpoint = (Keyring.generate_key_setting() for _ in range(3))
    client = make_app(keys=f"{new},{old}", endpoint_keys=endpoint).test_client()
    client.set_cookie("fencepost_session", records.user("vera", "viewer"))
    (delivery,) = records.deliveries(records.subscription().id)
    give_back(delivery)
    page = client.get("/settings").text
    told = client.get(
        "/api/v1/keys", headers={"Authorization": f"Bearer {records.token('viewer')}"}
    ).json
    ids = [key.partition(":")[0] for key in (new, old, endpoint)]
    assert [(key["id"], key["role"]) for key in told["data"]] == [
        (ids[0], "seals"),
        (ids[1], "opens"),
        (ids[2], "seals"),
    ]
    assert [(each["why"], each["count"]) for each in told["waiting"]] == [(WHY, 1)]
    assert told["unavailable"] == {}
    for key in (new, old, endpoint):
        key_id, _, secret = key.partition(":")
        assert key_id in page
        assert secret not in page
