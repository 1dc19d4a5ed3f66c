"""The form that publishes an event."""

import html
import re

import pytest

from fencepost.store.history import events


def test_publish_form_publishes_its_payload_once_if_submitted_twice(
    operator, post, records, keyring
):
    form = {"event_type": " a.b ", "tenant": "acme", "payload": '{"é":\r\n 1.0}', "once": "7"}
    form["new_tenant"] = "acme"
    id_ = post(operator, "/events", **form).location.removeprefix("/events/")
    assert post(operator, "/events", **form).status_code == 409
    event = events.get_event(records.conn, id_)
    assert (event.event_type, event.tenant) == ("a.b", "acme")
    sealed = records.value("SELECT sealed FROM webhook_payloads")
    about = {"event_id": event.id, "event_type": "a.b", "content_type": event.content_type}
    assert keyring.unseal_payload(sealed, **about) == '{"é":\n 1.0}'.encode()
    assert (
        records.value(
            "SELECT target FROM webhook_operator_actions WHERE outcome = 'done' ORDER BY id DESC"
        )
        == id_
    )


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("payload", "{</textarea>"),
        ("event_type", "a b"),
        ("event_type", "fencepost.x"),
        ("tenant", "*"),
    ],
)
def test_invalid_publish_form_marks_the_field_and_keeps_the_input(
    operator, post, records, field, value
):
    answer = post(operator, "/events", **{"event_type": "a.b", "payload": "{}", field: value})
    assert answer.status_code == 422
    assert re.search(rf'name="{field}"[^>]*aria-invalid', answer.text)
    assert html.escape(value) in answer.text
    assert records.value("SELECT count(*) FROM webhook_events") == 0
