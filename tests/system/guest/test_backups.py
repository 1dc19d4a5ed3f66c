"""Dumps, base backups, standbys and pg_upgrade, while the application commits."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from fencepost.local.postgres import choose_server_os_user, packaged_bin_dir
from fencepost.local.postgres_watch import run_as_os_user
from fencepost.settings.secrets import POSTGRES_DATA_FOLDER
from support import ROOT
from support.dumps import Dump
from support.host_app import Application, as_login, run, tool
from support.postgres import data_folder, following, halt
from support.waiting import eventually

pytestmark = pytest.mark.release

PG15_BIN = Path(os.environ.get("TEST_PG15_BIN", "/usr/lib/postgresql/15/bin"))


def servers_folder(path):
    """Make a folder that belongs to PostgreSQL's user."""
    user = choose_server_os_user(path)
    path.mkdir(mode=0o700, parents=True)
    os.chown(path, user.uid, user.gid)
    return path


def as_server(folder, name, *arguments):
    user = choose_server_os_user(folder)
    command = shlex.join(map(str, [packaged_bin_dir() / name, *arguments]))
    done = run_as_os_user(["sh", "-c", f"cd {folder} && {command}"], user.uid, user.gid)
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize("flags", ["", "--jobs=2", "--single-transaction", "--clean --if-exists"])
def test_restored_dump_works_without_migrate(guest, url, empty_url, restore, flags):
    target = as_login(empty_url, "postgres")
    with guest.serving(url):
        if "--clean" in flags:
            restore(url, target)
        restore(url, target, *flags.split())
    guest.confirm(empty_url)
    with guest.serving(empty_url):
        assert {each["level"] for each in guest.findings(empty_url, "rights")} == {"ok"}


@pytest.mark.parametrize("flags", ["--no-owner", "--no-acl", "--no-owner --no-acl --no-comments"])
def test_dump_restored_without_owners_or_grants_works_after_migrate(
    guest, url, empty_url, restore, flags
):
    target = as_login(empty_url, "postgres")
    with guest.serving(url):
        restore(url, target, *flags.split())
    run(target, "ALTER TABLE invoices OWNER TO fencepost")
    guest.command(target, "migrate")
    guest.confirm(target)
    with guest.serving(empty_url):
        assert {each["level"] for each in guest.findings(empty_url, "rights")} == {"ok"}


def test_dump_restored_on_a_server_without_our_roles_works_after_migrate(
    guest, url, restore, start_server
):
    target = start_server("new").url()
    with guest.serving(url):
        restore(url, target, "--no-owner", "--no-acl")
    guest.command(target, "migrate")
    guest.confirm(target)
    with guest.serving(target) as application:
        application.goes_on()


def test_point_in_time_restore_resends_the_events_that_were_waiting(guest, start_server, folder):
    archive = servers_folder(folder / "archive")
    first = start_server("first", archive_mode="on", archive_command=f"cp %p {archive}/%f")
    admin = first.superuser_url()
    guest.move_in(first.url())
    backup = servers_folder(folder / "restored" / POSTGRES_DATA_FOLDER)
    with guest.serving(first.url()):
        as_server(backup, "pg_basebackup", "-D", backup, "-d", admin, "-c", "fast", "--no-sync")
    finished = set(guest.arrived())
    with Application(first.url()):
        (moment,) = run(admin, "SELECT now()::text")
    with guest.serving(first.url()):
        (segment,) = run(admin, "SELECT pg_walfile_name(pg_switch_wal())")
    eventually((archive / segment).exists)
    first.stop()

    (backup / "recovery.signal").touch()
    with (backup / "postgresql.auto.conf").open("a") as settings:
        settings.write(f"restore_command = 'cp {archive}/%f %p'\narchive_mode = off\n")
        settings.write(f"recovery_target_time = '{moment}'\nrecovery_target_action = promote\n")
    as_server(backup, "pg_ctl", "start", "-D", backup, "-l", "recovery.log", "-o", f"-k {archive}")
    try:
        eventually(lambda: not (backup / "recovery.signal").exists())
    finally:
        as_server(backup, "pg_ctl", "stop", "-D", backup)
    url = start_server("restored").url()
    waiting = set(run(url, "SELECT id::text FROM invoices")) - finished
    shown = json.loads(guest.command(url, "environment", "show", "--json").stdout)
    assert shown["events"] == len(waiting) > 0
    before = Counter(guest.arrived())
    with guest.serving(url) as application:
        application.goes_on()
    assert (Counter(guest.arrived()) - before).keys() & before.keys() == waiting
    pairs = {(each.header("webhook-id"), each.body) for each in guest.receiver.requests}
    assert len(pairs) == len(set(guest.arrived()))


def test_delivery_continues_on_a_promoted_standby_without_intervention(guest, start_server, folder):
    primary = start_server("primary")
    run(primary.url(), "ALTER DATABASE fencepost SET search_path = public, webhooks")  # on both
    guest.move_in(primary.url())
    with (
        following(primary, folder / "standby") as standby,
        guest.serving(standby.url_of_both(), may_lose_connection=True),
    ):
        halt(primary, signal.SIGQUIT)
        standby.promote()


def test_delivery_continues_after_pg_upgrade_from_15_to_18(guest, start_server, folder):
    old = start_server("old", PG15_BIN)
    guest.move_in(old.url())
    page = (ROOT / "docs/reference/compression.md").read_text(encoding="utf-8")
    for statement in re.findall(r"^ALTER TABLE .*", page, re.MULTILINE):  # the new one lacks lz4
        run(old.url(), statement)
    with guest.serving(old.url()):
        old_data = data_folder(old)
    with Application(old.url()) as application:  # these wait through the upgrade
        application.goes_on()
    old.stop()

    data = servers_folder(folder / "new" / POSTGRES_DATA_FOLDER)
    like_old = ("--locale=C", "--encoding=UTF8", "--no-data-checksums")
    as_server(data, "initdb", "-D", data, "-U", "postgres", "--no-sync", *like_old)
    places = ("-b", PG15_BIN, "-d", old_data, "-D", data)
    as_server(servers_folder(folder / "work"), "pg_upgrade", *places, "-U", "postgres", "--no-sync")
    shutil.copyfile(old_data / "postgresql.conf", data / "postgresql.conf")
    url = start_server("new").url()
    with guest.serving(url):
        assert run(url, "SHOW server_version_num")[0].startswith("18")
        said = guest.command(url, "migrate").stderr
        (new_grants,) = run(
            url,
            "SELECT count(*) FROM pg_class, aclexplode(relacl)"
            " WHERE privilege_type = 'MAINTAIN' AND grantee = 'fencepost_worker'::regrole",
        )
        assert f"Restored 0 owners and {new_grants} grants." in said


@pytest.mark.parametrize(
    ("release", "dropped_views", "copies", "says"),
    [
        ("0.5.0", [], 2, "rows may be doubled"),
        ("0.6.0", [], 2, "rows may be doubled"),
        # These views are not in the dump, and keep pg_restore from dropping the table of events.
        ("0.6.0", ["retracted", "unproven"], 1, "restored over a newer schema"),
    ],
)
def test_an_old_dump_over_an_upgraded_database_is_named_and_not_migrated(
    guest, empty_url, tmp_path, release, dropped_views, copies, says
):
    Dump(release).restore(empty_url)
    keys = Dump(release).record["settings"]
    admin = as_login(empty_url, "postgres")
    (events,) = run(admin, "SELECT count(*) FROM webhook_events")
    tool("pg_dump", "-Fc", "-f", tmp_path / "dump", admin)
    guest.command(empty_url, "migrate", **keys)
    for view in dropped_views:
        run(admin, f"DROP VIEW webhook_{view}_events CASCADE")
    restore = [packaged_bin_dir() / "pg_restore", "--clean", "-d", admin, tmp_path / "dump"]
    subprocess.run(restore, capture_output=True, check=False)
    assert run(admin, "SELECT count(*) FROM webhook_events") == [events * copies]

    (found,) = guest.findings(empty_url, "schema", **keys)
    assert says in found["message"]
    assert says in guest.command(empty_url, "migrate", status=1, **keys).stderr
