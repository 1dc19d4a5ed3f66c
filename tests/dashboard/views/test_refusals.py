"""A page's action that conflicts with its target's state is audited as refused."""

from collections.abc import Callable
from typing import Any

from flask.testing import FlaskClient

from support.records import Records


def test_action_that_gets_409_is_audited_as_refused(
    operator: FlaskClient, post: Callable[..., Any], draft: Callable[..., str], records: Records
) -> None:
    sub = records.subscription()
    (delivered,) = records.deliveries(sub.id)
    records.send(delivered, 200)
    records.dead(sub.id, 1)
    replay = draft(operator)
    assert post(operator, f"{replay}/cancel").status_code == 303
    for path in (f"/deliveries/{delivered}/discard", f"{replay}/resume"):
        assert post(operator, path, reason="obsolete").status_code == 409
    found = records.conn.execute(
        "SELECT action, target, affected, address, request_id IS NOT NULL"
        "  FROM webhook_operator_actions WHERE outcome = 'refused' ORDER BY id"
    ).fetchall()
    replay_id = replay.rpartition("/")[2]
    assert found == [
        ("delivery.discard", str(delivered), 0, "127.0.0.1", True),
        ("replay.resume", replay_id, 0, "127.0.0.1", True),
    ]
