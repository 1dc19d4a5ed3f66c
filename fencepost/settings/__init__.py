"""All settings, as one frozen dataclass whose fields define the names, defaults and help.

This avoids pydantic because producers import it with only psycopg and cryptography installed.
"""

import os
import re
import socket
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from secrets import token_urlsafe
from typing import Any, Final, Literal
from urllib.parse import urlsplit

from fencepost.encryption.keyring import Keyring, ParsedKeySetting
from fencepost.encryption.kms import WrappedKeyStore
from fencepost.errors import InvalidInputError, SettingsError
from fencepost.models import DEFAULT_RETENTION
from fencepost.settings import choices, database_files
from fencepost.settings import values as read
from fencepost.settings.database_url import database_hosts_and_ports, parse_database_url
from fencepost.settings.platform import read_platform_values
from fencepost.settings.secrets import (
    has_embedded_database,
    missing_secret_advice,
    read_or_create_secret,
)
from fencepost.settings.table import (
    ENV_PREFIX,
    SettingDefinition,
    declare_setting,
    gather_setting_texts,
    settings_of,
)
from fencepost.subscriptions import signing
from fencepost.subscriptions.conventions import (
    DEFAULT_CONVENTIONS,
    DEFAULT_HEADER_PREFIX,
    RETRY_PRESET_NAMES,
    InstallationConventions,
)
from fencepost.subscriptions.egress import EndpointEgressRules, IpNetwork
from fencepost.subscriptions.options import HTTP_METHODS
from fencepost.text import bracket_if_ipv6

_GENERATED_KEY_HELP_TEXT: Final = "generated, but only for the embedded database"

_SMALLER_LARGER_SETTING_PAIRS: Final = (
    ("connect_seconds", "deadline_seconds"),
    ("max_payload_bytes", "max_batch_bytes"),
)
"""Pairs of settings in which the first must not exceed the second."""

_CONCURRENCY_BY_TRANSPORT: Final = {"native": 1000, "requests": 64}
"""Default concurrency by transport. Only ``requests`` needs a thread for each request."""

ProcessKind = Literal["dashboard", "worker", "migrate", "command"]
_SENSITIVE_FIELDS_BY_PROGRAM: Final[Mapping[ProcessKind, Collection[str]]] = {
    "dashboard": (
        "database_url", "replica_url", "keys", "endpoint_keys", "secret_key", "oidc_client_secret",
    ),
    "worker": (
        "database_url", "replica_url", "keys", "endpoint_keys", "outgoing_proxy", "smtp_url",
    ),
    "command": ("database_url", "replica_url", "keys", "endpoint_keys"),
    "migrate": ("database_url", "admin_password", "admin_token"),
}  # fmt: skip
"""The secret settings that each program reads. Its OS user may be unable to read other secrets."""

_LAPTOP_ENVIRONMENTS: Final = frozenset({"", "dev", "development", "local", "test"})
_LOOPBACK_AND_WILDCARD_HOSTS: Final = frozenset({"127.0.0.1", "::1", "localhost", "0.0.0.0", "::"})  # noqa: S104  # compared, not bound


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Parsed settings, built by ``load``. Each field is the variable ``FENCEPOST_<FIELD>``."""

    database_url: str | None = declare_setting(
        parse_database_url,
        "The URL of the PostgreSQL database (15 or later) that your application publishes from",
        shown="the embedded database",
        secret=True,
    )
    platform: bool = declare_setting(
        read.parse_bool,
        "`1` reads `DATABASE_URL` and `PORT`, as [hosting platforms](../guides/platforms.md) set"
        " them, and trusts the platform's proxies",
        default="0",
    )
    replica_url: str | None = declare_setting(
        parse_database_url,
        "The URL of a [standby](../guides/maintenance.md#failover), which then serves exports"
        " and the API's statistics",
        shown="none",
        secret=True,
    )
    schema: str | None = declare_setting(
        read.parse_schema_name,
        "The PostgreSQL [schema](database.md#the-schema) that holds Fencepost's tables",
        shown="the installation that is there, or `webhooks` for a new one",
    )
    outbox: bool = declare_setting(
        read.parse_bool,
        "`1` makes `publish()` write to the table `fencepost_outbox`, for [the"
        " relay](../guides/relay.md)",
        default="0",
    )
    outbox_compression: bool = declare_setting(
        read.parse_bool,
        "`1` makes `publish()` [compress](outbox.md#from-python) the rows that it writes to"
        " `fencepost_outbox`",
        default="0",
    )
    home: Path = declare_setting(
        read.parse_folder,
        "The folder for the embedded database and its generated keys",
        default="./.fencepost",
    )
    keys: str | None = declare_setting(
        read.encryption_keys_parser("FENCEPOST_KEYS"),
        "The [keys](../guides/access.md#encryption-keys) that encrypt payloads. An application"
        " that publishes from Python needs them too",
        shown=_GENERATED_KEY_HELP_TEXT,
        secret=True,
    )
    endpoint_keys: str | None = declare_setting(
        read.encryption_keys_parser("FENCEPOST_ENDPOINT_KEYS"),
        "The keys that encrypt endpoints' URLs, secrets, headers and responses. Never give them"
        " to your application",
        shown=_GENERATED_KEY_HELP_TEXT,
        secret=True,
    )
    secret_key: str | None = declare_setting(
        read.parse_secret_key,
        "The key with which the dashboard signs cookies and the cursors of lists",
        shown=_GENERATED_KEY_HELP_TEXT,
        secret=True,
    )
    admin_name: str = declare_setting(
        read.parse_printable_line, "The name of the first administrator", default="admin"
    )
    admin_password: str | None = declare_setting(
        read.parse_printable_line,
        "The first administrator's password. `migrate` adds that user, unless the name is taken",
        shown="none",
        secret=True,
    )
    admin_token: str | None = declare_setting(
        read.parse_given_token,
        "A generated secret, which `migrate` stores once as an admin's API token",
        shown="none",
        secret=True,
    )
    require_sealed: bool = declare_setting(
        read.parse_bool,
        "`1` turns off publishing in SQL, so that no payload reaches the database unencrypted."
        " Run `migrate` after a change",
        default="0",
    )
    bind: read.ListenAddress = declare_setting(
        read.parse_listen_address,
        "The address on which the dashboard listens",
        default="127.0.0.1:8080",
    )
    dashboard_processes: int = declare_setting(
        read.integer_parser(1, 64),
        "The number of dashboard processes. Each uses about one core at most",
        default="1",
    )
    connection_limit: int | None = declare_setting(
        read.integer_parser(1, 1_000_000),
        "How many connections the database allows. Each program uses at most"
        " [a fifth of them](database.md#connections). Set it behind a pooler",
        shown="the lowest limit of the login, the database and the server",
    )
    keepalive_seconds: int = declare_setting(
        read.integer_parser(1, 7200),
        "How long the dashboard keeps an idle connection. It must be longer than your load"
        " balancer's timeout",
        default="75",
        unit="seconds",
    )
    worker_bind: read.ListenAddress | None = declare_setting(
        read.parse_listen_address_or_off,
        "The address on which a worker serves `/metrics` and `/healthz`",
        default="off",
    )
    trusted_hosts: tuple[str, ...] = declare_setting(
        read.parse_host_names,
        "The host names under which the dashboard answers, with commas between",
        shown="the host of `FENCEPOST_BIND`",
    )
    proxy_hops: int = declare_setting(
        read.integer_parser(0, 10),
        "The number of reverse proxies whose `X-Forwarded-*` headers the dashboard trusts",
        default="0",
    )
    node_name: str = declare_setting(
        read.parse_node_name,
        "This machine's name in timelines and in workers' ids",
        shown="the host name",
    )
    environment: str = declare_setting(
        read.parse_display_label,
        "This environment's own name, such as `production`, which every page shows. `migrate` and"
        " `worker` need it. It keeps [a copy of the database](../guides/copies.md) from sending",
        default="",
    )
    notice: read.TextWithLink = declare_setting(
        read.parse_text_with_link,
        "A line of text above every page of the dashboard. It may end in `[label](URL)`",
        default="",
    )
    log_format: str = declare_setting(
        read.choice_parser("logfmt", "json"),
        "The format of log lines: `logfmt` or `json`",
        default="logfmt",
    )
    transport: str = declare_setting(
        read.choice_parser("native", "requests"),
        "The HTTP client: `native`, or the slower `requests`",
        default="native",
    )
    deadline_seconds: float = declare_setting(
        read.seconds_parser(0.1, 300),
        "How long one attempt may take, including the DNS lookup",
        default="15",
        unit="seconds",
    )
    connect_seconds: float = declare_setting(
        read.seconds_parser(0.1, 300),
        "How much of the deadline may go to connecting",
        default="5",
        unit="seconds",
    )
    lease_seconds: float = declare_setting(
        read.seconds_parser(1, 3600),
        "How long a dead worker's deliveries wait before another worker takes them",
        default="30",
        unit="seconds",
    )
    concurrency: int = declare_setting(
        read.integer_parser(1, 10_000),
        "How many requests one worker process may have open",
        shown="`64` with `requests`, `1000` with `native`",
    )
    max_in_flight_per_subscription: int | None = declare_setting(
        read.integer_parser(1, 1000),
        "How many requests one worker may have open to one subscription",
        shown="`32`, and up to `400` while the receiver stays fast",
    )
    allow_networks: tuple[IpNetwork, ...] = declare_setting(
        read.parse_networks,
        "Private networks, such as `10.0.0.0/8`, that [your own subscriptions may"
        " reach](security.md#outbound-requests)",
        default="",
    )
    tenant_allow_networks: tuple[IpNetwork, ...] = declare_setting(
        read.parse_networks, "Private networks that customers' endpoints may be in", default=""
    )
    practice_port: int = declare_setting(
        read.integer_parser(0, 65535),
        "The port of the practice receiver on 127.0.0.1. `fencepost up` chooses one unless this"
        " is set, and runs none if it is `0`",
        default="0",
        shown="none",
    )
    outgoing_proxy: str | None = declare_setting(
        read.parse_proxy_url,
        "An [HTTP proxy](../guides/endpoints.md#outgoing-proxy) for all requests, as"
        " `http://user:password@host:3128`",
        shown="none",
        secret=True,
    )
    outgoing_proxy_resolves: bool = declare_setting(
        read.parse_bool,
        "`1` lets the proxy look up host names. The proxy must then block private addresses itself",
        default="0",
    )
    outgoing_proxy_bypass: tuple[str, ...] = declare_setting(
        read.parse_host_names,
        "Hosts to reach without the proxy, with commas between. `.corp` includes subdomains",
        shown="none",
    )
    allow_http: bool = declare_setting(
        read.parse_bool,
        "`1` allows endpoints with plain `http://` URLs",
        shown="`1` with the embedded database, else `0`",
    )
    legacy_ciphers: bool = declare_setting(
        read.parse_bool,
        "`1` also reaches endpoints whose TLS has only RSA key exchange",
        default="0",
    )
    max_payload_bytes: int = declare_setting(
        read.integer_parser(1, 67_108_864),
        "The size of the largest payload that can be published. Run `migrate` after a change",
        default="262144",
        unit="bytes",
    )
    max_bytes_in_flight: int = declare_setting(
        read.integer_parser(1, 2**40),
        "How much memory one worker process uses for payloads over 16 KiB. Further ones wait",
        default="25165824",
        unit="bytes",
    )
    max_batch_bytes: int = declare_setting(
        read.integer_parser(1, 1_073_741_824),
        "The size of the largest batch of events that the API accepts",
        default="16777216",
        unit="bytes",
    )
    doorbell: bool = declare_setting(
        read.parse_bool,
        "`0` makes workers poll eight times a second, instead of being woken by `NOTIFY`",
        default="1",
    )
    keep_responses: str = declare_setting(
        read.choice_parser("none", "failures", "all"),
        "Which response bodies are stored, encrypted: `none`, `failures` or `all`",
        default="failures",
    )
    retention_days: int = declare_setting(
        read.integer_parser(1, 3650),
        "How long finished events are kept. A dead letter stays until it is replayed or discarded",
        default=str(DEFAULT_RETENTION.days),
        unit="days",
    )
    dead_letter_retention_days: int | None = declare_setting(
        read.integer_parser(1, 3650),
        "After this many days, a dead letter [is discarded](../guides/maintenance.md#retention)",
        shown="forever",
    )
    rebuild_indexes: bool = declare_setting(
        read.parse_bool,
        "`0` keeps workers from [rebuilding indexes](database.md#rebuilding-indexes)",
        default="1",
    )
    audit_retention_days: int | None = declare_setting(
        read.integer_parser(30, 36500),
        "How many days [the audit log](what-is-kept.md#limiting-the-audit-log) is kept. It must"
        " be at least 30",
        shown="forever",
    )
    header_prefix: str = declare_setting(
        read.parse_header_name_prefix,
        "How the names of Fencepost's request headers begin. With your own, such as `X-Acme-`,"
        " tests and notices get the types `webhook.…`",
        default=DEFAULT_HEADER_PREFIX,
    )
    event_type_header: str | None = declare_setting(
        str,
        "The name of the header that carries the event's type",
        shown="the prefix and `Event-Type`",
    )
    user_agent: str | None = declare_setting(
        read.parse_header_value,
        "The `User-Agent` of requests",
        shown="`Fencepost/VERSION`, or `Webhooks` with another prefix",
    )
    signature_scheme: str = declare_setting(
        read.choice_parser(*signing.SIGNATURE_SCHEMES),
        "The [signature scheme](signatures.md)",
        default="standard",
    )
    signature_header: str | None = declare_setting(
        str, "The name of the signature's header", shown="the scheme's"
    )
    signature_algorithm: str | None = declare_setting(
        read.choice_parser(*signing.HMAC_ALGORITHMS),
        "The hash of a [custom signature](signatures.md#a-custom-signature)",
        shown="`sha256`",
    )
    signature_encoding: str | None = declare_setting(
        read.choice_parser(*signing.SIGNATURE_ENCODINGS),
        "The encoding of a custom signature",
        shown="`hex`",
    )
    signature_prefix: str | None = declare_setting(
        read.parse_signature_prefix,
        r"The text in front of a custom signature. Write a final space as `\s`",
        shown="none",
    )
    signature_content: str | None = declare_setting(
        read.parse_signed_content_format, "What a custom signature covers", shown="`body`"
    )
    signature_timestamp_header: str | None = declare_setting(
        str, "The header for the timestamp of a custom signature", shown="none"
    )
    standard_signature: bool = declare_setting(
        read.parse_bool, "`1` sends the signature of Standard Webhooks too", default="0"
    )
    header_templates: tuple[str, ...] = declare_setting(
        read.parse_header_templates,
        "[Header templates](signatures.md#header-templates), one on each line or with `;` between",
        default="",
        shown="none",
    )
    http_method: str = declare_setting(
        read.choice_parser(*HTTP_METHODS),
        "The method of requests: `POST`, `PUT` or `PATCH`",
        default="POST",
    )
    off_when_gone: bool = declare_setting(
        read.parse_bool,
        "`1` lets a 410 turn a subscription off, instead of pausing it",
        default="0",
    )
    retry_preset: str = declare_setting(
        read.choice_parser(*RETRY_PRESET_NAMES),
        "The [retry schedule](subscriptions.md#retries): `three-days`, or `standard-webhooks`,"
        " which retries every failing status except 410",
        default=DEFAULT_CONVENTIONS.retry_preset,
    )
    public_url: str = declare_setting(
        read.parse_base_url,
        "The address at which customers reach the portal, without `/portal`",
        default="",
        shown="the request's address, or `FENCEPOST_BIND`",
    )
    portal_only: bool = declare_setting(
        read.parse_bool,
        "`1` makes a dashboard serve [only the portal](portal.md#a-host-for-the-portal-alone),"
        " the customers' API and the health checks",
        default="0",
    )
    portal_name: str = declare_setting(
        read.parse_display_label, "Your company's name, as the portal shows it", default=""
    )
    portal_logo: str = declare_setting(
        read.parse_image_url_or_path,
        "Your logo: an SVG, PNG, JPEG or WebP file, or an HTTPS URL",
        default="",
    )
    portal_accent: str = declare_setting(
        read.parse_colour, "The portal's accent colour, such as `#635bff`", default=""
    )
    portal_origins: tuple[str, ...] = declare_setting(
        read.parse_csp_origins,
        "The origins of your pages that may embed the portal, with commas between",
        default="",
    )
    portal_page: str = declare_setting(
        read.parse_portal_page_url,
        "The address of your page that shows the portal, for links in e-mail. `{tenant}` stands"
        " for the tenant's id",
        default="",
    )
    portal_listen_help: str = declare_setting(
        read.parse_base_url,
        "The address of your page that tells customers how to install `fencepost listen`",
        default="",
        shown="none: their documentation leaves that command out",
    )
    smtp_url: str | None = declare_setting(
        read.parse_smtp_url,
        "The mail server, as `smtp://user:password@host:587` (STARTTLS) or `smtps://…:465`",
        shown="none: no e-mail is sent",
        secret=True,
    )
    mail_from: str = declare_setting(
        read.parse_mail_address, "The sender's address in e-mail", default=""
    )
    alert_emails: tuple[str, ...] = declare_setting(
        read.parse_mail_addresses,
        "The addresses that get alerts by e-mail, with commas between",
        default="",
    )
    dashboard_url: str = declare_setting(
        read.parse_base_url,
        "The address at which your team reaches the dashboard, for links in alerts",
        default="",
    )
    public_docs: bool = declare_setting(
        read.parse_bool,
        "`1` shows the documentation of your event types without a login",
        default="0",
    )
    tenant_max_endpoints: int = declare_setting(
        read.integer_parser(0, 100_000),
        "How many endpoints a customer can have, unless the tenant has its own `max_endpoints`",
        default="20",
    )
    tenant_replays_per_hour: int = declare_setting(
        read.integer_parser(0, 1_000_000),
        "How many replays a customer can start in an hour",
        default="100",
    )
    oidc_issuer: str = declare_setting(
        read.parse_oidc_issuer,
        "The URL of the OpenID Connect provider",
        default="",
        shown="off",
    )
    oidc_client_id: str = declare_setting(
        read.parse_printable_line, "The dashboard's client id at the provider", default=""
    )
    oidc_client_secret: str | None = declare_setting(
        read.parse_printable_line,
        "The dashboard's client secret",
        shown="none, for a public client",
        secret=True,
    )
    oidc_auth_method: str | None = declare_setting(
        read.choice_parser("client_secret_basic", "client_secret_post"),
        "How the client secret is sent: `client_secret_basic` or `client_secret_post`",
        shown="the first of these that the provider offers",
    )
    oidc_scopes: tuple[str, ...] = declare_setting(
        read.parse_oauth_scopes, "The scopes to ask for", default="openid profile email"
    )
    oidc_role_claim: str = declare_setting(
        read.parse_printable_line,
        "The claim that decides a user's role, such as `roles` or `realm_access.roles`",
        default="groups",
    )
    oidc_roles: tuple[tuple[str, str], ...] = declare_setting(
        read.parse_sso_role_mapping,
        "The role for each value of that claim, as in `sre=admin,support=viewer`. The highest"
        " role wins",
        default="",
    )
    oidc_default_role: str | None = declare_setting(
        read.parse_user_role,
        "The role of anyone whose claim matches none of those values",
        shown="none: they are refused",
    )
    oidc_name: str = declare_setting(
        read.parse_display_label,
        "The provider's name on the login button",
        default="single sign-on",
    )
    is_embedded: bool = False
    """True if no database URL was set, so the embedded PostgreSQL in ``home`` is used."""
    own_choices: choices.Choices = field(default_factory=dict, compare=False)
    """The remembered settings that this program was given, without any secret."""
    is_mail_sent_elsewhere: bool = False
    """True if this program lacks the mail server that the installation has."""
    warnings: tuple[str, ...] = field(default=(), compare=False)
    """Possible mistakes, such as unknown variables, for ``fencepost doctor`` to report."""
    conventions: InstallationConventions = field(init=False, compare=False, repr=False)
    """The header names and user agent of webhook requests, and defaults for new subscriptions."""

    @classmethod
    def load(
        cls,
        environ: Mapping[str, str] | None = None,
        *,
        require: Collection[str] = (),
        program: ProcessKind | None = None,
    ) -> Settings:
        """Read settings from the environment and ``FENCEPOST_CONFIG``, without writing anything.

        ``require`` lists which of ``keys``, ``endpoint_keys`` and ``secret_key`` must be set,
        unless the embedded database generates them. SettingsError reports all problems together.
        With ``program``, the secrets that this program does not use are left unset.
        """
        # Only the dashboard reads from the replica. Other programs need the replica's URL only to
        # refuse endpoints at its address.
        uses_replica = program in {None, "dashboard"}
        if environ is None:
            environ = os.environ
        gathered = gather_setting_texts(
            environ,
            names=[entry.name for entry in SETTING_DEFINITIONS],
            secrets=[entry.name for entry in SETTING_DEFINITIONS if entry.is_secret],
            unused=_unused_secret_settings(program, require),
            optional=() if uses_replica else (ENV_PREFIX + "REPLICA_URL",),
        )
        texts = gathered.texts
        errors = gathered.errors
        values: dict[str, Any] = {"warnings": tuple(gathered.warnings)}
        values["own_choices"] = {
            entry.field_name: choices.as_choice(entry.field_name, texts[entry.name])
            for entry in SETTING_DEFINITIONS
            if entry.name in texts and entry.field_name in choices.REMEMBERED
        }
        for entry in SETTING_DEFINITIONS:
            values[entry.field_name] = _parse(entry, texts.get(entry.name), errors)
        values["is_embedded"] = ENV_PREFIX + "DATABASE_URL" not in texts
        if values["platform"] and values["bind"]:
            values |= read_platform_values(environ, texts, values["bind"], errors)
        if not values["is_embedded"]:
            unset = (name for name in sorted(require) if ENV_PREFIX + name.upper() not in texts)
            errors += [
                missing_secret_advice(name, values["home"], is_embedded=False) for name in unset
            ]
        are_all_readable = not errors
        errors += _conflicting_setting_errors(values)
        if are_all_readable:
            errors += _webhook_header_errors(values)
        _check_files_in_database_urls(values, errors, uses_replica=uses_replica)
        # Only the dashboard requires secret_key, and only the dashboard uses the logo and OIDC.
        if "secret_key" in require:
            errors += _logo_file_errors(values["portal_logo"]) + _incomplete_oidc_errors(texts)
        if errors:
            raise SettingsError("\n".join(errors))
        _fill_derived_defaults(values)
        return cls(**values)

    def following(self, stored: choices.Choices) -> Settings:
        """Return these settings, with the installation's choices for those that were not given.

        Raises SettingsError if a stored choice is invalid, or conflicts with a given setting.
        """
        inherited = {
            name: text
            for name, text in choices.combine(stored, self.own_choices).items()
            if name not in self.own_choices
        }
        errors: list[str] = []
        values = {
            name: _parse(_DEFINITIONS_BY_FIELD[name], text, errors)
            for name, text in inherited.items()
            if name not in choices.WITHOUT_VALUE
        }
        if values and not errors:
            own = {name: getattr(self, name) for name in _DEFINITIONS_BY_FIELD}
            errors += _webhook_header_errors(own | values)
        if errors:
            raise SettingsError(
                f"{'; '.join(errors)}. The database remembers settings that this program lacks, and"
                " `fencepost doctor` lists them. Give them another value, or the value default"
            )
        has_mail_server = inherited.get("smtp_url") == choices.IS_SET
        return replace(self, is_mail_sent_elsewhere=has_mail_server, **values)

    @property
    def is_server(self) -> bool:
        """Whether this is not somebody's development machine."""
        return self.platform or self.environment.lower() not in _LAPTOP_ENVIRONMENTS

    @property
    def link_base_url(self) -> str:
        """The base URL for links that are made outside an HTTP request."""
        is_everywhere = self.bind.host in {"0.0.0.0", "::"}  # noqa: S104  # compared, not bound
        address = replace(self.bind, host="localhost") if is_everywhere else self.bind
        return self.public_url or f"http://{address}"

    @property
    def endpoint_url_rules(self) -> EndpointEgressRules:
        """The rules for endpoint URLs, which exclude Fencepost's own addresses."""
        listening = [each for each in (self.bind, self.worker_bind) if each is not None]
        own_addresses = {(each.host, each.port) for each in listening}
        for url in (self.database_url, self.replica_url):
            if url:
                own_addresses |= database_hosts_and_ports(url)
        return EndpointEgressRules(
            self.allow_http,
            self.allow_networks,
            frozenset(own_addresses),
            self.tenant_allow_networks,
            practice=("127.0.0.1", self.practice_port) if self.practice_port else None,
        )

    def __post_init__(self) -> None:
        object.__setattr__(
            self, "conventions", _build_webhook_header_settings(lambda name: getattr(self, name))
        )

    def with_database_url(self, url: str) -> Settings:
        """Return a copy of the settings with another database URL."""
        return replace(self, database_url=url)

    def keyring(self, key_store: WrappedKeyStore | None = None) -> Keyring:
        """Return the payload keys, or raise SettingsError. The key store holds KMS-wrapped keys."""
        return Keyring.parse(
            self._get_or_generate_secret("keys", Keyring.generate_key_setting), key_store=key_store
        )

    def endpoint_keyring(self, key_store: WrappedKeyStore | None = None) -> Keyring:
        """Return the endpoint keys, or raise SettingsError."""
        text = self._get_or_generate_secret("endpoint_keys", Keyring.generate_key_setting)
        return Keyring.parse(text, purpose="endpoints", key_store=key_store)

    def cookie_signing_key(self) -> bytes:
        """Return the key that signs cookies and cursors, or raise SettingsError."""
        return self._get_or_generate_secret("secret_key", lambda: token_urlsafe(32)).encode()

    def _get_or_generate_secret(self, name: str, generate: Callable[[], str]) -> str:
        """Return a secret, generating it only if an embedded database exists.

        A producer with missing keys must fail rather than encrypt with a key the workers lack.
        """
        text: str | None = getattr(self, name)
        if text is not None:
            return text
        if not self.is_embedded or not has_embedded_database(self.home):
            raise SettingsError(
                missing_secret_advice(name, self.home, is_embedded=self.is_embedded)
            )
        return read_or_create_secret(self.home / name, generate)


SETTING_DEFINITIONS: Final = settings_of(Settings)
_DEFINITIONS_BY_FIELD: Final = {entry.field_name: entry for entry in SETTING_DEFINITIONS}


def is_same_choice(name: str, text: str, other: str) -> bool:
    """Return whether two choices of a setting mean the same, as ``1`` and ``true`` do."""
    if name in choices.WITHOUT_VALUE:
        return text == other
    entry = _DEFINITIONS_BY_FIELD[name]
    return bool(_parse(entry, text, []) == _parse(entry, other, []))


def _parse(entry: SettingDefinition, text: str | None, errors: list[str]) -> Any:  # noqa: ANN401  # depends on the field
    is_remembered = entry.field_name in choices.REMEMBERED
    if text is None or (is_remembered and text.lower() == choices.DEFAULT_WORD):
        text = entry.default
    return entry.parse_or_collect_error(text, errors)


def _logo_file_errors(logo: str | None) -> list[str]:
    if not logo or "://" in logo:
        return []
    if not (os.access(logo, os.R_OK) and Path(logo).is_file()):
        return [f"{ENV_PREFIX}PORTAL_LOGO: cannot read {logo!r}"]
    is_large = Path(logo).stat().st_size > 16 * 2**20
    return [f"{ENV_PREFIX}PORTAL_LOGO: {logo!r} is larger than 16 MiB"] if is_large else []


def _incomplete_oidc_errors(texts: Collection[str]) -> list[str]:
    oidc = f"{ENV_PREFIX}OIDC_"
    set_names = {name.removeprefix(oidc) for name in texts if name.startswith(oidc)}
    if not set_names & {"ISSUER", "CLIENT_ID"}:
        return []
    errors = [
        f"{oidc}{name}: is not set; single sign-on needs it, copy it from the provider"
        for name in ("ISSUER", "CLIENT_ID")
        if name not in set_names
    ]
    if not set_names & {"ROLES", "DEFAULT_ROLE"}:
        errors.append(
            f"{oidc}ROLES: is not set, so nobody could log in; set it like sre=admin,support=viewer"
            f" or set {oidc}DEFAULT_ROLE"
        )
    return errors


def _unused_secret_settings(program: ProcessKind | None, require: Collection[str]) -> list[str]:
    if program is None:
        return []
    used = {*_SENSITIVE_FIELDS_BY_PROGRAM[program], *require}
    return [
        entry.name
        for entry in SETTING_DEFINITIONS
        if entry.is_secret and entry.field_name not in used
    ]


def _check_files_in_database_urls(
    values: dict[str, Any], errors: list[str], *, uses_replica: bool
) -> None:
    """Check the certificate and password files in the database URLs. Add errors or warnings."""
    names = ("database_url", "replica_url") if uses_replica else ("database_url",)
    for name in filter(values.get, names):
        for fault in database_files.find_file_problems(values[name]):
            message = f"{ENV_PREFIX}{name.upper()}: {fault.message}"
            if fault.is_fatal and name == "database_url":  # the replica is optional
                errors.append(message)
            else:
                values["warnings"] += (message,)


def _conflicting_setting_errors(values: Mapping[str, Any]) -> list[str]:
    """Find settings that conflict with each other. Values that failed to parse are None."""
    errors = []
    for smaller, larger in _SMALLER_LARGER_SETTING_PAIRS:
        low, high = values[smaller], values[larger]
        if low is not None and high is not None and low > high:
            name = ENV_PREFIX + smaller.upper()
            limit = ENV_PREFIX + larger.upper()
            errors.append(f"{name}: {low:g} is more than {limit}, which is {high:g}")
    if _non_kms_keys(values["keys"]) & _non_kms_keys(values["endpoint_keys"]):
        errors.append(
            f"{ENV_PREFIX}ENDPOINT_KEYS: holds a key of {ENV_PREFIX}KEYS, which producers have; "
            "they must not be able to decrypt endpoint secrets: use a different key"
        )
    if values["smtp_url"] and values["mail_from"] == "":
        errors.append(
            f"{ENV_PREFIX}MAIL_FROM: is not set; {ENV_PREFIX}SMTP_URL needs a sender's address"
        )
    return errors


def _build_webhook_header_settings(get: Callable[[str], Any]) -> InstallationConventions:
    prefix = get("header_prefix")
    signature = {name: get(name) for name in signing.SIGNATURE_OPTION_NAMES if get(name)}
    if get("signature_scheme") in signing.STANDARD_WEBHOOKS_SCHEMES:
        # The schemes standard and ed25519 always send the Standard Webhooks signature, so the
        # option that adds it is redundant.
        signature.pop("standard_signature", None)
    is_default_prefix = prefix == DEFAULT_HEADER_PREFIX
    default_agent = DEFAULT_CONVENTIONS.user_agent if is_default_prefix else "Webhooks"
    return InstallationConventions(
        prefix,
        get("event_type_header"),
        get("user_agent") or default_agent,
        signature,
        get("retry_preset"),
        get("header_templates") or (),
        get("off_when_gone"),
        get("http_method"),
    )


def _webhook_header_errors(values: Mapping[str, Any]) -> list[str]:
    try:
        _build_webhook_header_settings(values.__getitem__).validate()
    except InvalidInputError as error:
        return [ENV_PREFIX + str(error).replace(error.field, error.field.upper(), 1)]
    return []


def _fill_derived_defaults(values: dict[str, Any]) -> None:
    """Fill in the defaults that depend on other settings or on the machine."""
    if not values["trusted_hosts"]:
        values["trusted_hosts"] = _url_hosts_for_bind_host(values["bind"].host)
    for url in (values["public_url"], values["dashboard_url"]):
        if host := urlsplit(url).hostname:
            values["trusted_hosts"] += (bracket_if_ipv6(host),)
    values["outgoing_proxy_bypass"] = values["outgoing_proxy_bypass"] or ()
    if values["node_name"] is None:
        values["node_name"] = _sanitized_hostname()
    if values["concurrency"] is None:
        values["concurrency"] = _CONCURRENCY_BY_TRANSPORT[values["transport"]]
    if values["allow_http"] is None:
        values["allow_http"] = values["is_embedded"]


def _non_kms_keys(text: str | None) -> set[bytes]:
    """Return a key setting's local keys. KMS keys only wrap other keys, so they may be shared."""
    if text is None:
        return set()
    return {key for _, key in ParsedKeySetting.parse(text, name="").keys}


def _url_hosts_for_bind_host(host: str) -> tuple[str, ...]:
    """Return the names that a browser can use to reach ``host``."""
    if host in _LOOPBACK_AND_WILDCARD_HOSTS:
        return ("localhost", "127.0.0.1", "[::1]")
    return (bracket_if_ipv6(host),)


def _sanitized_hostname() -> str:
    return re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname()).strip("._-")[:100] or "node"
