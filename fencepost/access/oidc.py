"""Single sign-on by OpenID Connect: the authorization code flow, and roles from claims.

Import this module only if a provider is configured, since Authlib is large. Logins are rare, so
each one reads the provider's metadata and keys again, and key rotation needs no cache to expire.
"""

import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from authlib.common.errors import AuthlibBaseError
from authlib.integrations.base_client import (
    BaseApp,
    FrameworkIntegration,
    OAuth2Mixin,
    OpenIDMixin,
)
from authlib.integrations.requests_client import OAuth2Session
from joserfc.errors import JoseError
from joserfc.jwk import KeySet

from fencepost.access.identities import USER_ROLES
from fencepost.deliveries.retry import escape_and_truncate
from fencepost.errors import FencepostError
from fencepost.settings import Settings
from fencepost.settings.values import is_https_or_loopback
from fencepost.trust.adapter import SystemTrustAdapter

PROVIDER_TIMEOUT_SECONDS: Final = 4.0
_MAX_CLOCK_SKEW_SECONDS: Final = 60
_ID_TOKEN_ALGORITHMS: Final = (
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512",
)  # fmt: skip
_REQUIRED_DISCOVERY_FIELDS: Final = ("authorization_endpoint", "token_endpoint", "jwks_uri")
_USER_NAME_CLAIMS: Final = ("preferred_username", "email", "name")
_MAX_SUB_CLAIM_LENGTH: Final = 255  # the limit on ``sub`` in OpenID Connect Core, section 2
_BAD_CLIENT_CREDENTIALS_HINT: Final = (
    "; check the client id and secret, and FENCEPOST_OIDC_AUTH_METHOD"
)
_PROVIDER_CALL_SEMAPHORE: Final = threading.BoundedSemaphore(16)
"""Limits calls to the provider, so that anonymous logins cannot occupy all server threads."""


class ProviderError(FencepostError):
    """The provider is unreachable, misconfigured, or refused a request."""


class InvalidIdTokenError(ProviderError):
    """The provider's ID token failed validation."""


@dataclass(frozen=True, slots=True)
class PendingLoginSecrets:
    """The secrets of a login that has begun. Only the browser that began it may finish it."""

    state: str
    nonce: str = field(repr=False)
    verifier: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class AuthenticatedUser:
    """A person as the provider describes them. ``role`` is None if they may not log in."""

    issuer: str
    subject: str
    name: str
    role: str | None
    values: tuple[str, ...]  # the values of the OIDC claim that FENCEPOST_OIDC_ROLE_CLAIM names


class _ProviderHttpSession(OAuth2Session):
    def __init__(self, *args: Any, **options: Any) -> None:  # noqa: ANN401
        super().__init__(*args, **options)
        self.mount("https://", SystemTrustAdapter())


class _OidcClient(OAuth2Mixin[Any], OpenIDMixin, BaseApp[Any]):
    client_cls = _ProviderHttpSession


def begin_login(settings: Settings, redirect_uri: str) -> tuple[str, PendingLoginSecrets]:
    """Return the URL of the provider's login page, or raise ProviderError."""
    with _connect_to_provider(settings) as client:
        authorization = client.create_authorization_url(redirect_uri)
    return authorization["url"], PendingLoginSecrets(
        authorization["state"], authorization["nonce"], authorization["code_verifier"]
    )


def finish_login(
    settings: Settings, redirect_uri: str, attempt: PendingLoginSecrets, code: str
) -> AuthenticatedUser:
    """Redeem an authorization code and validate the ID token, or raise ProviderError."""
    with _connect_to_provider(settings) as client:
        token = client.fetch_access_token(redirect_uri, code=code, code_verifier=attempt.verifier)
        claims = _validate_id_token(client, token, attempt.nonce)
        lacks_role = settings.oidc_roles and not read_claim_as_strings(
            claims, settings.oidc_role_claim
        )
        needs_userinfo = lacks_role or not _user_name_from_claims(claims)
        if needs_userinfo and client.server_metadata.get("userinfo_endpoint"):
            # Omit the expiry, or Authlib would try to refresh a token with under a minute left.
            bearer = {"access_token": token["access_token"], "token_type": "bearer"}
            # Pass the ID token's claims, so that Authlib checks that userinfo has the same subject.
            userinfo = client.userinfo(token=bearer | {"userinfo": claims})
            claims = {**userinfo, **claims}
    values = read_claim_as_strings(claims, settings.oidc_role_claim)
    roles = [role for value, role in settings.oidc_roles if value in values]
    role = max(roles, key=USER_ROLES.index, default=settings.oidc_default_role)
    return AuthenticatedUser(
        claims["iss"], claims["sub"], _user_name_from_claims(claims) or claims["sub"], role, values
    )


def check_provider_is_usable(settings: Settings) -> None:
    """Raise ProviderError unless the provider's metadata and keys are usable."""
    with _connect_to_provider(settings) as client:
        KeySet.import_key_set(client.fetch_jwk_set())


def read_claim_as_strings(claims: Mapping[str, Any], name: str) -> tuple[str, ...]:
    """Return a claim's text, the texts in its list, or the keys of its object.

    A dot in ``name`` descends into an object, unless it is part of a key, as in a URL.
    """
    if name == "email" and claims.get("email_verified") not in (True, "true"):
        return ()  # ignore an unverified email: many providers let people enter any address
    claim = claims.get(name)
    if isinstance(claim, str):
        return (claim,)
    if isinstance(claim, list | dict):
        return tuple(value for value in claim if isinstance(value, str))
    for key, inner in claims.items():
        if name.startswith(f"{key}.") and isinstance(inner, dict):
            return read_claim_as_strings(inner, name.removeprefix(f"{key}."))
    return ()


def _user_name_from_claims(claims: Mapping[str, Any]) -> str | None:
    names = (claims.get(each) for each in _USER_NAME_CLAIMS)
    return next((name for name in names if isinstance(name, str) and name.strip()), None)


def _validate_id_token(client: _OidcClient, token: Mapping[str, Any], nonce: str) -> dict[str, Any]:
    try:
        claims = client.parse_id_token(token, nonce, leeway=_MAX_CLOCK_SKEW_SECONDS)
    except AuthlibBaseError as error:
        raise InvalidIdTokenError(
            f"its ID token is not valid ({_describe_oauth_error(error)})"
        ) from None
    if claims is None:
        raise InvalidIdTokenError("it sent no ID token; allow this client the scope openid")
    subject = claims["sub"]
    is_short_text = isinstance(subject, str) and 0 < len(subject) <= _MAX_SUB_CLAIM_LENGTH
    if not (is_short_text and subject.isprintable()):
        raise InvalidIdTokenError("its ID token is not valid (the subject is malformed)")
    return dict(claims)


@contextmanager
def _connect_to_provider(settings: Settings) -> Iterator[_OidcClient]:
    """Discover the provider, and turn whatever fails in the block into a ProviderError."""
    if not _PROVIDER_CALL_SEMAPHORE.acquire(blocking=False):
        raise ProviderError("too many logins are waiting for it; try again in a few seconds")
    try:
        yield _discover_provider(settings)
    except (AuthlibBaseError, JoseError) as error:
        hint = _BAD_CLIENT_CREDENTIALS_HINT if "_client" in str(error.error) else ""
        message = f"it answered with an error ({_describe_oauth_error(error, settings)}){hint}"
        raise ProviderError(message) from None
    except ValueError, LookupError, TypeError, AttributeError, OverflowError:
        raise ProviderError("its answer is not OpenID Connect; check the issuer URL") from None
    except OSError as error:  # the ``requests`` library's exceptions are OSErrors too
        raise ProviderError(_describe_request_error(error)) from None
    finally:
        _PROVIDER_CALL_SEMAPHORE.release()


def _discover_provider(settings: Settings) -> _OidcClient:
    issuer = settings.oidc_issuer.rstrip("/")
    with _ProviderHttpSession(default_timeout=PROVIDER_TIMEOUT_SECONDS) as session:
        url = f"{issuer}/.well-known/openid-configuration"
        response = session.request("GET", url, withhold_token=True, allow_redirects=False)
        response.raise_for_status()
        metadata = response.json()
    if metadata["issuer"].rstrip("/") != issuer:
        claimed_issuer = escape_and_truncate(metadata["issuer"], limit=200)
        raise ProviderError(
            f"it calls itself {claimed_issuer}; FENCEPOST_OIDC_ISSUER must match that"
        )
    for name in (*_REQUIRED_DISCOVERY_FIELDS, "userinfo_endpoint"):
        is_used = name in _REQUIRED_DISCOVERY_FIELDS or metadata.get(name)
        if is_used and not is_https_or_loopback(metadata[name]):
            raise ProviderError(f"its {name} is not an HTTPS URL")
    offered = metadata.get("id_token_signing_alg_values_supported") or ["RS256"]
    algorithms = [each for each in _ID_TOKEN_ALGORITHMS if each in offered]
    if not algorithms:
        raise ProviderError(f"it must sign ID tokens with one of {', '.join(_ID_TOKEN_ALGORITHMS)}")
    client = _OidcClient(
        FrameworkIntegration("oidc"),
        client_id=settings.oidc_client_id,
        client_secret=settings.oidc_client_secret,
        client_kwargs={
            "scope": " ".join(settings.oidc_scopes),
            "code_challenge_method": "S256",
            "token_endpoint_auth_method": _choose_client_auth_method(settings, metadata),
            "default_timeout": PROVIDER_TIMEOUT_SECONDS,
        },
    )
    client.server_metadata = metadata | {"id_token_signing_alg_values_supported": algorithms}
    return client


def _choose_client_auth_method(settings: Settings, metadata: Mapping[str, Any]) -> str:
    if settings.oidc_client_secret is None:
        return "none"
    if settings.oidc_auth_method:
        return settings.oidc_auth_method
    offered = metadata.get("token_endpoint_auth_methods_supported") or ["client_secret_basic"]
    return "client_secret_basic" if "client_secret_basic" in offered else "client_secret_post"


def _describe_oauth_error(
    error: AuthlibBaseError | JoseError, settings: Settings | None = None
) -> str:
    text = ": ".join(str(part) for part in (error.error, error.description) if part)
    # Mask the client secret, because a provider may quote it in an error.
    if settings is not None and settings.oidc_client_secret:
        text = text.replace(settings.oidc_client_secret, "…")
    return escape_and_truncate(text, limit=300)


def _describe_request_error(error: OSError) -> str:
    if (response := getattr(error, "response", None)) is not None:
        return f"{response.url} answered with HTTP {response.status_code}"
    if "CERTIFICATE_VERIFY_FAILED" in str(error):
        return "its certificate is not trusted; for a private CA, set REQUESTS_CA_BUNDLE"
    if "timed out" in str(error):
        return f"it did not answer within {PROVIDER_TIMEOUT_SECONDS:g} s"
    return "it cannot be reached"
