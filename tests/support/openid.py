"""An OpenID provider on loopback: Authlib's server with users in memory, and faults on demand."""

import base64
import json
import secrets
import threading
import time
from contextlib import contextmanager
from dataclasses import dataclass

import requests
from authlib.integrations.flask_oauth2 import AuthorizationServer
from authlib.oauth2.rfc6749 import AuthorizationCodeGrant, ClientMixin
from authlib.oauth2.rfc7636 import CodeChallenge
from authlib.oidc.core import (
    AuthorizationCodeMixin,
    AuthorizationSessionMixin,
    OpenIDCode,
    UserInfo,
)
from flask import Flask, request
from joserfc import jws, jwt
from joserfc.jwk import KeySet, OctKey, RSAKey
from werkzeug.serving import make_server

_LOGIN_PAGE = '<title>Provider</title><form method="post"><input name="sub"></form>'


class Provider:
    """The provider's state. It is at ``localhost``, which is cross-site to ``127.0.0.1``."""

    def __init__(self):
        self.url = None
        self.clients, self.people, self.codes, self.tokens = {}, {}, {}, {}
        self.behave()
        self.rotate_key()

    def register(self, dashboard, method="client_secret_basic"):
        """Register the dashboard at a URL that begins like this, and return its settings."""
        client = _Client(secrets.token_hex(8), secrets.token_hex(8), dashboard, method)
        self.clients[client.id] = client
        return {
            "oidc_issuer": self.url,
            "oidc_client_id": client.id,
            "oidc_client_secret": "" if method == "none" else client.secret,
            "oidc_roles": "support=viewer,sre=operator,leads=admin",
        }

    def person(self, subject, **claims):
        self.people[subject] = {"sub": subject, **claims}

    def behave(self, *, metadata=(), id_token=(), userinfo=(), tokens=(), signature=None):
        """Override fields of the answers from now on. None removes a field."""
        self.metadata, self.id_token, self.userinfo = metadata, id_token, userinfo
        self.tokens_answer, self.signature = tokens, signature

    def rotate_key(self):
        self.key = RSAKey.generate_key(2048, auto_kid=True)

    def authorize(self, url, subject):
        """Submit the provider's login page, and return where it sends the browser."""
        answer = requests.post(url, data={"sub": subject}, allow_redirects=False, timeout=60)
        return answer.headers["Location"]


@contextmanager
def run_provider(port=0):
    provider = Provider()
    server = make_server("127.0.0.1", port, _make_app(provider), threaded=True)
    provider.url = f"http://localhost:{server.server_port}"
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield provider
    finally:
        server.shutdown()
        thread.join()


@dataclass
class _Client(ClientMixin):
    id: str
    secret: str
    dashboard: str
    method: str

    def get_client_id(self):
        return self.id

    def get_allowed_scope(self, scope):
        return scope

    def check_redirect_uri(self, redirect_uri):
        return redirect_uri.startswith(self.dashboard)

    def check_client_secret(self, client_secret):
        return client_secret == self.secret

    def check_endpoint_auth_method(self, method, _endpoint):
        return method == self.method

    def check_response_type(self, response_type):
        return response_type == "code"

    def check_grant_type(self, grant_type):
        return grant_type == "authorization_code"


class _Code(AuthorizationCodeMixin):
    def __init__(self, code, asked):
        self.code, self.user, self.asked = code, asked.user, dict(asked.payload.data)
        self.code_challenge = self.asked["code_challenge"]
        self.code_challenge_method = self.asked["code_challenge_method"]

    def get_redirect_uri(self):
        return self.asked["redirect_uri"]

    def get_scope(self):
        return self.asked["scope"]

    def get_nonce(self):
        return self.asked["nonce"]

    def get_auth_time(self):
        return None

    get_acr = get_amr = get_auth_time


class _Session(AuthorizationSessionMixin):
    def __init__(self, user):
        super().__init__()
        self.user = user

    def get_user(self):
        return self.user

    def get_interaction_time(self, _asked, _interaction):
        return time.time()


def _make_server(app, provider):
    class Grant(AuthorizationCodeGrant):
        TOKEN_ENDPOINT_AUTH_METHODS = ("client_secret_basic", "client_secret_post", "none")

        def save_authorization_code(self, code, asked):
            provider.codes[code] = _Code(code, asked)

        def query_authorization_code(self, code, _client):
            return provider.codes.get(code)

        def delete_authorization_code(self, code):
            del provider.codes[code.code]

        def authenticate_user(self, code):
            return code.user

    class IdToken(OpenIDCode):
        def exists_nonce(self, _nonce, _asked):
            return False

        def get_client_claims(self, client):
            return {"iss": provider.url, "aud": client.id}

        def generate_user_info(self, user, scope, claims):  # noqa: ARG002
            return UserInfo(user)

        def encode_id_token(self, token, asked):
            return _alter(super().encode_id_token(token, asked), provider)

    def save_token(token, asked):
        provider.tokens[token["access_token"]] = asked.user

    server = AuthorizationServer(
        app, provider.clients.get, save_token, lambda: KeySet([provider.key])
    )
    server.register_grant(Grant, [IdToken(require_nonce=True), CodeChallenge()])
    return server


def _make_app(provider):
    app = Flask(__name__)
    server = _make_server(app, provider)

    @app.get("/.well-known/openid-configuration")
    def metadata():
        names = ("authorization_endpoint", "token_endpoint", "userinfo_endpoint", "jwks_uri")
        urls = {name: f"{provider.url}/{name}" for name in names}
        return _override({"issuer": provider.url, **urls}, provider.metadata)

    @app.route("/authorization_endpoint", methods=["GET", "POST"])
    def authorize():
        if request.method == "GET":
            return _LOGIN_PAGE
        user = provider.people[request.form["sub"]]
        grant = server.get_consent_grant(session=_Session(user))
        return server.create_authorization_response(grant_user=user, grant=grant)

    @app.post("/token_endpoint")
    def token():
        answer = server.create_token_response()
        return _override(answer.json, provider.tokens_answer), answer.status_code

    @app.get("/userinfo_endpoint")
    def userinfo():
        return _override(provider.tokens[request.authorization.token], provider.userinfo)

    @app.get("/jwks_uri")
    def keys():
        return KeySet([provider.key]).as_dict(private=False)

    return app


def _override(fields, changes):
    return {name: value for name, value in (fields | dict(changes)).items() if value is not None}


def _alter(token, provider):
    if not (provider.id_token or provider.signature):
        return token
    claims = _override(json.loads(jws.extract_compact(token.encode()).payload), provider.id_token)
    header, key = {"alg": "RS256", "kid": provider.key.kid}, provider.key
    match provider.signature:
        case "none":
            parts = (json.dumps(part).encode() for part in (header | {"alg": "none"}, claims))
            return "".join(
                f"{base64.urlsafe_b64encode(part).decode().strip('=')}." for part in parts
            )
        case "HS256":
            header["alg"], key = "HS256", OctKey.import_key(key.as_dict()["n"])
        case "another key":
            key = RSAKey.generate_key(2048)
    return jwt.encode(header, claims, key)
