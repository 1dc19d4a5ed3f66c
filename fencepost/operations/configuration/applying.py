"""Compares a configuration file with the database, and plans the changes that make them equal."""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final
from uuid import UUID

from fencepost.catalogue import written_json
from fencepost.catalogue.entries import EventType, ImportFileContents, check_event_type_fields
from fencepost.errors import ConflictError, FencepostError, InvalidInputError
from fencepost.events import TENANT_WILDCARD, check_tenant_id, is_own_type
from fencepost.models import Subscription
from fencepost.operations.configuration.imported import ImportedSubscriptions, check_import_ids
from fencepost.operations.configuration.reading import (
    FIELD_TYPES_BY_SECTION,
    ConfigFile,
    SectionEntry,
)
from fencepost.operations.configuration.renames import (
    find_renames,
    refuse_exchanged_urls,
    require_plain_rename,
)
from fencepost.operations.context import OperationContext
from fencepost.operations.sources import parse_source_spec as read_source
from fencepost.operations.subscriptions import add_validated_subscription, apply_validated_change
from fencepost.relay.sources import DEFAULT_ROW_RETENTION_SECONDS, Source, SourceSettings
from fencepost.store.configuration import event_types, imports, snapshot, subscriptions, tenants
from fencepost.store.configuration.secrets import (
    SubscriptionSecrets,
    read_subscription_secrets,
    read_valid_secrets,
    unseal_urls,
)
from fencepost.store.configuration.tenant_ids import refuse_new_id_with_spaces
from fencepost.store.relay import sources
from fencepost.store.relay.readers import refuse_second_readers
from fencepost.subscriptions import defaults, schedules
from fencepost.subscriptions.credentials import CREDENTIAL_MASK, ClientCertificate
from fencepost.subscriptions.options import (
    OPTIONS_BY_NAME,
    SCHEDULE_FIELDS,
    SubscriptionOptions,
)
from fencepost.subscriptions.spec import (
    SubscriptionChange,
    SubscriptionSpec,
    check_expressions,
    parse_subscription_spec,
    refuse_stored_credentials_elsewhere,
)
from fencepost.subscriptions.states import Audience, ChangeCause, SubscriptionState, causes_told_to
from fencepost.subscriptions.urls import is_masked_url, stands_for_url, url_warnings
from fencepost.text import mask_url

ALERT_EVENT_TYPE_GLOB: Final = "fencepost.*"
_UNSET_TENANT_LIMITS: Final = dict.fromkeys(("max_in_flight", "rate_limit_per_second"))
DEFAULT_TENANT_SETTINGS: Final[Mapping[str, object]] = {
    "name": None,
    **_UNSET_TENANT_LIMITS,
    "max_endpoints": None,
    "contacts": [],
    "features": [],
    "paused": False,
}
"""A tenant's default settings.

All but the limits on requests change only if the file lists them: applications set them by API.
"""
_STATE_BY_BOOLEAN_FIELD: Final = {"paused": "paused", "turned_off": "off"}
"""The subscription state that each flag in the file selects."""
_EVENT_TYPE_VISIBILITY_FIELDS: Final = ("internal", "feature")
"""The fields that make an event type private. Omitting them never makes a private type public."""
# Stand-ins for a missing or invalid value, so that an entry's other fields are checked too.
_PLACEHOLDER_BY_INVALID_FIELD: Final = {
    "name": "unnamed",
    "id": "unnamed",
    "url": "https://example.com/",
}
_SECRET_OVERLAP_NOTE: Final = (
    "the old secret signs for another day, unless you run `fencepost subscription revoke-secret`"  # noqa: S105
)
_GOING_BACK_NOTE: Final = "this secret is still valid, so the rotation away from it is cancelled"
_MAX_SHOWN_VALUE_LENGTH: Final = 300
_PRUNE_PRIVATE_TYPE_ERROR: Final = (
    "pruning the private type {name!r} would open its events to every tenant; add it to the file,"
    " or open it first"
)
_REMOVED_MANAGED_WARNING: Final = (
    "the managed subscription {id} was removed, so its entry is skipped; delete the entry,"
    " or only its `id` to add it again"
)
_UNKNOWN_SUBSCRIPTION_ID_NOTE: Final = (
    "id: matches none of this name; to change one instead, use its id from `export`"
)


@dataclass(frozen=True, slots=True)
class PlannedChange:
    """A planned ``add``, ``update`` or ``remove`` of one object. ``details`` hold no secrets."""

    action: str
    kind: str
    name: str
    tenant: str | None
    details: list[str]
    line: int
    run: Callable[[], object]


@dataclass(frozen=True, slots=True)
class _SecretWithMask:
    """A secret that is compared by ``value``, but appears in the plan as ``shown``."""

    value: object = field(repr=False)
    shown: str = field(default=CREDENTIAL_MASK, compare=False)


def section_for_subscription(patterns: Iterable[str]) -> str:
    """Return the file's section for a subscription with these event types."""
    return "alerts" if all(map(is_own_type, patterns)) else "subscriptions"


def precheck_filters_and_transforms(file: ConfigFile) -> None:
    """Check filters and transforms before the transaction begins, because checking is slow.

    Errors are ignored here: ``Plan`` reports them later.
    """
    for section in ("subscriptions", "alerts"):
        for entry in file.sections.get(section, ()):
            with suppress(InvalidInputError):
                entry.fields.update(check_expressions(entry.fields))


class Plan:
    """The changes that a configuration file asks for. Build and run a plan in one transaction.

    ``prune`` also removes the objects that the file omits; with ``tenant``, only that
    tenant's subscriptions. Raises SettingsError with all of the file's problems.
    """

    def __init__(
        self, ctx: OperationContext, file: ConfigFile, *, prune: bool, tenant: str | None
    ) -> None:
        self.changes: list[PlannedChange] = []
        self.unchanged_count = 0
        self.warnings: list[str] = []
        # The options of each subscription that the plan adds or updates.
        self.changed_options: list[SubscriptionOptions] = []
        self.changed_sources: list[SourceSettings] = []
        self._started_sources: list[SourceSettings] = []  # the changed ones that are not paused
        self._replaced_sources: list[str] = []  # the names of those that are changed or removed
        self.generated_secret_count = 0  # the number of signing secrets to generate
        self._ctx = ctx
        self._conn = ctx.conn
        self._file = file
        self._actor = ctx.caller.name
        self._keyring = ctx.endpoint_keyring
        self._endpoint_rules = ctx.settings.endpoint_url_rules
        self._line_by_entry_key: dict[tuple[str | None, ...], int] = {}
        snapshot.take_config_apply_lock(ctx.conn)
        self._removed_tenants = snapshot.read_removed_tenant_ids(ctx.conn)
        prunes_all = prune and tenant is None and not file.is_import
        if "event_types" in file.sections:
            self._plan_event_types(prune=prunes_all)
        if "tenants" in file.sections:
            self._plan_tenants(prune=prunes_all)
        subs = snapshot.read_all_subscriptions(ctx.conn)
        self._skip_removed_managed()
        self._imported = ImportedSubscriptions(ctx, file, subs, prune=prune)
        self.warnings += self._imported.warn_of_changed_tenants()
        self._plan_subscriptions(subs, prune=prune, tenant=tenant)
        if "sources" in file.sections:
            self._plan_sources(prune=prunes_all)
        file.raise_if_problems()

    def apply_changes(self) -> None:
        """Apply the planned changes. The caller commits, or rolls back on an error."""
        refuse_second_readers(self._conn, self._started_sources, replaced=self._replaced_sources)
        for change in self.changes:
            try:
                change.run()
            except FencepostError as error:
                self._file.record_problem(change.line, f"{change.name}: {error}")
                self._file.raise_if_problems()

    def _validate_entry[T](
        self,
        entry: SectionEntry,
        required_fields: Iterable[str],
        read: Callable[[dict[str, Any]], T],
    ) -> T | None:
        """Parse an entry with ``read``. Report each invalid field, and retry without that field."""
        fields = dict(entry.fields)
        invalid_fields = set()
        for name in required_fields:
            is_null = name in fields and fields[name] is None
            if name not in entry.lines or is_null:
                self._file.record_problem(entry.line, f"{name} is missing; add it")
            if fields.get(name) is None:
                fields[name] = _PLACEHOLDER_BY_INVALID_FIELD[name]
        while True:
            try:
                return read(fields)
            except InvalidInputError as error:
                name = error.field
                if name in invalid_fields:
                    return None
                text = str(error) if str(error).startswith(name) else f"{name}: {error}"
                self._file.record_problem(entry.lines.get(name, entry.line), text)
                invalid_fields.add(name)
                fields.pop(name, None)
                if name in _PLACEHOLDER_BY_INVALID_FIELD:
                    fields[name] = _PLACEHOLDER_BY_INVALID_FIELD[name]

    def _check_duplicate_or_removed(
        self,
        entry: SectionEntry,
        kind: str,
        name: str,
        tenant: str | None = None,
        id_: str | None = None,
    ) -> None:
        key = kind, name, tenant, id_
        if key in self._line_by_entry_key and name != _PLACEHOLDER_BY_INVALID_FIELD["name"]:
            first_line = self._line_by_entry_key[key]
            problem = f"the {kind} {name!r} is also on line {first_line}; rename or remove one"
            self._file.record_problem(entry.line, problem)
        self._line_by_entry_key.setdefault(key, entry.line)
        owner = name if kind == "tenant" else tenant
        if owner in self._removed_tenants:
            problem = f"tenant {owner!r} was removed; delete this, or run `fencepost tenant add`"
            self._file.record_problem(entry.line, problem)
        try:
            refuse_new_id_with_spaces(self._conn, owner)
        except InvalidInputError as error:
            self._file.record_problem(entry.line, str(error))

    def _add_change(self, change: PlannedChange) -> None:
        if change.action == "update" and not change.details:
            self.unchanged_count += 1
        else:
            self.changes.append(change)

    def _plan_event_types(self, *, prune: bool) -> None:
        def parse_event_type(fields: Mapping[str, Any]) -> EventType:
            new = EventType(
                **check_event_type_fields({k: v for k, v in fields.items() if v is not None})
            )
            if new.validation != "off" and new.schema is None:
                raise InvalidInputError("validation", "validation needs a schema; add one")
            return new

        def fields_to_diff(event_type: EventType) -> dict[str, Any]:
            return {
                name: getattr(event_type, name) for name in FIELD_TYPES_BY_SECTION["event_types"]
            }

        conn = self._conn
        actor = self._actor
        stored = {each.name: each for each in snapshot.read_all_event_types(conn)}
        for entry in self._file.sections["event_types"]:
            if (new := self._validate_entry(entry, ["name"], parse_event_type)) is None:
                continue
            self._check_duplicate_or_removed(entry, "event type", new.name)
            old = stored.pop(new.name, None)
            if old and not new.is_hidden_from_some_tenants:
                privacy_fields = {
                    name: getattr(old, name)
                    for name in _EVENT_TYPE_VISIBILITY_FIELDS
                    if name not in entry.fields
                }
                new = replace(new, **privacy_fields)
            details = _format_field_diffs(
                fields_to_diff(old or EventType(new.name)), fields_to_diff(new), is_new=not old
            )
            contents = ImportFileContents({new.name: fields_to_diff(new)}, [])
            run = partial(event_types.import_event_types, conn, contents, actor=actor)
            action = "update" if old else "add"
            self._add_change(
                PlannedChange(action, "event type", new.name, None, details, entry.line, run)
            )
        to_remove = stored if prune else {}
        for name, event_type in to_remove.items():
            if (name, None) in self._file.not_imported:
                continue
            if event_type.is_hidden_from_some_tenants:
                self._file.record_problem(1, _PRUNE_PRIVATE_TYPE_ERROR.format(name=name))
            remove = partial(event_types.remove_event_type, conn, name, actor=actor)
            self._add_change(PlannedChange("remove", "event type", name, None, [], 1, remove))

    def _plan_tenants(self, *, prune: bool) -> None:
        def parse_tenant(fields: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
            try:
                tenant = check_tenant_id(fields["id"])
            except InvalidInputError as error:
                raise InvalidInputError("id", str(error)) from None
            tenant_settings = {
                name: fields[name] for name in DEFAULT_TENANT_SETTINGS if name in fields
            }
            is_paused = tenant_settings.pop("paused", None)
            if not isinstance(is_paused, bool | None):
                raise InvalidInputError("paused", "paused must be true or false")
            checked = tenants.validate_tenant_settings(_UNSET_TENANT_LIMITS | tenant_settings)
            return tenant, checked if is_paused is None else {**checked, "paused": is_paused}

        stored = snapshot.read_all_tenant_settings(self._conn)
        wanted = []
        for entry in self._file.sections["tenants"]:
            if parsed_tenant := self._validate_entry(entry, ["id"], parse_tenant):
                self._check_duplicate_or_removed(entry, "tenant", parsed_tenant[0])
                wanted.append((*parsed_tenant, entry.line))
        if prune:
            unlisted = (
                each
                for each in stored
                if ("tenant", each, None, None) not in self._line_by_entry_key
            )
            unlisted = (each for each in unlisted if (each, None) not in self._file.not_imported)
            wanted += [
                (each, _UNSET_TENANT_LIMITS, 1)
                for each in unlisted
                if _has_tenant_limits(stored[each])
            ]
        for tenant, limits, line in wanted:
            old = stored.get(tenant, DEFAULT_TENANT_SETTINGS)
            details = _format_field_diffs(old, {**old, **limits})
            run = partial(self._update_tenant, tenant, limits)
            self._add_change(PlannedChange("update", "tenant", tenant, None, details, line, run))

    def _update_tenant(self, tenant: str, fields: Mapping[str, Any]) -> None:
        settings = {name: value for name, value in fields.items() if name != "paused"}
        tenants.update_tenant(self._conn, tenant, settings, actor=self._actor)
        if fields.get("paused"):
            tenants.pause_tenant(self._conn, tenant, actor=self._actor)
        elif "paused" in fields:
            tenants.resume_tenant(self._conn, tenant, actor=self._actor)

    def _plan_sources(self, *, prune: bool) -> None:
        stored = {source.name: source for source in sources.list_sources(self._conn)}
        for entry in self._file.sections["sources"]:
            self._plan_source(entry, stored.pop(entry.fields.get("name", ""), None))
        if not prune:
            return
        for source in stored.values():
            self._replaced_sources.append(source.name)
            run = partial(sources.remove_source, self._conn, source.name, actor=self._actor)
            details = [f"url: {source.address}"]
            if source.backlog:
                details.append(f"rows that stay in its table, unsent: {source.backlog_in_words}")
            self._add_change(PlannedChange("remove", "source", source.name, None, details, 1, run))

    def _plan_source(self, entry: SectionEntry, old: Source | None) -> None:
        try:
            before = sources.read_source_settings(self._conn, self._keyring, old) if old else None
        except FencepostError as error:
            self._file.record_problem(entry.line, f"its stored URL cannot be compared: {error}")
            return

        spec = self._validate_entry(entry, ["name", "url"], partial(_parse_source_entry, before))
        if spec is None:
            return
        self._check_duplicate_or_removed(entry, "source", spec.name)
        details = _format_field_diffs(
            _source_fields_to_diff(before), _source_fields_to_diff(spec), is_new=not old
        )
        is_paused = entry.fields.get("paused")
        was_paused = bool(old and old.paused_at)
        if is_paused not in (None, was_paused):
            details.append(f"paused: {json.dumps(is_paused)}")
        if details:
            self.changed_sources.append(spec)
            self._replaced_sources.append(spec.name)
            if not (was_paused if is_paused is None else is_paused):
                self._started_sources.append(spec)

        def save_source() -> None:
            conn, actor = self._conn, self._actor
            if old is None:
                sources.add_source(conn, self._keyring, spec, actor=actor)
            elif spec != before:
                sources.update_source(conn, self._keyring, old, spec, actor=actor)
            if is_paused is not None:
                sources.set_source_paused(conn, spec.name, is_paused=is_paused, actor=actor)

        action = "update" if old else "add"
        self._add_change(
            PlannedChange(action, "source", spec.name, None, details, entry.line, save_source)
        )

    def _skip_removed_managed(self) -> None:
        """Keep an earlier export from bringing back a hook that has unsubscribed since."""
        ids = [entry.fields["id"] for entry in self._file.subscriptions if entry.fields.get("id")]
        removed = snapshot.read_removed_managed_ids(self._conn, ids) if ids else set()
        self.warnings += [_REMOVED_MANAGED_WARNING.format(id=id_) for id_ in sorted(removed)]
        for section in self._file.sections.keys() & {"subscriptions", "alerts"}:
            entries = self._file.sections[section]
            entries[:] = [entry for entry in entries if entry.fields.get("id") not in removed]

    def _plan_subscriptions(
        self, subs: list[Subscription], *, prune: bool, tenant: str | None
    ) -> None:
        stored = defaultdict(list)
        by_id = {(sub.tenant, str(sub.id)): sub for sub in subs}
        olds: dict[SectionEntry, Subscription | None] = dict(self._imported.matches)
        for entry in self._file.subscriptions:
            if sub := by_id.pop((entry.fields.get("tenant"), entry.fields.get("id", "")), None):
                olds[entry] = sub
        matched = {sub.id for sub in olds.values() if sub}
        for sub in subs:
            if sub.id not in matched:
                stored[sub.name, sub.tenant].append(sub)
        by_name = {
            entry: self._pop_matching_subscription(entry, stored[_name_and_tenant(entry)])
            for entry in self._file.subscriptions
            if entry not in olds
        }
        olds |= by_name
        unlisted = [sub for namesakes in stored.values() for sub in namesakes if not sub.managed]
        pruned = self._choose_pruned(unlisted, tenant) if prune else {}
        refuse_exchanged_urls(self._ctx, self._file, by_name, pruned.values())
        for section, globs in (("subscriptions", ["*"]), ("alerts", [ALERT_EVENT_TYPE_GLOB])):
            entries = self._file.sections.get(section, ())
            new = {
                entry: entry.fields.get("event_types") or globs
                for entry in entries
                if not (olds[entry] or entry.fields.get("import_ids"))  # those ids decide
            }
            others = [s for s in unlisted if section_for_subscription(s.event_types) == section]
            renames = find_renames(self._ctx, self._file, new, others, pruned.keys())
            for entry in entries:
                old = olds[entry] or renames.get(entry)
                has_namesake = bool(stored[_name_and_tenant(entry)])
                change = self._plan_subscription(section, entry, old, has_namesake=has_namesake)
                if entry in renames and not pruned.pop(renames[entry].id, None) and change:
                    require_plain_rename(self._file, entry, renames[entry], change.details)
        self._plan_removals(list(pruned.values()))

    def _choose_pruned(
        self, unlisted: list[Subscription], tenant: str | None
    ) -> dict[UUID, Subscription]:
        owners = {None, TENANT_WILDCARD}
        owners |= {entry.fields.get("tenant") for entry in self._file.subscriptions}
        return {
            sub.id: sub
            for sub in unlisted
            if sub.tenant in (owners if tenant is None else {tenant})
            and (sub.name, sub.tenant) not in self._file.not_imported
            and section_for_subscription(sub.event_types) in self._file.sections
            and self._imported.may_prune(sub)
        }

    def _plan_removals(self, subs: list[Subscription]) -> None:
        counts = snapshot.count_unsent_deliveries(self._conn, [sub.id for sub in subs])
        for sub in subs:
            run = partial(self._prune_subscription, sub.id)
            details = [f"url: {sub.endpoint_masked}"]
            waiting, dead = counts[sub.id]
            if waiting:
                details.append(f"waiting deliveries that will never be sent: {waiting:,}")
            if dead:
                details.append(f"dead letters that can no longer be replayed: {dead:,}")
            self._add_change(
                PlannedChange("remove", "subscription", sub.name, sub.tenant, details, 1, run)
            )

    def _prune_subscription(self, id_: UUID) -> None:
        if subscriptions.remove_subscription(self._conn, id_, actor=self._actor).managed:
            raise ConflictError("it has just become managed; run this again")

    def _pop_matching_subscription(
        self, entry: SectionEntry, namesakes: list[Subscription]
    ) -> Subscription | None:
        """Remove and return the stored subscription that an entry stands for, if there is one.

        An ``id`` that is not stored may be another installation's, so then the URL decides.
        """
        matches = namesakes
        if entry.fields.get("id") is not None:
            urls = unseal_urls(self._conn, self._keyring, [sub.id for sub in namesakes])
            url = entry.fields.get("url")
            matches = [sub for sub in reversed(namesakes) if urls.get(sub.id) == url]
        elif len(namesakes) > 1:
            self._file.record_problem(
                entry.line,
                f"{len(namesakes)} stored subscriptions are named {namesakes[0].name!r}"
                f" ({', '.join(str(each.id) for each in namesakes)}); add `id:` to choose one",
            )
        return namesakes.pop(namesakes.index(matches[0])) if matches else None

    def _plan_subscription(
        self, section: str, entry: SectionEntry, old: Subscription | None, *, has_namesake: bool
    ) -> PlannedChange | None:
        try:
            secrets = read_subscription_secrets(self._conn, self._keyring, old.id) if old else None
        except FencepostError as error:
            self._file.record_problem(entry.line, f"its stored secrets cannot be compared: {error}")
            return None
        spec = self._validate_entry(
            entry, ["name", "url"], partial(self._parse_subscription_entry, section, old, secrets)
        )
        if spec is None:
            return None
        terms = spec.terms
        self._check_duplicate_or_removed(
            entry, "subscription", terms.name, terms.tenant, entry.fields.get("id")
        )
        new_fields = _subscription_fields_to_diff(terms, spec.endpoint.url, spec)
        old_state = old.state if old else "active"
        state = _wanted_subscription_state(old_state, entry.fields)
        run: Callable[[], Subscription]
        if old is None or secrets is None:
            details = _format_field_diffs(
                _default_subscription_options(terms), new_fields, is_new=True
            )
            if has_namesake:
                details.append(_UNKNOWN_SUBSCRIPTION_ID_NOTE)
            run = partial(self._insert_subscription, spec, state)
            self.generated_secret_count += spec.secret is None
        else:
            secrets = secrets.formatted_for_scheme(terms.signature_scheme)
            details = _describe_subscription_diff(old, secrets, spec, new_fields)
            details += self._imported.doubts(entry, old, spec.endpoint.url)
            omitted = [name for name in defaults.KEPT_IF_OMITTED if name not in entry.fields]
            run = partial(self._update_subscription, old, secrets, spec, state, omitted)
            schemes = {old.signature_scheme, terms.signature_scheme}
            changes_key_type = "ed25519" in schemes and len(schemes) > 1
            self.generated_secret_count += spec.secret is None and changes_key_type
            is_rotated = spec.secret not in (None, secrets.secret) and not changes_key_type
            if is_rotated and terms.signs_with_one_secret:
                valid = read_valid_secrets(self._conn, self._keyring, old).values()
                details.append(_GOING_BACK_NOTE if spec.secret in valid else _SECRET_OVERLAP_NOTE)
        details += _format_state_flag_diffs(old_state, state)
        if details:
            self.changed_options.append(terms)
            self.warnings += [f"{terms.name!r}: {each}" for each in url_warnings(spec.endpoint.url)]
        if (ids := self._imported.ids_to_save(entry, old)) is not None:
            run = partial(self._save_as_imported, run, ids)
            if ids or old:
                details.append(f"import_ids: {_format_plan_value(ids)}")
        action = "update" if old else "add"
        change = PlannedChange(
            action, "subscription", terms.name, terms.tenant, details, entry.line, run
        )
        self._add_change(change)
        return change

    def _save_as_imported(self, save: Callable[[], Subscription], ids: list[str]) -> Subscription:
        sub = save()
        imports.save_import_ids(self._conn, sub.id, ids, actor=self._actor)
        return sub

    def _parse_subscription_entry(
        self,
        section: str,
        old: Subscription | None,
        secrets: SubscriptionSecrets | None,
        entry_fields: Mapping[str, Any],
    ) -> SubscriptionSpec:
        """Validate an entry as a new subscription, replacing masked values with the stored ones."""
        fields = {**entry_fields, "secret": entry_fields.get("secret") or None}
        fields.pop("id", None)
        check_import_ids(fields.pop("import_ids", None) or ())
        for flag in _STATE_BY_BOOLEAN_FIELD:
            if not isinstance(fields.pop(flag, None), bool | None):
                raise InvalidInputError(flag, f"{flag} must be true or false")
        if section == "alerts" and fields.get("event_types") is None:
            fields["event_types"] = [ALERT_EVENT_TYPE_GLOB]
        fields["url"] = _unmask_url(fields["url"], secrets)
        if headers := fields.get("headers"):
            fields["headers"] = _unmask_headers(headers, secrets)
        if oauth2 := fields.get("oauth2"):
            fields["oauth2"] = _unmask_oauth2(oauth2, secrets)
        stored_certificate = _pop_unchanged_certificate(fields, secrets)
        conventions = self._ctx.settings.conventions
        if old:
            fields, conventions = defaults.keep_stored(fields, conventions, old)
        spec = parse_subscription_spec(fields, self._endpoint_rules, conventions)
        if old and not old.signature_header and spec.terms.signature_format == old.signature_format:
            # An export may name the header that the scheme has anyway, which is no change.
            spec = replace(spec, terms=replace(spec.terms, signature_header=None))
        _refuse_masked_credentials_elsewhere(old, entry_fields, spec)
        if stored_certificate and spec.endpoint.scheme != "https":
            raise InvalidInputError("client_certificate", "client_certificate needs an https URL")
        if section == "alerts" and section_for_subscription(spec.terms.event_types) != section:
            problem = "event_types of alerts begin with fencepost.; move this to subscriptions"
            raise InvalidInputError("event_types", problem)
        return replace(spec, client_certificate=stored_certificate or spec.client_certificate)

    def _insert_subscription(self, spec: SubscriptionSpec, state: str) -> Subscription:
        added, _ = add_validated_subscription(self._ctx, spec)
        self._set_subscription_state(added, state, is_new=True)
        return added

    def _set_subscription_state(
        self, sub: Subscription, state: str, *, is_new: bool = False
    ) -> None:
        conn, actor = self._conn, self._actor
        if state == sub.state:
            return
        if state == "off":
            # A customer who has heard that events wait must hear that they no longer do.
            was_told = sub.stop_cause in causes_told_to(Audience.CUSTOMER, SubscriptionState.PAUSED)
            cause = ChangeCause.OPERATOR if was_told else ChangeCause.CONFIGURATION
            subscriptions.turn_off_subscription(conn, sub.id, actor=actor, cause=cause)
        elif state == "paused":
            cause = ChangeCause.CONFIGURATION if is_new else self._ctx.caller.cause
            subscriptions.pause_subscription(conn, sub.id, actor=actor, cause=cause)
        else:
            subscriptions.resume_subscription(conn, sub.id, actor=actor)

    def _update_subscription(
        self,
        old: Subscription,
        secrets: SubscriptionSecrets,
        spec: SubscriptionSpec,
        state: str,
        omitted: Iterable[str],
    ) -> Subscription:
        certificate = spec.client_certificate
        change = SubscriptionChange(
            terms=spec.terms,
            endpoint=None if spec.endpoint.url == secrets.url else spec.endpoint,
            headers=None if spec.headers == secrets.headers else spec.headers,
            oauth2=... if spec.oauth2 == secrets.oauth2 else spec.oauth2,
            client_certificate=... if certificate == secrets.client_certificate else certificate,
        )
        if change != SubscriptionChange(terms=old.options, endpoint=None, headers=None):
            # Their owners may have changed these since the plan was made.
            current = subscriptions.lock_subscription(self._conn, old.id)
            terms = replace(spec.terms, **{name: getattr(current, name) for name in omitted})
            apply_validated_change(self._ctx, old, replace(change, terms=terms, secret=spec.secret))
        if spec.secret is not None and spec.secret != secrets.secret:
            subscriptions.rotate_signing_secret(
                self._conn, self._keyring, old.id, secret=spec.secret, actor=self._actor
            )
        self._set_subscription_state(old, state)
        return old


def _name_and_tenant(entry: SectionEntry) -> tuple[str, str | None]:
    return " ".join((entry.fields.get("name") or "").split()), entry.fields.get("tenant")


def _wanted_subscription_state(state: str, fields: Mapping[str, Any]) -> str:
    """Return the state that an entry asks for. An omitted flag is unchanged; off beats paused."""
    is_wanted: dict[str, bool] = {}
    for flag, name in _STATE_BY_BOOLEAN_FIELD.items():
        if fields.get(flag) is None:
            is_wanted[name] = state == name
        else:
            is_wanted[name] = fields[flag]
    return next((name for name in ("off", "paused") if is_wanted[name]), "active")


def _parse_source_entry(stored: SourceSettings | None, fields: Mapping[str, Any]) -> SourceSettings:
    """Validate a source's entry, replacing a masked URL with the stored URL."""
    if not isinstance(fields.get("paused"), bool | None):
        raise InvalidInputError("paused", "paused must be true or false")
    url = fields["url"]
    if url is _PLACEHOLDER_BY_INVALID_FIELD["url"]:
        url = "postgresql://placeholder"
    stored_url = stored.url if stored and url == CREDENTIAL_MASK else None
    url = _restore_masked_value("url", url, stored_url)
    return read_source({**fields, "url": url})


def _source_fields_to_diff(spec: SourceSettings | None) -> dict[str, Any]:
    if spec is None:
        return {"schema": "public", "keep_seconds": DEFAULT_ROW_RETENTION_SECONDS}
    url = _SecretWithMask(spec.url, sources.host_port_and_database(spec.url))
    return {"url": url, "schema": spec.schema, "keep_seconds": spec.keep_seconds}


def _has_tenant_limits(settings: Mapping[str, object]) -> bool:
    return any(settings[name] for name in _UNSET_TENANT_LIMITS)


def _restore_masked_value(name: str, text: str | None, stored: str | None) -> str | None:
    """Return ``stored``, or else ``text``. Raise if ``text`` is masked and nothing is stored."""
    if stored is None and text and (text == CREDENTIAL_MASK or is_masked_url(text)):
        raise InvalidInputError(
            name,
            f"{name}: a masked value keeps the stored one, but none matches; give it in full,"
            " as {env: VARIABLE} or {file: PATH}, or export with --seal-for",
        )
    return text if stored is None else stored


def _unmask_url(url: str, secrets: SubscriptionSecrets | None) -> str | None:
    stored_url = secrets.url if secrets and stands_for_url(url, secrets.url) else None
    return _restore_masked_value("url", url, stored_url)


def _unmask_headers(
    headers: Mapping[str, str], secrets: SubscriptionSecrets | None
) -> dict[str, str | None]:
    stored = {name.lower(): value for name, value in secrets.headers.items()} if secrets else {}
    unmasked: dict[str, str | None] = dict(headers)
    for name, text in headers.items():
        if text == CREDENTIAL_MASK:
            unmasked[name] = _restore_masked_value("headers", text, stored.get(name.lower()))
    return unmasked


def _unmask_oauth2(oauth2: dict[str, Any], secrets: SubscriptionSecrets | None) -> dict[str, Any]:
    """Restore masked OAuth2 values. The stored ones are reused only with their token URL."""
    client = secrets.oauth2 if secrets else None
    url = oauth2.get("token_url")
    stored = client.as_json() if client and stands_for_url(url, client.token_url) else {}

    def restore(name: str, given: Mapping[str, Any], kept: Mapping[str, Any]) -> object:
        if given.get(name) != CREDENTIAL_MASK:
            return given.get(name)
        return _restore_masked_value("oauth2", CREDENTIAL_MASK, kept.get(name))

    parameters = oauth2.get("parameters") or {}
    return oauth2 | {
        "token_url": _restore_masked_value("oauth2", url, stored.get("token_url")),
        "client_secret": restore("client_secret", oauth2, stored),
        "parameters": {
            name: restore(name, parameters, stored.get("parameters", {})) for name in parameters
        },
    }


def _refuse_masked_credentials_elsewhere(
    old: Subscription | None, fields: Mapping[str, Any], spec: SubscriptionSpec
) -> None:
    """Raise InvalidInputError if an entry keeps a stored credential for another origin."""
    if old is None or fields["url"] is _PLACEHOLDER_BY_INVALID_FIELD["url"]:
        return
    headers = fields.get("headers") or {}
    oauth2 = fields.get("oauth2")
    refuse_stored_credentials_elsewhere(
        old,
        spec.endpoint.origin,
        spec.oauth2.token_url if spec.oauth2 else None,
        kept_headers=[name for name, text in headers.items() if text == CREDENTIAL_MASK],
        keeps_oauth2=bool(oauth2 and _has_masked_oauth2_values(oauth2)),
        keeps_certificate=fields.get("client_certificate") == CREDENTIAL_MASK,
    )


def _has_masked_oauth2_values(oauth2: Mapping[str, Any]) -> bool:
    values = [oauth2["client_secret"], *(oauth2.get("parameters") or {}).values()]
    return CREDENTIAL_MASK in values or is_masked_url(oauth2["token_url"])


def _pop_unchanged_certificate(
    fields: dict[str, Any], secrets: SubscriptionSecrets | None
) -> ClientCertificate | None:
    """Remove a masked client certificate from ``fields``, and return the stored certificate.

    The stored certificate thus skips validation, which would refuse it once it has expired.
    """
    if fields.get("client_certificate") != CREDENTIAL_MASK:
        return None
    certificate = secrets.client_certificate if secrets else None
    mask = fields.pop("client_certificate")
    if not certificate:
        _restore_masked_value("client_certificate", mask, None)  # raises: no certificate is stored
    return certificate


def _default_subscription_options(terms: SubscriptionOptions) -> dict[str, Any]:
    """Return a new subscription's default options, which the plan does not list."""
    blank = SubscriptionOptions(name=terms.name, tenant=terms.tenant, event_types=())
    asked = schedules.asked_for(terms)
    implied = {name: None if name in asked else getattr(terms, name) for name in SCHEDULE_FIELDS}
    return {name: getattr(blank, name) for name in OPTIONS_BY_NAME} | implied


def _describe_subscription_diff(
    old: Subscription, secrets: SubscriptionSecrets, spec: SubscriptionSpec, new: Mapping[str, Any]
) -> list[str]:
    """Return the plan's lines that describe the changes to an existing subscription."""
    compared = secrets if spec.secret else replace(secrets, secret="")
    before = _subscription_fields_to_diff(old.options, secrets.url, compared)
    return _format_field_diffs({"name": old.name, **before}, {"name": spec.terms.name, **new})


def _format_state_flag_diffs(old_state: str, new_state: str) -> list[str]:
    return [
        f"{flag}: {json.dumps(new_state == state)}"
        for flag, state in _STATE_BY_BOOLEAN_FIELD.items()
        if (new_state == state) != (old_state == state)
    ]


def _subscription_fields_to_diff(
    terms: SubscriptionOptions, url: str, secrets: SubscriptionSecrets | SubscriptionSpec
) -> dict[str, Any]:
    fields: dict[str, Any] = {"url": _SecretWithMask(url, mask_url(url))}
    fields |= {name: getattr(terms, name) for name in OPTIONS_BY_NAME}
    fields |= {f"headers.{name}": _SecretWithMask(text) for name, text in secrets.headers.items()}
    if secrets.secret:
        fields["secret"] = _SecretWithMask(secrets.secret)
    if client := secrets.oauth2:
        for name, value in client.as_json().items():
            if name != "parameters":
                fields[f"oauth2.{name}"] = value and _SecretWithMask(
                    value, client.as_masked_json[name]
                )
        for name, text in client.parameters:
            fields[f"oauth2.parameters.{name}"] = _SecretWithMask(text)
    if certificate := secrets.client_certificate:
        shown = f"{certificate.subject}, expires {certificate.expires_at:%Y-%m-%d}"
        fields["client_certificate"] = _SecretWithMask(certificate, shown)
    return fields


def _format_field_diffs(
    old: Mapping[str, Any], new: Mapping[str, Any], *, is_new: bool = False
) -> list[str]:
    def diff_lines() -> Iterator[str]:
        for name in {**new, **old}:
            before = old.get(name)
            after = new.get(name)
            if name in {"example", "schema"}:  # compared as JSON, because True == 1 in Python
                before = None if before is None else written_json.dumps(before)
                after = None if after is None else written_json.dumps(after)
            if before == after:
                continue
            old_text = _format_plan_value(before)
            new_text = _format_plan_value(after)
            if is_new:
                yield f"{name}: {new_text}"
            elif old_text == new_text:
                yield f"{name}: {new_text} (changed)"
            else:
                yield f"{name}: {old_text} -> {new_text}"

    return list(diff_lines())


def _format_plan_value(value: object) -> str:
    if isinstance(value, _SecretWithMask):
        return value.shown
    if value in (None, "", (), [], {}):
        return "(none)"
    if isinstance(value, tuple | list):
        return ", ".join(map(str, value))
    text = value if isinstance(value, str) else json.dumps(value).removesuffix(".0")
    return text if len(text) <= _MAX_SHOWN_VALUE_LENGTH else f"{text[:_MAX_SHOWN_VALUE_LENGTH]}…"
