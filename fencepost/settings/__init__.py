"""The settings: one frozen object, whose fields are the one table of names, defaults and help.

Written by hand and not with pydantic: producers import this, and their install
has nothing but psycopg and cryptography.
"""

from __future__ import annotations

import base64
import os
import secrets as chance
import socket
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from fencepost.encryption.keyring import Entries, Keyring
from fencepost.encryption.kms import Shelf
from fencepost.errors import SettingsError
from fencepost.settings import secrets as own
from fencepost.settings import values as read
from fencepost.settings.table import PREFIX, gather, setting, settings_of
from fencepost.subscriptions.egress import EndpointRules

_GENERATED: Final = "generated into `FENCEPOST_HOME`, only with the embedded database"


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Everything that can be set, parsed.

    Made by ``load``. Each field is the variable ``FENCEPOST_<FIELD>``; numbers carry
    their unit in their name.
    """

    database_url: str | None = setting(
        read.database_url,
        "PostgreSQL 15 or later: the producers' own, so that they publish in their transactions",
        shown="embedded PostgreSQL in `FENCEPOST_HOME`",
        secret=True,
    )
    replica_url: str | None = setting(
        read.database_url,
        "a standby of that server, for the dashboard's exports and the API's figures; what it does "
        "not have yet is read from the primary",
        shown="none",
        secret=True,
    )
    schema: str = setting(read.schema, "the schema that the tables live in", default="public")
    home: Path = setting(
        read.folder,
        "folder of the embedded database and the generated keys",
        default="./.fencepost",
    )
    keys: str | None = setting(
        read.keys("FENCEPOST_KEYS"),
        "`id:base64key` or `aws-kms:<key id>`, with commas between; seal payloads: the first "
        "seals, all open",
        shown=_GENERATED,
        secret=True,
    )
    endpoint_keys: str | None = setting(
        read.keys("FENCEPOST_ENDPOINT_KEYS"),
        "same form; seal signing secrets, header values, endpoint URLs and kept responses: for "
        "workers and the dashboard, never for producers",
        shown=_GENERATED,
        secret=True,
    )
    secret_key: str | None = setting(
        read.secret_key, "signs cookies and cursors", shown=_GENERATED, secret=True
    )
    require_sealed: bool = setting(
        read.flag,
        "`1`: only sealed payloads are accepted; the clear SQL door is closed",
        default="0",
    )
    bind: read.Address = setting(
        read.address, "where the dashboard listens", default="127.0.0.1:8080"
    )
    worker_bind: read.Address | None = setting(
        read.optional_address, "where a worker serves `/metrics` and `/healthz`", default="off"
    )
    trusted_hosts: tuple[str, ...] = setting(
        read.hosts,
        "host names that the dashboard answers to, with commas between",
        shown="the host of `FENCEPOST_BIND`",
    )
    proxy_hops: int = setting(
        read.whole(0, 10),
        "reverse proxies in front of the dashboard whose `X-Forwarded-*` headers count",
        default="0",
    )
    node_name: str = setting(
        read.node_name, "this machine in RECEIVED rows and in worker ids", shown="the host name"
    )
    environment: str = setting(read.label, "a badge on every page, such as `staging`", default="")
    log_format: str = setting(
        read.choice("logfmt", "json"),
        "how log lines are written: `logfmt` or `json`",
        default="logfmt",
    )
    transport: str = setting(
        read.choice("requests", "curl"),
        "what sends the requests: `requests`, or `curl`, which needs the extra of that name",
        default="requests",
    )
    deadline_seconds: float = setting(
        read.seconds(0.1, 300),
        "one attempt in total, from DNS to the last byte",
        default="15",
        unit="seconds",
    )
    connect_seconds: float = setting(
        read.seconds(0.1, 300), "its connection, within the deadline", default="5", unit="seconds"
    )
    lease_seconds: float = setting(
        read.seconds(1, 3600),
        "how long a claim holds without a heartbeat; heartbeats come every third of it",
        default="30",
        unit="seconds",
    )
    concurrency: int = setting(
        read.whole(1, 10_000),
        "requests in flight per worker process",
        shown="`64` with `requests`, `1000` with `curl`",
    )
    max_in_flight_per_subscription: int = setting(
        read.whole(1, 1000), "of those, to one subscription", default="32"
    )
    allow_networks: tuple[read.Network, ...] = setting(
        read.networks,
        "CIDRs exempt from the ban on private addresses, such as `127.0.0.0/8`; where Fencepost "
        "itself, its database or a cloud's metadata service answers is open to subscriptions only "
        "when its address is named alone (`/32`)",
        default="",
    )
    allow_http: bool = setting(
        read.flag,
        "`1`: endpoints may be plain http",
        shown="`1` with the embedded database, else `0`",
    )
    max_payload_bytes: int = setting(
        read.whole(1, 67_108_864), "the largest payload", default="262144", unit="bytes"
    )
    max_batch_bytes: int = setting(
        read.whole(1, 1_073_741_824), "the largest NDJSON batch", default="16777216", unit="bytes"
    )
    doorbell: bool = setting(
        read.flag,
        "`0`: an idle worker looks eight times a second and asks no producer's commit to wake it; "
        "for databases that want no `NOTIFY`, and producers that use `PREPARE TRANSACTION`",
        default="1",
    )
    keep_responses: str = setting(
        read.choice("none", "failures", "all"),
        "whose response bodies are kept, sealed: `none`, `failures` or `all`",
        default="failures",
    )
    retention_days: int = setting(
        read.whole(1, 3650),
        "how long finished deliveries are kept, with payload and trail; the DLQ is kept until "
        "it is dealt with",
        default="30",
        unit="days",
    )
    is_embedded: bool = False
    """No database URL was set: ours is the embedded PostgreSQL in ``home``."""
    warnings: tuple[str, ...] = field(default=(), compare=False)
    """What was accepted and may be a mistake, such as names that are not ours; for the doctor."""

    @classmethod
    def load(
        cls, environ: Mapping[str, str] | None = None, *, require: Collection[str] = ()
    ) -> Settings:
        """Read all settings from the environment and the file that it names. Writes nothing.

        Args:
            environ: None: the process's own.
            require: of ``keys``, ``endpoint_keys`` and ``secret_key``, those that the caller
                cannot do without; with the embedded database they are generated instead.

        Raises:
            SettingsError: one line for each fault, all at once.
        """
        gathered = gather(
            os.environ if environ is None else environ,
            names=[line.name for line in SETTINGS],
            secrets=[line.name for line in SETTINGS if line.is_secret],
        )
        texts, faults = gathered.texts, gathered.faults
        values: dict[str, Any] = {"warnings": tuple(gathered.warnings)}
        for line in SETTINGS:
            values[line.field] = line.read(texts.get(line.name, line.default), faults)
        values["is_embedded"] = PREFIX + "DATABASE_URL" not in texts
        if not values["is_embedded"]:
            unset = (name for name in sorted(require) if PREFIX + name.upper() not in texts)
            faults += [missing(name) for name in unset]
        faults += contradictions(values)
        if faults:
            raise SettingsError("\n".join(faults))
        return cls(**complete(values))

    @property
    def heartbeat_seconds(self) -> float:
        """How often leases are extended: two beats may fail before one is lost."""
        return self.lease_seconds / 3

    @property
    def endpoint_rules(self) -> EndpointRules:
        """Give what subscriptions may be sent to; not to where Fencepost itself listens."""
        listening = [each for each in (self.bind, self.worker_bind) if each is not None]
        own = {(each.host, each.port) for each in listening}
        for url in (self.database_url, self.replica_url):
            own |= read.database_addresses(url) if url else set()
        return EndpointRules(self.allow_http, self.allow_networks, frozenset(own))

    def connected_to(self, url: str) -> Settings:
        """Give the same settings with the URL at which the embedded database answers."""
        return replace(self, database_url=url)

    def keyring(self, shelf: Shelf | None = None) -> Keyring:
        """Give the keys that seal payloads.

        Args:
            shelf: where those that AWS KMS wraps lie; producers have none.

        Raises:
            SettingsError: they are not set, and not ours to generate; or boto3 is missing.
        """
        return Keyring.parse(
            self._secret("keys", Keyring.generate), purpose="payloads", shelf=shelf
        )

    def endpoint_keyring(self, shelf: Shelf | None = None) -> Keyring:
        """Give the keys that seal what belongs to endpoints; SettingsError as in ``keyring``."""
        return Keyring.parse(
            self._secret("endpoint_keys", Keyring.generate), purpose="endpoints", shelf=shelf
        )

    def secret(self) -> bytes:
        """Give the key that signs cookies and cursors; SettingsError as in ``keyring``."""
        return self._secret("secret_key", _generate_secret).encode()

    def _secret(self, name: str, make: Callable[[], str]) -> str:
        """Give a secret's text; with an embedded database in place, make what is missing.

        A producer that forgot its keys has no such database: it must not seal with
        a key that nobody else holds.
        """
        text: str | None = getattr(self, name)
        if text is not None:
            return text
        if not self.is_embedded:
            raise SettingsError(missing(name))
        if not own.has_database(self.home):
            raise SettingsError(
                f"{missing(name)}; or start the embedded database, which brings its own "
                f"(there is none in {self.home})"
            )
        return own.read_or_create(self.home / name, make)


SETTINGS: Final = settings_of(Settings)
"""The table, in the order of the reference."""


def as_markdown() -> str:
    """Write the table for the reference."""
    lines = ["| variable | default | |", "|---|---|---|"]
    for line in SETTINGS:
        unit = f" ({line.unit})" if line.unit else ""
        lines.append(f"| `{line.name}` | {line.shown}{unit} | {line.help} |")
    return "\n".join(lines)


def _generate_secret() -> str:
    return base64.urlsafe_b64encode(chance.token_bytes(32)).decode().rstrip("=")


# Settings that depend on one another or on the machine: defaults, and what contradicts.

_ORDERED: Final = (
    ("connect_seconds", "deadline_seconds"),
    ("max_payload_bytes", "max_batch_bytes"),
)
"""The first may not be more than the second."""

_CONCURRENCY: Final = {"requests": 64, "curl": 1000}
"""A thread for each request, or one thread for all of them."""

_THIS_MACHINE: Final = frozenset({"127.0.0.1", "::1", "localhost", "0.0.0.0", "::"})  # noqa: S104  # compared, not bound


def missing(name: str) -> str:
    """Say that a secret is not set, and how to make one."""
    if name == "secret_key":
        return f"{PREFIX}SECRET_KEY: is not set; make one with: openssl rand -hex 32"
    example = 'echo "key1:$(openssl rand -base64 32)"'
    return (
        f"{PREFIX}{name.upper()}: is not set; copy it from the workers, or make the first with:"
        f" {example}"
    )


def contradictions(values: Mapping[str, Any]) -> list[str]:
    """Find values that are fine alone and wrong together; None is another fault's trace."""
    faults = []
    for smaller, larger in _ORDERED:
        low, high = values[smaller], values[larger]
        if low is not None and high is not None and low > high:
            name, limit = PREFIX + smaller.upper(), PREFIX + larger.upper()
            faults.append(f"{name}: {low:g} is more than {limit}, which is {high:g}")
    if _bare_keys(values["keys"]) & _bare_keys(values["endpoint_keys"]):
        faults.append(
            f"{PREFIX}ENDPOINT_KEYS: holds a key of {PREFIX}KEYS, which producers have; "
            "they must never open what belongs to endpoints: make another"
        )
    return faults


def complete(values: Mapping[str, Any]) -> dict[str, Any]:
    """Fill in the defaults that follow from other settings or from the machine."""
    completed = dict(values)
    if not completed["trusted_hosts"]:
        completed["trusted_hosts"] = _names_of(completed["bind"].host)
    if completed["node_name"] is None:
        completed["node_name"] = _host_name()
    if completed["concurrency"] is None:
        completed["concurrency"] = _CONCURRENCY[completed["transport"]]
    if completed["allow_http"] is None:
        completed["allow_http"] = completed["is_embedded"]
    return completed


def _bare_keys(text: str | None) -> set[bytes]:
    """Return the keys themselves. One in AWS KMS may serve both settings: it wraps other keys."""
    return set() if text is None else {key for _, key in Entries.parse(text, name="").keys}


def _names_of(host: str) -> tuple[str, ...]:
    """Give the names by which a browser may reach ``host``."""
    if host in _THIS_MACHINE:
        return ("localhost", "127.0.0.1", "[::1]")
    return (f"[{host}]" if ":" in host else host,)


def _host_name() -> str:
    allowed = "._-"
    name = "".join(
        letter if letter.isascii() and (letter.isalnum() or letter in allowed) else "-"
        for letter in socket.gethostname()
    )
    return name.strip(allowed)[:100] or "node"
