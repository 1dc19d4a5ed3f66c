"""Loading settings: defaults, validation, files, and keeping secrets out of messages."""

import ipaddress
import os
import threading
import traceback
from collections.abc import Mapping
from pathlib import Path

import option_tables
import pytest

from fencepost.access.identities import USER_ROLES
from fencepost.encryption.keyring import Keyring
from fencepost.errors import SettingsError
from fencepost.settings import SETTING_DEFINITIONS, Settings
from fencepost.settings.secrets import POSTGRES_DATA_FOLDER, read_or_create_secret
from fencepost.settings.values import ListenAddress

URL = "postgresql://fencepost:s3cret-word@db.example/fencepost"


def faults(environ: Mapping[str, str], **options: tuple[str, ...]) -> list[str]:
    with pytest.raises(SettingsError) as caught:
        Settings.load(environ, **options)
    return str(caught.value).splitlines()


def test_nothing_set_means_the_embedded_database_and_the_documented_defaults() -> None:
    settings = Settings.load({})
    assert settings.is_embedded
    assert settings.database_url is None
    assert settings.home == Path.cwd() / ".fencepost"
    assert settings.allow_http
    assert (settings.concurrency, settings.deadline_seconds) == (1000, 15.0)
    assert settings.transport == "native"
    assert settings.bind == ListenAddress("127.0.0.1", 8080)
    assert settings.worker_bind is None


@pytest.mark.parametrize(
    ("name", "chosen"), [("native", ("native", 1000)), ("requests", ("requests", 64))]
)
def test_the_transport_decides_the_concurrency(name, chosen) -> None:
    settings = Settings.load({"FENCEPOST_TRANSPORT": name})
    assert (settings.transport, settings.concurrency) == chosen


def test_an_unknown_transport_is_refused_with_the_choices() -> None:
    with pytest.raises(SettingsError, match=r"FENCEPOST_TRANSPORT.*native.*requests"):
        Settings.load({"FENCEPOST_TRANSPORT": "curl"})


def test_a_database_url_forbids_plain_http_unless_asked_for() -> None:
    assert not Settings.load({"FENCEPOST_DATABASE_URL": URL}).allow_http
    assert Settings.load({"FENCEPOST_DATABASE_URL": URL, "FENCEPOST_ALLOW_HTTP": "1"}).allow_http


def test_all_errors_are_reported_together_one_per_line() -> None:
    told = faults(
        {
            "FENCEPOST_BIND": "8080",
            "FENCEPOST_LEASE_SECONDS": "1e3",
            "FENCEPOST_ALLOW_HTTP": "maybe",
            "FENCEPOST_KEEP_RESPONSES": "some",
        }
    )
    assert [line.partition(":")[0] for line in told] == [
        "FENCEPOST_BIND",
        "FENCEPOST_LEASE_SECONDS",
        "FENCEPOST_ALLOW_HTTP",
        "FENCEPOST_KEEP_RESPONSES",
    ]


@pytest.mark.parametrize(
    ("name", "text", "says"),
    [
        ("ALLOW_NETWORKS", "10.0.0.1/8", "did you mean 10.0.0.0/8?"),
        ("ALLOW_NETWORKS", "localhost", "is not a network"),
        ("BIND", "[::1:8080", "must be host:port"),
        ("BIND", "127.0.0.1:65536", "from 0 to 65535"),
        ("CONCURRENCY", "0", "from 1 to 1000"),
        ("CONCURRENCY", "٣", "from 1 to 1000"),
        ("CONCURRENCY", "1_0", "from 1 to 1000"),
        ("CONNECT_SECONDS", "16", "is more than FENCEPOST_DEADLINE_SECONDS, which is 15"),
        ("DATABASE_URL", "mysql://db", "must be a URL such as postgresql://"),
        ("DEADLINE_SECONDS", "nan", "must be a number of seconds"),
        ("ENVIRONMENT", "a\nb", "printable"),
        ("KEYS", "aws-kms:", "must name a key in AWS KMS"),
        ("KEYS", "plainly wrong", "must be id:base64key"),
        ("MAX_BATCH_BYTES", "1", "is more than FENCEPOST_MAX_BATCH_BYTES, which is 1"),
        ("NODE_NAME", "two words", "letters, digits"),
        ("SCHEMA", "pg_mine", "not beginning"),
        ("SECRET_KEY", "short", "at least 32"),
        ("TRANSPORT", "pigeon", "must be one of native, requests"),
        ("TRUSTED_HOSTS", "a.example:80", "a port does not belong here"),
        ("WORKER_BIND", "on", "must be host:port"),
    ],
)
def test_invalid_value_is_rejected_with_the_reason(name: str, text: str, says: str) -> None:
    (told,) = faults({f"FENCEPOST_{name}": text})
    assert says in told


def test_values_are_parsed_into_their_types() -> None:
    settings = Settings.load(
        {
            "FENCEPOST_BIND": "[::1]:0",
            "FENCEPOST_WORKER_BIND": "0.0.0.0:9000",
            "FENCEPOST_ALLOW_NETWORKS": "127.0.0.0/8, fd00::/8",
            "FENCEPOST_TRUSTED_HOSTS": "a.example,.b.example",
            "FENCEPOST_LEASE_SECONDS": "1.5",
        }
    )
    assert str(settings.bind) == "[::1]:0"
    assert settings.worker_bind == ListenAddress("0.0.0.0", 9000)  # noqa: S104  # parsed, not bound
    assert settings.allow_networks == (
        ipaddress.ip_network("127.0.0.0/8"),
        ipaddress.ip_network("fd00::/8"),
    )
    assert settings.trusted_hosts == ("a.example", ".b.example")
    assert settings.lease_seconds == pytest.approx(1.5)


@pytest.mark.parametrize(
    ("bind", "names"),
    [
        ("127.0.0.1:1", ("localhost", "127.0.0.1", "[::1]")),
        ("[fd00::7]:1", ("[fd00::7]",)),
        ("hooks.example:1", ("hooks.example",)),
    ],
)
def test_trusted_hosts_default_to_the_bind_host(bind: str, names: tuple[str, ...]) -> None:
    assert Settings.load({"FENCEPOST_BIND": bind}).trusted_hosts == names


def test_unknown_fencepost_variables_are_ignored_with_a_warning() -> None:
    """Kubernetes sets the first two beside a Service named ``fencepost``."""
    settings = Settings.load(
        {
            "PATH": "/bin",
            "FENCEPOST_PORT": "tcp://10.0.0.1:80",
            "FENCEPOST_SERVICE_HOST": "10.0.0.1",
            "FENCEPOST_BIND_FILE": "/nowhere",
            "FENCEPOST_LEASE_SECOND": "30",
        }
    )
    assert settings == Settings.load({})
    assert [warning.partition(":")[0] for warning in settings.warnings] == [
        "FENCEPOST_BIND_FILE",
        "FENCEPOST_LEASE_SECOND",
        "FENCEPOST_PORT",
        "FENCEPOST_SERVICE_HOST",
    ]
    assert settings.warnings[1] == (
        "FENCEPOST_LEASE_SECOND: there is no such setting; did you mean FENCEPOST_LEASE_SECONDS?"
    )


def test_file_that_still_turns_off_notices_is_read(tmp_path: Path) -> None:
    (file := tmp_path / "fencepost.env").write_text("FENCEPOST_ENDPOINT_NOTICES=0\n")
    (warning,) = Settings.load({"FENCEPOST_CONFIG": str(file)}).warnings
    assert "FENCEPOST_ENDPOINT_NOTICES: has no effect" in warning


def test_empty_value_counts_as_unset(tmp_path: Path) -> None:
    """Compose passes an empty string for an unset ``${X:-}``."""
    names = ["FENCEPOST_CONFIG", *(setting.name for setting in SETTING_DEFINITIONS)]
    names += [setting.name + "_FILE" for setting in SETTING_DEFINITIONS if setting.is_secret]
    for empty in ("", " ", "\r"):
        assert Settings.load(dict.fromkeys(names, empty)) == Settings.load({})
    path = private_file(tmp_path / "c", "\n".join(f"{name}=" for name in names[1:]))
    assert Settings.load({"FENCEPOST_CONFIG": str(path)}) == Settings.load({})


def test_no_secret_reaches_a_repr_or_a_message() -> None:
    key = Keyring.generate_key_setting()
    settings = Settings.load(
        {
            "FENCEPOST_DATABASE_URL": URL,
            "FENCEPOST_KEYS": key,
            "FENCEPOST_ENDPOINT_KEYS": Keyring.generate_key_setting(),
            "FENCEPOST_SECRET_KEY": "visible" * 10,
        }
    )
    for secret in ("s3cret-word", key, "visible"):
        assert secret not in repr(settings)
    told = faults(
        {
            "FENCEPOST_DATABASE_URL": "mysql://u:s3cret-word@h",
            "FENCEPOST_SECRET_KEY": "s3cret-word",
            "FENCEPOST_KEYS": "k:s3cret-word",
        }
    )
    assert len(told) == 3
    assert "s3cret-word" not in "".join(told)


@pytest.mark.parametrize("password", ["s3cret%", "s3/cret", "s3@cret", "s3cret%00", "s3 cret"])
def test_a_password_that_libpq_would_quote_in_its_error_is_refused(password: str) -> None:
    with pytest.raises(SettingsError) as caught:
        Settings.load({"FENCEPOST_DATABASE_URL": f"postgresql://u:{password}@db.example/x"})
    told = "".join(traceback.format_exception(caught.value))
    assert "FENCEPOST_DATABASE_URL: " in told
    assert "cret" not in told
    assert "s3" not in told


def test_white_space_around_a_value_is_stripped(tmp_path: Path) -> None:
    path = private_file(tmp_path / "url", f" {URL}\n\n")
    for environ in ({"FENCEPOST_DATABASE_URL": f"{URL}\r"}, {"FENCEPOST_DATABASE_URL_FILE": path}):
        assert Settings.load({name: str(at) for name, at in environ.items()}).database_url == URL


def test_missing_secrets_are_reported_together_with_how_to_create_them(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)  # the clone may have the database of `make demo`
    how = "copy it from the workers, or make the first with: openssl rand -hex 32"
    told = faults({"FENCEPOST_DATABASE_URL": URL}, require=("keys", "endpoint_keys", "secret_key"))
    assert told == [
        f"FENCEPOST_ENDPOINT_KEYS: is not set; {how}",
        f"FENCEPOST_KEYS: is not set; {how}",
        "FENCEPOST_SECRET_KEY: is not set; make one with: openssl rand -hex 32",
    ]


def test_a_secret_that_is_set_but_wrong_is_not_called_missing() -> None:
    told = faults({"FENCEPOST_DATABASE_URL": URL, "FENCEPOST_KEYS": "x"}, require=("keys",))
    assert len(told) == 1
    assert "is not set" not in told[0]


def test_payload_and_endpoint_keys_must_differ() -> None:
    key = Keyring.generate_key_setting()
    (told,) = faults(
        {"FENCEPOST_KEYS": key, "FENCEPOST_ENDPOINT_KEYS": f"other:{key.partition(':')[2]}"}
    )
    assert told.startswith("FENCEPOST_ENDPOINT_KEYS: holds a key of FENCEPOST_KEYS")


# NAME_FILE and FENCEPOST_CONFIG


def private_file(path: Path, text: str) -> Path:
    path.write_text(text, encoding="utf-8")
    path.chmod(0o600)
    if os.geteuid() == 0:  # a file of root's would count as mounted by a platform
        os.chown(path, 65534, 65534)
    return path


def test_a_secret_may_come_from_a_file(tmp_path: Path) -> None:
    path = private_file(tmp_path / "key", "f" * 40 + "\n")
    assert Settings.load({"FENCEPOST_SECRET_KEY_FILE": str(path)}).secret_key == "f" * 40


def test_a_secret_file_that_others_can_read_is_refused(tmp_path: Path) -> None:
    path = private_file(tmp_path / "key", "f" * 40)
    path.chmod(0o604)
    (told,) = faults({"FENCEPOST_SECRET_KEY_FILE": str(path)})
    assert "others can read" in told


@pytest.mark.linux
def test_world_readable_mounted_secret_file_is_read_with_a_warning(tmp_path: Path) -> None:
    """Kubernetes mounts a link to a file that belongs to root and that all can read."""
    mounted = "/proc/sys/kernel/random/boot_id"  # also root's, and world-readable
    path = tmp_path / "secret_key"
    path.symlink_to(mounted)
    settings = Settings.load({"FENCEPOST_SECRET_KEY_FILE": str(path)})
    assert settings.secret_key == Path(mounted).read_text(encoding="utf-8").strip()
    (warning,) = settings.warnings
    assert warning.startswith(f"FENCEPOST_SECRET_KEY_FILE: others can read {path}")


def test_a_secret_file_of_another_user_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file mounted into a container keeps its host owner, so mode 0600 would be unreadable."""
    path = private_file(tmp_path / "key", "f" * 40)
    path.chmod(0o644)
    monkeypatch.setattr(os, "geteuid", lambda: 4711)
    settings = Settings.load({"FENCEPOST_SECRET_KEY_FILE": str(path)})
    assert settings.secret_key == "f" * 40
    assert len(settings.warnings) == 1


def test_empty_secret_file_is_an_error(tmp_path: Path) -> None:
    path = private_file(tmp_path / "key", "\n")
    (told,) = faults({"FENCEPOST_KEYS_FILE": str(path), "FENCEPOST_DATABASE_URL": URL})
    assert told == f"FENCEPOST_KEYS_FILE: {path} is empty"


def test_a_secret_given_twice_is_refused(tmp_path: Path) -> None:
    path = private_file(tmp_path / "key", "f" * 40)
    (told,) = faults({"FENCEPOST_SECRET_KEY_FILE": str(path), "FENCEPOST_SECRET_KEY": "g" * 40})
    assert "keep one of the two" in told


def test_missing_secret_file_is_an_error() -> None:
    for environ in ({}, {"FENCEPOST_DATABASE_URL": URL}):
        (told,) = faults({"FENCEPOST_KEYS_FILE": "/nowhere/at/all", **environ}, require=("keys",))
        assert told.startswith("FENCEPOST_KEYS_FILE: cannot read '/nowhere/at/all': No such file")


def test_settings_file_is_read_and_the_environment_overrides_it(
    tmp_path: Path,
) -> None:
    path = private_file(
        tmp_path / "fencepost.conf",
        "# comment\n; another\n\n FENCEPOST_ENVIRONMENT = 'blue # green' \n"
        'FENCEPOST_SECRET_KEY="' + "f" * 40 + '"\nFENCEPOST_CONCURRENCY=3\n',
    )
    settings = Settings.load({"FENCEPOST_CONFIG": str(path), "FENCEPOST_CONCURRENCY": "5"})
    assert settings.environment == "blue # green"
    assert settings.secret_key == "f" * 40
    assert settings.concurrency == 5


def test_settings_file_rejects_duplicate_malformed_and_unknown_lines(tmp_path: Path) -> None:
    path = private_file(
        tmp_path / "c",
        "FENCEPOST_CONCURRENCY=1\nFENCEPOST_CONCURRENCY=2\nOTHER=1\nset FENCEPOST_X=1\n"
        "FENCEPOST_CONFIG=/c\nFENCEPOST_BINDD=1\nFENCEPOST_KEYS=a \\\n",
    )
    told = faults({"FENCEPOST_CONFIG": str(path)})
    assert [line.removeprefix(f"{path}:") for line in told] == [
        "2: FENCEPOST_CONCURRENCY is set twice; separate values with commas",
        "3: expected FENCEPOST_NAME=value, all of it on one line",
        "4: expected FENCEPOST_NAME=value, all of it on one line",
        "5: one settings file cannot name another",
        "7: expected FENCEPOST_NAME=value, all of it on one line",
        " FENCEPOST_BINDD: there is no such setting; did you mean FENCEPOST_BIND?",
    ]


def test_the_retry_statuses_that_setup_once_wrote_stop_no_program(tmp_path: Path) -> None:
    path = private_file(tmp_path / "c", "FENCEPOST_RETRY_STATUSES=401,404\n")
    (warning,) = Settings.load({"FENCEPOST_CONFIG": str(path)}).warnings
    assert "FENCEPOST_RETRY_STATUSES" in warning


def test_a_settings_file_with_secrets_must_be_private(tmp_path: Path) -> None:
    path = private_file(tmp_path / "c", f"FENCEPOST_SECRET_KEY={'f' * 40}\n")
    path.chmod(0o644)
    (told,) = faults({"FENCEPOST_CONFIG": str(path)})
    assert "chmod 600" in told
    path.write_text("FENCEPOST_CONCURRENCY=9\n", encoding="utf-8")
    assert Settings.load({"FENCEPOST_CONFIG": str(path)}).concurrency == 9


def test_unreadable_settings_file_is_the_only_error_reported() -> None:
    """The file may hold the keys, so the error must not suggest creating new ones."""
    environ = {"FENCEPOST_CONFIG": "/nowhere", "FENCEPOST_DATABASE_URL": URL}
    (told,) = faults(environ, require=("keys",))
    assert told == "FENCEPOST_CONFIG: cannot read '/nowhere': No such file or directory"


def test_a_settings_file_that_this_user_may_not_read_says_what_to_do(tmp_path: Path) -> None:
    path = private_file(tmp_path / "c", "FENCEPOST_CONCURRENCY=9\n")
    path.chmod(0)
    user = os.geteuid()
    try:
        if user == 0:  # root can read any file
            os.seteuid(65533)
        (told,) = faults({"FENCEPOST_CONFIG": str(path)})
    finally:
        os.seteuid(user)
    assert told.endswith(
        "permission denied: this process's user needs access to the file and its folder"
    )


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_files_saved_by_windows_editors_are_read(tmp_path: Path, encoding: str) -> None:
    keys = [Keyring.generate_key_setting(), Keyring.generate_key_setting()]
    texts = {
        "keys": "\r\n".join([*keys, ""]),
        "config": f"FENCEPOST_KEYS_FILE={tmp_path}/keys\r\nFENCEPOST_ENVIRONMENT=Käse\r\n",
    }
    for name, text in texts.items():
        private_file(tmp_path / name, "").write_bytes(text.encode(encoding))
    settings = Settings.load({"FENCEPOST_CONFIG": f"{tmp_path}/config"})
    assert settings.environment == "Käse"
    assert settings.keyring().key_ids == tuple(key.partition(":")[0] for key in keys)


def test_file_in_an_unsupported_encoding_is_rejected(tmp_path: Path) -> None:
    for name, says in (("CONFIG", f"cannot read '{tmp_path}/x'"), ("KEYS_FILE", "cannot read")):
        for text in ("Käse".encode("latin-1"), "key1".encode("utf-16-le")):
            private_file(tmp_path / "x", "").write_bytes(text)
            (told,) = faults({f"FENCEPOST_{name}": f"{tmp_path}/x"})
            assert says in told
            assert told.endswith("save it as UTF-8")


# Generated secrets


def test_with_the_embedded_database_missing_keys_are_made_once_and_kept(tmp_path: Path) -> None:
    (tmp_path / POSTGRES_DATA_FOLDER).mkdir()
    environ = {"FENCEPOST_HOME": str(tmp_path)}
    first = Settings.load(environ)
    assert first.keyring().key_ids == Settings.load(environ).keyring().key_ids
    assert first.endpoint_keyring().key_ids != first.keyring().key_ids
    assert first.cookie_signing_key() == Settings.load(environ).cookie_signing_key()
    for name in ("keys", "endpoint_keys", "secret_key"):
        assert (tmp_path / name).stat().st_mode & 0o777 == 0o600
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "endpoint_keys",
        "keys",
        POSTGRES_DATA_FOLDER,
        "secret_key",
    ]


def test_loading_writes_nothing(tmp_path: Path) -> None:
    Settings.load({"FENCEPOST_HOME": str(tmp_path / "home")}, require=("keys",))
    assert not (tmp_path / "home").exists()


def test_missing_keys_are_not_generated_without_an_embedded_database(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="FENCEPOST_KEYS: is not set"):
        Settings.load({"FENCEPOST_HOME": str(tmp_path)}).keyring()
    with pytest.raises(SettingsError, match="FENCEPOST_KEYS: is not set"):
        Settings.load({"FENCEPOST_DATABASE_URL": URL}).keyring()
    assert list(tmp_path.iterdir()) == []


def test_concurrent_creation_of_a_secret_yields_one_value(tmp_path: Path) -> None:
    count = 16
    barrier = threading.Barrier(count)
    seen: list[str] = []

    def make() -> str:
        barrier.wait()  # every thread has found the file missing before any writes it
        return os.urandom(8).hex()

    threads = [
        threading.Thread(target=lambda: seen.append(read_or_create_secret(tmp_path / "key", make)))
        for _ in range(count)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(seen) == count
    assert len(set(seen)) == 1
    assert [path.name for path in tmp_path.iterdir()] == ["key"]


@pytest.mark.parametrize("mode", [0o640, 0o604])
def test_generated_secret_that_others_can_read_is_rejected(tmp_path: Path, mode: int) -> None:
    read_or_create_secret(tmp_path / "key", lambda: "x")
    (tmp_path / "key").chmod(mode)
    with pytest.raises(SettingsError, match="others can read this secret"):
        read_or_create_secret(tmp_path / "key", lambda: "y")


# Setting definitions


def test_every_setting_is_described_and_its_default_is_legal() -> None:
    assert len({setting.name for setting in SETTING_DEFINITIONS}) == len(SETTING_DEFINITIONS) == 87
    for setting in SETTING_DEFINITIONS:
        assert setting.help
        if setting.default:
            setting.parse(setting.default)
        assert f"| `{setting.name}` |" in option_tables.settings()


OIDC = {"FENCEPOST_OIDC_ISSUER": "https://id.example/", "FENCEPOST_OIDC_CLIENT_ID": "fencepost"}


def test_dashboard_rejects_incomplete_single_sign_on_settings() -> None:
    assert "ROLES: is not set" in faults(OIDC, require=("secret_key",))[0]
    half = {"FENCEPOST_OIDC_CLIENT_ID": "fencepost", "FENCEPOST_OIDC_DEFAULT_ROLE": "viewer"}
    (fault,) = faults(half, require=("secret_key",))
    assert fault.startswith("FENCEPOST_OIDC_ISSUER: is not set")


def test_single_sign_on_settings_accept_common_spellings() -> None:
    settings = Settings.load(
        {
            "FENCEPOST_OIDC_ISSUER": "https://id.example/a/.well-known/openid-configuration",
            "FENCEPOST_OIDC_CLIENT_SECRET": "s3cret",
            "FENCEPOST_OIDC_SCOPES": "email, groups",
            "FENCEPOST_OIDC_ROLES": "Site Reliability = admin, acme:support=viewer,",
        }
    )
    assert settings.oidc_issuer == "https://id.example/a"
    assert settings.oidc_scopes == ("openid", "email", "groups")
    assert settings.oidc_roles == (("Site Reliability", "admin"), ("acme:support", "viewer"))
    assert "s3cret" not in repr(settings)
    for role in USER_ROLES:
        settings = Settings.load({"FENCEPOST_OIDC_ROLES": f'{{"cn=sre,ou=it": "{role}"}}'})
        assert settings.oidc_roles == (("cn=sre,ou=it", role),)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("ISSUER", "http://id.example"),
        ("ISSUER", "http://localhost.example"),
        ("ISSUER", "https://id.example?tenant=a"),
        ("ISSUER", "id.example"),
        ("ROLES", "sre=owner,support=viewer"),
        ("ROLES", "admin"),
        ("ROLES", "cn=sre,ou=it=admin"),
        ("ROLES", '{"sre": ["admin"]}'),
        ("ROLES", "{sre: admin}"),
        ("DEFAULT_ROLE", "root"),
    ],
)
def test_a_wrong_setting_of_single_sign_on_is_named(name: str, text: str) -> None:
    (fault,) = faults(OIDC | {f"FENCEPOST_OIDC_{name}": text})
    assert fault.startswith(f"FENCEPOST_OIDC_{name}: ")
