"""Processes in a container, where the platform may signal every process repeatedly."""

import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress

import psutil
import psycopg
import pytest
import requests

from fencepost.child_processes import ChildProcess
from support.factories import publish, subscribe
from support.ports import free_port
from support.programs import Running, is_alive
from support.receiver import Answer, Receiver
from support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.programs, pytest.mark.linux]

FENCEPOST = ("-m", "fencepost")
DASHBOARD_WITHOUT_A_FOLDER = """
import sys, tempfile
from fencepost.dashboard.__main__ import main
tempfile.tempdir = "/nonexistent"
sys.exit(main())
"""


class Container(Running):
    """A program under tini, as in our image."""

    def send_to_all(self, number):
        processes = []
        if self.is_running:
            tini = psutil.Process(self.pid)
            processes = [tini, *tini.children(recursive=True)]
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)
        return processes

    def repeat_sigterm_until_exit(self):
        eventually(lambda: not self.send_to_all(signal.SIGTERM))
        return self.wait()

    def wait_for(self, text, times=1):
        def has_said():
            return self.log.read_text().count(text) >= times

        eventually(lambda: has_said() or not self.is_running, within=120)
        assert has_said(), self.log.read_text()

    def __exit__(self, *error):
        killed = self.send_to_all(signal.SIGKILL)
        super().__exit__(*error)
        eventually(lambda: not any(is_alive(each.pid) for each in killed))


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def start(db_url, environ, tmp_path):
    with ExitStack() as stack:

        def start(*arguments, **settings):
            bind = f"127.0.0.1:{free_port()}"
            variables = environ(db_url, bind=bind, dashboard_processes=1, **settings)
            command = ["tini", "-s", "--", sys.executable, "-P", *arguments]
            container = stack.enter_context(Container(command, variables, tmp_path / "log"))
            container.url = f"http://{bind}"
            return container

        yield start


@pytest.fixture
def receiver(db, endpoint_keyring):
    with Receiver(Answer(hold=True)) as receiver:
        subscribe(db, endpoint_keyring, receiver.url)
        yield receiver


@pytest.mark.parametrize(
    ("command", "ready", "workers"),
    [("worker --processes 2", "worker.started", 2), ("up", "Ctrl-C stops everything", 1)],
)
def test_open_requests_finish_however_often_sigterm_arrives(
    db, receiver, start, command, ready, workers
):
    container = start(*FENCEPOST, *command.split(), deadline_seconds=120)
    container.wait_for(ready, workers)
    container.wait_for("worker.started", workers)
    publish(db, "a.b", 2)
    receiver.wait_for(2)
    container.send_to_all(signal.SIGTERM)
    container.wait_for("worker.draining", workers)
    container.send_to_all(signal.SIGTERM)
    receiver.release()
    assert container.repeat_sigterm_until_exit() == 0
    states = db.execute("SELECT current_state FROM webhook_deliveries").fetchall()
    assert states == [("DELIVERED",)] * 2
    assert len(receiver.requests) == 2


def test_the_dashboard_answers_an_open_request_after_sigint_and_sigterm(start, records):
    container = start(*FENCEPOST, "dashboard")
    container.wait_for("Listening at")
    head = (
        "POST /api/v1/events/a.b HTTP/1.1\r\nHost: 127.0.0.1\r\nExpect: 100-continue\r\n"
        f"Authorization: Bearer {records.token('operator')}\r\nConnection: close\r\n"
        "Content-Type: application/json\r\nContent-Length: 2\r\n\r\n"
    )
    address = ("127.0.0.1", int(container.url.rpartition(":")[2]))
    with socket.create_connection(address, 120) as client, client.makefile("rb") as response:
        client.sendall(head.encode())
        assert b" 100 " in response.readline()
        container.send(signal.SIGINT)
        container.wait_for("Handling signal")
        container.send_to_all(signal.SIGTERM)
        client.sendall(b"{}")
        assert b" 202 " in response.read()
    assert container.repeat_sigterm_until_exit() == 0


def test_a_portal_host_needs_no_writable_folder_and_has_no_fast_path(db, start, records):
    container = start("-c", DASHBOARD_WITHOUT_A_FOLDER, portal_only=1)
    container.wait_for("Listening at")
    assert requests.get(f"{container.url}/readyz", timeout=120).ok
    headers = {"Authorization": f"Bearer {records.token('admin')}"}
    for _ in range(3):  # the fast path takes only a caller's later requests
        url = f"{container.url}/api/v1/events/a.b"
        assert requests.post(url, json={}, headers=headers, timeout=60).status_code == 404
    assert db.execute("SELECT count(*) FROM webhook_events").fetchone() == (0,)


def test_the_master_sees_the_heartbeat_of_a_forked_process():
    script = """
import os, time
from fencepost.dashboard.__main__ import HeartbeatInMemory
heartbeat = HeartbeatInMemory(None)
before = time.monotonic()
if os.fork() == 0:
    heartbeat.notify()
    os._exit(0)
os.wait()
assert before <= heartbeat.last_update() <= time.monotonic()
"""
    subprocess.run([sys.executable, "-P", "-c", script], check=True)


def test_a_child_process_survives_sigterm_while_it_loads(tmp_path, monkeypatch):
    (tmp_path / "signalled.py").write_text(
        "import signal\n"
        "signal.raise_signal(signal.SIGTERM)\n"
        "from fencepost.child_processes import serve_from_forks\n"
        "serve_from_forks(lambda parent: parent.send(parent.receive()), str.encode, 0)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    child = ChildProcess("signalled")
    try:
        child.send(b"job")
        assert child.receive() == b"job"
    finally:
        child.close()
    assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [])
