"""Rotating to a secret that a subscription already has keeps its requests verifiable."""

import json
from itertools import count

import pytest

from fencepost.receiver import Custom, NoMatchError, verify
from fencepost.store.access.identities import create_token
from fencepost.store.configuration.snapshot import read_all_subscriptions
from fencepost.subscriptions import signing
from fencepost.worker.worker import Worker
from support.commands import Commands
from support.dashboard import portal_client
from support.factories import pass_time
from support.receiver import Receiver
from support.waiting import eventually
from support.workers import WorkerThread

pytestmark = pytest.mark.slow

HOUR = 3600
SECRETS = {
    scheme: {letter: signing.generate_secret(scheme) for letter in "AB"}
    for scheme in signing.SIGNATURE_SCHEMES
}


@pytest.fixture
def receiver():
    with Receiver() as started:
        yield started


@pytest.fixture
def fencepost(environ, db_url):
    return Commands(environ, db_url)


@pytest.fixture
def apply(fencepost, receiver):
    def run(subs, letter):
        entries = [
            {
                "name": name,
                "tenant": "acme",
                "event_types": ["a"],
                "url": receiver.url,
                "headers": {"X-Name": name, "X-Scheme": scheme},
                "signature_scheme": scheme,
                "signature_header": "X-Sig" if scheme == "custom" else None,
                "secret": SECRETS[scheme][letter],
            }
            for name, scheme in subs.items()
        ]
        fencepost.run("apply", "-f", "-", stdin=json.dumps({"subscriptions": entries}))

    return run


@pytest.fixture
def send(records, receiver, settings, db_url):
    """Send an event at an hour. Return, by subscription, the secrets that verify its request."""
    events = count(1)

    def at(hour):
        pass_time(records.conn, hour * HOUR)
        records.conn.execute("SELECT webhook_publish('a', '{}', tenant => 'acme')")
        total = next(events) * len(read_all_subscriptions(records.conn))
        delivered = "SELECT count(*) FROM webhook_deliveries WHERE current_state = 'DELIVERED'"
        with WorkerThread(Worker(settings(db_url))):
            eventually(lambda: records.value(delivered) == total)
        return {got.header("X-Name"): "".join(verified_by(got)) for got in receiver.wait_for(total)}

    return at


def verified_by(got):
    scheme = got.header("X-Scheme")
    how = Custom("X-Sig") if scheme == "custom" else scheme
    for letter, secret in SECRETS[scheme].items():
        key = signing.derive_verification_key(secret, scheme)
        try:
            verify(got.body, got.headers, key, scheme=how, now=int(got.header("webhook-timestamp")))
        except NoMatchError:
            continue
        yield letter


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        ("A", {25: ("A", "AB"), 28: ("A", "A")}),
        ("BBB", {23: ("A", "AB"), 25: ("B", "B")}),
    ],
    ids=["going back", "repeating"],
)
def test_rotating_to_an_existing_secret_keeps_the_expected_secrets_signing(
    app, records, fencepost, apply, send, later, expected
):
    """``expected`` maps an hour to the signing secrets of single- and multi-signature schemes."""
    schemes = {name: name for name in SECRETS} | dict.fromkeys(("cli", "form", "file"), "github")
    apply(schemes, "A")
    apply(schemes, "B")
    pass_time(records.conn, 3 * HOUR)
    portal = portal_client(app, records)
    with records.conn.transaction():
        _, token = create_token(records.conn, "a", role="admin", life=None, actor="dana")
    subs = read_all_subscriptions(records.conn)

    def give(sub, letter):
        body = {"secret": SECRETS[sub.signature_scheme][letter]}
        path = f"/subscriptions/{sub.id}/rotate-secret"
        if sub.name == "cli":
            command = ("subscription", "rotate-secret", sub.id, "--secret-file", "-")
            fencepost.run(*command, stdin=body["secret"])
        elif sub.name == "file":
            apply({"file": "github"}, letter)
        elif sub.name == "form":
            assert portal.post(f"/portal{path}", data=body).status_code == 200
        else:
            headers = {"Authorization": f"Bearer {token}"}
            assert app.test_client().post(f"/api/v1{path}", json=body, headers=headers).json["id"]

    for letter in later:
        for sub in subs:
            give(sub, letter)
    for hour, (one, several) in expected.items():
        assert send(hour) == {
            sub.name: one if sub.signs_with_one_secret else several for sub in subs
        }


def test_secret_given_with_a_switch_from_ed25519_signs_immediately(apply, send):
    apply({"a": "ed25519"}, "A")
    apply({"a": "github"}, "B")
    assert send(0) == {"a": "B"}


def test_repeating_a_rotation_with_zero_overlap_revokes_the_old_secret(fencepost, apply, send):
    apply({"a": "github"}, "A")
    apply({"a": "github"}, "B")
    command = ("subscription", "rotate-secret", "a", "--overlap-hours", 0, "--secret-file", "-")
    fencepost.run(*command, stdin=SECRETS["github"]["B"])
    assert send(0) == {"a": "B"}
