"""Filters, transformations, credentials and request options in the dashboard and the portal."""

import html
import re
import subprocess
from dataclasses import asdict, replace
from html.parser import HTMLParser

import pytest

from fencepost.store.configuration import subscriptions
from fencepost.store.configuration.secrets import list_public_keys, read_subscription_secrets
from fencepost.subscriptions import signing
from fencepost.worker.worker import Worker
from support.dashboard import assert_nothing_internal, portal_client
from support.options import CONDITION, certificate, every_option, play
from support.receiver import Answer, Receiver
from support.waiting import eventually
from support.workers import WorkerThread

pytestmark = pytest.mark.slow

URL = "https://hooks.example.test/in"


class Form(HTMLParser):
    """What a browser would submit, and which groups it would show open."""

    def __init__(self, page):
        super().__init__()
        self.values, self.opened, self._name, self._is_area = {}, [], None, False
        self.feed(page.split("<main")[1].split("</main>")[0])

    def handle_starttag(self, tag, attrs):
        attrs = dict(attrs)
        if tag == "input" and "name" not in attrs:  # a browser does not submit it
            return
        if tag == "details" and "open" in attrs:
            self.opened.append(attrs.get("id"))
        elif tag == "input" and (attrs.get("type") != "checkbox" or "checked" in attrs):
            self.values[attrs["name"]] = attrs.get("value", "")
        elif tag in {"select", "textarea"}:
            self._name, self._is_area = attrs["name"], tag == "textarea"
        elif tag == "option" and ("selected" in attrs or self._name not in self.values):
            self.values[self._name] = attrs["value"]

    def handle_data(self, data):
        if self._is_area:
            self.values[self._name] = data.removeprefix("\n").replace("\n", "\r\n")
            self._is_area = False


class User:
    """An admin of the dashboard, or the customer acme in the portal."""

    def __init__(self, client, root):
        self.client, self.root = client, root

    def read(self, path):
        answer = self.client.get(self.root + path)
        assert answer.status_code == 200
        if self.root:
            assert_nothing_internal(answer.text, "worker-a")
        return html.unescape(answer.text)

    def submit(self, sub=None, status=303, **changes):
        home = f"{self.root}/subscriptions"
        page = self.client.get(f"{home}/{sub.id}/edit" if sub else f"{home}/new?tenant=acme").text
        action = f"{home}/{sub.id}/update" if sub else home
        answer = self.client.post(action, data=Form(page).values | changes)
        assert answer.status_code == status, re.findall(r'"fault-.*?<', answer.text)
        return answer.text


@pytest.fixture(params=["dashboard", "portal"])
def user(request, app, records):
    if request.param == "portal":
        return User(portal_client(app, records), "/portal")
    return User(request.getfixturevalue("admin"), "")


@pytest.fixture
def sub(records):
    return records.subscription(tenant="acme", **every_option())


@pytest.fixture
def stored(records, endpoint_keyring):
    return lambda sub: (
        subscriptions.get_subscription(records.conn, sub.id),
        read_subscription_secrets(records.conn, endpoint_keyring, sub.id),
    )


def test_new_subscription_form_starts_collapsed_and_can_set_every_option(
    user, records, sub, stored
):
    assert Form(user.read("/subscriptions/new")).opened == []
    wanted, secrets = stored(sub)
    typed = every_option()
    del typed["client_certificate"]
    typed |= typed.pop("oauth2") | asdict(secrets.client_certificate)
    typed |= {"headers": "X-Api-Key: header-secret", "success_statuses": "200, 409"}
    typed |= {"transform_kind": "expression", "parameters": "region = eu\r\n\r\norganization=org=7"}
    page = user.submit(status=201, name="typed", url=URL, **typed)
    added, added_secrets = stored(
        subscriptions.get_subscription_by_id_or_name(records.conn, "typed")
    )
    assert replace(added, id=sub.id, name=sub.name, created_at=sub.created_at) == wanted
    assert replace(added_secrets, secret=secrets.secret) == secrets
    assert signing.derive_public_key(added_secrets.secret) in page
    assert f"http://localhost/api/v1/subscriptions/{added.id}/public-keys" in page
    assert "like a password" not in page
    assert "whsk_" not in page


def test_editing_keeps_every_option_and_shows_no_secret(user, sub, stored):
    before, secrets = stored(sub)
    pages = [user.read(f"/subscriptions/{sub.id}{path}") for path in ("", "/edit")]
    assert not re.search("(header|client|url)-secret|PRIVATE KEY|whsk_", "".join(pages))
    assert len(Form(pages[1]).opened) == 6
    user.submit(sub, name="renamed")
    assert stored(sub) == (replace(before, name="renamed", version=before.version + 1), secrets)
    user.submit(sub, scope="other", headers="X-Api-Key: ••••\r\n\r\nX-New: a: b")
    _, after = stored(sub)
    assert after.oauth2 == replace(secrets.oauth2, scope="other")
    assert after.headers == {"X-Api-Key": "header-secret", "X-New": "a: b"}


def test_edit_form_can_clear_options(user, sub, stored):
    cleared = ("filter", "transform_kind", "headers", "deadline_seconds", "success_statuses")
    user.submit(sub, remove_oauth2="1", remove_certificate="1", **dict.fromkeys(cleared, ""))
    now, secrets = stored(sub)
    assert not any((now.filter, now.transform, now.deadline_seconds, now.success_statuses))
    assert not any((secrets.headers, secrets.oauth2, secrets.client_certificate))
    user.submit(sub, transform_kind="slack")
    user.submit(sub, name="renamed")
    assert stored(sub)[0].transform == "slack"


def test_invalid_option_marks_its_field_and_keeps_the_input(user, sub, stored):
    before = stored(sub)
    for field, typed in (
        ("filter", {"filter": "payload.total >"}),
        ("transform", {"transform": ""}),
        ("transform", {"transform": "paylod.id"}),
        ("headers", {"headers": "X-Api-Key"}),
        ("headers", {"headers": "A: 1\r\nA: 2"}),
        ("deadline_seconds", {"deadline_seconds": "soon"}),
        ("success_statuses", {"success_statuses": "2xx"}),
        ("client_id", {"client_id": ""}),
        ("token_url", {"token_url": "ftp://x", "client_secret": "typed"}),
        ("client_secret", {"token_url": "https://other.example.test/token"}),
        ("key", {"certificate": certificate()["certificate"].replace("\n", "\r\n")}),
        ("certificate", {"key": "only a key"}),
    ):
        page = user.submit(sub, 422, user_agent="Typed/2", **typed)
        assert re.findall(r'id="fault-(\w+)"', page) == [field]
        assert Form(page).values.items() >= (typed | {"user_agent": "Typed/2"}).items()
    assert stored(sub) == before


def test_trying_expressions_shows_each_outcome_and_saves_nothing(user, records):
    for tenant, payload in (
        ("acme", b'{"id": "<b>", "total": 120}'), ("acme", b'{"total": 1}'), ("acme", b"{}"),
        ("acme", b'{"total": 120}'), ("other", b'{"id": "theirs", "total": 120}'),
    ):  # fmt: skip
        (delivery,) = records.deliveries(records.subscription(tenant=tenant).id)
        records.give_payload(delivery, payload)
    typed = {"filter": CONDITION, "transform_kind": "expression", "transform": "[payload.id]"}
    page = user.submit(status=200, client_secret="typed", **typed, **{"try": "1"})
    outcomes = set(re.findall(r'data-outcome="(\w+)"', page))
    assert outcomes == {"sent", "filtered", "filter_failed", "transform_failed"}
    assert "&lt;b&gt;" in page
    assert "theirs" not in page
    assert Form(page).values.items() >= (typed | {"client_secret": "typed"}).items()
    assert records.value("SELECT count(*) FROM webhook_subscriptions") == 5
    assert records.value("SELECT count(*) FROM webhook_operator_actions WHERE action ~ 'try'") == 1
    assert "fault-filter" in user.submit(status=422, filter="1 +", **{"try": "1"})


def test_a_certificate_is_marked_before_and_after_it_expires(user, records, sub):
    lasting = records.subscription(tenant="acme", client_certificate=certificate(90))
    assert 'data-testid="certificate"' not in user.read(f"/subscriptions/{lasting.id}")
    assert "client certificate expires" in user.read(f"/subscriptions/{sub.id}")
    assert user.read("/subscriptions").count("certificate expires soon") == 1
    records.conn.execute(
        "UPDATE webhook_subscriptions SET certificate_expires_at = now() WHERE id = %s", (sub.id,)
    )
    assert "client certificate expired" in user.read(f"/subscriptions/{sub.id}")


def test_ed25519_rotation_speaks_of_key_pairs_and_lists_both_public_keys(user, records, sub):
    assert "new key pair" in user.read(f"/subscriptions/{sub.id}/confirm/rotate-secret")
    token = Form(user.read("/subscriptions/new")).values["csrf_token"]
    path = f"{user.root}/subscriptions/{sub.id}/rotate-secret"
    assert "New public key" in user.client.post(path, data={"csrf_token": token}).text
    keys = [key for key, _ in list_public_keys(records.conn, sub.id)]
    assert len(keys) == 2
    assert re.findall(r"whpk_[^<]+", user.read(f"/subscriptions/{sub.id}?tab=settings")) == keys


def test_delivery_pages_explain_filter_and_oauth_outcomes(user, records, sub):
    ids = play(records, sub.id)
    page = {name: user.read(f"/deliveries/{id_}") for name, id_ in ids.items()}
    assert "there is no field total" in page["failed"]
    assert f"{sub.id}/edit#expressions" in page["failed"]
    assert f"{CONDITION} is false" in page["filtered"]
    assert not re.search("by an operator|[Cc]ancelled|[Dd]iscarded|stopped", page["filtered"])
    assert "OAuth2 token" in page["tokenless"]
    assert ("it answered 503" in page["tokenless"]) == (not user.root)
    assert "Deliveries are waiting" in user.read(f"/subscriptions/{sub.id}")
    assert "iltered out" in user.read("/events" if user.root else "/deliveries")
    event = records.value("SELECT event_id FROM webhook_deliveries WHERE id = %s", ids["tokenless"])
    records.beat()
    assert "your token server" in user.read(f"/subscriptions/{sub.id}/tests/{event}")
    assert "Authorization: Bearer ••••" in user.read(f"/deliveries/{ids['transformed']}/attempts/1")
    if not user.root:
        assert f"{sub.id}/edit#expressions" in user.read("/dlq")


def test_pages_and_curl_command_match_the_request_that_a_worker_sent(
    admin, post, records, settings, db_url
):
    answers = {"/200": Answer(200, body=b"error"), "/409": Answer(409)}
    with Receiver(lambda received: answers[received.target]) as receiver:
        for name, fields in {
            "200": {"failure_text": "error", "max_attempts": 1, "signature_scheme": "ed25519"},
            "409": {
                "success_statuses": [409],
                "transform": '"Hi " + payload.id',
                "user_agent": "U",
            },
            "picky": {"filter": f"has(payload.id) && {CONDITION}"},
        }.items():
            records.subscription(name, url=f"{receiver.url}/{name}", **fields)
        event = records.value("""SELECT webhook_publish('a', '{"id": "x", "total": 1}')""")
        ended = "SELECT count(*) FROM webhook_deliveries WHERE last_status IS NOT NULL"
        with WorkerThread(Worker(settings(db_url))):
            requests = receiver.wait_for(2)
            eventually(lambda: records.value(ended) == 2)
    left_out = html.unescape(admin.get(f"/events/{event}").text).split('"left-out"')[1]
    assert ">picky<" in left_out
    assert f">{CONDITION}<" in left_out
    for sent in requests:
        path = f"/deliveries/{sent.header('Fencepost-Delivery')}"
        attempt = admin.get(f"{path}/attempts/1").text
        page = html.unescape(post(admin, f"{path}/payload/reveal").text)
        (command,) = re.findall(r'id="curl-[^"]+"[^>]*>(.*?)</pre>', page, re.DOTALL)
        script = 'curl() { cat; printf "|%s" "$@"; }; WEBHOOK_SECRET=whsec_c2VjcmV0\n' + command
        ran = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True)
        body, *arguments = ran.stdout.split("|")
        assert body.encode() == sent.body
        for name in ("Content-Type", "User-Agent"):
            assert f"{name}: {sent.header(name)}" in arguments
            assert f"{name}: {sent.header(name)}\n" in attempt
        assert f"Content-Length: {len(sent.body)}\n" in attempt
        is_transformed = sent.target == "/409"
        assert ("Payload as published" in page) == is_transformed
        assert ("counts as a success" if is_transformed else "not count as a success") in page
        if is_transformed:
            assert post(admin, f"{path}/payload/reveal", **{"as": "body"}).data == b"Hi x"
    revealed = "SELECT count(*) FROM webhook_operator_actions WHERE action = 'body.reveal'"
    assert records.value(revealed) == 2


def test_only_its_customer_reads_a_transformed_body(app, records, sub, viewer):
    path = f"/deliveries/{play(records, sub.id)['transformed']}"
    owner, other = portal_client(app, records), portal_client(app, records, "other")
    assert "Invoice in_7 paid" in owner.get(f"/portal{path}").text
    assert owner.get(f"/portal{path}/payload?as=body").data == b'{"text":"Invoice in_7 paid"}'
    assert other.get(f"/portal{path}/payload?as=body").status_code == 404
    assert viewer.get(f"{path}/payload?as=body").status_code == 404
    assert "in_7" not in viewer.get(f"{path}?tab=payload").text


def test_a_url_on_another_server_needs_every_credential_again(user, sub, stored):
    before = stored(sub)
    moved = {"url": "https://other.example.test/in"}
    refusal = user.submit(sub, status=422, **moved)
    assert "the header X-Api-Key; the OAuth2 client; the client certificate" in refusal
    client = every_option()["oauth2"]
    again = [
        {"headers": "X-Api-Key: new"},
        {"client_secret": "new"},
        {"token_url": client["token_url"], "parameters": "region=us"},
        certificate(),
    ]
    for left_out in again:
        given = {k: v for each in again if each is not left_out for k, v in each.items()}
        user.submit(sub, status=422, **moved, **given)
    assert stored(sub) == before
    user.submit(sub, **moved, **{k: v for each in again for k, v in each.items()})
    _, secrets = stored(sub)
    assert (secrets.url, secrets.headers) == (moved["url"], {"X-Api-Key": "new"})
    assert secrets.oauth2.parameters == (("region", "us"),)
