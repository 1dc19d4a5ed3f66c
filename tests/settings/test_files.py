"""Settings files that several programs share, and the files that they name."""

import os
import shutil
import socket
import tempfile
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest

from fencepost.encryption.keyring import Keyring
from fencepost.errors import DatabaseUnavailableError, SettingsError
from fencepost.settings import SETTING_DEFINITIONS, Settings, values
from fencepost.store.connections import connect

URL = "postgresql://app@db.example/app"


@pytest.fixture
def folder():
    """A folder that any user can enter."""
    path = Path(tempfile.mkdtemp())
    path.chmod(0o755)
    yield path
    shutil.rmtree(path)


def write(path, text="text", mode=0o644):
    path.write_text(text)
    path.chmod(mode)
    return str(path)


@contextmanager
def unprivileged():
    user = os.geteuid()
    os.seteuid(user or 65533)
    try:
        yield
    finally:
        os.seteuid(user)


def load(folder, text, environ=(), **options):
    return Settings.load(
        {"FENCEPOST_CONFIG": write(folder / "c", text), **dict(environ)}, **options
    )


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("export FENCEPOST_ENVIRONMENT=blue", "blue"),
        ("  export\tFENCEPOST_ENVIRONMENT='blue'", "blue"),
        ("FENCEPOST_ENVIRONMENT=blue  # for now", "blue"),
        ('FENCEPOST_ENVIRONMENT="blue # green"\t# or "red"', "blue # green"),
        ("FENCEPOST_ENVIRONMENT=blue#2", "blue#2"),
        ("FENCEPOST_ENVIRONMENT=#2", "#2"),
        ("FENCEPOST_ENVIRONMENT=   # not yet", ""),
        ('FENCEPOST_ENVIRONMENT=""  # not yet', ""),
        ("FENCEPOST_ENVIRONMENT=Dana's a=b $c", "Dana's a=b $c"),
        ("   # FENCEPOST_ENVIRONMENT=blue", ""),
    ],
)
def test_settings_file_line_follows_env_file_syntax(folder, line, value):
    assert load(folder, line).environment == value


@pytest.mark.parametrize("rest", ["=#635bff", " = #635bff", "=#635bff # purple", '="#635BFF"'])
def test_hex_colour_is_not_parsed_as_a_comment(folder, rest):
    assert load(folder, f"FENCEPOST_PORTAL_ACCENT{rest}").portal_accent == "#635bff"


def test_boolean_settings_accept_the_usual_spellings():
    flags = [each for each in SETTING_DEFINITIONS if each.parse is values.parse_bool]
    assert flags
    for value, words in ((True, "1 true True YES on"), (False, "0 false FALSE no Off")):
        for word in words.split():
            settings = Settings.load(
                {each.name: word for each in flags} | {"DATABASE_URL": "postgres://db/app"}
            )
            assert {getattr(settings, each.field_name) for each in flags} == {value}


def test_keyword_values_are_case_insensitive():
    given = {"LOG_FORMAT": "JSON", "WORKER_BIND": "False", "OIDC_ROLES": "SRE=Admin"}
    settings = Settings.load({f"FENCEPOST_{name}": text for name, text in given.items()})
    assert (settings.log_format, settings.worker_bind) == ("json", None)
    assert settings.oidc_roles == (("SRE", "admin"),)


@pytest.mark.parametrize(
    ("program", "needs"),
    [
        ("migrate", "DATABASE_URL ADMIN_PASSWORD ADMIN_TOKEN"),
        ("command", "DATABASE_URL KEYS ENDPOINT_KEYS"),
        ("worker", "DATABASE_URL KEYS ENDPOINT_KEYS OUTGOING_PROXY SMTP_URL"),
        ("dashboard", "DATABASE_URL REPLICA_URL KEYS ENDPOINT_KEYS SECRET_KEY OIDC_CLIENT_SECRET"),
    ],
)
def test_a_program_needs_only_the_files_that_it_uses(program, needs):
    environ = {f"{each.name}_FILE": "/nowhere" for each in SETTING_DEFINITIONS if each.is_secret}
    with pytest.raises(SettingsError) as caught:
        Settings.load(environ, program=program)
    named = {line.partition(":")[0] for line in str(caught.value).splitlines()}
    assert named == {f"FENCEPOST_{name}_FILE" for name in needs.split()}


def test_worker_reads_the_replica_url_file_for_its_egress_rules(folder):
    path = write(folder / "url", "postgresql://standby.example/app", 0o600)
    worker = Settings.load({"FENCEPOST_REPLICA_URL_FILE": path}, program="worker")
    assert (
        worker.endpoint_url_rules
        == Settings.load({"FENCEPOST_REPLICA_URL_FILE": path}).endpoint_url_rules
    )


def test_a_file_that_the_environment_overrides_is_not_read(folder):
    key = Keyring.generate_key_setting()
    assert load(folder, "FENCEPOST_KEYS_FILE=/nowhere", {"FENCEPOST_KEYS": key}).keys == key


def test_systemd_credential_replaces_an_unreadable_secret_file(folder):
    (folder / "copies").mkdir()
    environ = {
        "CREDENTIALS_DIRECTORY": str(folder / "copies"),
        "FENCEPOST_OIDC_CLIENT_SECRET_FILE": write(folder / "okta", "s3cret", 0),
    }
    copy = folder / "copies/okta"
    write(copy, "\n")  # what a unit sets in place of a missing file
    with unprivileged(), pytest.raises(SettingsError, match=f"LoadCredential=okta:{folder}/okta"):
        Settings.load(environ)
    write(copy, "s3cret", 0o600)
    os.chown(copy, os.geteuid() or 65533, -1)
    with unprivileged():
        assert Settings.load(environ).oidc_client_secret == "s3cret"


@pytest.mark.parametrize("name", ["CONFIG", "KEYS_FILE"])
def test_an_endless_file_is_refused(name):
    with pytest.raises(SettingsError, match="larger than 1 MiB"):
        Settings.load({f"FENCEPOST_{name}": "/dev/zero"})


@pytest.mark.parametrize(
    ("query", "outcome", "says"),
    [
        ("sslmode=verify-full&sslrootcert=closed", "refused", "chmod 644"),
        ("sslmode=verify-ca&sslrootcert=missing", "refused", "No such file"),
        ("sslmode=verify-full&sslrootcert=.", "refused", "is not a file"),
        ("sslmode=require&sslrootcert=closed", "refused", "chmod 644"),
        ("sslmode=require&sslcert=closed", "refused", "sslcert=closed"),
        ("sslmode=require&sslcert=open&sslkey=closed", "refused", "mode 640"),
        ("sslmode=require&sslcert=open&sslkey=missing", "refused", "sslkey=missing"),
        ("sslmode=require&sslcert=open&sslkey=open", "refused", "open to others"),
        ("passfile=closed", "refused", "mode 600"),
        ("passfile=open", "refused", "open to others"),
        # libpq connects without these.
        ("sslmode=require&sslrootcert=missing", "warned", "No such file"),
        ("sslmode=require&sslcert=missing", "warned", "No such file"),
        ("sslmode=verify-full&sslrootcert=open&sslcrl=closed", "warned", "sslcrl=closed"),
        ("sslrootcert=closed", "warned", "chmod 644"),
        ("passfile=missing", "warned", "No such file"),
        ("sslmode=verify-full&sslrootcert=open", "fine", ""),
        ("sslrootcert=system", "fine", ""),
        ("passfile=/dev/null", "fine", ""),
        ("sslmode=disable&sslrootcert=closed", "fine", ""),
        ("sslmode=verify-full&sslrootcert=closed&host=/run/postgresql", "fine", ""),
        ("password=s3cret&passfile=closed", "fine", ""),
    ],
)
def test_the_files_of_a_database_url_are_checked(folder, monkeypatch, query, outcome, says):
    monkeypatch.chdir(folder)
    write(folder / "open")
    write(folder / "closed", mode=0)
    environ = {"FENCEPOST_DATABASE_URL": f"{URL}?{query}"}
    try:
        with unprivileged():
            told = "".join(Settings.load(environ).warnings)
        found = "warned" if told else "fine"
    except SettingsError as error:
        found, told = "refused", str(error)
    assert found == outcome
    assert says in told


def test_files_in_libpq_environment_variables_are_checked(monkeypatch):
    monkeypatch.setenv("PGSSLMODE", "verify-full")
    monkeypatch.setenv("PGSSLROOTCERT", "/nowhere")
    with pytest.raises(SettingsError, match="sslrootcert=/nowhere"):
        Settings.load({"FENCEPOST_DATABASE_URL": URL})
    (warning,) = Settings.load({"FENCEPOST_REPLICA_URL": URL}).warnings  # a replica is optional
    assert warning.startswith("FENCEPOST_REPLICA_URL: sslrootcert=/nowhere")


def test_unreadable_ca_file_gives_a_clean_connection_error(folder):
    path = write(folder / "ca.pem", mode=0)
    with socket.create_server(("127.0.0.1", 0)) as server:

        def agree_to_tls():
            with server.accept()[0] as client:
                client.recv(8)
                client.sendall(b"S")
                client.recv(1)

        threading.Thread(target=agree_to_tls, daemon=True).start()
        address = f"postgresql://app@127.0.0.1:{server.getsockname()[1]}/app?gssencmode=disable"
        with unprivileged(), pytest.raises(DatabaseUnavailableError) as caught:
            connect(f"{address}&sslmode=verify-full&sslrootcert={path}", role="worker")
    assert str(caught.value).endswith(
        f'"{path}"; check that this process\'s user can read it, and that it is valid PEM'
    )
