"""The outgoing proxy: which hosts go through it, and what its responses to CONNECT mean."""

import base64
import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from typing import Final, Self
from urllib.parse import unquote_to_bytes, urlsplit

from fencepost.caches import put_with_eviction
from fencepost.deliveries.masking import CredentialMask, credentials_in_basic_login
from fencepost.deliveries.retry import SUCCESS_STATUSES
from fencepost.models import ErrorClass
from fencepost.text import bracket_if_ipv6
from fencepost.worker.transport.errors import WorkerSideError

_MAX_TRACKED_TUNNEL_TARGETS: Final = 4096
# The headers in which proxies explain a failed CONNECT. Proxy-Status is defined by RFC 9209.
_PROXY_ERROR_HEADERS: Final = ("x-smokescreen-error", "x-squid-error", "proxy-status")
_DNS_FAILURE_PATTERN: Final = re.compile(
    r"failed to resolve|no such host|no ips resolved|: lookup |err_dns_fail|error=dns_"
)
# An error may quote the target, so no part of these patterns can match within a host's name.
_PROXY_FAULT_PATTERN: Final = re.compile(
    r"error=(proxy_internal_error|proxy_configuration_error|connection_limit_reached)"  # RFC 9209
    r"|^err_(socket_failure|gateway_failure|icap_failure|shutting_down)"  # Squid
    r"|^err_connect_fail 2[34]$|too many open files"  # ENFILE and EMFILE, in Squid and Smokescreen
)
# Squid and Smokescreen send these for their own faults, and for some targets.
_UNEXPLAINED_ERRORS: Final = ("err_cannot_forward", "an unexpected error occurred")
# The error text with which the Smokescreen proxy rejects a client that it does not know.
_SMOKESCREEN_UNKNOWN_CLIENT: Final = "client role cannot be determined"
# Tinyproxy's response to a client that it does not allow.
_TINYPROXY_CLIENT_DENIED: Final = re.compile(rb"\S+ 403 Access denied")


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP CONNECT proxy. If ``resolves`` is set, it is given host names, not IP addresses."""

    host: str
    port: int
    login: str | None = field(default=None, repr=False)  # user:password in base64
    resolves: bool = False
    bypass: tuple[str, ...] = ()

    @classmethod
    def parse(cls, url: str, *, resolves: bool = False, bypass: tuple[str, ...] = ()) -> Self:
        """Build a proxy from its URL and options, which the settings have already validated."""
        parts = urlsplit(url)
        login = None
        if parts.username is not None:
            pair = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
            login = base64.b64encode(pair).decode()
        names = tuple(name.lower().strip("[]").removesuffix(".") for name in bypass)
        return cls(parts.hostname or "", parts.port or 80, login, resolves, names)

    def is_used_for_host(self, host: str) -> bool:
        """Return whether requests to this host go through the proxy."""
        host = host.removesuffix(".")
        return not any(
            f".{host}".endswith(name) if name.startswith(".") else host == name
            for name in self.bypass
        )

    def build_connect_request(self, host: str, port: int) -> bytes:
        """Return the CONNECT request for a tunnel to a host name or IP address."""
        target = f"{bracket_if_ipv6(host)}:{port}"
        login = f"Proxy-Authorization: Basic {self.login}\r\n" if self.login else ""
        return f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{login}\r\n".encode()


def make_proxy_failure_error(problem: str) -> WorkerSideError:
    """Create the error for a proxy that does not work. The endpoint is not to blame."""
    return WorkerSideError(f"the proxy {problem}; check FENCEPOST_OUTGOING_PROXY")


@dataclass(frozen=True, slots=True)
class AddressConnectFailure:
    """Why one address could not be reached, directly or by the proxy."""

    reason: str
    error_class: ErrorClass = ErrorClass.CONNECT
    says: str = ""  # the proxy's own error text, which may name internal addresses


class ProxyResponseClassifier:
    """Decides whether a failed CONNECT is the fault of the endpoint or of the proxy.

    The endpoint's fault uses an attempt. The proxy's is a local error, which only delays the
    delivery.
    """

    def __init__(self, proxy: Proxy | None) -> None:
        login = proxy and proxy.login
        self._has_login = bool(login)
        self._login_mask = CredentialMask(credentials_in_basic_login(login) if login else ())
        self._tunnel_count = 0  # the number of tunnels opened so far
        # By CONNECT target: the value of ``_tunnel_count`` at its last failure that could have been
        # either the proxy's fault or a denial of that target.
        self._tunnel_count_at_failure: dict[str, int] = {}

    def classify_connect_response(
        self, target: str, status: int | None, header: Callable[[str], str], raw: bytes
    ) -> AddressConnectFailure | None:
        """Return None if the tunnel is open, or else why the target could not be reached.

        ``status`` is None if the proxy's response was not HTTP.

        Raises:
            WorkerSideError: the proxy itself is at fault, and would fail for any target.
        """
        if status is None:
            return self._classify_ambiguous_response(
                target, "gave no HTTP answer to CONNECT", "it closed the connection"
            )
        if status in SUCCESS_STATUSES:
            self._tunnel_count += 1
            self._tunnel_count_at_failure.pop(target, None)
            return None
        error_text = next(filter(None, map(header, _PROXY_ERROR_HEADERS)), "")
        is_overloaded = (
            status == HTTPStatus.TOO_MANY_REQUESTS
            or (header("retry-after") and not error_text)  # Smokescreen's concurrency limit
            or header("x-envoy-overloaded")
            or raw.endswith(b"envoy overloaded")
        )
        if is_overloaded:
            raise make_proxy_failure_error(f"is overloaded ({status})")
        if fault := _PROXY_FAULT_PATTERN.search(error_text):
            raise make_proxy_failure_error(f"reports a fault of its own ({status}, {fault[0]})")
        is_worker_denied = _SMOKESCREEN_UNKNOWN_CLIENT in error_text or (
            _TINYPROXY_CLIENT_DENIED.match(raw) and "tinyproxy" in header("server")
        )
        if is_worker_denied:
            raise make_proxy_failure_error(f"does not serve this worker ({status})")
        if self._is_proxy_auth_failure(status, header):
            return self._classify_ambiguous_response(
                target, f"wants a valid user and password ({status})", status
            )
        says = self._login_mask.mask_text(error_text)
        if _DNS_FAILURE_PATTERN.search(error_text):
            return AddressConnectFailure(
                f"the proxy could not resolve it ({status})", ErrorClass.DNS, says
            )
        if error_text.startswith(_UNEXPLAINED_ERRORS):
            failure = self._classify_ambiguous_response(target, f"has failed ({status})", status)
            return replace(failure, says=says)
        verb = "could not reach" if status >= HTTPStatus.INTERNAL_SERVER_ERROR else "refuses"
        return AddressConnectFailure(f"the proxy {verb} it ({status})", says=says)

    def _is_proxy_auth_failure(self, status: int, header: Callable[[str], str]) -> bool:
        if status != HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
            return status == HTTPStatus.UNAUTHORIZED  # tinyproxy's response to a wrong password
        if header("x-smokescreen-error"):  # Smokescreen's 407 denies the target, not the login
            return False
        return self._has_login or bool(header("proxy-authenticate"))

    def _classify_ambiguous_response(
        self, target: str, proxy_problem: str, symptom: object
    ) -> AddressConnectFailure:
        """Handle a response that may be the proxy's fault or a denial of this target.

        Squid can deny a target by asking for a password again, or by hanging up. The proxy is
        blamed, unless it has opened another tunnel since this target last got such a response.
        """
        previous_count = self._tunnel_count_at_failure.get(target, self._tunnel_count)
        put_with_eviction(
            self._tunnel_count_at_failure,
            target,
            self._tunnel_count,
            limit=_MAX_TRACKED_TUNNEL_TARGETS,
        )
        if previous_count == self._tunnel_count:
            raise make_proxy_failure_error(proxy_problem)
        return AddressConnectFailure(f"the proxy refuses it ({symptom})")
