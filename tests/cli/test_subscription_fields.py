"""The options of ``fencepost subscription add``, ``edit`` and ``try``."""

from datetime import UTC, datetime, timedelta

import psycopg
import pytest
import trustme

from fencepost.store.configuration.secrets import read_subscription_secrets
from fencepost.store.sending import fanout
from fencepost.subscriptions.signing import generate_secret
from fencepost.subscriptions.spec import WRITABLE_FIELDS

URL = "https://127.0.0.1:8999/hooks"


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


@pytest.fixture
def flags(tmp_path, monkeypatch):
    """The options that set each field but the name, URL and tenant."""
    monkeypatch.setenv("CLIENT_SECRET", "hush")
    pair = trustme.CA().issue_cert("a.test", not_after=datetime.now(UTC) + timedelta(days=3))
    pair.cert_chain_pems[0].write_to_path(tmp_path / "cert.pem")
    pair.private_key_pem.write_to_path(tmp_path / "key.pem")
    (tmp_path / "filter.cel").write_text("payload.total > 1\r\n", encoding="utf-8-sig")
    return [
        "--event-type", "a.*", "--signature-scheme", "custom", "--signature-header", "X-Sig",
        "--signature-algorithm", "sha1", "--signature-encoding", "base64", "--standard-signature",
        "--signature-prefix", "HMAC ", "--signature-content", "timestamp.body",
        "--signature-timestamp-header", "X-Time", "--transform-content-type", "text/csv",
        "--header", "X-A: 1", "--header", "X-B: 2", "--max-attempts", 3,
        "--backoff-base-seconds", 7, "--backoff-cap-seconds", 8, "--retry-status", 404,
        "--no-retry-status", 503, "--max-in-flight", 2, "--rate-limit-per-second", 0.5, "--ordered",
        "--customer-max-in-flight", 1, "--customer-rate-limit-per-second", 3,
        "--filter", f"@{tmp_path}/filter.cel", "--transform", "'a'", "--deadline-seconds", 4,
        "--user-agent", "Shop/1", "--success-status", 409, "--success-text", "ok",
        "--failure-text", "no", "--oauth2-token-url", f"{URL}?k=hush", "--oauth2-client-id", "me",
        "--oauth2-client-secret-env", "CLIENT_SECRET", "--oauth2-scope", "a",
        "--oauth2-audience", "b", "--oauth2-client-auth", "body", "--oauth2-resource", "r",
        "--oauth2-parameter", "a=1", "--oauth2-parameter", "b=2=2",
        "--client-certificate", tmp_path / "cert.pem", "--client-key-file", tmp_path / "key.pem",
        "--certificate-authority", f"@{tmp_path}/cert.pem", "--off-when-gone",
        "--http-method", "PUT", "--header-template", "X-Type: {event.type}",
        "--metadata", "zap=7", "--managed",
    ]  # fmt: skip


def fan_out(db):
    with db.transaction():
        fanout.fan_out(db, [(row, None) for row in fanout.read_outbox(db, 10)], worker_id="a")


def differing(one, other):
    return {name for name in WRITABLE_FIELDS if one[name] != other[name]}


@pytest.mark.complete
def test_every_field_can_be_added_edited_and_cleared(fencepost, flags):
    plain = fencepost.json("subscription", "add", "plain", URL)
    full = fencepost.json("subscription", "add", "full", f"{URL}/2", "--tenant", "acme", *flags)
    assert differing(plain, full) == set(WRITABLE_FIELDS)
    rest = ("--name", "full", "--url", f"{URL}/2", "--set-tenant", "acme")
    assert differing(fencepost.json("subscription", "edit", "plain", *rest, *flags), full) == set()
    kept = {"name", "url", "tenant"}
    clear = [f"--clear={name}" for name in WRITABLE_FIELDS if name not in kept]
    clear.append("--clear=oauth2.scope")  # a subfield of a field that is also cleared
    cleared = fencepost.json("subscription", "edit", full["id"], *clear)
    assert differing(cleared, plain) == kept


def test_an_edit_keeps_other_secrets_and_a_removal_erases_them(
    fencepost, flags, db, endpoint_keyring
):
    sub = fencepost.json("subscription", "add", "shop", URL, "--tenant", "acme", *flags)
    edit = ("subscription", "edit", "shop")
    fencepost.run(*edit, "--oauth2-scope", "c", "--header", "X-C: 3", "--remove-header", "x-a")
    fencepost.run(*edit, "--oauth2-parameter", "a=", "--oauth2-parameter", "c=3")
    secrets = read_subscription_secrets(db, endpoint_keyring, sub["id"])
    assert (secrets.oauth2.resource, dict(secrets.oauth2.parameters)) == (
        "r",
        {"b": "2=2", "c": "3"},
    )
    assert secrets.headers == {"X-B": "2", "X-C": "3"}
    assert (secrets.oauth2.scope, secrets.oauth2.client_secret) == ("c", "hush")
    assert secrets.oauth2.token_url == f"{URL}?k=hush"
    for command in (("show", "shop"), ("list",)):
        shown = fencepost.run("subscription", *command)
        assert "certificate of 'shop' expires" in shown.stderr
        assert "oauth2" in shown.stdout
        assert "hush" not in shown.output
    for bad in (
        (),
        ("--clear", "url"),
        ("--clear", "filter", "--filter", "true"),
        ("--filter", "payload.total >"),
        ("--remove-header", "X-Z"),
        ("--oauth2-token-url", f"{URL}/other"),
        ("--oauth2-client-secret-env", "NOWHERE"),
        ("--client-key-env", "CLIENT_SECRET"),
        ("--oauth2-parameter", "a"),
    ):
        fencepost.run(*edit, *bad, status=2)
    fencepost.run("tenant", "remove", "acme", "--yes")
    left = "SELECT num_nonnulls(oauth2, oauth2_sealed, certificate_sealed, filter, transform)"
    assert db.execute(f"{left} FROM webhook_subscriptions").fetchall() == [(0,)]


def test_only_the_public_half_of_a_key_is_shown(fencepost, monkeypatch):
    monkeypatch.setenv("KEY", generate_secret("ed25519"))
    options = ("--signature-scheme", "ed25519", "--secret-env", "KEY")
    public = fencepost.json("subscription", "add", "shop", URL, *options)["secret"]
    assert public.startswith("whpk_")
    assert public in fencepost.run("subscription", "show", "shop").stdout
    assert fencepost.run("subscription", "reveal-secret", "shop").stdout == f"{public}\n"


def test_expressions_are_tried_on_past_events(fencepost, db):
    for payload in ('{"total": 500}', '{"total": 5}', "{}"):
        fencepost.run("publish", "invoice.paid", "--data", payload)
    fan_out(db)
    add = ("subscription", "add", "shop", URL, "--filter", "payload.total > 100")
    assert "fails on 1 of 3" in fencepost.run(*add).stderr
    trials = fencepost.json("subscription", "try", "shop", "--transform", '{"n": payload.total}')
    assert [each["outcome"] for each in trials["data"]] == ["filter_failed", "filtered", "sent"]
    assert trials["data"][2]["result"].replace(" ", "") == '{"n":500}'
    assert fencepost.json("subscription", "show", "shop")["transform"] is None
    logged = "SELECT count(*) FROM webhook_operator_actions WHERE action = 'subscription.try'"
    assert db.execute(logged).fetchone() == (1,)
    edit = ("subscription", "edit", "shop", "--filter")
    assert fencepost.run(*edit, "has(payload.total)").stderr == ""
    assert "fails on 3 of 3" in fencepost.run(*edit, "payload.sum > 1").stderr
    assert "No recent" in fencepost.run("subscription", "try", "shop", "--event-type", "b").stderr


def test_event_show_lists_subscriptions_that_filtered_the_event_out(fencepost, db):
    sub = fencepost.json("subscription", "add", "shop", URL, "--event-type", "other")
    event = fencepost.json("publish", "invoice.paid", "--data", "{}")["id"]
    fan_out(db)
    db.execute("INSERT INTO webhook_filtered VALUES (%s, %s, 'payload.n > 1')", (event, sub["id"]))
    last = fencepost.run("event", "show", event).stdout.splitlines()[-1]
    assert last.split(None, 1) == ["shop", "payload.n > 1"]
    assert fencepost.json("event", "show", event)["filtered"][0]["condition"] == "payload.n > 1"


@pytest.mark.parametrize("more", [[], ["--oauth2-client-id", "other"]])
def test_setting_a_tenant_checks_the_stored_token_url(fencepost, tmp_path, more):
    (tmp_path / "secret").write_text("hush")
    client = ["--oauth2-token-url", "https://127.0.0.2:8999/token?key=1", "--oauth2-client-id", "a"]
    secret = ["--oauth2-client-secret-file", tmp_path / "secret"]
    fencepost.run("subscription", "add", "a", URL, *client, *secret)
    edit = ["subscription", "edit", "a", "--set-tenant", "acme", *more]
    refused = fencepost.run(*edit, status=2, tenant_allow_networks="127.0.0.1/32")
    assert "token_url" in refused.stderr
    fencepost.run(*edit)


def test_an_edit_that_changes_nothing_says_so(fencepost):
    fencepost.run("subscription", "add", "shop", URL, "--retry-status", "404")
    clear = ("subscription", "edit", "shop", "--clear", "retry-statuses")
    assert fencepost.run(*clear).stdout == "shop is changed.\n"
    assert fencepost.run(*clear).stdout == "shop is unchanged: it had these values.\n"
    for change in (("--url", f"{URL}/2"), ("--header", "X-Key: 1"), ("--header", "X-Key: 2")):
        edit = ("subscription", "edit", "shop", "--name", "shop", *change)
        assert ["unchanged" in fencepost.run(*edit).stdout for _ in range(2)] == [False, True]
