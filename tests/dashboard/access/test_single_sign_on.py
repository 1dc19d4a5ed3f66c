"""Logging in through a real OpenID provider."""

import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import parse_qsl, urlsplit

import psycopg
import pytest

from fencepost.access import oidc
from fencepost.access.passwords import hash_password, password_matches
from fencepost.errors import ConflictError
from fencepost.operations.checks.settings import check_an_admin_has_password, check_openid_provider
from fencepost.store.access import identities, logins
from support.openid import run_provider

pytestmark = pytest.mark.slow

PASSWORD = "a long enough password"
FAULT = 'data-testid="sso-fault"'


@pytest.fixture(scope="module")
def running():
    with run_provider() as provider:
        yield provider


@pytest.fixture
def provider(running):
    running.behave()
    running.person("u1", preferred_username="dana", groups=["everyone", "sre"])
    return running


@pytest.fixture
def registered(provider):
    return provider.register("http://localhost")


@pytest.fixture
def app(make_app, registered):
    return make_app(**registered)


@pytest.fixture
def log_in(app, provider):
    def go(subject="u1", *, at=app, **query):
        client = at.test_client()
        url = client.get("/login/sso", query_string=query).location
        return client, client.get(provider.authorize(url, subject))

    return go


def users(records):
    return [(user.name, user.role) for user in identities.list_users(records.conn)]


def audit(records):
    query = "SELECT actor, action, outcome, params FROM webhook_operator_actions ORDER BY id"
    return records.conn.execute(query).fetchall()


def is_in(client):
    return client.get("/settings").status_code == 200


def test_the_first_login_adds_the_user_and_leads_to_the_page_asked_for(log_in, records):
    client, answer = log_in(next="/deliveries?state=dlq")
    assert (answer.status_code, answer.location) == (303, "/deliveries?state=dlq")
    assert is_in(client)
    assert client.get_cookie("fencepost_sso") is None
    assert users(records) == [("dana", "operator")]
    added, login = audit(records)
    assert added[:3] == ("single sign-on", "user.add", "done")
    assert login == ("user dana", "user.login", "done", {"by": "sso"})


@pytest.mark.parametrize("wanted", ["//other.example", "https://other.example", "/" + "x" * 5000])
def test_a_next_page_that_is_foreign_or_too_long_becomes_the_overview(log_in, wanted):
    assert log_in(next=wanted)[1].location == "/overview"


def test_the_highest_role_wins_and_follows_the_claims(log_in, provider, records):
    provider.person("u1", preferred_username="dana", groups=["support", "leads", "sre"])
    first, _ = log_in()
    assert users(records) == [("dana", "admin")]
    provider.person("u1", preferred_username="renamed", groups=["support"])
    second, _ = log_in()
    assert users(records) == [("dana", "viewer")]
    assert (is_in(first), is_in(second)) == (False, True)
    provider.person("u1", groups=[])
    third, answer = log_in()
    assert (answer.status_code, is_in(second), is_in(third)) == (403, False, False)
    assert audit(records)[-1][:3] == ("user dana", "user.login", "denied")


def test_user_with_no_matching_group_needs_a_default_role_to_log_in(
    log_in, provider, records, make_app, registered
):
    provider.person("u1", email="<b>\0@example.com", groups=["sales"])
    client, answer = log_in()
    assert (answer.status_code, is_in(client), users(records)) == (403, False, [])
    assert "&lt;b&gt;" in answer.text
    ((*_, outcome, params),) = audit(records)
    assert (outcome, params["subject"], params["values"]) == ("denied", "u1", ["sales"])
    assert is_in(log_in(at=make_app(**registered, oidc_default_role="viewer"))[0])
    assert [role for _, role in users(records)] == ["viewer"]


@pytest.mark.parametrize(
    ("name", "claims", "values"),
    [
        ("hd", {"hd": "example.com"}, ("example.com",)),
        ("realm_access.roles", {"realm_access": {"roles": ["a", 1, "b"]}}, ("a", "b")),
        ("access.my.app.roles", {"access": {"my.app": {"roles": ["a"]}}}, ("a",)),
        ("https://example.com/roles", {"https://example.com/roles": ["a"]}, ("a",)),
        ("roles", {"roles": {"a": {"1": "org"}}}, ("a",)),
        ("a.b", {"a": ["b"]}, ()),
        ("email", {"email": "a@example.com", "email_verified": True}, ("a@example.com",)),
        ("email", {"email": "a@example.com", "email_verified": False}, ()),
        ("email", {"email": "a@example.com"}, ()),
    ],
)
def test_a_claim_is_found_by_its_name(name, claims, values):
    assert oidc.read_claim_as_strings(claims, name) == values


def test_claims_that_the_id_token_lacks_come_from_userinfo(log_in, provider, records):
    thin = {"groups": None, "preferred_username": None}
    provider.behave(id_token=thin, userinfo={"sub": "somebody else"})
    assert not is_in(log_in()[0])
    provider.behave(id_token=thin)
    assert is_in(log_in()[0])
    assert users(records) == [("dana", "operator")]


def test_an_access_token_is_used_however_soon_it_expires(log_in, provider):
    for tokens in (
        {"expires_in": 60, "refresh_token": "r", "refresh_expires_in": 1800},  # as Keycloak's
        {"expires_in": 1},
        {"expires_at": 1},
    ):
        provider.behave(id_token={"groups": None}, tokens=tokens)
        assert is_in(log_in()[0]), tokens


def test_subjects_with_the_same_name_become_separate_users(log_in, provider, records):
    records.user("Dana", "admin")
    provider.person("u2", preferred_username="dana", groups=["support"])
    provider.person("u3", preferred_username="d" * 300, groups=["support"])
    for subject in ("u1", "u2", "u1", "u3"):
        assert is_in(log_in(subject)[0])
    assert users(records)[:3] == [
        ("Dana", "admin"),
        ("dana (2)", "operator"),
        ("dana (3)", "viewer"),
    ]
    with records.conn.transaction():
        other = identities.sync_sso_user(
            records.conn, issuer="other", subject="u1", name="x", role="viewer"
        )
    assert other.name == "x"


def test_concurrent_first_logins_add_one_user(log_in, records):
    with ThreadPoolExecutor(4) as pool:
        assert all(is_in(client) for client, _ in pool.map(log_in, ["u1"] * 4))
    assert users(records) == [("dana", "operator")]


def test_disabled_user_cannot_log_in(log_in, records):
    log_in()
    with records.conn.transaction():
        identities.disable_user(
            records.conn, identities.get_user_by_name(records.conn, "dana").id, actor="cli"
        )
    client, answer = log_in()
    assert (answer.status_code, is_in(client)) == (403, False)
    assert audit(records)[-1][3]["denied"] == "dana is disabled"


def test_sso_user_cannot_be_given_a_password_login_link_or_role(app, log_in, records, admin, post):
    client, _ = log_in()
    conn, id_ = records.conn, identities.get_user_by_name(records.conn, "dana").id
    assert 'type="password"' not in client.get("/settings").text
    assert post(client, "/settings/password", current="!", password=PASSWORD).status_code == 422
    assert post(app.test_client(), "/login", name="dana", password="!").status_code == 422
    assert "reset-password" not in admin.get(f"/settings/users/{id_}").text
    assert post(admin, f"/settings/users/{id_}/reset-password").status_code == 409
    assert post(admin, f"/settings/users/{id_}/set-role", role="admin").status_code == 409
    with pytest.raises(ConflictError), conn.transaction():
        identities.issue_audited_login_link(conn, id_, actor="cli")
    with pytest.raises(ConflictError), conn.transaction():
        identities.set_password(conn, id_, hash_password(PASSWORD), actor="cli")
    # What is stored allows no such login either.
    assert not password_matches(
        "!", records.value("SELECT min(password_hash) FROM webhook_users WHERE subject = 'u1'")
    )
    with pytest.raises(psycopg.errors.CheckViolation):
        conn.execute("UPDATE webhook_users SET password_hash = 'x' WHERE id = %s", (id_,))
    link = logins.make_login_link_token(conn, id_)
    assert post(app.test_client(), f"/login/{link}").status_code == 422


def test_an_id_token_that_is_not_valid_is_refused_and_recorded(log_in, provider, records):
    offered = {"id_token_signing_alg_values_supported": ["none", "HS256", "RS256"]}
    claims = [
        {"iss": "https://other.example"}, {"aud": "another client"}, {"azp": "another client"},
        {"exp": 1_000_000_000}, {"exp": None}, {"iat": 9_000_000_000}, {"nonce": "another"},
        {"nonce": None}, {"sub": None}, {"sub": ""}, {"sub": "a\0"}, {"at_hash": "another"},
    ]  # fmt: skip
    faults = [{"id_token": each} for each in claims]
    faults += [{"signature": each} for each in ("none", "HS256", "another key")]
    for fault in faults:
        provider.behave(metadata=offered, **fault)
        client, answer = log_in()
        assert (answer.status_code, is_in(client)) == (403, False), fault
    assert [outcome for _, _, outcome, _ in audit(records)] == ["denied"] * len(faults)
    provider.behave(metadata=offered, id_token={"unknown": 1})
    assert is_in(log_in()[0]), "a re-signed token with valid claims is accepted"


def test_a_new_signing_key_works_immediately(log_in, provider):
    assert is_in(log_in()[0])
    provider.rotate_key()
    assert is_in(log_in()[0])


def test_only_the_browser_that_began_a_login_finishes_it_and_only_once(app, provider):
    client, other = app.test_client(), app.test_client()
    back = provider.authorize(client.get("/login/sso").location, "u1")
    cookie = client.get_cookie("fencepost_sso").value
    state = dict(parse_qsl(urlsplit(other.get("/login/sso").location).query))["state"]
    assert other.get(back).status_code == 400
    code = dict(parse_qsl(urlsplit(back).query))["code"]
    assert "invalid_grant" in other.get(f"/login/sso/callback?state={state}&code={code}").text
    assert client.get(back).location == "/overview"
    assert client.get(back).location == "/overview", "the Back button"
    other.set_cookie("fencepost_sso", cookie)
    assert FAULT in other.get(back).text
    assert not is_in(other)


def test_logins_begun_in_several_tabs_each_keep_their_next_page(app, provider):
    client = app.test_client()
    urls = [client.get(f"/login/sso?next=/search?q={number}").location for number in range(40)]
    assert len(client.get_cookie("fencepost_sso").value) < 4000
    for number in (38, 39):
        assert client.get(provider.authorize(urls[number], "u1")).location == f"/search?q={number}"


def test_the_providers_refusal_is_shown_as_text(app):
    client = app.test_client()
    state = dict(parse_qsl(urlsplit(client.get("/login/sso?next=/dlq").location).query))["state"]
    query = {"state": state, "error": "access_denied", "error_description": "<b>not assigned"}
    answer = client.get("/login/sso/callback", query_string=query)
    assert answer.status_code == 403
    assert "access_denied: &lt;b&gt;not assigned" in answer.text
    assert 'action="/login?next=/dlq"' in answer.text


def test_wrong_client_secret_is_reported_without_revealing_it(log_in, make_app, registered, caplog):
    _, answer = log_in(at=make_app(**registered | {"oidc_client_secret": "wrong-s3cret"}))
    assert answer.status_code == 503
    assert "check the client id and secret" in answer.text
    assert "s3cret" not in answer.text + caplog.text


@pytest.mark.parametrize("method", ["client_secret_post", "none"])
def test_client_authenticates_by_post_or_without_a_secret(log_in, provider, make_app, method):
    provider.behave(metadata={"token_endpoint_auth_methods_supported": ["client_secret_post"]})
    app = make_app(**provider.register("http://localhost", method))
    assert is_in(log_in(at=app)[0])


def test_setting_selects_the_client_authentication_method(log_in, provider, make_app):
    offered = ["client_secret_basic", "client_secret_post"]
    provider.behave(metadata={"token_endpoint_auth_methods_supported": offered})
    registered = provider.register("http://localhost", "client_secret_post")
    assert "FENCEPOST_OIDC_AUTH_METHOD" in log_in(at=make_app(**registered))[1].text
    assert is_in(log_in(at=make_app(**registered, oidc_auth_method="client_secret_post"))[0])


def test_invalid_provider_metadata_gets_503_with_the_reason(app, provider):
    for metadata, reason in (
        ({"issuer": "https://other.example"}, "calls itself https://other.example"),
        ({"token_endpoint": "ftp://localhost/token"}, "token_endpoint is not an HTTPS URL"),
        ({"id_token_signing_alg_values_supported": ["HS256"]}, "RS256"),
        ({"jwks_uri": None}, "not OpenID Connect"),
        ({"issuer": 1}, "not OpenID Connect"),
    ):
        provider.behave(metadata=metadata)
        answer = app.test_client().get("/login/sso")
        assert answer.status_code == 503
        assert reason in answer.text


@pytest.mark.parametrize("reason", ["cannot be reached", "did not answer"])
def test_passwords_work_while_the_provider_is_down(
    make_app, registered, records, post, monkeypatch, reason
):
    monkeypatch.setattr(oidc, "PROVIDER_TIMEOUT_SECONDS", 0.2)
    with records.conn.transaction():
        hashed = hash_password(PASSWORD)
        identities.add_user(records.conn, "root", password_hash=hashed, role="admin", actor="cli")
    with socket.socket() as down:
        down.bind(("127.0.0.1", 0))
        if reason == "did not answer":
            down.listen()
        issuer = f"http://127.0.0.1:{down.getsockname()[1]}"
        client = make_app(**registered | {"oidc_issuer": issuer}).test_client()
        answer = client.get("/login/sso")
        assert answer.status_code == 503
        assert reason in answer.text
        assert post(client, "/login", name="root", password=PASSWORD).status_code == 303


def test_sso_works_under_a_path_prefix_behind_a_tls_proxy(make_app, provider):
    client = make_app(**provider.register("https://localhost/hooks"), proxy_hops=1).test_client()
    client.environ_base |= {"HTTP_X_FORWARDED_PROTO": "https", "HTTP_X_FORWARDED_PREFIX": "/hooks"}
    assert 'href="/hooks/login/sso"' in client.get("/hooks/login").text
    back = provider.authorize(client.get("/hooks/login/sso?next=/hooks/dlq").location, "u1")
    assert client.get_cookie("__Secure-fencepost_sso", path="/hooks").http_only
    assert client.get(back).location == "/hooks/dlq"


def test_sso_routes_are_404_in_the_portal_and_without_a_provider(app, make_app):
    for client, root in ((app.test_client(), "/portal"), (make_app().test_client(), "")):
        assert "/login/sso" not in client.get(f"{root}/login").text
        assert client.get(f"{root}/login/sso").status_code == 404
        assert client.get(f"{root}/login/sso/callback").status_code == 404


def test_authlib_is_imported_only_when_it_is_needed():
    code = "import sys, fencepost.dashboard.app, fencepost.cli.doctor; print(*sys.modules)"
    assert "authlib" not in subprocess.check_output([sys.executable, "-c", code], text=True)


def test_doctor_checks_the_provider_and_that_an_admin_has_a_password(
    settings, registered, log_in, provider, records
):
    def levels(**changes):
        chosen = settings(**registered | changes)
        found = [
            *check_openid_provider(chosen),
            *check_an_admin_has_password(records.conn, chosen),
        ]
        return [finding.level for finding in found]

    provider.person("u1", groups=["leads"])
    log_in()
    assert levels() == ["ok", "warning"]
    records.user("root", "admin")
    assert levels() == levels(oidc_issuer=f"{provider.url}/") == ["ok"]
    assert levels(oidc_default_role="viewer") == ["ok", "warning"]
    assert levels(oidc_issuer=f"{provider.url}/another") == ["problem"]
    provider.behave(metadata={"jwks_uri": f"{provider.url}/missing"})
    assert levels() == ["problem"]
