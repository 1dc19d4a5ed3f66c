"""Loads PEM text into TLS contexts without writing it to disk."""

import errno
import os
import re
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

PEM_BLOCK_PATTERN: Final = re.compile(r"-----BEGIN [A-Z0-9 ]+-----[^-]+-----END [A-Z0-9 ]+-----")


def load_client_certificate(context: ssl.SSLContext, chain: str, key: str) -> None:
    """Make a TLS context present a client certificate to servers that request one."""
    with (
        text_as_readable_pipe_path(chain) as chain_path,
        text_as_readable_pipe_path(key) as key_path,
    ):
        # The empty password stops OpenSSL from prompting on the terminal for an encrypted key.
        context.load_cert_chain(chain_path, key_path, password="")


@contextmanager
def text_as_readable_pipe_path(text: str) -> Iterator[str]:
    """Yield a path from which the text can be read once: ``ssl`` takes keys only from files."""
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb"):
        with os.fdopen(writer, "wb", buffering=0) as pipe:
            os.set_blocking(writer, False)
            if pipe.write(text.encode()) != len(text):
                raise OSError(errno.ENOBUFS, "the certificate does not fit into a pipe")
        yield f"/dev/fd/{reader}"
