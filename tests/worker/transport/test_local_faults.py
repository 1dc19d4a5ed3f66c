"""Running out of file descriptors or threads is a local error, not the receiver's failure."""

import os
import resource
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from fencepost.models import ErrorClass
from support.transports import OK, MakeClient, Serve, answering


@contextmanager
def no_descriptor_left(*, but: int = 0) -> Iterator[None]:
    """Take every descriptor there is, up to a low limit, and give some back."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    taken = [os.dup(0)]
    resource.setrlimit(resource.RLIMIT_NOFILE, (taken[0] + 20, hard))
    try:
        while True:
            try:
                taken.append(os.dup(0))
            except OSError:
                break
        for _ in range(but):
            os.close(taken.pop())
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        for descriptor in taken:
            os.close(descriptor)


@pytest.mark.parametrize("left", [0, 1])
def test_no_file_descriptor_for_a_connection_is_a_local_error(
    make_client: MakeClient, serve: Serve, left: int
) -> None:
    server = serve(answering(OK))
    client = make_client()
    with no_descriptor_left(but=left):
        reply = client.post(server.url)
    assert (reply.status, reply.error) == (None, ErrorClass.LOCAL_ERROR)
    assert server.requests == []
    assert client.post(server.url).status == 200


def test_no_file_descriptor_for_a_dns_lookup_is_a_local_error(make_client: MakeClient) -> None:
    # Without a descriptor, glibc cannot read its files and reports that the name is unknown.
    client = make_client()
    assert client.post("https://unknown.test/").error is ErrorClass.DNS
    with no_descriptor_left():
        reply = client.post("https://uncached.test/")
    assert (reply.status, reply.error) == (None, ErrorClass.LOCAL_ERROR)


def test_failure_to_start_the_sending_thread_is_a_local_error(
    make_client: MakeClient, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    server = serve(answering(OK))
    client = make_client()
    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", start)
        sent = client.start(server.url)
        reply = sent.reply()
    assert (reply.status, reply.error) == (None, ErrorClass.LOCAL_ERROR)
    assert server.connections == 0
    assert client.post(server.url).status == 200


def test_failure_to_start_a_dns_thread_is_a_local_error(
    make_client: MakeClient, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = serve(answering(OK))
    client = make_client(names={"any.test": ["127.0.0.1"]}, concurrency=1)
    assert client.post(server.url).status == 200  # its thread is there

    def start(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", start)
        reply = client.post("https://any.test/")
    assert (reply.status, reply.error) == (None, ErrorClass.LOCAL_ERROR)
