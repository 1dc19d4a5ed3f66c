"""A test that leaves a thread or a process behind fails, and no other does."""

import os
import re
import subprocess
import sys

import pytest

from support import ROOT

pytestmark = pytest.mark.slow

# Every process here reads from a pipe, and so ends with the run.
HELPERS = """
import os, subprocess, threading
from concurrent.futures import ThreadPoolExecutor
import pytest
from support import leftovers

PIPE, _ = os.pipe()

def thread():
    threading.Thread(target=threading.Event().wait, name="forgotten", daemon=True).start()

def process():
    return subprocess.Popen(["cat"], stdin=PIPE, env={})
"""
LEAKING = """
@pytest.fixture(scope="module", autouse=True)
def impatient():
    usual, leftovers.GRACE_SECONDS = leftovers.GRACE_SECONDS, 0
    yield
    leftovers.GRACE_SECONDS = usual

def test_thread(): thread()
def test_process(): process()
def test_orphan():
    script = "exec 3<&0; sh -c 'echo; read line' <&3 &"
    with subprocess.Popen(["sh", "-c", script], stdin=PIPE, stdout=subprocess.PIPE) as shell:
        shell.stdout.readline()
def test_thread_of_a_thread():
    with ThreadPoolExecutor() as pool:
        pool.submit(thread)

class TestShared:
    @pytest.fixture(scope="class")
    @staticmethod
    def careless(): thread()
    def test_first(self, careless): pass
    def test_last(self): pass

def test_innocent(): pass
"""
CLEAN = """
@pytest.fixture(scope="session")
def servers():
    running = [process()]
    yield running
    for each in running:
        each.kill()

@pytest.fixture(scope="module")
def pool():
    with ThreadPoolExecutor(1) as inner, ThreadPoolExecutor(1) as outer:
        outer.submit(int).result()
        yield lambda: outer.submit(inner.submit, int).result()

def test_shared_fixtures(servers, pool): pool()
def test_ending_soon(): threading.Timer(0.1, int).start()
def test_restarting(servers, request):
    with leftovers.owned_by(request.session):
        servers.append(process())
def test_handing_over(servers, request):
    servers.append(process())
    leftovers.hand_over(servers[-1].pid, request.session)
def test_last(): pass
"""


def test_only_tests_that_leak_a_thread_or_process_fail(tmp_path):
    (tmp_path / "test_a.py").write_text(HELPERS + LEAKING)
    (tmp_path / "test_b.py").write_text(HELPERS + CLEAN)
    environ = {
        "COLUMNS": "200",
        "PATH": os.environ["PATH"],
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTHONPATH": str(ROOT / "tests"),
    }
    command = [sys.executable, "-m", "pytest", "-p", "support.leftovers"]
    done = subprocess.run(
        command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False
    )
    assert "12 passed" in done.stdout
    assert dict(re.findall(r"ERROR (\S+) - Failed: Left running: (\w+)", done.stdout)) == {
        "test_a.py::test_thread": "thread",
        "test_a.py::test_process": "process",
        "test_a.py::test_orphan": "process",
        "test_a.py::test_thread_of_a_thread": "thread",
        "test_a.py::TestShared::test_last": "thread",
    }
    assert "thread 'forgotten' of test_a.py::TestShared\n" in done.stdout
