"""Other webhook senders' libraries verify our requests, given only the headers that they use."""

import json
import sys

import pytest
from svix.webhooks import Webhook, WebhookVerificationError

from support import formats
from support.commands import Commands
from support.receiver import Receiver
from support.sending import Sending
from support.svix import SECRET, TOKEN, FakeSvix

BODY = '{"to": "Zoë",  "total": 1.10}\n'


@pytest.fixture
def send(records, settings, db_url, endpoint_keyring):
    def send(scheme, secret, *names):
        sending = Sending(records, lambda **chosen: settings(db_url, **chosen), endpoint_keyring)
        with Receiver() as receiver, sending.worker():
            sending.subscribe(receiver.url, signature_scheme=scheme, secret=secret)
            sending.db.execute("SELECT webhook_publish('invoice.paid', %s)", (BODY.encode(),))
            (got,) = receiver.wait_for(1)
        return {name: got.header(name) for name in names}

    return send


@pytest.mark.parametrize("secret", ["abc", "It's a Secret to Évérybody"])
@pytest.mark.parametrize(
    ("scheme", "header"), [("github", "x-hub-signature-256"), ("shopify", "x-shopify-hmac-sha256")]
)
def test_github_and_shopify_libraries_verify_our_signatures(
    send, run, copy_of, scheme, header, secret
):
    case = {
        "scheme": scheme,
        "secret": secret,
        "headers": send(scheme, secret, header),
        "body": BODY,
    }
    cases = [case, case | {"body": BODY + " "}, case | {"secret": "other"}]
    said = run(
        "node", "verify.js", cwd=copy_of("tests/system/languages/node"), stdin=json.dumps(cases)
    )
    assert json.loads(said) == [True, False, False]


@pytest.mark.parametrize("secret", ["whsec_c2hvcnQ=", "c2hvcnQ=", "whsec_" + "QUJD" * 25])
def test_svix_library_verifies_our_signatures(send, secret):
    headers = send("svix", secret, "svix-id", "svix-timestamp", "svix-signature")
    Webhook(secret).verify(BODY, headers)
    with pytest.raises(WebhookVerificationError):
        Webhook(secret).verify(BODY + " ", headers)


READ = """
import json, sys
import svix
from svix.api import *
api = Svix(sys.argv[2], SvixOptions(server_url=sys.argv[1]))
(kind,) = api.event_type.list(EventTypeListOptions(with_content=True, include_archived=True)).data
(app,) = api.application.list().data
(one,) = api.endpoint.list(app.id).data
is_old = svix.__version__.startswith("1.")
code = api.endpoint.transformation_get if is_old else api.endpoint.transformation.get
headers = api.endpoint.get_headers(app.id, one.id)
print(json.dumps([
    kind.schemas, kind.group_name, kind.feature_flags, app.uid,
    *(each.rate_limit if is_old else each.throttle_rate for each in (app, one)),
    one.filter_types if is_old else one.event_types, one.channels, one.disabled,
    api.endpoint.get_secret(app.id, one.id).key, headers.headers, headers.sensitive,
    code(app.id, one.id).code,
]))
"""


@pytest.mark.parametrize(("generation", "version"), [(1, "1.99.1"), (2, "2.12.0")])
def test_svix_sdks_v1_and_v2_can_read_the_fake_svix_server(run, tmp_path, generation, version):
    run(
        sys.executable, "-m", "pip", "install", "-q", "--target=.", f"svix=={version}", cwd=tmp_path
    )
    with FakeSvix(generation) as svix:
        svix.event_type("a", schemas={"1": {}}, groupName="A", featureFlags=["f"], archived=True)
        svix.endpoint(
            svix.app("acme", 7), "https://a.example", types=["a"], rate=3, channels=["c"],
            disabled=True, headers={"X-A": "1", "X-Api-Key": "2"}, code="js",
        )  # fmt: skip
        said = run(sys.executable, "-c", READ, svix.url, TOKEN, cwd=tmp_path)
    assert json.loads(said) == [
        {"1": {}}, "A", ["f"], "acme", 7, 3, ["a"], ["c"], True, SECRET, {"X-A": "1"},
        ["X-Api-Key"], "js",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("product", "label", "parsed"),
    [("Gitea", "", "gitea.PushPayload"), ("GitLab", "Push Hook", "gitlab.PushEventPayload")],
)
def test_go_playground_library_accepts_our_gitea_and_gitlab_formats(
    product, label, parsed, environ, settings, db_url, run, copy_of, tmp_path
):
    def parse(secret):
        request = {"method": got.method, "headers": dict(got.headers), "body": got.body.decode()}
        given = json.dumps(request | {"product": product, "secret": secret})
        return run("go", "run", ".", cwd=copy_of("tests/system/languages/go-receiver"), stdin=given)

    fencepost = Commands(environ, db_url)
    with Receiver() as receiver:
        formats.import_endpoint(fencepost, product, receiver.url, tmp_path)
        with formats.sending(fencepost, settings, db_url, "push", label, '{"ref": "main"}'):
            (got,) = receiver.wait_for(1)
    assert parse(formats.SECRET) == f"{parsed} <nil>"
    assert "failed" in parse("another secret")
