"""Each process imports only what it uses, which decides its memory and how soon it starts."""

import signal
import subprocess
import sys
from typing import get_type_hints

import pytest
from alembic.script import ScriptDirectory

from fencepost import shapes
from fencepost.client import Fencepost
from fencepost.dashboard.__main__ import GunicornApplication, GunicornMasterSettings
from fencepost.resources import resource_path
from fencepost.store.schema_version import head_revision
from support.dashboard import start, stop
from support.ports import free_port
from support.programs import Running
from support.waiting import eventually

NEVER = {"alembic", "boto3", "mako", "requests", "rich"}
OF_PAGES = {"click", "flask", "jinja2", "sqlalchemy", "werkzeug", "yaml"}
OF_WORK = {"cryptography", "psycopg"}
OF_OTHER_COMMANDS = {
    "argon2",
    "cryptography.x509",
    "fencepost.operations.bulk",
    "fencepost.shapes",
    "fencepost.store.relay",
    "urllib3",
}

# Runs a module. Its process, and each one forked from it, lists its imports as it exits.
LISTING = """
import atexit, os, runpy, sys
@atexit.register
def write():
    with open(f"{folder}/{{os.getpid()}}.imports", "w") as file:
        print(*sys.modules, file=file)
runpy.run_module({module!r}, run_name="__main__", alter_sys=True)
"""


def imports(folder):
    return {int(file.stem): set(file.read_text().split()) for file in folder.glob("*.imports")}


def python(code):
    return subprocess.check_output([sys.executable, "-P", "-c", code], text=True)


@pytest.mark.slow
def test_a_worker_imports_nothing_of_pages_commands_or_migrations(environ, db_url, tmp_path):
    code = LISTING.format(folder=tmp_path, module="fencepost.worker")
    given = environ(db_url, transport="native")
    with Running([sys.executable, "-P", "-c", code], given, tmp_path / "log") as worker:
        eventually(lambda: "worker.started" in worker.log.read_text())
        worker.send(signal.SIGTERM)
        assert worker.wait() == 0
    assert imports(tmp_path)[worker.pid] & (NEVER | OF_PAGES | OF_WORK) == OF_WORK


@pytest.mark.slow
def test_dashboard_has_one_serving_process_and_a_master_without_flask(environ, db_url, tmp_path):
    code = LISTING.format(folder=tmp_path, module="fencepost.dashboard")
    bind = f"127.0.0.1:{free_port()}"
    given = environ(db_url, bind=bind, transport=None)
    master = start(given, tmp_path / "log", f"http://{bind}", ("-c", code))
    stop(master)
    found = imports(tmp_path)
    assert found.pop(master.pid) & (NEVER | OF_PAGES | OF_WORK) == set()
    (serving,) = found.values()
    assert serving & {*NEVER, "flask"} == {"flask"}


@pytest.mark.slow
@pytest.mark.parametrize("command", ["delivery list", "subscription list", "publish a.b --data {}"])
def test_a_common_command_imports_nothing_large_that_it_does_not_use(
    environ, db_url, records, tmp_path, command
):
    records.subscription()
    code = LISTING.format(folder=tmp_path, module="fencepost")
    subprocess.run(
        [sys.executable, "-P", "-c", code, *command.split()], env=environ(db_url), check=True
    )
    (found,) = imports(tmp_path).values()
    assert found & (NEVER | OF_PAGES | OF_OTHER_COMMANDS) == {"click"}


def test_expression_evaluator_does_not_import_cels_cli_packages():
    found = set(python("import sys, fencepost.expressions.evaluator; print(*sys.modules)").split())
    assert found & {"cel", "prompt_toolkit", "rich", "typer"} == {"cel"}


def test_a_setting_gives_the_dashboard_more_processes(settings):
    assert (
        GunicornApplication(
            GunicornMasterSettings.from_settings(settings(dashboard_processes=3))
        ).cfg.workers
        == 3
    )


def test_the_supervisor_of_workers_imports_no_library():
    found = python("import sys, fencepost.local.workers; print(*sys.modules)").split()
    assert set(found) & (NEVER | OF_PAGES | OF_WORK) == set()


def test_the_client_imports_its_shapes_only_when_an_annotation_is_read():
    found = python("import sys, fencepost.client; print(*sys.modules)").split()
    assert {"psycopg", "fencepost.shapes", "fencepost.models"}.isdisjoint(found)
    assert get_type_hints(Fencepost.event)["return"] is shapes.Event


@pytest.mark.parametrize("first", ["fencepost", "fencepost.publish"])
def test_fencepost_publish_is_the_function_in_either_import_order(first):
    code = f"import {first}; from fencepost import *; print(publish.__name__, apublish.__name__)"
    assert python(code) == "publish apublish\n"


def test_the_last_revision_is_known_without_alembic():
    assert head_revision() == ScriptDirectory(str(resource_path("migrations"))).get_current_head()
