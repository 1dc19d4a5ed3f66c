"""Why a request failed: an error class, and one line that contains no URL or payload."""

import errno
import http.client
import logging
import re
import ssl
import traceback
from functools import partial
from typing import Final

from fencepost.deliveries.customer_wording import (
    NO_SHARED_CIPHER_MESSAGE,
    PORT_WITHOUT_TLS_MESSAGE,
    TLS_VERSION_TOO_OLD_MESSAGE,
)
from fencepost.errors import FencepostError, InvalidInputError
from fencepost.models import ErrorClass, FailureSubcategory
from fencepost.subscriptions.egress import HOST_NOT_PUBLIC_MESSAGE, EndpointEgressRules

log = logging.getLogger(__name__)

_OUT_OF_RESOURCES_ERRNOS: Final = frozenset(
    {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS}
)
_SERVER_LACKS_TLS_PATTERN: Final = re.compile(
    "wrong version number|record layer failure|packet length too long"
)
_OLD_TLS_VERSION_PATTERN: Final = re.compile("unsupported protocol|alert protocol version")
_GENERIC_HANDSHAKE_ALERT_PATTERN: Final = re.compile("handshake failure|insufficient security")
DISCONNECT_ERRORS: Final = (ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError)
_CERTIFICATE_ALERT_PATTERN: Final = re.compile(
    r"alert ((?:bad |unsupported )?certificate[a-z ]*|unknown ca|access denied)"
)


class TransportError(FencepostError):
    """A failed request. The message is safe to store. ``detail`` has its code or summary."""

    error_class = ErrorClass.RESET

    def __init__(self, message: str, error_class: ErrorClass | None = None, **detail: str) -> None:
        super().__init__(message)
        self.error_class = error_class or self.error_class
        self.detail = detail


class NothingSentError(TransportError):
    """A reused connection or TLS session failed before anything was sent, so a retry is safe."""


class AddressForbiddenError(TransportError):
    """The host resolves to an address that must not be called."""

    error_class = ErrorClass.ADDRESS_FORBIDDEN


class DnsLookupError(TransportError):
    """The host has no address, or its name servers did not respond in time."""

    error_class = ErrorClass.DNS


class WorkerSideError(TransportError):
    """This machine is out of descriptors, memory or threads. No attempt is charged."""

    error_class = ErrorClass.LOCAL_ERROR


deadline_exceeded_error = partial(
    TransportError, error_class=ErrorClass.TIMEOUT, code=FailureSubcategory.DEADLINE
)
aborted_by_worker_error = partial(TransportError, code=FailureSubcategory.ABORTED)


def forbidden_address_error(
    rules: EndpointEgressRules, host: str, detailed_message: str
) -> AddressForbiddenError:
    """Create the error for a blocked address. A tenant is not told what the name resolves to."""
    if rules.is_discreet:
        return AddressForbiddenError(HOST_NOT_PUBLIC_MESSAGE.format(host=host))
    return AddressForbiddenError(detailed_message)


def bad_response_error(reason: str) -> TransportError:
    """Create the error for a malformed response. The reason must not quote the receiver."""
    return TransportError(
        f"not an HTTP answer: {reason}", ErrorClass.BAD_RESPONSE, code=FailureSubcategory.NOT_HTTP
    )


def invalid_server_cert_error(reason: str) -> TransportError:
    """Create the error for a server's certificate that fails verification."""
    message = f"the certificate is not valid: {reason}"
    return TransportError(message, ErrorClass.TLS, code=FailureSubcategory.CERTIFICATE_INVALID)


def to_transport_error(
    error: BaseException, phase: str, *, in_handshake: bool, has_certificate: bool
) -> TransportError:
    """Convert an exception that was raised during a request's ``phase`` to a TransportError."""
    if isinstance(error, TransportError):
        return error
    if isinstance(error, ssl.SSLCertVerificationError):
        return invalid_server_cert_error(error.verify_message)
    kind, message = _error_class_and_message(error, phase, in_handshake=in_handshake)
    if isinstance(error, ssl.SSLError) and kind is ErrorClass.TLS:
        return tls_error_with_advice(message, has_certificate=has_certificate)
    return TransportError(message, kind)


def tls_error_with_advice(message: str, *, has_certificate: bool) -> TransportError:
    """Create a TLS error, reworded if it is about the client certificate."""
    reason = message.partition(" while ")[0].lower()
    if alert := _CERTIFICATE_ALERT_PATTERN.search(reason):
        message = "the server requires a client certificate; set client_certificate"
        if has_certificate:
            message = f"the server rejected the client certificate: {alert[1].strip()}"
        return TransportError(message, ErrorClass.TLS, code=FailureSubcategory.CLIENT_CERTIFICATE)
    if _SERVER_LACKS_TLS_PATTERN.search(message):
        return TransportError(
            f"{message}; {PORT_WITHOUT_TLS_MESSAGE}",
            ErrorClass.TLS,
            summary=PORT_WITHOUT_TLS_MESSAGE,
        )
    if _OLD_TLS_VERSION_PATTERN.search(message):
        return TransportError(
            f"{message}; {TLS_VERSION_TOO_OLD_MESSAGE}",
            ErrorClass.TLS,
            summary=TLS_VERSION_TOO_OLD_MESSAGE,
        )
    # In TLS 1.2, a missing client certificate causes only a vague "handshake failure" alert.
    if _GENERIC_HANDSHAKE_ALERT_PATTERN.search(message):
        article = "another" if has_certificate else "a"
        message = f"{message}; the server may require {article} client certificate"
    return TransportError(message, ErrorClass.TLS)


def tls_handshake_error(
    error: OSError, socket: ssl.SSLSocket, *, legacy_ciphers: bool
) -> Exception:
    """Return the error for a failed handshake, with advice if no cipher was agreed.

    A server asks for a client certificate only after choosing a cipher, so the certificate cannot
    be the cause in that case.
    """
    kind, message = _error_class_and_message(error, "", in_handshake=True)
    if socket.cipher() or kind is not ErrorClass.TLS:
        return error
    if _GENERIC_HANDSHAKE_ALERT_PATTERN.search(message):
        summary = f"the server accepts {NO_SHARED_CIPHER_MESSAGE}, or does not serve this name"
    elif isinstance(error, DISCONNECT_ERRORS):
        # If no cipher matches, Windows servers close the connection without a TLS alert.
        summary = f"the server hung up; it may be down, or accept {NO_SHARED_CIPHER_MESSAGE}"
    else:
        return error
    message = f"{message}; {summary}"
    if not legacy_ciphers:
        message += "; if it has only RSA key exchange, set FENCEPOST_LEGACY_CIPHERS=1 for workers"
    return TransportError(message, ErrorClass.TLS, summary=summary)


def is_out_of_local_resources(error: BaseException) -> bool:
    """Return whether this machine's limits caused the error."""
    return (
        isinstance(error, MemoryError) or getattr(error, "errno", None) in _OUT_OF_RESOURCES_ERRNOS
    )


def _error_class_and_message(
    error: BaseException, phase: str, *, in_handshake: bool
) -> tuple[ErrorClass, str]:
    """Return the error class and message for an exception raised during ``phase``."""
    reason = getattr(error, "strerror", None) or type(error).__name__
    if isinstance(error, ssl.SSLError) and getattr(error, "reason", None):
        reason = error.reason.lower().replace("_", " ")
    elif isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):
        reason = "the connection was closed"
    match error:
        case InvalidInputError():
            kind = ErrorClass.INVALID_HEADER if error.field == "headers" else ErrorClass.INVALID_URL
            return kind, str(error)
        case _ if is_out_of_local_resources(error):
            return ErrorClass.LOCAL_ERROR, f"this machine is out of resources: {reason}"
        case OSError() if in_handshake:
            return ErrorClass.TLS, f"no TLS connection: {reason}"
        case ssl.SSLEOFError() | ssl.SSLZeroReturnError() | http.client.HTTPException():
            return ErrorClass.RESET, "the answer was cut off"
        case OSError():
            kind = ErrorClass.TLS if isinstance(error, ssl.SSLError) else ErrorClass.RESET
            return kind, f"{reason} while {phase}"
        # Any other exception is a bug. It still uses an attempt, or a receiver that triggers the
        # bug would be retried forever.
        case _:
            # Only the location is logged, because the exception's text may contain the URL.
            frames = traceback.extract_tb(error.__traceback__)
            location = f"{frames[-1].filename}:{frames[-1].lineno}" if frames else "?"
            log.error("transport.unexpected error=%s at=%s", reason, location)
            return ErrorClass.BAD_RESPONSE, f"unexpected {reason} while {phase}"
