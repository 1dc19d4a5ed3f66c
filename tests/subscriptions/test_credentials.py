"""OAuth2 clients, client certificates and Ed25519 keys: what is accepted, stored and shown."""

import base64
from datetime import UTC, datetime, timedelta

import pytest
import trustme
from cryptography.hazmat.primitives import serialization

from fencepost.errors import InvalidInputError
from fencepost.store.configuration import subscriptions
from fencepost.store.configuration.secrets import (
    has_valid_old_secrets,
    list_public_keys,
    read_subscription_secrets,
)
from fencepost.subscriptions import signing
from fencepost.subscriptions.credentials import CREDENTIAL_MASK
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.spec import parse_subscription_change, parse_subscription_spec
from fencepost.subscriptions.urls import origin_of_url

RULES = EndpointEgressRules(allow_http=True)
OAUTH2 = {
    "token_url": "https://id.example.com/token?code=SECRET-1",
    "client_id": "shop",
    "client_secret": "SECRET-2",
}
CA = trustme.CA()


def issue(**options):
    leaf = CA.issue_cert("client.example", common_name="fencepost", **options)
    return {
        "certificate": leaf.cert_chain_pems[0].bytes().decode(),
        "key": leaf.private_key_pem.bytes().decode(),
    }


CERTIFICATE = issue()


def with_password(pem):
    return (
        serialization.load_pem_private_key(pem.encode(), None)
        .private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(b"password"),
        )
        .decode()
    )


def spec(rules=RULES, **fields):
    return parse_subscription_spec({"name": "a", "url": "https://example.com/", **fields}, rules)


@pytest.fixture
def add(db, endpoint_keyring):
    return lambda **fields: subscriptions.add_subscription(
        db, endpoint_keyring, spec(**fields), actor="dana"
    )


@pytest.fixture
def edit(db, endpoint_keyring):
    def change(sub, **fields):
        wanted = parse_subscription_change(
            fields, subscriptions.lock_subscription(db, sub.id), RULES
        )
        subscriptions.update_subscription(db, endpoint_keyring, sub.id, wanted, actor="dana")
        return read_subscription_secrets(db, endpoint_keyring, sub.id)

    return change


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"certificate": CERTIFICATE["certificate"]}, "private key is missing"),
        ({"key": CERTIFICATE["key"]}, "certificate must be PEM"),
        (CERTIFICATE | {"key": issue()["key"]}, "does not belong"),
        (CERTIFICATE | {"key": with_password(CERTIFICATE["key"])}, "has a password"),
        (issue(not_after=datetime(2020, 1, 2, tzinfo=UTC)), "expired on 2020-01-02"),
        (issue(not_before=datetime(2999, 1, 2, tzinfo=UTC)), "not valid before 2999-01-02"),
        (CERTIFICATE | {"keys": "x"}, "did you mean key?"),
        ({"certificate": 7}, "must be PEM"),
        ("text", "expected an object"),
    ],
)
def test_a_certificate_that_cannot_work_is_refused_with_the_fix(given, message):
    with pytest.raises(InvalidInputError, match=message) as caught:
        spec(client_certificate=given)
    assert caught.value.field == "client_certificate"


def test_combined_pem_with_bom_crlf_and_reordered_chain_is_accepted():
    authority = CA.cert_pem.bytes().decode()
    one_file = f"\ufeffBag Attributes\n{CERTIFICATE['key']}{authority}{CERTIFICATE['certificate']}"
    read = spec(client_certificate={"certificate": one_file.replace("\n", "\r\n")})
    assert read.client_certificate.certificate == CERTIFICATE["certificate"] + authority
    assert (
        read.client_certificate.key == spec(client_certificate=CERTIFICATE).client_certificate.key
    )


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"oauth2": OAUTH2 | {"client_secret": ""}}, "client_secret is missing"),
        ({"oauth2": OAUTH2 | {"client_secret": CREDENTIAL_MASK}}, "client_secret is missing"),
        ({"oauth2": OAUTH2 | {"token_url": "https://10.0.0.1/"}}, "token_url: "),
        ({"oauth2": OAUTH2 | {"client_auth": "jwt"}}, "basic or body"),
        ({"oauth2": OAUTH2 | {"scopes": "a"}}, "did you mean scope?"),
        ({"oauth2": OAUTH2, "headers": {"authorization": "x"}}, "remove the other use"),
        ({"client_certificate": CERTIFICATE, "url": "http://example.com/"}, "needs an https URL"),
        ({"deadline_seconds": 301}, "from 0.1 to 300"),
        ({"deadline_seconds": 31, "rules": RULES.with_customer_safe_errors()}, "from 0.1 to 30$"),
        ({"user_agent": "Käse"}, "printable ASCII"),
        ({"success_statuses": [409], "retry_statuses": [409]}, "as a failure too"),
        ({"signature_scheme": "ed25519", "secret": signing.generate_secret()}, "whsk_"),
    ],
)
def test_invalid_options_are_rejected_without_quoting_a_secret(fields, message):
    with pytest.raises(InvalidInputError, match=message) as caught:
        spec(**fields)
    assert "SECRET" not in str(caught.value)


def test_credentials_are_sealed_kept_through_edits_and_removed(db, add, edit):
    sub, _ = add(oauth2=OAUTH2, client_certificate=CERTIFICATE)
    assert sub.oauth2["client_secret"] == CREDENTIAL_MASK
    assert sub.certificate_subject.startswith("CN=fencepost")
    stored = edit(sub, name="b")
    assert edit(sub, oauth2=sub.oauth2) == stored
    scoped = edit(sub, oauth2=sub.oauth2 | {"scope": "hooks"}).oauth2
    assert (scoped.token_url, scoped.client_secret, scoped.scope) == (
        OAUTH2["token_url"], "SECRET-2", "hooks"
    )  # fmt: skip
    renewed = issue(not_after=datetime.now(UTC) + timedelta(days=9))
    assert edit(sub, client_certificate=renewed).client_certificate != stored.client_certificate
    for table in ("webhook_subscriptions", "webhook_operator_actions"):
        text = str(db.execute(f"SELECT * FROM {table}").fetchall())
        assert "SECRET" not in text
        assert "PRIVATE KEY" not in text
    removed = edit(sub, oauth2=None, client_certificate=None)
    assert (removed.oauth2, removed.client_certificate) == (None, None)


def test_a_stored_client_secret_never_goes_to_another_token_url(add, edit):
    sub, _ = add(oauth2=OAUTH2)
    with pytest.raises(InvalidInputError, match="not sent to another server"):
        edit(sub, oauth2=sub.oauth2 | {"token_url": "https://other.example.com/"})
    with pytest.raises(InvalidInputError, match="needs the client_secret and any parameters again"):
        edit(sub, oauth2=sub.oauth2 | {"token_url": f"{origin_of_url(OAUTH2['token_url'])}/other"})


def test_only_the_public_key_is_ever_shown(db, add, endpoint_keyring):
    # The first test vector of RFC 8032.
    seed = bytes.fromhex("9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60")
    public = bytes.fromhex("d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a")
    private = "whsk_" + base64.b64encode(seed + public).decode()
    sub, first = add(signature_scheme="ed25519", secret=private)
    assert first == "whpk_" + base64.b64encode(public).decode()
    _, second = subscriptions.rotate_signing_secret(db, endpoint_keyring, sub.id, actor="dana")
    assert (
        subscriptions.reveal_verification_key(db, endpoint_keyring, sub.id, actor="dana")[1]
        == second
    )
    assert [key for key, _ in list_public_keys(db, sub.id)] == [second, first]


@pytest.mark.parametrize(("scheme", "overlaps"), [("standard", True), ("stripe", False)])
def test_changing_to_or_from_ed25519_makes_a_new_secret(db, add, edit, scheme, overlaps):
    sub, shared = add(signature_scheme=scheme)
    assert edit(sub, signature_scheme="ed25519").secret.startswith("whsk_")
    assert has_valid_old_secrets(db, sub.id) is overlaps
    secret = edit(sub, signature_scheme=scheme).secret
    assert secret.startswith("whsec_")
    assert secret != shared
    assert not has_valid_old_secrets(db, sub.id)
    assert not list_public_keys(db, sub.id)
