"""A browser's HTTPS proxy that ends TLS itself: ``tls_proxy.py PORT NAME=PORT…``.

It gives servers on loopback a name and a certificate, and refuses all other names.
"""

import asyncio
import ssl
import sys
from contextlib import closing, suppress
from functools import partial

import trustme


async def copy(reader, writer):
    with closing(writer), suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


def forwarded(head):
    lines = [line for line in head.splitlines() if line and not line.startswith(b"Connection:")]
    return b"\r\n".join([*lines, b"Connection: close", b"X-Forwarded-Proto: https", b"", b""])


async def tunnel(ports, tls, from_browser, to_browser):
    """Pass on one request and its response."""
    with closing(to_browser), suppress(OSError, asyncio.IncompleteReadError):
        connect = await from_browser.readuntil(b"\r\n\r\n")
        name = connect.split()[1].decode().removesuffix(":443")
        if name not in ports:
            to_browser.write(b"HTTP/1.1 403 Forbidden\r\n\r\n")
            return
        to_browser.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await to_browser.start_tls(tls)
        head = await from_browser.readuntil(b"\r\n\r\n")
        from_server, to_server = await asyncio.open_connection("127.0.0.1", ports[name])
        to_server.write(forwarded(head))
        await asyncio.gather(copy(from_browser, to_server), copy(from_server, to_browser))


async def serve(port, *routes):
    ports = dict(route.split("=") for route in routes)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    trustme.CA().issue_cert(*ports).configure_cert(tls)
    server = await asyncio.start_server(partial(tunnel, ports, tls), "127.0.0.1", port)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
