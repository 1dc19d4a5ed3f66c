"""What libcurl's errors are called in Python, so that ``faults`` judges both transports alike."""

from __future__ import annotations

import errno
import os
import ssl
from types import MappingProxyType
from typing import Final

import pycurl

from fencepost.worker.transport.local_faults import LocalFaultError, is_local_fault

_LOCAL: Final = frozenset(
    {pycurl.E_FAILED_INIT, pycurl.E_OUT_OF_MEMORY, pycurl.E_SSL_CACERT_BADFILE}
)
_UNSPECIFIED: Final = 1
_VERIFY_RESULTS: Final = MappingProxyType(
    {
        9: "certificate is not yet valid",
        10: "certificate has expired",
        18: "self-signed certificate",
        19: "self-signed certificate in certificate chain",
        20: "unable to get local issuer certificate",
        21: "unable to verify the first certificate",
        23: "certificate revoked",
        66: "EE certificate key too weak",
        67: "CA certificate key too weak",
        68: "CA signature digest algorithm too weak",
    }
)
"""The ``X509_V_ERR_…`` that receivers meet, in the words of OpenSSL and so of Python."""


def opening_fault(handle: pycurl.Curl, code: int, words: str, *, host: str) -> Exception:
    """Say why a connection could not be opened.

    Args:
        handle: what libcurl knows of it beside.
        code: its ``CURLE_…``.
        words: what it says to that.
        host: whose certificate it asked for.
    """
    if code in _LOCAL:
        return LocalFaultError(f"libcurl could not be used: {words}")
    if code == pycurl.E_OPERATION_TIMEDOUT:
        return TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
    if code == pycurl.E_PEER_FAILED_VERIFICATION:
        return _certificate_error(handle.getinfo(pycurl.SSL_VERIFYRESULT), host)
    return _system_error(handle) or OSError(errno.EPROTO, _reason(words))


def exchange_fault(handle: pycurl.Curl, error: pycurl.error) -> Exception:
    """Say why an open connection could not be read from or written to."""
    found = _system_error(handle)
    if found is not None:
        return found
    reason = _reason(str(error.args[-1]))
    failure = ssl.SSLError(ssl.SSL_ERROR_SSL, reason)
    failure.reason = reason
    return failure


def _certificate_error(result: int, host: str) -> ssl.SSLCertVerificationError:
    if result <= _UNSPECIFIED:  # OpenSSL found no fault; libcurl compares the names by itself
        message = f"Hostname mismatch, certificate is not valid for '{host}'."
    else:
        message = _VERIFY_RESULTS.get(result, f"verification error {result}")
    failure = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, message)
    failure.verify_message = message
    return failure


def _system_error(handle: pycurl.Curl) -> OSError | LocalFaultError | None:
    number = handle.getinfo(pycurl.OS_ERRNO)
    if not number:
        return None
    failure = OSError(number, os.strerror(number))
    if is_local_fault(failure):
        return LocalFaultError(f"no connection could be opened: {failure}")
    return failure


def _reason(words: str) -> str:
    """Leave out where in OpenSSL it happened; nothing but the message depends on it."""
    return words.rpartition("::")[2]
