"""One delivery's page: its timeline, its attempts, and its payload for those who may see it."""

import html
import re
import subprocess
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any
from uuid import UUID

import pytest
from flask.testing import FlaskClient

from fencepost.dashboard.ui import curl
from fencepost.dashboard.ui.exchange import body_excerpt
from fencepost.subscriptions.signing import signature_format_from_fields
from support.dashboard import Api, portal_client
from support.records import Records
from support.trails import taken_in, write
from support.transitions import make_failing


@pytest.fixture
def delivery(records: Records) -> UUID:
    (found,) = records.deliveries(records.subscription(headers={"X-Key": "hidden-value"}).id)
    records.send(found, 503)
    return found


@pytest.mark.parametrize(
    ("query", "field"),
    [("tab=x", "tab"), ("scale=log", "scale"), ("attempt=-1", "attempt"), ("before=x", "before")],
)
def test_invalid_parameter_gets_422_naming_the_field(
    viewer: FlaskClient, delivery: UUID, query: str, field: str
) -> None:
    answer = viewer.get(f"/deliveries/{delivery}?{query}")
    assert answer.status_code == 422
    assert f'data-field="{field}"' in answer.text


def test_page_explains_the_last_failure_and_the_next_attempt(
    viewer: FlaskClient, delivery: UUID
) -> None:
    page = viewer.get(f"/deliveries/{delivery}").text
    assert "Its last attempt ended with 503, which is retried." in page
    assert "Attempt 2 is due at" in page
    assert 'data-seg="sleeping"' in page


def test_received_is_the_trails_first_row_when_the_fan_out_was_late(viewer, records, delivery):
    records.conn.execute("ALTER TABLE webhook_deliveries DISABLE TRIGGER USER")
    records.conn.execute("UPDATE webhook_deliveries SET created_at = created_at + '1 hour'")
    page = viewer.get(f"/deliveries/{delivery}").text
    shown = re.search(r'<dt>Received</dt>.*?datetime="([^"]+)"', page, re.DOTALL)[1]
    first = records.value("SELECT created_at FROM webhook_delivery_attempts WHERE seq = 1")
    assert abs(datetime.fromisoformat(shown) - first) < timedelta(milliseconds=1)


def test_explanations_follow_the_readers_zone(viewer: FlaskClient, delivery: UUID) -> None:
    viewer.set_cookie("fencepost_zone", "Asia/Tokyo")
    page = viewer.get(f"/deliveries/{delivery}").text
    assert re.search(r"Attempt 2 is due at [-\d]+ [:.\d]+\+09:00", page)
    assert re.search(r"until [:\d]+\+09:00", page)


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (b"down\n  since   Tuesday", "down since Tuesday"),
        (b"<!doctype html><title>502 Bad &amp; Gateway</title><h1>x", "502 Bad & Gateway"),
        (b"<p>no title", ""),
        (b"x" * 300, "x" * 160 + "…"),
        (b"\xff\x00", None),
    ],
)
def test_response_body_excerpt_is_one_short_line(answer: bytes, words: str | None) -> None:
    assert body_excerpt(answer) == words


def test_page_quotes_the_failed_response_to_operators_only(
    operator: FlaskClient, viewer: FlaskClient, records: Records, delivery: UUID
) -> None:
    records.answer(delivery, 1, b"down since <Tuesday>")
    said = "<q>down since &lt;Tuesday&gt;</q>"
    assert said in operator.get(f"/deliveries/{delivery}").text
    assert said not in viewer.get(f"/deliveries/{delivery}").text
    records.send(delivery, 200)
    assert said not in operator.get(f"/deliveries/{delivery}").text


def test_page_json_and_csv_agree_on_the_timeline(
    viewer: FlaskClient, records: Records, delivery: UUID
) -> None:
    records.send(delivery, 200, "worker-b")
    found = viewer.get(f"/deliveries/{delivery}/timeline.json").json
    assert found is not None
    page = viewer.get(f"/deliveries/{delivery}").text
    for segment in found["segments"]:
        assert (
            f'data-seg="{segment["kind"]}" data-start-ms="{segment["start_ms"]}"'
            f' data-ms="{segment["duration_ms"]}"'
        ) in page
    rows = viewer.get(f"/deliveries/{delivery}/trail.csv").text.splitlines()
    assert len(rows) == len(found["rows"]) + 1
    assert rows[0].startswith("\ufeffseq,"), "Excel would not take it for UTF-8"


def test_an_attempt_shows_its_request_without_secrets(
    operator: FlaskClient, delivery: UUID
) -> None:
    page = operator.get(f"/deliveries/{delivery}/attempts/1").text
    assert "Fencepost-Attempt: 1" in page
    assert "webhook-signature: ••••" in page
    assert "X-Key: ••••" in page
    assert "hidden-value" not in page
    assert operator.get(f"/deliveries/{delivery}/attempts/2").status_code == 404
    assert operator.get(f"/deliveries/{delivery}/attempts/{'9' * 30}").status_code == 404


def test_two_attempts_are_open_at_once_without_javascript(operator, records, delivery):
    records.send(delivery, 200)
    for number, body in enumerate((b"first answer", b"second answer"), 1):
        records.answer(delivery, number, body)
    page = operator.get(f"/deliveries/{delivery}?attempt=1").text
    assert "second answer" not in page
    (both,) = re.findall(r'href="([^"#]+)#attempt-2">Show the request', page)
    page = operator.get(html.unescape(both)).text
    assert page.index("first answer") < page.index("second answer")


def test_an_erased_response_is_not_blamed_on_a_setting(app, operator, records, delivery):
    api = Api(app.test_client(), {"admin": records.token("admin")})
    api.post(f"/events/{records.value('SELECT id FROM webhook_events')}/erase")
    assert "were erased with the event" in operator.get(f"/deliveries/{delivery}/attempts/1").text


def test_only_a_reveal_decrypts_the_payload_and_is_audited(operator, post, records, delivery):
    records.give_payload(delivery, b'{"total": 4711}')
    reveals = "SELECT count(*) FROM webhook_operator_actions WHERE action = 'payload.reveal'"
    at = f"/deliveries/{delivery}"
    for path in (f"{at}?tab=payload", f"/_f{at}/attempt?attempt=1", f"/_f{at}/panel?tab=payload"):
        assert "total" not in operator.get(path).text.replace("total_ms", "")
    assert records.value(reveals) == 0
    page = post(operator, f"{at}/payload/reveal?attempt=1").text
    assert page.index("Fencepost-Attempt: 1") < page.index("4711") < page.index("Copy as curl")
    assert page.count("Fencepost-Attempt: 1") == 2, "the command repeats that attempt"
    assert records.value(reveals) == 1


def test_an_attempt_does_not_show_a_header_that_was_added_after_it(app, operator, records):
    api = Api(app.test_client(), {"admin": records.token("admin")})
    sub = str(records.subscription(tenant="acme").id)
    (id_,) = records.deliveries(UUID(sub))
    records.send(id_, 503)
    api.call("PATCH", f"/subscriptions/{sub}", json={"headers": {"X-Api-Key": "k"}})
    records.send(id_, 200)
    first, second = (operator.get(f"/deliveries/{id_}/attempts/{n}").text for n in (1, 2))
    assert "X-Api-Key" not in first
    assert "Changed after this attempt: headers." in first
    assert "X-Api-Key: ••••" in second
    assert "Changed after" not in second
    guest = portal_client(app, records)
    for number, is_told in ((1, True), (2, False)):
        page = guest.get(f"/portal/deliveries/{id_}/attempts/{number}").text
        assert ("was changed after this attempt" in page) == is_told
    assert "X-Api-Key" not in dict(api.get(f"/deliveries/{id_}/attempts/1")["headers"])


def test_dead_letter_links_to_its_incident_and_says_whether_the_endpoint_works(viewer, records):
    sub = records.subscription().id
    (dead,) = records.dead(sub, 1)
    assert "No success of the endpoint is known since." in viewer.get(f"/deliveries/{dead}").text
    records.send(records.deliveries(sub)[0], 200)
    page = viewer.get(f"/deliveries/{dead}").text
    assert "The endpoint works again" in page
    assert "See its incident" not in page
    down = records.subscription("down").id
    incident = make_failing(records, down)
    page = viewer.get(f"/deliveries/{records.dead(down, 1)[0]}").text
    assert "The endpoint is failing now." in page
    assert f'href="/incidents/{incident}">See its incident' in page


def test_viewer_sees_no_response_or_payload(viewer: FlaskClient, delivery: UUID) -> None:
    assert (
        "Only operators can view responses" in viewer.get(f"/deliveries/{delivery}/attempts/1").text
    )
    page = viewer.get(f"/deliveries/{delivery}?tab=payload").text
    assert "Operators can view the payload" in page
    assert "Reveal" not in page


def test_undecryptable_payload_gets_409_and_is_audited_as_refused(
    operator: FlaskClient, post: Callable[..., Any], records: Records, delivery: UUID
) -> None:
    answer = post(operator, f"/deliveries/{delivery}/payload/reveal")
    assert answer.status_code == 409
    assert "cannot be decrypted" in answer.text
    outcome = "SELECT outcome FROM webhook_operator_actions WHERE action = 'payload.reveal'"
    assert records.value(outcome) == "refused"


def test_long_trail_is_paginated(viewer: FlaskClient, records: Records) -> None:
    trail = taken_in()
    for token in range(1, 401):
        start = token * 1_000
        trail.add(start, "LEASED", "a", token).add(start, "RELEASED", "a", token, reason="draining")
        trail.add(start, "RETRIED", "a", token, delay_ms=0)
    begins = records.value("SELECT fencepost_now() - interval '1 day'")
    found = write(records.conn, records.subscription().id, trail, begins=begins)
    page = viewer.get(f"/deliveries/{found}").text
    assert "Rows 703 to 1,202 of 1,202" in page
    assert "more stages" in page
    assert "more stages" not in viewer.get(f"/deliveries/{found}?all=1").text
    assert "Rows 203 to 703 of" in viewer.get(f"/deliveries/{found}?tab=audit&before=703").text


@pytest.mark.parametrize("scheme", ["standard", "stripe", "prefixed"])
@pytest.mark.parametrize("body", ["plain", 'it\'s "$(id)" `id`\n\\ ünï', ""])
def test_curl_command_quotes_url_headers_and_body_for_the_shell(scheme: str, body: str) -> None:
    signature = signature_format_from_fields(
        {"signature_scheme": scheme, "signature_header": "X-Sig"}
    )
    command = curl.manual_send_commands(
        url="https://e.test/'$(id)", signature=signature, message_id="m'1",
        headers=[("X-Quote", "it's $(id)")], body=body, file_name="f.json",
    )  # fmt: skip
    script = 'curl() { cat; printf "|%s" "$@"; }; WEBHOOK_SECRET=whsec_c2VjcmV0\n' + command
    ran = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True)
    sent, *arguments = ran.stdout.split("|")
    assert sent == body
    assert "https://e.test/'$(id)" in arguments
    assert "X-Quote: it's $(id)" in arguments
    assert "uid=" not in ran.stdout
    assert "whsec_c2VjcmV0" not in command


def test_curl_command_reads_a_large_body_from_a_file() -> None:
    command = curl.manual_send_commands(
        url="https://e.test/***", signature=signature_format_from_fields({}), message_id="m",
        headers=[], body="x" * 9_000, file_name="event-1.json",
    )  # fmt: skip
    assert "BODY='event-1.json'" in command
    assert ": 'Fill in the masked parts.'" in command


def test_curl_command_sends_the_file_or_nothing(tmp_path):
    command = curl.manual_send_commands(
        url="https://e.test/", signature=signature_format_from_fields({}), message_id="m",
        headers=[], body="x" * 9_000, file_name="event-1.json",
    )  # fmt: skip
    assert not re.search(r"(^|\s)#", command), "an interactive zsh has no comments"
    script = f"curl() {{ echo sent; cat; }}; WEBHOOK_SECRET=whsec_c2VjcmV0\n{command}\necho open"

    def paste():
        return subprocess.run(
            ["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True, check=True
        )

    assert paste().stdout == "open\n"
    assert "Nothing was sent" in paste().stderr
    (tmp_path / "event-1.json").write_text("the payload\n")
    assert paste().stdout == "sent\nthe payload\nopen\n"
