"""``fencepost setup``, with a ``systemctl`` that only takes notes."""

import os
import pty
import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress

import psycopg
import pytest

from fencepost.encryption.keyring import Keyring
from support.dumps import Dump
from support.factories import report_worker
from support.host import make_host, read_files
from support.host_app import as_login, run
from support.programs import PREVIOUS
from support.waiting import LIMIT

pytestmark = [pytest.mark.slow, pytest.mark.linux]

SERVICES = "fencepost-worker@1 fencepost-worker@2 fencepost-dashboard"

SECRETS = ("keys", "endpoint-keys", "secret-key", "owner-url", "database-url")
DIE_AT_A_NEW_STEP = """
    import click, signal

    def echo_or_die(line, *args, _echo=click.echo, _seen=host.ROOT / "seen", **options):
        _seen.touch()
        if line + "\\n" not in _seen.read_text():
            _seen.write_text(_seen.read_text() + line + "\\n")
            os.kill(os.getpid(), signal.SIGKILL)
        _echo(line, *args, **options)

    click.echo = echo_or_die
"""


class Host:
    def __init__(self, root, patch="", systemd=""):
        self.root = root
        self.folder = root / "etc/fencepost"
        notes = f'echo "$@" >> "$ROOT/systemctl"; [ "$1" != --version ] || echo {systemd}'
        self.environ = make_host(root, {"PATH": os.environ["PATH"]}, systemctl=notes, patch=patch)

    def run(self, *arguments, **options):
        command = [sys.executable, "-m", "fencepost", *arguments]
        options = {"capture_output": True, "text": True, "input": ""} | options
        return subprocess.run(command, env=self.environ, cwd=self.root, check=False, **options)

    def setup(self, url, *flags, name="production"):
        flags = (f"--environment={name}", *flags) if name else flags
        return self.run("setup", "--database-url-file", "-", *flags, input=f"\ufeff{url}\r\n")

    def write(self, **files):
        self.folder.mkdir(exist_ok=True)
        for name, text in files.items():
            path = self.folder / name.replace("_", "-").replace("conf", "fencepost.conf")
            path.touch(0o644 if name == "conf" else 0o600)
            path.write_text(text)

    def read(self, name):
        return (self.folder / name).read_text().strip()


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


@pytest.fixture
def keys(environ):
    return {name: environ()[f"FENCEPOST_{name.upper()}"] for name in ("keys", "endpoint_keys")}


@pytest.fixture
def empty_url(server, fresh_database):
    with fresh_database("template0") as url:
        yield url
    admin = server.superuser_url("postgres")
    for name in run(admin, "SELECT rolname FROM pg_roles WHERE rolname ^@ 'fencepost_login'"):
        run(admin, f"DROP ROLE {name}")


def assert_is_running(host, done, services=SERVICES):
    """``doctor`` has only what the tests' server and the missing workers cause."""
    assert "Fencepost is running" in done.stdout, done.stderr
    complaints = re.findall(r"^(?:problem|warning) +(\w+: \w+)", done.stdout, re.MULTILINE)
    assert set(complaints) == {"database: fsync", "workers: none"}
    last = (host.root / "systemctl").read_text().splitlines()[-1]
    assert last == f"restart {services}"
    assert not any(host.read(name) in done.stdout + done.stderr for name in SECRETS)


def test_it_is_killed_at_each_step_and_replaces_nothing(tmp_path, empty_url):
    host = Host(tmp_path, DIE_AT_A_NEW_STEP)
    files = {}
    while (done := host.setup(empty_url)).returncode == -signal.SIGKILL:
        assert files.items() <= read_files(tmp_path).items()
        files = read_files(tmp_path)
    steps = [line.split()[0] for line in (tmp_path / "seen").read_text().splitlines() if line]
    assert " ".join(steps[:14]) == (
        "Create Add Create Write Write Write Write Link Install Migrate Write Create Start Run"
    )
    assert_is_running(host, done)
    assert read_files(tmp_path) == files
    assert {name: mode for name, (_, mode) in files.items()} == {
        "fencepost.conf": 0o644,
        **dict.fromkeys([*SECRETS, "environment"], 0o600),
    }
    assert host.read("fencepost.conf").splitlines() == [
        "FENCEPOST_ENVIRONMENT=production",
    ]
    services = host.read("database-url")
    assert run(services, "SELECT current_user::text") == ["fencepost_login"]
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        run(services, "DROP TABLE webhooks.webhook_users CASCADE")
    assert "/login/" not in done.stdout


def test_on_a_terminal_it_asks_twice_and_prints_a_link(host, empty_url):
    run(empty_url, "CREATE ROLE fencepost_login")  # of another installation
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "fencepost", "setup"]
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
    answers = {"(not shown): ": empty_url, "this environment: ": "staging"}
    shown = ""
    with subprocess.Popen(command, env=host.environ, start_new_session=True, **streams) as process:
        os.close(theirs)
        with suppress(OSError):  # the terminal has closed
            while more := os.read(ours, 4096):
                shown += more.decode()
                for prompt in filter(shown.endswith, list(answers)):
                    os.write(ours, f"{answers.pop(prompt)}\n".encode())
        process.wait(LIMIT)
    os.close(ours)
    assert re.search(r"Log in +http://127.0.0.1:8080/login/\S+", shown)
    assert empty_url not in shown
    assert "ENVIRONMENT=staging" in host.read("fencepost.conf")
    assert "//fencepost_login_2:" in host.read("database-url")


def test_the_commands_of_a_dry_run_do_the_same(host, empty_url):
    printed = host.setup(empty_url, "--dry-run")
    assert printed.returncode == 0, printed.stderr
    assert not host.folder.exists()
    assert run(empty_url, "SELECT FROM pg_namespace WHERE nspname = 'webhooks'") == []
    assert empty_url not in printed.stdout
    script = printed.stdout.replace("THE_URL", empty_url).replace("fencepost doctor", "")
    script = script.replace("fencepost units", f"fencepost units --root {host.root}")
    script = script.replace("--role admin", "--role admin --password-stdin")
    password = b"a password of some length"
    subprocess.run(
        ["sh", "-ec", script], input=password, env=host.environ, cwd=host.root, check=True
    )
    assert "admin" in host.run("user", "list").stdout
    files = read_files(host.root)
    done = host.run("setup")
    assert_is_running(host, done)
    assert not re.search("^(Write|Add|Create)", done.stdout, re.MULTILINE)
    assert read_files(host.root) == files


def test_it_makes_no_keys_for_data_that_has_some_and_takes_the_copied_ones(
    host, db_url, records, keys
):
    records.subscription()
    records.conn.execute("REVOKE USAGE ON SCHEMA public FROM PUBLIC, fencepost_owner")  # a restore
    refused = host.setup(db_url)
    assert f"FENCEPOST_ENDPOINT_KEYS to {host.folder}/endpoint-keys" in refused.stderr
    assert (refused.returncode, read_files(host.root)) == (1, {})

    host.write(keys=keys["endpoint_keys"], endpoint_keys=keys["keys"], database_url="\n")
    assert "--environment" in host.setup(db_url, name=None).stderr, "the database may be a copy"
    assert "cannot be decrypted" in host.setup(db_url).stderr
    assert "restart" not in (host.root / "systemctl").read_text()

    host.write(**keys, database_url=db_url)
    assert_is_running(host, host.setup(db_url))
    assert "FENCEPOST_SCHEMA" not in host.read("fencepost.conf")
    assert "orders" in host.run("subscription", "list").stdout
    assert "has another URL" in host.setup(f"{db_url}&connect_timeout=9").stderr
    host.write(conf=host.read("fencepost.conf") + "\nFENCEPOST_SCHEMA=public")
    assert "edit that" in host.setup(db_url, "--schema", "other").stderr


def test_it_takes_no_name_by_default_or_from_the_database(host, empty_url, db_url, keys):
    assert "--environment" in host.setup(empty_url, name=None).stderr
    assert not host.folder.exists()

    run(db_url, "SELECT webhook_join_environment('live')")
    host.write(**keys, database_url=db_url)
    files = read_files(host.root)
    refused = host.setup(db_url, name=None)
    assert ('"live"' in refused.stderr, refused.returncode) == (True, 2)
    assert read_files(host.root) == files


def test_it_changes_no_file_that_the_guide_of_0_6_0_made(host, db_url, keys):
    host.write(
        conf="FENCEPOST_SCHEMA=public\nFENCEPOST_ENVIRONMENT=production",
        **keys,
        secret_key=os.urandom(32).hex(),
        owner_url=db_url,
        database_url=db_url,
        environment="",
    )
    enabled = host.root / "etc/systemd/system/multi-user.target.wants/fencepost-worker@eu.service"
    enabled.parent.mkdir(parents=True)
    enabled.touch()
    files = read_files(host.root)
    assert_is_running(host, host.run("setup"), services="fencepost-worker@eu")
    assert read_files(host.root) == files


def test_it_says_before_an_upgrade_that_going_back_takes_a_backup(host, empty_url, keys):
    def revision():
        return run(empty_url, "SELECT version_num FROM fencepost_schema_version")

    dump = Dump(PREVIOUS)
    dump.restore(empty_url)
    stored, before = dump.record["settings"], revision()
    host.write(
        **keys, database_url=empty_url, conf=f"FENCEPOST_ENVIRONMENT={stored['environment']}"
    )

    assert "going back takes a backup" in host.setup(empty_url, "--dry-run").stderr
    assert "keys that are not set" in host.setup(empty_url).stderr
    assert revision() == before, "the running services would be shut out, and not replaced"

    host.write(keys=stored["keys"], endpoint_keys=stored["endpoint_keys"])
    assert "going back takes a backup" in host.setup(empty_url).stderr
    assert revision() > before
    assert "backup" not in host.setup(empty_url, "--dry-run").stderr


def test_it_replaces_workers_that_have_the_wrong_keys(host, db_url, records, keys):
    records.subscription()
    report_worker(records.conn, Keyring.parse(keys["endpoint_keys"]))
    host.write(**keys, database_url=db_url)
    host.setup(db_url)
    assert "restart" in (host.root / "systemctl").read_text()


def test_a_schema_that_is_not_the_installed_one_needs_the_option(host, db_url):
    host.write(conf="FENCEPOST_SCHEMA=webhooks")
    assert "in the schemas: public" in host.setup(db_url).stderr


def test_without_roles_the_services_use_the_owners_login(host, server, empty_url):
    database = psycopg.conninfo.conninfo_to_dict(empty_url)["dbname"]
    admin = server.superuser_url(database)
    run(admin, "CREATE ROLE fencepost_login_9 LOGIN")
    run(admin, f"ALTER DATABASE {database} OWNER TO fencepost_login_9")
    url = as_login(empty_url, "fencepost_login_9")
    assert "add --without-roles" in host.setup(url).stderr
    assert "Fix: to finish the installation" in host.run("doctor").stdout
    done = host.setup(url, "--without-roles")
    assert_is_running(host, done)
    assert host.read("database-url") == url
    assert "GRANT" not in done.stdout


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("", "--database-url-file"),
        ("mysql://me:hunter2@db/app", "must be a URL"),
        ("postgresql://me:hunter2@127.0.0.1:1/app", "127.0.0.1"),
    ],
)
def test_a_wrong_url_leaves_nothing_behind(host, url, says):
    refused = host.setup(url)
    assert says in refused.stderr
    assert "hunter2" not in refused.stderr
    assert not host.folder.exists()


@pytest.mark.parametrize("flags", [(), ("--dry-run",)])
@pytest.mark.parametrize(
    ("fault", "says"),
    [
        ("old systemd", "systemd 247 cannot pass the keys"),
        ("misspelt", "did you mean FENCEPOST_CONCURRENCY"),
        ("wrong", "FENCEPOST_CONCURRENCY: must be"),
        ("private program", "chmod a+rX"),
        ("private settings", "fencepost.conf, so nothing was changed"),
        ("private logo", "logo.svg, so nothing was changed"),
    ],
)
def test_it_refuses_before_it_changes_anything(tmp_path, empty_url, flags, fault, says):
    program = tmp_path / "opt/bin/fencepost"
    program.parent.mkdir(parents=True)
    program.touch()
    (tmp_path / "opt").chmod(0o750 if fault == "private program" else 0o755)
    patch = f"""
    import fencepost.local.units as units
    units.program_path = lambda: pathlib.Path({str(program)!r})
"""
    host = Host(tmp_path, patch, "systemd 247" if fault == "old systemd" else "systemd 252")
    settings = {"misspelt": "FENCEPOST_CONCURENCY=4", "wrong": "FENCEPOST_CONCURRENCY=many"}
    settings["private logo"] = f"FENCEPOST_PORTAL_LOGO={host.folder}/logo.svg"
    host.write(conf=settings.get(fault, ""), **{"logo.svg": "<svg/>"})
    if fault == "private settings":
        (host.folder / "fencepost.conf").chmod(0o640)
    files = read_files(tmp_path)
    refused = host.setup(empty_url, *flags)
    assert (says in refused.stderr, refused.returncode) == (True, 2), refused.stderr
    assert read_files(tmp_path) == files
    assert run(empty_url, "SELECT FROM pg_namespace WHERE nspname = 'webhooks'") == []


def test_it_warns_of_an_environment_that_is_open_or_misread(host, empty_url):
    host.write(environment="export AWS_REGION=eu-west-1\n")
    (host.folder / "environment").chmod(0o644)
    done = host.setup(f'"{empty_url}&schema=public"', "--environment", "bob's test")
    for output in (done.stderr, host.run("doctor").stdout):
        assert "chmod 600" in output
        assert "systemd does not read line 1" in output
    assert '"bob\'s test"' in host.run("environment", "show").stdout
    assert "webhooks" in host.run("migrate").stdout


def test_a_second_machine_keeps_what_the_database_stores(host, db_url, records, keys):
    rules = "SELECT require_sealed, max_payload_bytes FROM webhook_publish_settings"
    records.conn.execute(
        "UPDATE webhook_publish_settings SET require_sealed = true, max_payload_bytes = 999999"
    )
    report_worker(records.conn, Keyring.parse(keys["keys"]))
    records.conn.execute("UPDATE webhook_workers SET environment = 'production'")
    chosen = {"header_prefix": "Acme-", "retention_days": "365"}
    records.conn.cursor().executemany(
        "INSERT INTO webhook_settings VALUES (%s, %s)", chosen.items()
    )
    host.write(**keys)
    done = host.setup(db_url, "--environment", "production")
    assert records.conn.execute(rules).fetchone() == (True, 999_999)
    shown = host.run("doctor").stdout
    assert "FENCEPOST_RETENTION_DAYS is 365" in shown
    assert "FENCEPOST_HEADER_PREFIX is Acme-" in shown
    assert "fencepost.conf, environment, secret-key" in done.stderr


def test_it_starts_nothing_that_was_disabled(host, empty_url):
    assert_is_running(host, host.setup(empty_url))
    shutil.rmtree(host.root / "etc/systemd/system/multi-user.target.wants")
    (host.root / "systemctl").unlink()
    assert "all of its services are disabled" in host.run("setup").stdout
    assert not re.search("enable|start", (host.root / "systemctl").read_text())


def test_a_small_database_gets_one_worker(host, empty_url):
    host.write(conf="FENCEPOST_CONNECTION_LIMIT=17")
    assert_is_running(host, host.setup(empty_url), "fencepost-worker@1 fencepost-dashboard")


def test_the_services_login_gets_the_suffix_that_a_pooler_takes_off(tmp_path, empty_url):
    pooler = """
    import psycopg

    def connect(url, _connect=psycopg.connect, **options):
        user = psycopg.conninfo.conninfo_to_dict(url)["user"]
        if not user.endswith(".project"):
            raise psycopg.OperationalError("Tenant or user not found")
        return _connect(url, user=user.removesuffix(".project"), **options)

    psycopg.connect = connect
    psycopg.ConnectionInfo.user = property(lambda info: info._get_pgconn_attr("user") + ".project")
"""
    host = Host(tmp_path, pooler)
    user = psycopg.conninfo.conninfo_to_dict(empty_url)["user"]
    assert_is_running(host, host.setup(as_login(empty_url, f"{user}.project")))
    assert "//fencepost_login.project:" in host.read("database-url")
