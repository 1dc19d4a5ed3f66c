"""The mail page and API: test messages, unsent mail, and the roles that see recipients."""

import re
from types import SimpleNamespace
from uuid import uuid4

import pytest

from fencepost.operations.context import Caller
from fencepost.operations.mail import list_mail_about_incident
from fencepost.store.health import mail
from support.dashboard import Api
from support.factories import pass_time


def state(client, url):
    return re.search(r'data-testid="mail-(\w+)"', client.get(url).text)[1]


def try_to_send(records, error):
    mail.record_send_outcome(records.conn, mail.claim_message(records.conn), error, is_final=False)


def test_test_mail_page_shows_waiting_late_and_failed_states(admin, post, records):
    url = post(admin, "/settings/mail", recipient=" ops@example.com ").location
    assert state(admin, url) == "waiting"
    pass_time(records.conn, 30)
    assert state(admin, url) == "late"
    assert "FENCEPOST_SMTP_URL" in admin.get(url).text
    try_to_send(records, "the mail server answered 554 <no>")
    assert state(admin, url) == "failed"
    assert "554 &lt;no&gt;" in admin.get(url).text


def test_test_mail_claimed_by_a_worker_shows_as_sending_not_late(admin, post, records):
    url = post(admin, "/settings/mail", recipient="ops@example.com").location
    mail.claim_message(records.conn)
    pass_time(records.conn, 30)
    assert state(admin, url) == "sending"


def test_operator_mail_is_listed_despite_many_newer_tenant_messages(admin, records):
    item = {"title": "shop is failing", "is_good": False}
    mail.queue_mail_for_operators(records.conn, ["oncall@example.com"], [item])
    records.conn.execute(
        "INSERT INTO webhook_mail (tenant, recipient, items, created_at)"
        " SELECT 't' || n, 'a@b.test', items, created_at + '1 second'"
        " FROM webhook_mail, generate_series(1, 50) AS n"
    )
    assert "oncall@example.com" in admin.get("/settings/mail").text


def test_the_page_lists_a_message_until_it_is_sent(admin, records):
    item = {"title": "<shop> is failing", "about": "", "text": "", "is_good": False}
    mail.queue_mail_for_operators(records.conn, ["oncall@example.com"], [item])
    assert "&lt;shop&gt; is failing" in admin.get("/settings/mail").text
    try_to_send(records, "the mail server answered 451")
    page = admin.get("/settings/mail").text
    assert "retrying" in page
    assert "answered 451" in page
    pass_time(records.conn, 120)
    try_to_send(records, None)
    assert 'data-testid="unsent"' not in admin.get("/settings/mail").text


def test_api_reports_a_test_mail_as_waiting_then_sent(app, records):
    api = Api(app.test_client(), {"admin": records.token("admin")})
    queued = api.post("/mail/tests", json={"recipient": "ops@example.com"}, status=201)
    try_to_send(records, None)
    assert (queued["state"], api.get(f"/mail/tests/{queued['id']}")["state"]) == ("waiting", "sent")


@pytest.mark.parametrize(
    "recipient", ["", "ops", "a@b.test, c@d.test", "a@b.test\r\nBcc: c@d.test"]
)
def test_test_mail_needs_exactly_one_valid_recipient(admin, post, records, recipient):
    assert post(admin, "/settings/mail", recipient=recipient).status_code == 422
    assert records.value("SELECT count(*) FROM webhook_mail") == 0


@pytest.mark.parametrize("role", ["viewer", "operator", "admin"])
def test_audit_log_shows_a_mail_recipient_only_to_admins(app, as_role, post, records, role):
    admin = app.test_client()
    admin.set_cookie("fencepost_session", records.user("root", "admin"))
    post(admin, "/settings/mail", recipient="oncall@example.com")
    reader, api = as_role(role), {"Authorization": f"Bearer {records.token(role)}"}
    may_see = reader.get("/settings/mail").status_code == 200
    assert may_see == (role == "admin")
    for answer in (reader.get("/audit"), app.test_client().get("/api/v1/audit", headers=api)):
        assert "mail.test" in answer.text
        assert ("oncall@" in answer.text) == may_see


@pytest.mark.parametrize("role", ["viewer", "operator", "admin"])
def test_incident_mail_shows_its_recipient_only_to_admins(records, role):
    incident = uuid4()
    item = {"title": "shop is failing", "is_good": False, "incident_id": str(incident)}
    mail.queue_mail_for_operators(records.conn, ["oncall@example.com"], [item])
    try_to_send(records, "the mail server answered 450 <OnCall@example.com> is busy")
    ctx = SimpleNamespace(conn=records.conn, caller=Caller("dana", role=role))
    now = records.value("SELECT fencepost_now()")
    (message,) = list_mail_about_incident(ctx, incident, None, now)
    assert message.state == "retrying"
    assert ("oncall@" in repr(message).lower()) == (role == "admin")
