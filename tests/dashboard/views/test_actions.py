"""Actions on a single delivery or subscription, and their confirmation pages."""

import re
from collections.abc import Callable
from typing import Any
from uuid import UUID

import pytest
from flask.testing import FlaskClient

from support.factories import trail
from support.records import Records

Post = Callable[..., Any]
MODAL = {"HX-Request": "true", "HX-Target": "div#modal-body"}


def state(records: Records, id_: UUID) -> str:
    return str(records.value("SELECT current_state FROM webhook_deliveries WHERE id = %s", id_))


def test_a_dead_letter_is_replayed(operator: FlaskClient, post: Post, records: Records) -> None:
    (dead,) = records.dead(records.subscription().id, 1)
    asked = operator.get(f"/deliveries/{dead}/confirm/replay").text
    assert "Replay this delivery?" in asked
    answer = post(operator, f"/deliveries/{dead}/replay", reason="repaired")
    assert (answer.status_code, answer.location) == (303, f"/deliveries/{dead}")
    assert trail(records.conn, dead)[-2:] == ["REPLAYED", "RETRIED"]
    page = operator.get(f"/deliveries/{dead}").text
    assert "user operator person: repaired" in page


def test_replay_makes_a_waiting_retry_due_now(
    operator: FlaskClient, post: Post, records: Records
) -> None:
    (sleeping,) = records.deliveries(records.subscription().id)
    records.send(sleeping, 503)
    assert (
        "The next attempt is made now"
        in operator.get(f"/deliveries/{sleeping}/confirm/replay").text
    )
    post(operator, f"/deliveries/{sleeping}/replay")
    due = "SELECT next_attempt_at <= fencepost_now() FROM webhook_deliveries WHERE id = %s"
    assert records.value(due, sleeping) is True


def test_discarded_dead_letter_leaves_the_dlq_list(
    operator: FlaskClient, post: Post, records: Records
) -> None:
    (dead,) = records.dead(records.subscription().id, 1)
    assert str(dead) in operator.get("/dlq").text
    assert post(operator, f"/deliveries/{dead}/discard", reason="known").status_code == 303
    assert str(dead) not in operator.get("/dlq").text
    page = operator.get(f"/deliveries/{dead}").text
    assert "discarded" in page
    assert "confirm/replay" in page


def test_replaying_a_delivery_in_flight_gets_409_with_its_state(
    operator: FlaskClient, post: Post, records: Records
) -> None:
    (dead,) = records.dead(records.subscription().id, 1)
    assert post(operator, f"/deliveries/{dead}/replay").status_code == 303
    records.attempt(records.claim(dead))
    answer = post(operator, f"/deliveries/{dead}/replay")
    assert answer.status_code == 409
    assert "is ATTEMPTED" in answer.text
    assert state(records, dead) == "ATTEMPTED"
    assert "Not possible now" in operator.get(f"/deliveries/{dead}/confirm/replay").text


@pytest.mark.parametrize(
    ("made_so", "reason"),
    [
        (
            "UPDATE webhook_subscriptions SET removed_at = fencepost_now()",
            "subscription was removed",
        ),
        ("UPDATE webhook_events SET erased_at = fencepost_now()", "payload was erased"),
    ],
)
@pytest.mark.parametrize("dead", [True, False])
def test_unreplayable_delivery_has_no_replay_button_and_gets_409(
    operator: FlaskClient, post: Post, records: Records, made_so: Any, reason: str, *, dead: bool
) -> None:
    sub = records.subscription()
    if dead:
        (found,) = records.dead(sub.id, 1)
    else:
        (found,) = records.deliveries(sub.id)
        records.send(found, 503)
    before = state(records, found)
    assert "confirm/replay" in operator.get(f"/deliveries/{found}").text
    records.conn.execute(made_so)
    page = operator.get(f"/deliveries/{found}").text
    assert "confirm/replay" not in page
    assert "confirm/discard" in page
    assert reason in page
    asked = operator.get(f"/deliveries/{found}/confirm/replay").text
    assert "Not possible now" in asked
    assert reason in asked
    answer = post(operator, f"/deliveries/{found}/replay")
    assert answer.status_code == 409
    assert reason in answer.text
    assert state(records, found) == before


def test_overlong_replay_reason_gets_422(
    operator: FlaskClient, post: Post, records: Records
) -> None:
    (dead,) = records.dead(records.subscription().id, 1)
    answer = post(operator, f"/deliveries/{dead}/replay", reason="x" * 1000)
    assert answer.status_code == 422
    assert 'aria-invalid="true"' in answer.text
    assert state(records, dead) == "DLQ"


def test_confirmation_pages_also_render_as_modal_fragments(
    operator: FlaskClient, draft: Callable[..., str], records: Records
) -> None:
    sub = records.subscription()
    (dead,) = records.dead(sub.id, 1)
    url = draft(operator)
    for path in (
        f"/deliveries/{dead}/confirm/replay", url, f"/subscriptions/{sub.id}/confirm/pause",
        f"{url}/confirm/cancel",
    ):  # fmt: skip
        fragment = operator.get(path, headers=MODAL).text
        assert fragment.lstrip().startswith('<div class="card"'), path
        assert 'hx-target="#modal-body"' in fragment
        assert "hx-post" not in operator.get(path).text.split("<main")[1]


def test_a_subscription_is_added_and_its_secret_shown_once(
    admin: FlaskClient, post: Post, records: Records
) -> None:
    answer = post(
        admin, "/subscriptions", name="acme", url="https://acme.test/token-0123456789abcdef/in",
        event_types="invoice.* order.paid", max_attempts="7", signature_scheme="standard",
        retry_preset="", signature_header="",
    )  # fmt: skip
    assert answer.status_code == 201
    secret = re.search(r"whsec_[A-Za-z0-9+/=]+", answer.text)
    assert secret is not None
    assert answer.headers["Cache-Control"] == "no-store"
    id_ = records.value("SELECT id FROM webhook_subscriptions")
    page = admin.get(f"/subscriptions/{id_}?tab=settings").text
    assert secret[0] not in page
    assert "invoice.*" in page


def test_invalid_subscription_form_marks_the_faulty_field(admin: FlaskClient, post: Post) -> None:
    for field, fields in {
        "url": {"name": "x", "url": "http://10.0.0.1/"},
        "name": {"name": "", "url": "https://acme.test/"},
        "max_attempts": {"name": "x", "url": "https://acme.test/", "max_attempts": "many"},
        "event_types": {"name": "x", "url": "https://acme.test/", "event_types": "a..b"},
    }.items():
        answer = post(admin, "/subscriptions", **fields)
        assert answer.status_code == 422, field
        assert f'id="fault-{field}"' in answer.text
        assert f'aria-describedby="fault-{field}"' in answer.text


def test_editing_a_subscription_keeps_its_unchanged_fields(
    admin: FlaskClient, operator: FlaskClient, post: Post, records: Records
) -> None:
    sub = records.subscription(
        "acme", url="https://acme.test/token-0123456789abcdef/in", backoff_base_seconds=7,
        max_in_flight=3, headers={"X-Key": "secret"},
    )  # fmt: skip
    url, save = (f"/subscriptions/{sub.id}/{last}" for last in ("edit", "update"))
    assert operator.get(url).status_code == 403
    assert url in admin.get(f"/subscriptions/{sub.id}?tab=settings").text
    page = admin.get(url).text
    assert "0123456789abcdef" not in page
    given = dict(re.findall(r'<input id="[^"]*" name="([^"]*)"[^>]*? value="([^"]*)"', page))
    assert given["max_in_flight"] == "3"
    given |= {"signature_scheme": "standard", "retry_preset": ""}
    before = records.conn.execute("SELECT * FROM webhook_subscriptions").fetchone()
    wanted = {**given, "name": "acme 2", "max_in_flight": "", "rate_limit_per_second": "2.5"}
    assert post(admin, save, **wanted, ordered="1").status_code == 303
    query = (
        "SELECT name, max_in_flight, rate_limit_per_second, ordered, backoff_base_seconds,"
        " endpoint_sealed, headers_sealed FROM webhook_subscriptions"
    )
    row = records.conn.execute(query).fetchone()
    assert row is not None
    assert before is not None
    assert row[:5] == ("acme 2", None, 2.5, True, 7)
    assert row[5] in before
    assert row[6] in before
    answer = post(admin, save, **{**given, "max_attempts": "many"})
    assert answer.status_code == 422
    assert 'id="fault-max_attempts"' in answer.text


def test_a_subscription_is_paused_with_a_reason_and_resumed(
    operator: FlaskClient, post: Post, records: Records
) -> None:
    sub = records.subscription()
    records.deliveries(sub.id, 2)
    assert "2 deliveries are waiting" in operator.get(f"/subscriptions/{sub.id}/confirm/pause").text
    post(operator, f"/subscriptions/{sub.id}/pause", reason="their maintenance")
    assert "their maintenance" in operator.get(f"/subscriptions/{sub.id}").text
    post(operator, f"/subscriptions/{sub.id}/resume")
    assert records.value("SELECT state FROM webhook_subscriptions") == "active"


def test_sending_a_test_event_redirects_to_its_page(
    operator: FlaskClient, post: Post, records: Records
) -> None:
    sub = records.subscription()
    answer = post(operator, f"/subscriptions/{sub.id}/test")
    assert answer.status_code == 303
    assert "fencepost.test" in operator.get(answer.location).text


def test_secrets_are_rotated_and_revoked(admin: FlaskClient, post: Post, records: Records) -> None:
    sub = records.subscription()
    rotated = post(admin, f"/subscriptions/{sub.id}/rotate-secret")
    assert "whsec_" in rotated.text
    valid = (
        "SELECT count(*) FROM webhook_signing_secrets"
        " WHERE expires_at IS NULL OR expires_at > fencepost_now()"
    )
    assert records.value(valid) == 2
    assert "confirm/revoke-secret" in admin.get(f"/subscriptions/{sub.id}?tab=settings").text
    assert post(admin, f"/subscriptions/{sub.id}/revoke-secret").status_code == 303
    assert records.value(valid) == 1
    assert "confirm/revoke-secret" not in admin.get(f"/subscriptions/{sub.id}?tab=settings").text


def test_a_removed_subscription_keeps_its_page(
    admin: FlaskClient, post: Post, records: Records
) -> None:
    sub = records.subscription()
    assert post(admin, f"/subscriptions/{sub.id}/remove").status_code == 303
    page = admin.get(f"/subscriptions/{sub.id}").text
    assert "Removed" in page
    assert "confirm/pause" not in page
    assert post(admin, f"/subscriptions/{sub.id}/pause").status_code == 404


def test_operator_gets_403_on_an_admin_actions_confirmation_page(
    operator: FlaskClient, records: Records
) -> None:
    sub = records.subscription()
    assert operator.get(f"/subscriptions/{sub.id}/confirm/remove").status_code == 403
    assert operator.get(f"/subscriptions/{sub.id}/confirm/nonsense").status_code == 404
