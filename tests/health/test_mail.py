"""E-mail to customers and operators, through a real SMTP server."""

import asyncio
import hmac
import json
import re
import shlex
import socket
import ssl
from contextlib import ExitStack, closing
from dataclasses import replace
from datetime import timedelta
from email import message_from_bytes, policy
from email.message import EmailMessage
from functools import partial
from unittest.mock import Mock

import pytest
import trustme
from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult

from fencepost.deliveries.customer_wording import PORT_WITHOUT_TLS_MESSAGE
from fencepost.deliveries.states import Cause
from fencepost.errors import InvalidInputError, SettingsError
from fencepost.health.alerts import AlertKind, ThresholdBreach
from fencepost.models import ErrorClass
from fencepost.operations.checks.sending import check_mail_tried_recently, check_unsent_mail
from fencepost.producer import Producer
from fencepost.publish import publish_internal_events
from fencepost.shapes.convert import alert_json
from fencepost.store.configuration import tenants
from fencepost.store.configuration.subscriptions import resume_subscription, turn_off_subscription
from fencepost.store.health import alerts, mail
from fencepost.store.health.excuses import withdraw_failures
from fencepost.store.history.deliveries import discard_delivery, replay_delivery
from fencepost.store.sending.holds import add_hold
from fencepost.store.sending.settlements import pause_after_410_gone
from fencepost.text import check_email_address
from fencepost.worker.jobs import smtp
from fencepost.worker.jobs.health import send_notices, update_alerts
from fencepost.worker.jobs.mail import SendMailStep
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.worker import Worker
from support import ROOT
from support.factories import make_deliveries, make_subscription, pass_time
from support.ports import free_port
from support.receiver import Answer, Receiver, in_turn
from support.transitions import (
    attempt,
    dead_letter,
    deliver,
    fail,
    follow_alerts,
    roll,
    settle,
    tracker,
)
from support.waiting import eventually
from support.workers import WorkerThread

# aiosmtpd warns of its own deprecated attribute.
pytestmark = pytest.mark.filterwarnings("ignore:Session.login_data:DeprecationWarning")

MINUTE, HOUR, DAY = 60, 3600, 86_400


class Inbox:
    """A mail server that wants TLS and a password."""

    def __init__(self, authority, *, scheme="smtp", name="127.0.0.1", logins=("PLAIN", "LOGIN")):
        self.password = b"p@ss"
        self.before_confirming = lambda: None
        self.messages, self.refusal, self.step = [], None, "RCPT"
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        authority.issue_cert(name).configure_cert(context)
        tls = {"tls_context": context, "require_starttls": True, "auth_required": True}
        if scheme == "smtps":
            tls = {"ssl_context": context, "auth_require_tls": False}
        self.server = Controller(
            self, "127.0.0.1", free_port(), server_hostname="mail.test", ready_timeout=60,
            authenticator=self.log_in, **tls,
            auth_exclude_mechanism={"PLAIN", "LOGIN", "CRAM-MD5"} - set(logins),
        )  # fmt: skip
        self.url = f"{scheme}://sender:p%40ss@127.0.0.1:{self.server.port}"

    def log_in(self, *given):
        return AuthResult(success=given[-1].password == self.password, handled=False)

    async def auth_CRAM__MD5(self, server, _arguments):  # noqa: N802
        digest = hmac.new(self.password, b"<1@mail.test>", "md5").hexdigest()
        answer = await server.challenge_auth("<1@mail.test>")
        return AuthResult(success=answer.decode() == f"sender {digest}", handled=False)

    def _refuse(self, step):
        return self.refusal if step == self.step else None

    async def handle_MAIL(self, _server, _session, envelope, address, _options):  # noqa: N802
        envelope.mail_from = address
        return self._refuse("MAIL") or "250 OK"

    async def handle_RCPT(self, _server, _session, envelope, address, _options):  # noqa: N802
        envelope.rcpt_tos.append(address)
        return self._refuse("RCPT") or "250 OK"

    async def handle_DATA(self, _server, _session, envelope):  # noqa: N802
        if not self._refuse("DATA"):
            self.messages.append(message_from_bytes(envelope.content, policy=policy.default))
        await asyncio.to_thread(self.before_confirming)
        return self._refuse("DATA") or "250 OK"


@pytest.fixture
def serve(tmp_path, monkeypatch):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    with ExitStack() as stack:

        def start(**how):
            inbox = Inbox(authority, **how)
            inbox.server.start()
            stack.callback(inbox.server.stop)
            return inbox

        yield start


@pytest.fixture
def inbox(serve):
    return serve()


@pytest.fixture
def db(records):
    set_contacts(records.conn, "ops@acme.test")
    return records.conn


@pytest.fixture
def configured(db_url, settings, inbox):
    def make(**more):
        usual = {"smtp_url": inbox.url, "mail_from": "hooks@shop.test", "portal_name": "Shöp"}
        return settings(db_url, **usual | {"portal_page": "https://shop.test/{tenant}"} | more)

    return make


@pytest.fixture
def at(db, db_url, keyring, configured, inbox):
    """Run a worker's steps this many seconds from the start, and return the new subjects."""
    with closing(ReconnectingDbConnection(db_url, name="test mail")) as link:

        def run(seconds, **more):
            pass_time(db, seconds)
            known, send = len(inbox.messages), SendMailStep(link, configured(**more))
            send_notices(link, Producer(keyring), incidents=tracker(link), operators=())
            while send() == 0:
                pass
            # A subject that was folded before its first word is parsed with a leading space.
            subjects = [each["Subject"].lstrip() for each in inbox.messages[known:]]
            return [subject.removeprefix("[acme] ") for subject in subjects]

        yield run


def set_contacts(db, *contacts):
    with db.transaction():
        tenants.create_tenant(db, "acme", {"contacts": contacts}, actor="test")


def send_to(url):
    message = EmailMessage()
    message["From"], message["To"] = "hooks@shop.test", "ops@acme.test"
    return smtp.send_email(url, message, domain="shop.test")


def item(title, **more):
    """Return a problem whose topic is the title's first word."""
    topic = title.split()[0]
    return {"title": title, "about": "", "text": "", "is_good": False, "topic": topic, **more}


def queue(db, *titles):
    mail.queue_mail_for_tenant(db, "acme", [item(title) for title in titles])


def pause(db, name="erp"):
    sub = make_subscription(db, tenant="acme", name=name)
    pause_after_410_gone(db, [sub], worker_id="a")
    return sub


def test_failure_and_recovery_are_each_mailed_once(db, at, inbox):
    sub = make_subscription(db, tenant="acme", name="<b>erp", endpoint_masked="https://a/path")
    for seconds in (0, 7200):
        pass_time(db, seconds)
        fail(db, make_deliveries(db, sub), delay=9e6)
        roll(db)
    follow_alerts(db, 7200)
    assert [at(7900), at(9000)] == [["Your webhook endpoint <b>erp keeps failing"], []]
    (message,) = inbox.messages
    assert (message["From"], message["To"]) == ("Shöp <hooks@shop.test>", "ops@acme.test")
    text, page = (message.get_body([kind]).get_content() for kind in ("plain", "html"))
    for part in (text, page):
        assert "Your server answered 503" in part
        assert "https://shop.test/acme" in part
        assert not re.search("/path|Fencepost", part)
    assert "&lt;b&gt;erp" in page

    deliver(db, make_deliveries(db, sub))
    roll(db)
    follow_alerts(db, 9000)
    recovery = "Your webhook endpoint <b>erp works again, but has missed 2 events"
    assert [at(9700), at(10_000), at(DAY)] == [[], [recovery], []]


def test_second_incident_with_the_same_reason_is_mailed_too(db, at):
    sub = pause(db)
    assert at(0) == ["Your webhook endpoint erp was paused"]
    with db.transaction():
        resume_subscription(db, sub, actor="test")
    at(MINUTE), at(DAY)
    pause_after_410_gone(db, [sub], worker_id="a")
    assert at(DAY + 20 * MINUTE) == ["Your webhook endpoint erp was paused"]


def test_a_reminder_comes_a_day_before_the_pause(db, at):
    sub, told = make_subscription(db, tenant="acme", name="erp"), {}
    for hour in range(0, 6 * 24, 12):
        pass_time(db, hour * 3600)
        fail(db, make_deliveries(db, sub, 10), delay=30 * DAY)
        told[hour] = at(hour * 3600 + 5)
        if "was paused" in "".join(told[hour]):
            break
    assert [each for subjects in told.values() for each in subjects] == [
        "Your webhook endpoint erp keeps failing",
        "Your webhook endpoint erp will be paused",
        "Your webhook endpoint erp was paused because it kept failing",
    ]
    assert told[96] == ["Your webhook endpoint erp will be paused"]


def missed(events):
    return [f"Your webhook endpoint erp has missed {events}"]


def last_text(inbox):
    return inbox.messages[-1].get_body(["plain"]).get_content()


def lose(db, sub, count=1, **how):
    """Make dead letters at an endpoint that then works again."""
    dead_letter(db, ids := make_deliveries(db, sub, count, **how))
    deliver(db, make_deliveries(db, sub))
    return ids


def exhaust(db, sub, error=ErrorClass.CONNECT):
    (lease,) = attempt(db, make_deliveries(db, sub))
    settle(db, lease, Cause.EXHAUST, error=error, reason="budget_spent")


@pytest.fixture
def erp(db):
    return make_subscription(db, tenant="acme", name="erp")


@pytest.mark.parametrize(
    ("count", "events"), [(1, "1 event"), (10, "10 events"), (101, "101 events")]
)
def test_dead_letters_are_mailed_once(db, at, inbox, erp, count, events):
    lose(db, erp, count)
    assert [at(9 * MINUTE), at(HOUR), at(2 * DAY)] == [[], missed(events), []]
    assert "Your server answered 404" in last_text(inbox)


def test_later_dead_letters_of_a_tenant_wait_for_one_message_a_day(db, at, erp):
    lose(db, make_subscription(db, tenant="acme"))
    assert at(HOUR)
    for hour in (2, 24):
        lose(db, erp)
        assert at(hour * HOUR) == []
    assert [at(25 * HOUR), at(3 * DAY)] == [missed("2 events"), []]


def test_dead_letters_that_do_not_count_delay_no_other(db, at, erp):
    for event_type in ("fencepost.test", "fencepost.endpoint.failing"):
        lose(db, erp, event_type=event_type)
    exhaust(db, erp, ErrorClass.LOCAL_ERROR)
    replayed, discarded = lose(db, erp, 2)
    with db.transaction():
        replay_delivery(db, replayed, actor="test")
        discard_delivery(db, discarded, actor="test")
    deliver(db, [replayed])
    assert at(HOUR) == []
    lose(db, erp)
    assert at(2 * HOUR) == missed("1 event")


def test_dead_letter_on_hold_is_mailed_after_the_release(db, at, erp):
    lose(db, erp)
    with db.transaction():
        add_hold(db, ["*"], "a bad deploy", actor="test")
    assert at(HOUR) == []
    db.execute("UPDATE webhook_sending_holds SET released_at = fencepost_now()")
    assert at(2 * HOUR) == missed("1 event")


def test_dead_letter_of_our_outage_is_not_mailed(db, at, erp):
    exhaust(db, erp)
    roll(db)
    withdraw_failures(db, [erp])
    assert at(HOUR) == []


def test_dead_letters_of_a_told_incident_get_no_message_of_their_own(db, at, erp):
    exhaust(db, erp)
    assert at(20 * MINUTE) == []
    exhaust(db, erp)
    assert [at(HOUR), at(2 * HOUR)] == [["Your webhook endpoint erp keeps failing"], []]
    lose(db, erp)
    assert at(3 * HOUR) == ["Your webhook endpoint erp works again, but has missed 3 events"]
    lose(db, erp)
    assert at(4 * HOUR) == missed("1 event")


def test_incident_names_its_first_loss_and_stands_for_only_one_day(db, at, inbox, erp):
    for seconds in (0, 2 * MINUTE):
        at(seconds)
        exhaust(db, erp)
    assert at(HOUR) == ["Your webhook endpoint erp keeps failing"]
    assert "given up on at least one event" in " ".join(last_text(inbox).split())
    assert at(3 * DAY) == []
    exhaust(db, erp)
    assert at(3 * DAY + HOUR) == missed("1 event")


def test_first_loss_after_the_incidents_message_gets_its_own(db, at, erp):
    fail(db, make_deliveries(db, erp, 10), delay=30 * DAY)
    assert at(HOUR) == ["Your webhook endpoint erp keeps failing"]
    at(2 * HOUR)
    exhaust(db, erp)
    assert at(3 * HOUR) == missed("1 event")


@pytest.mark.parametrize("is_withdrawn", [False, True])
def test_outage_is_mailed_although_the_incident_of_old_rejections_is_open(
    db, at, erp, is_withdrawn
):
    dead_letter(db, make_deliveries(db, erp, 2))
    assert at(HOUR) == ["Your webhook endpoint erp keeps failing"]
    if is_withdrawn:
        withdraw_failures(db, [erp])
    later = 2 * HOUR if is_withdrawn else 2 * DAY
    at(later)
    fail(db, make_deliveries(db, erp), delay=30 * DAY)
    subjects = [at(later + seconds) for seconds in (MINUTE, HOUR, 2 * HOUR)]
    assert subjects == [[], ["Your webhook endpoint erp keeps failing"], []]


def test_message_doubts_our_side_if_the_other_endpoint_failed_first(db, at, inbox, erp):
    exhaust(db, make_subscription(db, tenant="other"))
    at(HOUR)
    exhaust(db, erp)
    assert at(2 * HOUR) == missed("1 event")
    assert "cannot rule out a fault of our own" in last_text(inbox)


def test_dead_letter_waits_for_a_worker_with_a_mail_server(db, db_url, keyring, at, erp):
    lose(db, erp)
    pass_time(db, HOUR)
    with closing(ReconnectingDbConnection(db_url, name="test")) as link:
        send_notices(link, Producer(keyring), incidents=tracker(link))
    assert at(9 * DAY) == missed("1 event")


def test_first_contact_hears_only_of_new_dead_letters(db, at, erp):
    set_contacts(db)
    lose(db, erp, 2)
    at(HOUR)
    set_contacts(db, "ops@acme.test")
    lose(db, erp)
    assert at(2 * HOUR) == missed("1 event")


@pytest.mark.parametrize(
    ("others", "status", "may_be_ours"), [(2, None, True), (2, 500, False), (0, None, False)]
)
@pytest.mark.parametrize("failures", [1, 2], ids=["dead letter", "incident"])
def test_message_doubts_our_side_if_no_endpoint_answers(
    db, at, inbox, erp, others, status, may_be_ours, failures
):
    for n in range(failures):
        pass_time(db, n * 2 * MINUTE)
        exhaust(db, erp)
    silence = {"status": None, "error": ErrorClass.CONNECT}
    for n in range(others):
        pass_time(db, (3 + n) * MINUTE)
        how = {"status": status} if n and status else silence
        fail(
            db,
            make_deliveries(
                db, make_subscription(db, tenant=f"t{n}", endpoint_origin=f"https://h{n}.test")
            ),
            **how,
        )
    assert len(at(HOUR)) == 1
    assert ("may be on our side" in last_text(inbox)) == may_be_ours
    assert ("firewall" in last_text(inbox)) == (failures == 2 and not may_be_ours)
    assert ("cannot rule out" in last_text(inbox)) == (others == 0)


def test_message_names_its_tenant(db, at, inbox):
    with db.transaction():
        tenants.create_tenant(db, "acme-sandbox", {"contacts": ["ops@acme.test"]}, actor="test")
    pause(db)
    pause_after_410_gone(
        db, [make_subscription(db, tenant="acme-sandbox", name="erp")], worker_id="a"
    )
    at(0)
    by_subject = {each["Subject"]: each for each in inbox.messages}
    for tenant in ("acme", "acme-sandbox"):
        message = by_subject[f"[{tenant}] Your webhook endpoint erp was paused"]
        assert f"Shöp account {tenant}." in message.get_body(["plain"]).get_content()


def test_message_has_the_hint_for_its_specific_error(db, at, inbox):
    sub = make_subscription(db, tenant="acme")
    how = {"status": None, "error": ErrorClass.TLS, "message": PORT_WITHOUT_TLS_MESSAGE}
    for seconds in (0, 7200):
        pass_time(db, seconds)
        fail(db, make_deliveries(db, sub), delay=9e6, **how)
        roll(db)
    follow_alerts(db, 7200)
    assert at(7900)
    assert "answers in plain HTTP" in inbox.messages[0].get_body(["plain"]).get_content()


def test_mail_to_a_tenant_is_batched_and_rate_limited(db, at):
    for n in range(30):
        pause(db, f"e{n:02}")
    assert at(0) == ["Your webhook endpoint e00 was paused (and 29 more)"]
    counts = []
    for n in range(1, 20):
        pause(db)
        counts.append(len(at(n * 6 * MINUTE)))
    assert counts == [0, 1] * 5 + [0] * 9
    assert at(DAY + MINUTE) == ["Your webhook endpoint erp was paused (and 8 more)"]


def test_pause_that_ends_before_its_mail_is_due_is_not_mailed(db, at):
    pause(db)
    assert at(0)
    brief = pause(db, "brief")
    assert at(MINUTE) == []
    with db.transaction():
        resume_subscription(db, brief, actor="test")
    assert at(20 * MINUTE) == []


def test_certificate_expiry_is_mailed_at_each_stage(db, at):
    ends = db.execute("SELECT fencepost_now()").fetchone()[0] + timedelta(days=20)
    make_subscription(
        db, tenant="acme", certificate_expires_at=ends, certificate_subject="CN=a",
        certificate_sealed=b"x",
    )  # fmt: skip
    told = [[each.split(" that ")[1] for each in at(days * DAY)] for days in (0, 5, 14, 21)]
    assert told == [["expires soon"], [], ["expires soon"], ["has expired"]]


@pytest.mark.parametrize("fault", ["down", "password", "busy", "certificate"])
def test_message_is_retried_after_a_mail_server_failure(db, at, inbox, serve, fault):
    impostor = serve(name="other.test")
    inbox.refusal = "451 try later" if fault == "busy" else None
    url = {
        "down": f"smtp://127.0.0.1:{free_port()}",
        "password": inbox.url.replace("p%40ss", "wrong"),
        "certificate": impostor.url,
    }.get(fault, inbox.url)
    pause(db)
    assert at(0, smtp_url=url) == impostor.messages == []
    (finding,) = check_unsent_mail(db)
    assert "1 e-mail was not sent" in str(finding)
    inbox.refusal = None
    assert [len(at(seconds)) for seconds in (30, 90, 900)] == [0, 1, 0]
    assert not list(check_unsent_mail(db))


def test_a_refused_address_is_given_up_and_a_former_contact_gets_nothing(db, at, inbox):
    inbox.refusal = "550 5.1.1 no such user"
    pause(db)
    assert at(0) == []
    inbox.refusal = "451 try later"
    pause(db, "second")
    assert at(20 * MINUTE) == []
    set_contacts(db, "new@acme.test")
    inbox.refusal = None
    assert at(40 * MINUTE) == []
    with db.transaction():
        tenants.remove_tenant(db, "acme", actor="test")
    assert at(50 * MINUTE) == []
    mail.delete_old_mail(db, keep=timedelta(days=30))
    assert db.execute("SELECT count(*) FROM webhook_mail").fetchone() == (0,)


@pytest.mark.parametrize(
    ("step", "reply", "is_final"),
    [
        ("RCPT", "550 5.1.1 unknown user", True),
        ("RCPT", "556 5.1.10 the domain takes no mail", True),
        ("RCPT", "550 5.2.1 mailbox disabled", True),
        ("DATA", "550 5.1.1 unknown user", True),
        ("RCPT", "554 5.7.1 Relay access denied", False),
        ("RCPT", "550 relay not permitted", False),
        ("RCPT", "550 5.1.0 Sender address rejected", False),
        ("RCPT", "552 5.2.2 mailbox full", False),
        ("RCPT", "450 5.1.1 not sure yet", False),
        ("MAIL", "550 5.1.1 unknown sender", False),
        ("MAIL", "421 4.3.2 shutting down", False),
        ("DATA", "552 5.3.4 too large", False),
        ("DATA", "554 5.6.0 content refused", False),
    ],
)
def test_only_an_invalid_recipient_is_a_permanent_smtp_failure(inbox, step, reply, is_final):
    inbox.step, inbox.refusal = step, reply
    refusal = send_to(inbox.url)
    assert refusal.error.endswith(f"the mail server answered {reply}")
    assert refusal.is_final == is_final


@pytest.mark.parametrize(
    ("host", "name"),
    [
        ("Worker-1.shop.example", "worker-1.shop.example"),
        ("vm", "shop.test"),
        ("localhost.localdomain", "shop.test"),
        ("1.0.0.127.in-addr.arpa", "shop.test"),
        ("127.0.1.1", "shop.test"),
    ],
)
def test_ehlo_uses_a_fully_qualified_host_name(monkeypatch, host, name):
    monkeypatch.setattr(socket, "getfqdn", lambda: host)
    assert smtp.ehlo_host_name("shop.test") == name


def test_test_message_reports_smtp_errors_and_on_success_flushes_the_queue(
    db, at, inbox, configured
):
    assert list(check_mail_tried_recently(db, configured()))
    inbox.refusal = "554 5.7.1 Relay access denied"
    pause(db)
    for seconds in (0, 61, 200, 500, 1000):
        assert at(seconds) == []
    failed = mail.queue_test_message(db, "me@shop.test")
    assert at(1001) == []
    assert "Relay access denied" in mail.read_test_message_status(db, failed).last_error
    inbox.refusal = None
    sent = mail.queue_test_message(db, "me@shop.test")
    assert at(1002) == ["This is a test message", "Your webhook endpoint erp was paused"]
    assert [mail.read_test_message_status(db, each).state for each in (failed, sent)] == [
        "failed",
        "sent",
    ]
    assert not [*check_unsent_mail(db), *check_mail_tried_recently(db, configured())]


def test_line_breaks_reach_no_header(db, at, inbox, settings):
    for address in ("a@b.test\nBcc: c@d.test", "a@b.test, c@d.test", "A <a@b.test>", "a"):
        with pytest.raises(InvalidInputError, match="not one address"):
            set_contacts(db, address)
    pause(db, "=?utf-8?q?a=0D=0ABcc:_c@d.test?=")
    assert at(0)
    assert inbox.messages[0]["Bcc"] is None
    for wrong in ({"smtp_url": "smtp://mail.test"}, {"smtp_url": "smtp://mail.test?tls=off"}):
        with pytest.raises(SettingsError, match="FENCEPOST_SMTP_URL"):
            settings("postgresql://", **wrong)


def test_operator_alerts_are_batched_and_link_to_the_incident(db, db_url, keyring, at, inbox):
    emails = {"alert_emails": "oncall@shop.test"}
    subjects = []
    with closing(ReconnectingDbConnection(db_url, name="test alerts")) as link:
        step = partial(
            update_alerts,
            link,
            producer=Producer(keyring),
            keep=timedelta(1),
            emails=[*emails.values()],
            incidents=tracker(link),
        )
        for seconds in (0, 30, 60, 90):
            pass_time(db, seconds)
            sub = make_subscription(db, name=f"s{seconds}")
            dead_letter(db, make_deliveries(db, sub), status=410)
            pause_after_410_gone(db, [sub], worker_id="a")
            step()
            subjects += at(seconds, dashboard_url="https://ops.shop.test/", **emails)
    assert [each[:12] for each in subjects] == ["s0 is paused"]
    ((incident,),) = db.execute("SELECT id FROM webhook_incidents ORDER BY id LIMIT 1")
    url = f"https://ops.shop.test/incidents/{incident}"
    assert url in inbox.messages[0].get_body(["plain"]).get_content()
    assert f'href="{url}"' in inbox.messages[0].get_body(["html"]).get_content()
    (later,) = at(6 * MINUTE, **emails)
    assert later.endswith("(and 2 more)")


@pytest.mark.slow
def test_worker_sends_mail_over_implicit_tls(db, serve, configured):
    inbox = serve(scheme="smtps")
    pause(db)
    with WorkerThread(Worker(configured(smtp_url=inbox.url))):
        eventually(lambda: inbox.messages)


@pytest.mark.slow
def test_documented_pagerduty_recipe_triggers_and_resolves_alerts(
    records, db_url, settings, keyring
):
    manual = (ROOT / "docs/guides/monitoring.md").read_text()
    recipe = re.search(r"fencepost subscription add pagerduty.*?(?=```)", manual, re.DOTALL)[0]
    words, db = shlex.split(recipe.replace("\\\n", "")), records.conn
    given = {name: words[words.index(f"--{name}") + 1] for name in ("filter", "transform")}
    given["headers"] = dict([words[words.index("--header") + 1].split(": ")])
    with Receiver(in_turn(Answer(202))) as pagerduty:
        sub = records.subscription(
            url=pagerduty.url, event_types=["fencepost.*"], ordered=True, **given
        )
        for wrong in ([ThresholdBreach(AlertKind.SUBSCRIPTION_PAUSED, sub.id, 0, "é" * 2000)], []):
            with db.transaction():
                (alert,) = alerts.open_and_close_alerts(db, wrong)
                events = [
                    ("fencepost.endpoint.paused", {}),
                    (alert.kind.event_type, alert_json(alert)),
                ]
                publish_internal_events(db, events, producer=Producer(keyring))
        off = replace(alert, kind=AlertKind.SUBSCRIPTION_OFF)
        with db.transaction():
            events = [(off.kind.event_type, alert_json(off))]
            publish_internal_events(db, events, producer=Producer(keyring))
        with WorkerThread(Worker(settings(db_url))):
            opened, closed, last = (json.loads(each.body) for each in pagerduty.wait_for(3)[:3])
    assert last["event_action"] == "trigger"
    assert (opened["event_action"], closed["event_action"]) == ("trigger", "resolve")
    assert opened["dedup_key"] == closed["dedup_key"] == str(alert.id)
    assert pagerduty.requests[0].header("X-Routing-Key") == "YOUR_INTEGRATION_KEY"
    assert "YOUR_INTEGRATION_KEY" not in records.value(
        "SELECT s::text FROM webhook_subscriptions s"
    )
    assert opened["payload"].keys() >= {"summary", "source", "severity"}
    assert len(opened["payload"]["summary"]) <= 1024


def test_a_resume_is_mailed_after_a_pause_and_a_brief_off(db, at):
    sub = pause(db)
    assert at(0)
    for seconds, change in ((60, turn_off_subscription), (120, resume_subscription)):
        with db.transaction():
            change(db, sub, actor="test")
        assert not at(seconds)
    assert "was resumed" in str(at(700)[0])


def test_recovery_mail_does_not_delay_mail_about_a_new_problem(db, at):
    sub = pause(db)
    assert at(0)
    with db.transaction():
        resume_subscription(db, sub, actor="test")
    assert at(11 * MINUTE) == ["Your webhook endpoint erp was resumed"]
    pause(db, "other")
    assert at(12 * MINUTE) == ["Your webhook endpoint other was paused"]


@pytest.mark.parametrize(
    ("step", "reply"),
    [("DATA", "554 5.7.1 spam"), ("DATA", "451 4.3.0 scan failed"), ("MAIL", "552 too large")],
)
def test_later_mail_overtakes_a_refused_message_and_outdates_its_items(db, at, inbox, step, reply):
    inbox.step, inbox.refusal = step, reply
    queue(db, "erp fails", "crm fails")
    assert at(0) == at(11 * MINUTE) == []
    inbox.refusal = None
    queue(db, "erp works")
    assert at(11 * MINUTE + 1) == ["erp works"]
    assert at(DAY) == ["crm fails"]


def test_a_wholly_outdated_message_is_given_up(db, at, inbox):
    inbox.step, inbox.refusal = "DATA", "554 5.7.1 spam"
    queue(db, "erp fails")
    assert at(11 * MINUTE) == []
    inbox.refusal = None
    queue(db, "erp works")
    assert [at(11 * MINUTE + 1), at(DAY)] == [["erp works"], []]
    assert [each.state for each in mail.list_unsent_messages(db, 9)] == ["failed"]


def test_a_refusal_concerns_the_server_the_recipient_or_the_message(inbox):
    for step, reply, scope in (
        ("RCPT", "454 4.7.0 quota exceeded", "server"),
        ("DATA", "451 4.3.0 cannot write the queue", "server"),
        ("DATA", "550 5.4.5 enough for today", "server"),
        ("DATA", "554 account suspended", "server"),
        ("DATA", "452 4.2.2 over quota", "recipient"),
        ("RCPT", "450 greylisted", "recipient"),
        ("DATA", "554 no", "message"),
    ):
        inbox.step, inbox.refusal = step, reply
        assert send_to(inbox.url).scope == scope, reply


@pytest.mark.parametrize("reply", ["421 shutting down", "454 4.7.0 quota exceeded"])
def test_notices_are_batched_while_the_mail_server_is_down(db, at, inbox, reply):
    inbox.step, inbox.refusal = "DATA", reply
    for n, title in enumerate(("a", "b", "c")):
        queue(db, title)
        assert at(n * 20 * MINUTE) == at(n * 20 * MINUTE + 10) == []
    inbox.refusal = None
    assert at(DAY) == ["a", "b (and 1 more)"]


def test_refused_recipient_delays_no_others_and_tls_context_loads_once(db, at, inbox, monkeypatch):
    monkeypatch.setattr(smtp, "default_tls_context", Mock(wraps=smtp.default_tls_context))
    set_contacts(db, "a@acme.test", "b@acme.test")
    inbox.refusal = "452 4.2.2 mailbox full"
    queue(db, "erp fails")
    at(0)
    assert [each.attempts for each in mail.list_unsent_messages(db, 9)] == [1, 1]
    assert smtp.default_tls_context.call_count == 1


def test_test_and_operator_mail_is_claimed_before_tenant_mail(db):
    queue(db, "erp fails")
    assert mail.claim_message(db, only_operators=True) is None
    mail.queue_mail_for_operators(db, ["oncall@shop.test"], [item("proxy fails")])
    mail.queue_test_message(db, "me@shop.test")
    order = [mail.claim_message(db).recipient for _ in range(3)]
    assert order == ["me@shop.test", "oncall@shop.test", "ops@acme.test"]


def test_truncated_message_keeps_the_most_urgent_item(db, at, inbox):
    others = [item(f"e{n}", kind="alert", incident_id="1", is_good=n > 60) for n in range(1100)]
    mail.queue_mail_for_operators(db, ["oncall@shop.test"], [item("proxy fails"), *others])
    assert at(0, alert_emails="oncall@shop.test")[0].startswith("proxy fails")
    assert "proxy fails" in inbox.messages[0].get_body(["plain"]).get_content()


@pytest.mark.parametrize("statistics", ["stale", "fresh"])
def test_sending_a_message_reads_few_rows_of_a_long_queue(db, statistics):
    def send_one():
        mail.record_send_outcome(db, mail.claim_message(db), None, is_final=True)

    def rows_read():
        return db.execute(
            "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables"
            " WHERE relid = 'webhook_mail'::regclass"
        ).fetchone()[0]

    db.prepare_threshold = 0
    db.execute("SET plan_cache_mode = force_generic_plan")
    db.execute("ANALYZE webhook_mail")
    queue(db, "erp fails")
    send_one()
    db.execute(
        "INSERT INTO webhook_mail (tenant, recipient, items, next_attempt_at)"
        " SELECT 't' || n, 'ops@acme.test', '[]', fencepost_now() FROM generate_series(1, 2000) n"
    )
    if statistics == "fresh":
        db.execute("ANALYZE webhook_mail")
    with db.transaction():
        before = rows_read()
        queue(db, "crm fails")
        send_one()
        assert 0 < rows_read() - before < 20


def test_lease_is_renewed_while_the_mail_server_is_slow_to_confirm(db, at, inbox, monkeypatch):
    monkeypatch.setattr(mail, "LEASE_RENEWAL_SECONDS", 0.01)
    timeouts = []

    def set_timeout(sock, seconds):
        timeouts.append(seconds)
        socket.socket.settimeout(sock, seconds)

    def take_nine_minutes():
        eventually(lambda: timeouts[-1] == 10 * MINUTE)
        pass_time(db, 9 * MINUTE)
        is_leased = "SELECT next_attempt_at > fencepost_now() FROM webhook_mail"
        eventually(lambda: db.execute(is_leased).fetchone()[0])

    monkeypatch.setattr(ssl.SSLSocket, "settimeout", set_timeout)
    inbox.before_confirming = take_nine_minutes
    queue(db, "erp fails")
    assert at(0) == ["erp fails"]
    assert not mail.list_unsent_messages(db, 9)
    assert timeouts[-1] < MINUTE


@pytest.mark.slow
def test_slow_tenant_message_does_not_block_an_operator_alert(db, inbox, configured, monkeypatch):
    monkeypatch.setattr("fencepost.worker.jobs.mail.IDLE_POLL_SECONDS", 0.05)
    inbox.before_confirming = lambda: eventually(lambda: inbox.messages[1:])
    queue(db, "erp fails")
    with WorkerThread(Worker(configured(alert_emails="oncall@shop.test"))):
        eventually(lambda: inbox.messages)
        mail.queue_mail_for_operators(db, ["oncall@shop.test"], [item("proxy fails")])
        eventually(lambda: not mail.list_unsent_messages(db, 9))


def test_disconnect_after_data_is_reported_as_possibly_delivered(inbox):
    async def hang_up(server, _session, _envelope):
        server.transport.abort()

    inbox.handle_DATA = hang_up
    assert "may have it" in send_to(inbox.url).error


@pytest.mark.parametrize("mechanism", ["PLAIN", "LOGIN", "CRAM-MD5"])
def test_a_password_is_sent_as_utf_8(serve, mechanism):
    inbox = serve(logins=[mechanism])
    inbox.password = "Grün-2026".encode()
    assert send_to(inbox.url.replace("p%40ss", "Gr%C3%BCn-2026")) is None
    assert "answered 535" in send_to(inbox.url).error


def test_a_refused_login_is_reported_although_the_server_hangs_up(inbox):
    async def refuse(server, _session, _envelope, arguments):
        if arguments[0] != "PLAIN":
            server.transport.abort()
        return "535 5.7.8 wrong password"

    inbox.handle_AUTH = refuse
    assert send_to(inbox.url).error == "the mail server answered 535 5.7.8 wrong password"


def test_a_domain_is_encoded_by_idna_2008():
    assert check_email_address("Ops@Faß.example", field="to") == "Ops@xn--fa-hia.example"
    assert check_email_address("ops@I❤.example", field="to") == "ops@xn--i-7iq.example"
    for domain in ("a\u200db.example", "\ud800.example", "ü..example", "a" * 64 + ".example"):
        with pytest.raises(InvalidInputError):
            check_email_address(f"ops@{domain}", field="to")


def test_portal_contacts_get_the_contacts_mail_once_each_under_the_tenants_name(db, at, inbox):
    people = {
        "1": "kim@acme.test",
        "2": "kim@acme.test",
        "3": "ops@acme.test",
        "4": "lee@acme.test",
    }
    db.execute(
        "UPDATE webhook_tenants SET name = 'Acme =?x <b>', portal_contacts = %s",
        [json.dumps(people)],
    )
    queue(db, "erp fails")
    with db.transaction():
        tenants.update_tenant(db, "acme", {"remove_portal_contacts": ["lee@acme.test"]}, actor="a")
    assert at(0) == ["[Acme = ?x <b> (acme)] erp fails"] * 2
    assert sorted(each["To"] for each in inbox.messages) == ["kim@acme.test", "ops@acme.test"]
    assert "Acme =?x &lt;b&gt; (acme)" in inbox.messages[0].get_body(["html"]).get_content()


def test_a_portal_contact_alone_is_told_of_a_dead_letter(db, at):
    set_contacts(db)
    db.execute("""UPDATE webhook_tenants SET portal_contacts = '{"1": "kim@acme.test"}'""")
    dead_letter(db, make_deliveries(db, make_subscription(db, tenant="acme", name="erp")))
    assert at(DAY) == ["Your webhook endpoint erp has missed 1 event"]
