"""A stored credential goes to no other server than the one that it was given for."""

import json
from functools import partial

import pytest
import yaml

from fencepost.store.configuration.secrets import read_subscription_secrets
from fencepost.store.configuration.snapshot import read_all_subscriptions
from support.commands import Commands
from support.dashboard import Api
from support.options import certificate
from support.receiver import Receiver
from support.sending import Sending

pytestmark = pytest.mark.slow

URL = "https://a.example/orders"
CLIENT = {
    "token_url": "https://login.example/token",
    "client_id": "shop",
    "client_secret": "hush",
    "parameters": {"password": "hidden"},
}
CREDENTIALS = {
    "headers": {"X-Api-Key": "hush"},
    "oauth2": CLIENT,
    "client_certificate": certificate(),
}
ELSEWHERE = ["https://b.example/orders", "https://a.example:8443/orders"]


@pytest.fixture
def fencepost(environ, db_url):
    return Commands(environ, db_url)


@pytest.fixture
def secrets_of(records, endpoint_keyring):
    return lambda sub: read_subscription_secrets(records.conn, endpoint_keyring, sub.id)


@pytest.fixture
def api(records, make_app):
    app = make_app(tenant_allow_networks="127.0.0.0/8")
    return Api(app.test_client(), {"admin": records.token("customer", tenant="acme")})


def test_a_customer_cannot_have_a_key_sent_to_another_server(
    api, records, settings, db_url, endpoint_keyring
):
    sending = Sending(records, partial(settings, db_url), endpoint_keyring)
    with Receiver() as meant, Receiver() as other:
        sub = records.subscription(tenant="acme", url=meant.url, headers={"X-Api-Key": "hush"})
        path = f"/subscriptions/{sub.id}"
        with sending.worker(tenant_allow_networks="127.0.0.0/8"):
            api.call("PATCH", path, json={"url": other.url}, status=422)
            api.post(f"{path}/test", status=202)
            assert meant.wait_for(1)[0].header("X-Api-Key") == "hush"
            api.call("PATCH", path, json={"url": other.url, "headers": None}, status=200)
            api.post(f"{path}/test", status=202)
            (got,) = other.wait_for(1)
    assert "hush" not in str(got.headers)


@pytest.mark.parametrize("name", CREDENTIALS)
def test_the_api_needs_each_credential_again(api, records, secrets_of, name):
    sub = records.subscription(tenant="acme", url=URL, **{name: CREDENTIALS[name]})
    patch = partial(api.call, "PATCH", f"/subscriptions/{sub.id}")
    before = secrets_of(sub)
    shown = patch(json={"url": f"{URL}/2"}, status=200).json[name]
    for url in ELSEWHERE:
        for kept in ({}, {name: shown}):
            assert patch(json={"url": url, **kept}, status=422).json["field"] == name
    patch(json={"url": ELSEWHERE[0], name: CREDENTIALS[name]}, status=200)
    assert getattr(secrets_of(sub), name) == getattr(before, name)
    assert not patch(json={"url": URL, name: None}, status=200).json[name]


def test_another_token_server_gets_neither_stored_parameters_nor_the_certificate(api, records):
    sub = records.subscription(tenant="acme", url=URL, **CREDENTIALS)
    patch = partial(api.call, "PATCH", f"/subscriptions/{sub.id}")
    moved = CLIENT | {"token_url": "https://b.example/token"}
    assert patch(json={"oauth2": moved}, status=422).json["field"] == "client_certificate"
    masked = moved | {"parameters": {"password": "••••"}}
    refusal = patch(json={"oauth2": masked, "client_certificate": None}, status=422)
    assert refusal.json["field"] == "oauth2"
    patch(json={"oauth2": None}, status=200)
    assert patch(json={"oauth2": moved}, status=422).json["field"] == "client_certificate"


def test_the_command_needs_each_header_again(fencepost, records, secrets_of):
    sub = records.subscription(url=URL, headers={"X-A": "1", "X-B": "2"})
    edit = ("subscription", "edit", sub.id, "--url", ELSEWHERE[0], "--header", "X-A: 3")
    assert "the header X-B" in fencepost.run(*edit, status=2).stderr
    fencepost.run(*edit, "--remove-header", "X-B")
    assert secrets_of(sub).headers == {"X-A": "3"}


@pytest.mark.parametrize("name", CREDENTIALS)
def test_apply_keeps_no_masked_credential_for_another_origin(fencepost, records, secrets_of, name):
    sub = records.subscription(url=URL, **{name: CREDENTIALS[name]})
    (entry,) = yaml.safe_load(fencepost.run("export").stdout)["subscriptions"]

    def apply(fields, *flags, status=0):
        file = json.dumps({"subscriptions": [entry | fields]})
        return fencepost.run_quietly("apply", "-f-", *flags, stdin=file, status=status)

    before = secrets_of(sub)
    apply({"url": f"{URL}/2"})
    assert "another server" in apply({"url": ELSEWHERE[0]}, "--dry-run", status=2).stderr
    planned = apply({"url": ELSEWHERE[0], name: CREDENTIALS[name]})
    assert "hidden" not in planned.stdout
    assert getattr(secrets_of(sub), name) == getattr(before, name)


def test_an_import_takes_no_credential_to_a_new_url(fencepost, records, secrets_of, tmp_path):
    def import_table(url):
        table = tmp_path / "table.csv"
        table.write_text(f"id,tenant,url,secret,events\n1,acme,{url},one,a")
        command = ("import", "csv", "--signature-scheme=github", table, "-o-")
        fencepost.run("apply", "-f-", stdin=fencepost.run_quietly(*command).stdout)

    import_table(URL)
    (sub,) = read_all_subscriptions(records.conn)
    fencepost.run("subscription", "edit", sub.id, "--header", "X-Api-Key: hush")
    import_table(ELSEWHERE[0])
    assert (secrets_of(sub).url, secrets_of(sub).headers) == (ELSEWHERE[0], {})


def test_a_file_that_masks_less_of_a_url_still_keeps_it(fencepost, records):
    records.subscription("shop", url=f"{URL}/T0kenInThePath")
    file = f"subscriptions: [{{name: shop, url: '{URL}/***'}}]"
    assert "url:" not in fencepost.run("apply", "-f-", stdin=file).stdout
    other = file.replace("orders", "refunds")
    refusal = fencepost.run_quietly("apply", "-f-", stdin=other, status=2)
    assert "a masked value" in refusal.stderr
