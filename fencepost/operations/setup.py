"""The steps from a machine with systemd and a database's URL to a running service.

The steps follow from what is there, so a second run does what the first one left. Each secret is
on disk before anything depends on it, and no file that has content is replaced.
"""

import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from secrets import token_hex
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from psycopg import Connection
from psycopg.conninfo import conninfo_to_dict

from fencepost.errors import ConflictError, DatabaseUnavailableError, SettingsError
from fencepost.local import readiness, units
from fencepost.operations import release
from fencepost.operations.connections import open_cli_connection
from fencepost.operations.environment_names import advise_on_name, require_name
from fencepost.operations.migrations import migrate_and_store_settings
from fencepost.settings import Settings, host
from fencepost.settings.database_url import parse_database_url
from fencepost.settings.secrets import read_or_create_secret
from fencepost.settings.table import read_config_file
from fencepost.store import connection_budget
from fencepost.store.connections import connect_without_role, find_schema, translate_database_errors
from fencepost.store.installation import own_roles, rights
from fencepost.store.installation import setup as store
from fencepost.store.schema_version import head_revision, revision_from_pg_catalog

KEY_FILES: Final = ("keys", "endpoint-keys")
_SECRETS_TO_MAKE: Final = (*KEY_FILES, "secret-key")
_REQUIRED_SETTINGS: Final = ("keys", "endpoint_keys", "secret_key")
_CREDENTIALS: Final = (
    *_SECRETS_TO_MAKE,
    *("database-url", "oidc-secret", "outgoing-proxy", "replica-url"),
)
"""The files that systemd reads for the services."""
_PUBLIC_FILES: Final = ("sslrootcert", "sslcert", "sslcrl")
_NOT_STARTED_YET: Final = ".not-started"
"""This file tells an unfinished setup from one whose services were all disabled afterwards."""
_CONNECT_SECONDS: Final = 30
_UPGRADE_NOTE: Final = (
    "Note: this upgrades the database's schema, and going back takes a backup from before it."
    " Workers and dashboards on other machines stop until you upgrade them too."
)


class Step(NamedTuple):
    """What a step does in words, the commands that do it by hand, and the step itself."""

    title: str
    by_hand: Sequence[str]
    run: Callable[[], object]


@dataclass(frozen=True, kw_only=True)
class Choices:
    """What an administrator decides.

    Attributes:
        ask_environment: returns the environment's name, given advice on how to choose it.
    """

    owner_url: str
    schema: str | None
    environment: str | None
    ask_environment: Callable[[str], str]
    without_roles: bool
    despite_missing_keys: bool


def plan(choices: Choices, say: Callable[[str], object]) -> list[Step]:
    """Return the steps that are left, or raise before anything is changed."""
    with _connect(choices.owner_url) as conn:
        installed = store.list_installations(conn)
        configured = _read_configuration()
        named = _choose_schema(configured.get("FENCEPOST_SCHEMA"), choices.schema, installed)
        schema = named or find_schema(conn)
        is_installed = schema in installed
        lacking = [name for name in KEY_FILES if not host.has_file(name)]
        if lacking and is_installed and store.has_keys_in_use(conn, schema):
            raise ConflictError(_explain_missing_keys(schema, lacking))
        is_joining = is_installed and not (host.has_file("database-url") and _has_configuration())
        wanted = _choose_settings(choices, configured, named)
        new = {name: text for name, text in wanted.items() if text and name not in configured}
        settings = _check_settings(new, choices.owner_url, say)
        require_name(settings)
        if is_joining and not host.path_of(_NOT_STARTED_YET).exists():
            say(_advise_on_joining())
        if is_installed and (revision_from_pg_catalog(conn) or "") < head_revision():
            say(_UPGRADE_NOTE)
        limit = settings.connection_limit or connection_budget.read_connection_limit(conn)
        return [
            *_file_steps(choices, new),
            *_unit_steps(),
            _migration_step(choices, say, is_another=bool(installed) and not is_installed),
            *_login_steps(conn, choices.owner_url, schema),
            _start_step(_choose_services(limit, settings)),
        ]


def load_settings(*, as_owner: bool) -> Settings:
    """Return the settings that the services have."""
    return Settings.load(host.read_variables(as_owner=as_owner), require=_REQUIRED_SETTINGS)


def _connect(url: str) -> Connection[Any]:
    with translate_database_errors():
        return connect_without_role(url, timeout=_CONNECT_SECONDS)


# The settings and the secrets


def _read_configuration() -> dict[str, str]:
    errors: list[str] = []
    path = host.path_of("fencepost.conf")
    values = read_config_file(str(path), errors) if path.exists() else {}
    if errors:
        raise SettingsError("\n".join(errors))
    return values | host.read_variables(as_owner=True)


def _choose_schema(
    configured: str | None, given: str | None, installed: Sequence[str]
) -> str | None:
    """Return the schema that the settings must name, or None if the programs find it."""
    _refuse_change("FENCEPOST_SCHEMA", configured, given)
    if given:
        return given
    if configured and (configured in installed or not installed):
        return configured
    if configured or len(installed) > 1:
        raise SettingsError(
            f"Fencepost is installed in the schemas: {', '.join(installed)}. Say with --schema"
            f" which one to use, or to make; FENCEPOST_SCHEMA is {configured or 'not set'}."
        )
    return None


def _refuse_change(name: str, configured: str | None, given: str | None) -> None:
    if configured and given and configured != given:
        path = host.path_of("fencepost.conf")
        raise SettingsError(f"{name} is {configured} in {path}; if it should not be, edit that")


def _explain_missing_keys(schema: str, lacking: Sequence[str]) -> str:
    copies = " and ".join(f"{_setting_of(name)} to {host.path_of(name)}" for name in lacking)
    return (
        f"The schema {schema} has data or workers with keys that this machine lacks, so nothing was"
        f" changed. From the workers or from your backup, copy {copies}, with mode 600. If another"
        f" machine has {host.path_of()}, copy all of it instead, with its settings. Then run"
        " this again. A copy of a database that needs none of its data can have new keys there:"
        " openssl rand -hex 32"
    )


def _has_configuration() -> bool:
    return host.path_of("fencepost.conf").exists()


def _choose_settings(
    choices: Choices, configured: dict[str, str], schema: str | None
) -> dict[str, str | None]:
    wanted = {"FENCEPOST_SCHEMA": schema, "FENCEPOST_ENVIRONMENT": choices.environment}
    environment = configured.get("FENCEPOST_ENVIRONMENT")
    _refuse_change("FENCEPOST_ENVIRONMENT", environment, choices.environment)
    if not (environment or choices.environment):
        advice = advise_on_name(choices.owner_url, schema)
        wanted["FENCEPOST_ENVIRONMENT"] = choices.ask_environment(advice)
    return wanted


def _check_settings(new: dict[str, str], owner_url: str, say: Callable[[str], object]) -> Settings:
    """Return the settings that the services will have, or raise if they could not load them."""
    variables = host.read_variables(as_owner=False) | new
    if not _has_configuration():
        del variables["FENCEPOST_CONFIG"]
    to_write = {_setting_of(name): token_hex(32) for name in _SECRETS_TO_MAKE}
    for name, text in (to_write | {"FENCEPOST_DATABASE_URL": owner_url}).items():
        if f"{name}_FILE" not in variables:
            variables.setdefault(name, text)
    settings = Settings.load(variables, require=_REQUIRED_SETTINGS)
    readiness.require_readable(host.ROOT, _list_named_files(variables, settings))
    for warning in (*settings.warnings, *map("; ".join, host.find_environment_faults())):
        say(f"Warning: {warning}")
    return settings


def _list_named_files(variables: dict[str, str], settings: Settings) -> set[Path]:
    """Return the files that the services open themselves."""
    conf = host.path_of("fencepost.conf")
    named = (read_config_file(str(conf), []) if conf.exists() else {}) | variables
    options = conninfo_to_dict(settings.database_url or "")
    paths = (
        *(path for name, path in named.items() if re.fullmatch(r"FENCEPOST_\w+_FILE", name)),
        *(str(options[name]) for name in _PUBLIC_FILES if name in options),
        settings.portal_logo,
    )
    files = {Path(each) for each in paths if each.startswith("/")}
    return {conf, *files} - set(map(host.path_of, _CREDENTIALS))


def _setting_of(file: str) -> str:
    return f"FENCEPOST_{file.upper().replace('-', '_')}"


def _advise_on_joining() -> str:
    return (
        "Note: this database has Fencepost already, and the settings that it remembers hold here"
        f" too. For the others, copy from {host.path_of()} on a machine that serves it:"
        " fencepost.conf, environment, secret-key, and any file that those name. With another"
        " secret-key, a login on one machine's dashboard fails on the other's."
    )


def _file_steps(choices: Choices, new: dict[str, str]) -> Iterator[Step]:
    folder = host.path_of()
    if not folder.is_dir():
        create = partial(folder.mkdir, mode=0o755, parents=True)
        yield Step(f"Create {folder}", [f"install -d -m 755 {folder}"], create)
    if lines := [f"{name}={_quote_setting(text)}" for name, text in new.items()]:
        path = host.path_of("fencepost.conf")
        by_hand = [f"printf '%s\\n' {shlex.quote(line)} >> {path}" for line in lines]
        if not path.exists():
            by_hand.insert(0, f"install -m 644 /dev/null {path}")
        yield Step(f"Add {', '.join(new)} to {path}", by_hand, partial(_add_settings, lines))
    if not (path := host.path_of("environment")).exists():
        yield Step(
            f"Create {path}", [f"install -m 600 /dev/null {path}"], partial(path.touch, 0o600)
        )
    for name in _SECRETS_TO_MAKE:
        if not host.has_file(name):
            yield _secret_step(name, partial(token_hex, 32), "openssl rand -hex 32")
    if not host.has_file("owner-url"):
        yield _secret_step("owner-url", lambda: choices.owner_url, "echo 'THE_URL'")


def _quote_setting(text: str) -> str:
    """Quote a value for the settings' file, which does not join quoted parts as a shell does."""
    return f'"{text}"' if "'" in text else shlex.quote(text)


def _add_settings(lines: Sequence[str]) -> None:
    with host.path_of("fencepost.conf").open("a+b") as file:
        file.seek(0)
        is_line_open = file.read()[-1:] not in {b"", b"\n"}
        file.write(("\n" * is_line_open + "\n".join(lines) + "\n").encode())


def _secret_step(name: str, make: Callable[[], str], command: str) -> Step:
    path = host.path_of(name)
    by_hand = [f"(umask 077; {command} > {path})"]
    return Step(f"Write {path}", by_hand, partial(_write_secret, name, make))


def _write_secret(name: str, make: Callable[[], str]) -> None:
    path = host.path_of(name)
    if path.exists() and not path.read_bytes().strip():
        path.unlink()
    read_or_create_secret(path, make)


# The database


def _migration_step(choices: Choices, say: Callable[[str], object], *, is_another: bool) -> Step:
    def migrate() -> None:
        settings = load_settings(as_owner=True)
        check_keys = partial(
            release.check_against_database,
            settings,
            despite_missing_keys=choices.despite_missing_keys,
            beside_old_workers=False,
            say=say,
        )
        check_keys()  # while a refusal still leaves the running services at work
        migrate_and_store_settings(
            settings, without_roles=choices.without_roles, another_installation=is_another, say=say
        )
        check_keys()  # only now can a database be read that is old, or lacks its grants

    command = "fencepost migrate" + " --without-roles" * choices.without_roles
    command += " --another-installation" * is_another
    return Step("Migrate the database", [command], migrate)


def _login_steps(conn: Connection[Any], owner_url: str, schema: str) -> Iterator[Step]:
    url = host.read_file("database-url")
    suffix = store.read_poolers_suffix(conn)
    roles = own_roles.choose_roles(conn, schema)
    if not url and rights.may_grant_roles(conn, roles):
        name = quote(store.find_free_login_name(conn) + suffix)
        url = _with_login(owner_url, name, token_hex(24))
        shown = _with_login(owner_url, name, "A_NEW_PASSWORD")
        shown = re.sub(r"(?<=sslpassword=)[^&]*", "ITS_PASSWORD", shown)
        yield _secret_step("database-url", lambda: url, f"echo {shlex.quote(shown)}")
    elif not url:
        url = owner_url
        yield _secret_step("database-url", lambda: url, f"cat {host.path_of('owner-url')}")
    url = parse_database_url(url)
    options = conninfo_to_dict(url)
    name, password = str(options.get("user")).removesuffix(suffix), options.get("password")
    if password and name not in store.list_roles(conn) and not _can_connect(url):
        statement = store.create_login_statement(name, "A_NEW_PASSWORD", roles).as_string(conn)
        by_hand = [f'psql "$(cat {host.path_of("owner-url")})" -c {shlex.quote(statement)}']
        create = partial(_create_login, owner_url, schema, name, str(password))
        yield Step(f"Create the login {name} for the services", by_hand, create)


def _with_login(url: str, name: str, password: str) -> str:
    scheme, _, rest = url.partition("://")
    address, _, query = re.sub(r"^[^/@]*@", "", rest).partition("?")
    options = [each for each in query.split("&") if not re.match(r"user=|password=|$", each)]
    # Without a database's name, libpq takes the login's.
    if not (given := conninfo_to_dict(url)).get("dbname"):
        options.append(f"dbname={given.get('user', '')}")
    return f"{scheme}://{name}:{password}@{address}?{'&'.join(options)}".rstrip("?")


def _can_connect(url: str) -> bool:
    try:
        _connect(url).close()
    except DatabaseUnavailableError:
        return False
    return True


def _create_login(owner_url: str, schema: str, name: str, password: str) -> None:
    with _connect(owner_url) as conn:
        store.create_login(conn, name, password, own_roles.choose_roles(conn, schema))


# The services


def _unit_steps() -> Iterator[Step]:
    link = host.ROOT / "usr/local/bin/fencepost"
    program = units.program_path()
    if link.parent.is_dir() and not (link.exists() or link.is_symlink()):
        by_hand = [shlex.join(["ln", "-s", str(program), str(link)])]
        yield Step(f"Link the command as {link}", by_hand, partial(link.symlink_to, program))
    commands = (["systemd-sysusers"], ["systemctl", "daemon-reload"])

    def install() -> None:
        if _is_new_machine():
            host.path_of(_NOT_STARTED_YET).touch()
        list(units.write_units(host.ROOT))
        for command in commands:
            units.run(command)

    by_hand = ["fencepost units", *map(shlex.join, commands)]
    yield Step("Install the units and their user", by_hand, install)


def _is_new_machine() -> bool:
    was_set_up = host.has_file("database-url") and units.are_installed(host.ROOT)
    return not was_set_up or host.path_of(_NOT_STARTED_YET).exists()


def _choose_services(limit: int, settings: Settings) -> list[str]:
    """Return the enabled services. A new machine gets two workers if the database has room."""
    if (enabled := units.list_enabled_services(host.ROOT)) or not _is_new_machine():
        return enabled
    used = connection_budget.total_budget(limit, workers=2, dashboards=settings.dashboard_processes)
    has_room = limit - used >= connection_budget.LEFT_TO_APPLICATION
    return units.list_first_services(host.ROOT, workers=2 if has_room else 1)


def _start_step(services: Sequence[str]) -> Step:
    if not services:
        return Step("Start no service, because all are disabled", [], _require_login_works)
    enable = ["systemctl", "enable", "--quiet", *services]
    restart = ["systemctl", "restart", *services]

    def start() -> None:
        _require_login_works()
        units.run(enable)
        host.path_of(_NOT_STARTED_YET).unlink(missing_ok=True)
        units.run(restart)

    return Step(f"Start {', '.join(services)}", [*map(shlex.join, (enable, restart))], start)


def _require_login_works() -> None:
    """Raise if the services could not connect, since a worker would wait for that for ever."""
    try:
        for role in ("worker", "dashboard"):
            open_cli_connection(load_settings(as_owner=False), role).close()
    except DatabaseUnavailableError as error:
        raise SettingsError(
            f"The services cannot connect with {host.path_of('database-url')}: {error}\nLet that"
            " login in, for example in pg_hba.conf, or put another URL there. Then run this again."
        ) from error
