"""Builds the configuration file of an import, leaving out whatever would behave differently."""

import base64
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final
from urllib.parse import unquote_to_bytes, urlsplit

from fencepost.catalogue.entries import check_event_type_fields
from fencepost.errors import InvalidInputError
from fencepost.events import JSON_CONTENT_TYPE, check_tenant_id
from fencepost.operations.configuration.imported import UniqueNames, check_import_ids, url_digest
from fencepost.operations.configuration.reading import IMPORT_MARK, NOT_IMPORTED_SECTION
from fencepost.operations.configuration.writing import iter_config_file_chunks
from fencepost.operations.subscriptions import host_of_url
from fencepost.settings import Settings
from fencepost.subscriptions.credentials import CREDENTIAL_MASK
from fencepost.subscriptions.options import MAX_SUBSCRIPTION_NAME_LENGTH
from fencepost.subscriptions.signing import SignatureFormat
from fencepost.subscriptions.spec import parse_subscription_spec

_FILE_HEADER: Final = f"""\
# Made by `fencepost import`, for `fencepost apply`. Keep it like a password: it has secrets.
# `apply` neither adds nor prunes what is under x-left-out. To move such an entry, correct it,
# delete `from` and `why`, and put it in its section.

{IMPORT_MARK}: true  # so `apply --prune` removes only what was imported
"""
_FIELDS_BESIDE_SPEC: Final = ("paused", "turned_off", "import_ids")
_IMPORTED_AS_PAUSED_NOTE: Final = (
    "disabled endpoints, now paused (a pause keeps events, and sends them on resuming; to keep"
    " none, pass --disabled-as-off)"
)

ConfigEntry = dict[str, Any]


class ConfigFileDraft:
    """A configuration file being built. Each entry is checked as ``apply`` will check it.

    Attributes:
        sections: the entries. Those under ``NOT_IMPORTED_SECTION`` begin with ``from`` and ``why``.
        notes: remarks for the user, each with the number of items that it applies to.
        signatures: the number of endpoints that use each signature format.
    """

    def __init__(self, settings: Settings, *, disabled_as_off: bool = False) -> None:
        self._disabled_as_off = disabled_as_off
        names = (NOT_IMPORTED_SECTION, "event_types", "subscriptions")
        self.sections: dict[str, list[ConfigEntry]] = {name: [] for name in names}
        self.notes: Counter[str] = Counter()
        self.signatures: Counter[SignatureFormat] = Counter()
        self._endpoint_rules = settings.endpoint_url_rules
        self._conventions = settings.conventions
        self._names = UniqueNames()

    def record_not_imported(self, source: str, why: str, fields: Mapping[str, Any]) -> None:
        """List an item that cannot be imported, with the reason."""
        self.sections[NOT_IMPORTED_SECTION].append({"from": source, "why": why, **fields})

    def add_event_type(self, source: str, fields: ConfigEntry) -> None:
        """Add an event type's description."""
        self._add_entry_if_valid(
            "event_types", source, fields, lambda: check_event_type_fields(fields)
        )

    def add_endpoint(
        self, source: str, fields: ConfigEntry, *, obstacle: str | None = None
    ) -> None:
        """Add a subscription, or list it as left out if it is invalid or ``obstacle`` is given."""
        set_fields = _relocate_auth_and_headers(
            {name: value for name, value in fields.items() if value is not None}
        )
        if self._disabled_as_off and "paused" in set_fields:
            set_fields |= {"turned_off": set_fields["paused"], "paused": False}
        entry = {
            "name": self._make_unique_name(set_fields),
            **{k: v for k, v in set_fields.items() if k != "name"},
        }

        def validate_entry() -> None:
            if "tenant" in entry:
                check_tenant_id(entry["tenant"])  # refuses "*", which would get all tenants' events
            check_import_ids(entry["import_ids"])
            spec_fields = {
                name: value for name, value in entry.items() if name not in _FIELDS_BESIDE_SPEC
            }
            self.signatures[
                parse_subscription_spec(
                    spec_fields, self._endpoint_rules, self._conventions
                ).terms.signature_format
            ] += 1

        if obstacle:
            self.record_not_imported(source, obstacle, entry)
        elif not self._add_entry_if_valid("subscriptions", source, entry, validate_entry):
            self.notes["disabled endpoints, now turned off"] += bool(entry.get("turned_off"))
            self.notes[_IMPORTED_AS_PAUSED_NOTE] += bool(entry.get("paused"))

    def _add_entry_if_valid(
        self, section: str, source: str, fields: ConfigEntry, check: Callable[[], object]
    ) -> str | None:
        try:
            check()
        except InvalidInputError as error:
            why = str(error) if error.field in str(error) else f"{error.field}: {error}"
            self.record_not_imported(source, why, fields)
            return why
        self.sections[section].append(fields)
        return None

    def _make_unique_name(self, fields: ConfigEntry) -> str:
        """Name a subscription: its given name or else its host, followed by a digest of its URL.

        An endpoint without an id is found again by this name.
        """
        url = str(fields.get("url"))
        printable = (char if char.isprintable() else " " for char in fields.get("name", ""))
        words = "".join(printable).split()
        label = (" ".join(words) or host_of_url(url))[: MAX_SUBSCRIPTION_NAME_LENGTH - 20].strip()
        return self._names.take(fields.get("tenant"), f"{label} {url_digest(url)}")

    def iter_yaml_chunks(self, seal: Callable[[str], str] | None = None) -> Iterator[bytes]:
        """Yield the configuration file in chunks. With ``seal``, its secrets are encrypted."""
        yield _FILE_HEADER.encode()
        for name, entries in self.sections.items():
            # Omit an empty section: `fencepost apply --prune` would remove everything of its kind.
            if entries:
                yield b"\n"
                formatted = [_format_entry_for_file(entry, seal) for entry in entries]
                yield from iter_config_file_chunks({name: formatted})


def _relocate_auth_and_headers(fields: ConfigEntry) -> ConfigEntry:
    """Move a URL's credentials and reserved headers to the fields that Fencepost has for them."""
    headers = dict(fields.pop("headers", {}))
    with suppress(ValueError):  # an invalid URL is reported later, by validation
        url = fields.get("url", "").partition("#")[0]
        parts = urlsplit(url)
        if parts.username is not None and "authorization" not in map(str.lower, headers):
            credentials = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
            headers["Authorization"] = f"Basic {base64.b64encode(credentials).decode()}"
            url = url.replace(parts.netloc, parts.netloc.rpartition("@")[2], 1)
        fields["url"] = url
    for name in list(headers):
        if name.lower() == "user-agent":
            fields["user_agent"] = headers.pop(name)
        elif (name.lower(), headers[name]) == ("content-type", JSON_CONTENT_TYPE):
            del headers[name]
    if headers:
        return fields | {"headers": headers}
    return fields


def _format_entry_for_file(entry: ConfigEntry, seal: Callable[[str], str] | None) -> ConfigEntry:
    def format_value(value: object, *, is_secret: bool = False) -> object:
        if isinstance(value, str) and is_secret and seal and value != CREDENTIAL_MASK:
            return {"sealed": seal(value)}
        return tuple(value) if isinstance(value, list) else value  # a tuple is written on one line

    fields = {
        name: format_value(value, is_secret=name in {"url", "secret"})
        for name, value in entry.items()
    }
    if "headers" in entry:
        fields["headers"] = {
            k: format_value(v, is_secret=True) for k, v in entry["headers"].items()
        }
    return fields
