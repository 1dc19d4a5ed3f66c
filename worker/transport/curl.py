"""The default transport: libcurl speaks HTTP and TLS, for thousands of requests in one thread."""

from __future__ import annotations

import os
import re
import ssl
import tempfile
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from selectors import EVENT_READ, EVENT_WRITE
from typing import IO, Final, cast

import certifi
import pycurl

from fencepost.subscriptions.urls import Endpoint
from fencepost.worker.transport import errors
from fencepost.worker.transport.base import Call, Connection, Phase, Transport

_CERTIFICATE: Final = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")
_HEADERS: Final = ["Accept-Encoding: identity", "Expect:"]  # no value: libcurl omits its own
_ALERT_BYTES: Final = 24  # an encrypted alert of TLS 1.3, which is shorter than any HTTP answer
_LOCAL: Final = {pycurl.E_FAILED_INIT, pycurl.E_OUT_OF_MEMORY, pycurl.E_SSL_CACERT_BADFILE}
_BAD_HEADER: Final = {pycurl.E_FTP_WEIRD_SERVER_REPLY, pycurl.E_BAD_CONTENT_ENCODING}
_CLOSED: Final = {pycurl.E_GOT_NOTHING, pycurl.E_COULDNT_CONNECT}  # or reconnecting was refused
_BROKEN: Final = {pycurl.E_SEND_ERROR, pycurl.E_RECV_ERROR, pycurl.E_PARTIAL_FILE}


class CurlTransport(Transport):
    """Drives libcurl's multi interface from the event loop."""

    name = "curl"

    def _set_up(self) -> partial[_Client]:
        self.ca_file = self.trust.open("rb") if self.trust else _bundle_authorities()
        self.connections: dict[int, Connection] = {}  # by libcurl's descriptor
        self.active: dict[pycurl.Curl, _Client] = {}
        self.multi = pycurl.CurlMulti()
        self.multi.setopt(pycurl.M_SOCKETFUNCTION, self._on_socket)
        self.multi.setopt(pycurl.M_MAXCONNECTS, self.capacity)
        return partial(_Client, self)

    def _tear_down(self) -> None:
        self.multi.close()
        self.ca_file.close()

    def _on_socket(self, what: int, fd: int, _multi: object, _data: object) -> None:
        # Sockets stay watched for reading between requests, which saves two system calls each.
        events = EVENT_READ | EVENT_WRITE if what & pycurl.POLL_OUT else EVENT_READ
        if connection := self.connections.get(fd):
            if connection.events != events:
                self.watch(connection, events)
            if what == pycurl.POLL_IN and connection.call and connection.call.phase is Phase.SEND:
                connection.call.phase = Phase.HEAD

    def _drive(self, ready: list[Connection], /) -> float:
        for connection in ready:
            self.multi.socket_action(cast("_Client", connection.client).fd, 0)
        if self.multi.timeout() == 0:
            self.multi.socket_action(pycurl.SOCKET_TIMEOUT, 0)
        _, succeeded, failed = self.multi.info_read()
        for handle in succeeded:
            self.active[handle].update(pycurl.E_OK)
        for handle, code, message in failed:
            self.active[handle].update(code, message)
        for client in [one for one in self.active.values() if one.lines or one.in_handshake]:
            client.update(None)
        timeout_ms: int = self.multi.timeout()
        return timeout_ms / 1000 if timeout_ms >= 0 else inf


class _Client:
    """An easy handle whose private connection cache holds exactly one connection."""

    def __init__(self, transport: CurlTransport, connection: Connection, to: Endpoint) -> None:
        self._transport, self._connection = transport, connection
        self._socket = connection.socket.dup()
        self.lines: list[bytes] = []
        self.in_handshake = to.scheme == "https"
        self._cache = pycurl.CurlShare()
        self._cache.setopt(pycurl.SH_SHARE, pycurl.LOCK_DATA_CONNECT)
        self.fd = self._socket.fileno()
        self.handle = handle = pycurl.Curl()
        ip = f"[{connection.ip}]" if ":" in connection.ip else connection.ip
        handle.setopt(pycurl.SHARE, self._cache)
        handle.setopt(pycurl.URL, to.origin)
        handle.setopt(pycurl.CONNECT_TO, [f"::{ip}:"])  # prevents a second lookup
        # libcurl reconnects to resend a request. By then detach() returns -1, which stops it.
        handle.setopt(pycurl.OPENSOCKETFUNCTION, lambda *_: self._socket.detach())
        handle.setopt(pycurl.SOCKOPTFUNCTION, lambda *_: pycurl.SOCKOPT_ALREADY_CONNECTED)
        handle.setopt(pycurl.NOSIGNAL, 1)
        handle.setopt(pycurl.UPLOAD_BUFFERSIZE, 16 * 1024)  # the least; each request has one
        handle.setopt(pycurl.PROXY, "")  # ignore the environment
        handle.setopt(pycurl.HTTP_VERSION, pycurl.CURL_HTTP_VERSION_1_1)
        handle.setopt(pycurl.SSLVERSION, pycurl.SSLVERSION_TLSv1_2)  # or later
        if connection.authority:
            handle.unsetopt(pycurl.CAINFO)
            handle.setopt(pycurl.CAINFO_BLOB, connection.authority.encode())
            handle.setopt(pycurl.SSL_SESSIONID_CACHE, 0)  # a resumed session is not verified
        else:
            handle.setopt(pycurl.CAINFO, transport.ca_file.name)
        handle.unsetopt(pycurl.CAPATH)
        if connection.certificate:
            handle.setopt(pycurl.SSLCERT_BLOB, connection.certificate[0].encode())
            handle.setopt(pycurl.SSLKEY_BLOB, connection.certificate[1].encode())
            handle.setopt(pycurl.SSL_SESSIONID_CACHE, 0)  # a resumed session keeps its identity
        handle.setopt(pycurl.HEADERFUNCTION, self.lines.append)
        handle.setopt(pycurl.WRITEFUNCTION, self._on_body)
        transport.connections[self.fd] = connection
        transport.watch(connection, EVENT_READ)

    def start(self, call: Call) -> None:
        handle, outgoing = self.handle, call.outgoing
        handle.setopt(pycurl.REQUEST_TARGET, call.target)
        headers = [f"{name}: {value}" if value else f"{name};" for name, value in outgoing.headers]
        handle.setopt(pycurl.HTTPHEADER, headers + _HEADERS)
        handle.setopt(pycurl.POSTFIELDS, outgoing.body)
        self._transport.multi.add_handle(handle)
        self._transport.active[handle] = self

    def _on_body(self, data: bytes) -> int:
        return len(data) if self._connection.call and self._connection.call.add_body(data) else 0

    def update(self, code: int | None, message: str = "") -> None:
        """Record the progress of the transfer. ``code`` is libcurl's result once it has ended."""
        call, transport = cast("Call", self._connection.call), self._transport
        if self.in_handshake and self.handle.getinfo(pycurl.REQUEST_SIZE):
            self.in_handshake = False
            call.enter(Phase.HEAD, "tls_ms")
        if code == pycurl.E_SEND_ERROR and call.endpoint.scheme == "http":
            with suppress(OSError):  # libcurl misses a response that came just before the reset
                self.lines += self._connection.socket.recv(65536).splitlines(keepends=True)
        try:
            if self.lines and call.status is None:
                call.add_head(self.lines)
        except errors.TransportError as error:
            transport.finish(call, error)
            return
        self.lines.clear()
        if code == pycurl.E_OK:
            reusable = call.endpoint.scheme == "http" or self._is_drained()
            del transport.active[self.handle]
            transport.multi.remove_handle(self.handle)
            self.handle.setopt(pycurl.POSTFIELDS, b"")  # or an idle connection keeps the body
            transport.finish(call, None, reusable=reusable)
        elif code == pycurl.E_WRITE_ERROR or call.status == 101:  # noqa: PLR2004
            transport.finish(call, None)  # the body limit was reached, or HTTP has ended
        elif code is not None:
            transport.finish(call, self._error(call, code, message))

    def _is_drained(self) -> bool:
        """Check TLS's buffer for stray bytes, which libcurl would take for the next response."""
        self.handle.setopt(pycurl.CONNECT_ONLY, 1)  # allows recv()
        try:
            self.handle.recv(1)
        except (BlockingIOError, pycurl.error) as error:
            return isinstance(error, BlockingIOError)
        finally:
            self.handle.setopt(pycurl.CONNECT_ONLY, 0)
        return False

    def _error(self, call: Call, code: int, message: str) -> Exception | None:  # noqa: PLR0911
        number = self.handle.getinfo(pycurl.OS_ERRNO)
        reason = message.rpartition("::")[2]  # without OpenSSL's prefix
        if code in _LOCAL:
            return errors.LocalFaultError(f"libcurl could not be used: {message}")
        if code == pycurl.E_PEER_FAILED_VERIFICATION:
            reason = "Hostname mismatch" if "subject name" in reason else reason.split(": ")[-1]
            return errors.invalid_certificate(reason)
        if code == pycurl.E_COULDNT_CONNECT and not self.handle.getinfo(pycurl.REQUEST_SIZE):
            return errors.StaleConnectionError("the connection was closed")
        if call.status:
            is_delimited = call.header("content-length") or call.header("transfer-encoding")
            # A body that ends with its connection often lacks TLS's closing alert.
            is_complete = "eof" in reason.lower() and not is_delimited
            return None if is_complete else errors.TransportError("the answer was cut off")
        if code == pycurl.E_SEND_ERROR and self._has_unread_alert(call):
            return ssl.SSLError(ssl.SSL_ERROR_SSL, "handshake failure")
        if self.in_handshake or ("SSL routines" in message and "eof" not in reason):
            return ssl.SSLError(ssl.SSL_ERROR_SSL, reason)
        if code in _CLOSED or (code in _BROKEN and "Too large" not in message):
            return OSError(number, os.strerror(number)) if number and code in _BROKEN else None
        is_conflict = "Content-Length" in message and "content-length" in call.head.headers
        if code in _BAD_HEADER and call.head.status and not is_conflict:
            call.add_head([b"\n"])  # libcurl stops at a malformed header, but the status counts
        return errors.bad_response("its head is malformed")

    def _has_unread_alert(self, call: Call) -> bool:
        """Detect a TLS 1.3 server that refused us. libcurl stops reading once a send has failed."""
        if call.endpoint.scheme == "https" and not call.detail["reused"]:
            with suppress(OSError):
                return len(self._connection.socket.recv(_ALERT_BYTES + 1)) == _ALERT_BYTES
        return False

    def close(self) -> None:
        transport = self._transport
        if transport.connections.get(self.fd) is self._connection:
            del transport.connections[self.fd]
        if transport.active.pop(self.handle, None):
            transport.multi.remove_handle(self.handle)
        if self.fd not in transport.connections:
            transport.multi.socket_action(self.fd, 0)  # completes libcurl's TLS shutdown
        self.handle.close()
        self._cache.close()
        self._socket.close()


def _bundle_authorities() -> IO[bytes]:
    """Write the system's and certifi's CAs to one file: libcurl caches a file, but no folder."""
    system = ssl.get_default_verify_paths()
    folder = Path(system.capath).iterdir() if system.capath else ()
    certificates: set[bytes] = set()
    for path in (certifi.where(), system.cafile, *folder):
        with suppress(OSError):  # a dangling link
            certificates.update(_CERTIFICATE.findall(Path(path).read_bytes()) if path else ())
    if hasattr(os, "memfd_create"):  # /tmp may be read-only, or cleaned while a worker runs
        fd = os.memfd_create("authorities")
        file: IO[bytes] = open(f"/proc/self/fd/{fd}", "wb", opener=lambda *_: fd)  # noqa: SIM115
    else:
        file = tempfile.NamedTemporaryFile(prefix="fencepost-", suffix=".pem")  # noqa: SIM115
    file.write(b"\n".join(sorted(certificates)) + b"\n")
    file.flush()
    return file
