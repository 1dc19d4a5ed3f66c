"""Finds the subscriptions that an earlier import made of the same endpoints."""

import hashlib
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Final, NamedTuple

from fencepost.errors import FencepostError
from fencepost.models import Subscription
from fencepost.operations.configuration.reading import ConfigFile, SectionEntry
from fencepost.operations.context import OperationContext
from fencepost.store.configuration.imports import read_import_ids
from fencepost.store.configuration.secrets import read_subscription_secrets
from fencepost.subscriptions.options import MAX_TEXT_OPTION_LENGTH
from fencepost.text import check_single_line_text

_IMPORTED_NAME: Final = re.compile(r"(?P<stem>.* (?P<digest>[0-9a-f]{6}))( \(\d+\))?")


def url_digest(url: str) -> str:
    """Return the six characters that stand for a URL in an imported subscription's name."""
    return hashlib.sha256(url.encode(errors="replace")).hexdigest()[:6]


def check_import_ids(ids: Iterable[object]) -> None:
    """Raise InvalidInputError unless each id is one line of text."""
    for each in ids:
        check_single_line_text(each, field="import_ids", max_length=MAX_TEXT_OPTION_LENGTH)


class UniqueNames:
    """Numbers a tenant's namesakes: ``ERP 3f9a1c``, ``ERP 3f9a1c (2)`` and so on."""

    def __init__(self, taken: Iterable[tuple[str | None, str]] = ()) -> None:
        self._counts = Counter(set(taken))

    def take(self, tenant: str | None, stem: str) -> str:
        """Return the first free name."""
        name = stem
        while self._counts[tenant, name]:
            self._counts[tenant, stem] += 1
            name = f"{stem} ({self._counts[tenant, stem]})"
        self._counts[tenant, name] = 1
        return name


class _Settings(NamedTuple):
    """What can differ between two rows of a table, apart from their ids and names."""

    url: str | None = None
    secret: str | None = None
    event_types: Hashable = None
    headers: Hashable = None
    user_agent: str | None = None
    scheme: str | None = None
    is_stopped: bool = False
    method: str | None = None


@dataclass(eq=False)
class _Endpoint:
    """A file's entry or a stored subscription. Its secrets are read only if they are needed."""

    tenant: str | None
    name: str
    ids: Sequence[str]
    read_settings: Callable[[], _Settings] = _Settings

    @cached_property
    def settings(self) -> _Settings:
        return self.read_settings()

    def name_part(self, part: str) -> str:
        match = _IMPORTED_NAME.fullmatch(self.name)
        return match[part] if match else self.name

    @property
    def stem(self) -> str:
        """The name without its number, which depends on the order of the rows."""
        return self.name_part("stem")


_TIE_BREAKERS: Final[Sequence[Callable[[_Endpoint], Hashable]]] = (
    # Not the URL, which is stored in its normal form.
    lambda each: (each.settings._replace(url=None), tuple(each.ids)),
    lambda each: each.settings._replace(url=None),
    lambda each: (each.settings.secret, each.settings.event_types),
    lambda each: each.settings.secret,
    lambda each: each.settings.event_types,
    lambda each: each.name,
    lambda _: None,
)
"""How to pair several endpoints that one rule finds, such as two with one URL. Best first."""


class _Pairs:
    """Pairs listed endpoints with stored ones of the same tenant, one rule after another."""

    def __init__(self) -> None:
        self.partners: dict[_Endpoint, _Endpoint] = {}  # in both directions

    def add(
        self,
        listed: Iterable[_Endpoint],
        stored: Iterable[_Endpoint],
        keys: Callable[[_Endpoint], Iterable[Hashable]],
    ) -> None:
        """Pair the endpoints that have no partner yet and share a key."""
        for ours, theirs in self._group(listed, stored, keys):
            is_tie = len(ours) > 1 or len(theirs) > 1
            for detail in _TIE_BREAKERS if is_tie else _TIE_BREAKERS[-1:]:
                self._pair_alike(ours, theirs, detail)

    def _pair_alike(
        self,
        listed: Iterable[_Endpoint],
        stored: Iterable[_Endpoint],
        detail: Callable[[_Endpoint], Hashable],
    ) -> None:
        for ours, theirs in self._group(listed, stored, lambda each: [detail(each)]):
            for one, other in zip(ours, theirs, strict=False):
                self.partners |= {one: other, other: one}

    def _group(
        self,
        listed: Iterable[_Endpoint],
        stored: Iterable[_Endpoint],
        keys: Callable[[_Endpoint], Iterable[Hashable]],
    ) -> list[tuple[list[_Endpoint], list[_Endpoint]]]:
        listed = [each for each in listed if each not in self.partners]
        tenants = {each.tenant for each in listed}
        stored = [each for each in stored if each not in self.partners and each.tenant in tenants]
        groups: dict[Hashable, tuple[list[_Endpoint], list[_Endpoint]]]
        groups = defaultdict(lambda: ([], []))
        for side, endpoints in enumerate((listed, stored)):
            for each in endpoints:
                for key in keys(each):
                    groups[each.tenant, key][side].append(each)
        return [group for group in groups.values() if all(group)]


class ImportedSubscriptions:
    """Matches the entries that have ``import_ids``, and numbers their names as they are stored.

    Attributes:
        matches: each such entry's subscription, or None if it is new. An entry that is missing here
            is matched by its name, like any other.
    """

    def __init__(
        self, ctx: OperationContext, file: ConfigFile, subs: Sequence[Subscription], *, prune: bool
    ) -> None:
        self._file = file
        self._ids = read_import_ids(ctx.conn)
        self._pairs = _Pairs()
        self._stored = {
            sub.id: _Endpoint(
                sub.tenant, sub.name, self._ids.get(sub.id, ()), partial(_stored_settings, ctx, sub)
            )
            for sub in subs
        }
        method = ctx.settings.conventions.http_method
        listed = {entry: _listed_endpoint(entry.fields, method) for entry in file.subscriptions}
        by_name = self._names_that_decide(listed)
        listed = {k: each for k, each in listed.items() if (each.tenant, each.name) not in by_name}
        free = {self._stored[sub.id]: sub for sub in subs if (sub.tenant, sub.name) not in by_name}
        if file.is_import:
            left_out = [
                _Endpoint(tenant, name, ids) for name, tenant, ids in file.left_out_endpoints
            ]
            self._pair_import([*listed.values(), *left_out], list(free), prune=prune)
            self._number_names(listed, by_name)
        else:
            self._pairs.add(listed.values(), free, lambda each: each.ids)
        partners = self._pairs.partners
        self.matches = {
            entry: free[partners[each]] if each in partners else None
            for entry, each in listed.items()
        }

    def may_prune(self, sub: Subscription) -> bool:
        """Return whether a subscription that no entry matches is this file's to remove."""
        if not self._file.is_import:
            return True
        is_left_out = self._stored[sub.id] in self._pairs.partners
        return not is_left_out and sub.id in self._ids

    def warn_of_changed_tenants(self) -> Iterator[str]:
        """Name the subscriptions whose id and URL the file has under another tenant."""
        new = (entry.fields for entry, old in self.matches.items() if old is None)
        tenants = {
            (id_, url_digest(fields.get("url") or "")): fields.get("tenant")
            for fields in new
            for id_ in fields["import_ids"]
        }
        for sub_id, each in self._stored.items():
            keys = {(id_, each.name_part("digest")) for id_ in each.ids}
            if each not in self._pairs.partners and (found := keys & tenants.keys()):
                yield (
                    f"{each.name!r} now belongs to {tenants[min(found)]!r}. Unless it is removed,"
                    f" subscription {sub_id} still sends it the events of {each.tenant!r}"
                )

    def doubts(self, entry: SectionEntry, old: Subscription, url: str) -> list[str]:
        """Return why an entry, whose URL is given in its normal form, may be another endpoint."""
        if not (self._file.is_import and entry.fields.get("import_ids")):
            return []
        if url != self._stored[old.id].settings.url:
            return ["the URL changes; if this is another table's endpoint, give it its own id"]
        if old.id not in self._ids:
            return ["it has this row's URL and was not imported, so the row replaces its settings"]
        return []

    def ids_to_save(self, entry: SectionEntry, old: Subscription | None) -> list[str] | None:
        """Return an entry's ids, or None if they say nothing new."""
        ids: list[str] | None = entry.fields.get("import_ids")
        if old is None or ids is None:
            return ids
        is_known = ids == self._ids.get(old.id) if ids else old.id in self._ids
        return None if is_known else ids

    def _names_that_decide(
        self, listed: Mapping[SectionEntry, _Endpoint]
    ) -> set[tuple[str | None, str]]:
        """Return the tenants and names of the entries that are matched like any other."""
        counts = Counter((each.tenant, each.name) for each in listed.values())
        names = {name for name, count in counts.items() if count > 1}
        for entry, each in listed.items():
            if "id" in entry.fields or entry.fields.get("import_ids") is None or not each.name:
                names.add((each.tenant, each.name))
        if not self._file.is_import:
            names |= counts.keys() & {(each.tenant, each.name) for each in self._stored.values()}
        return names

    def _pair_import(
        self, listed: list[_Endpoint], stored: list[_Endpoint], *, prune: bool
    ) -> None:
        pair = self._pairs.add
        with_ids = sorted((each for each in listed if each.ids), key=lambda each: list(each.ids))
        without_ids = [each for each in listed if not each.ids]
        adoptable = [each for each in stored if not each.ids]
        # If merged rows part, the subscription stays with those that have changed least.
        pair(with_ids, [each for each in stored if len(each.ids) > 1], _ids_with_all_but_types)
        pair(with_ids, stored, lambda each: [(id_, each.stem) for id_ in each.ids])
        pair(with_ids, stored, lambda each: each.ids)
        pair(listed, adoptable, lambda each: [each.stem])
        pair(without_ids, stored, lambda each: [each.stem])
        pair(with_ids, adoptable, _url_and_secret)
        if not prune:
            return  # this may be a second table, with the same URLs or secrets
        pair(with_ids, stored, _url_and_secret)
        pair(with_ids, adoptable, lambda each: [each.name_part("digest")])

        # The URL may have changed before the id was stored. A secret that no other row has still
        # tells.
        uses = Counter(each.settings.secret for each in listed)

        def own_secret(each: _Endpoint) -> list[Hashable]:
            if not _IMPORTED_NAME.fullmatch(each.name) or uses[each.settings.secret] != 1:
                return []
            return [each.settings.secret]

        pair(with_ids, adoptable, own_secret)

    def _number_names(
        self, listed: Mapping[SectionEntry, _Endpoint], taken: set[tuple[str | None, str]]
    ) -> None:
        """Number the entries: a stored subscription keeps its number, and others get a free one."""
        names = UniqueNames(taken | {(each.tenant, each.name) for each in self._stored.values()})
        kept = set()
        for entry, each in listed.items():
            old = self._pairs.partners.get(each)
            if old and old.stem == each.stem and (old.tenant, old.name) not in kept:
                entry.fields["name"] = old.name
                kept.add((old.tenant, old.name))
            else:
                entry.fields["name"] = names.take(each.tenant, each.stem)


def _ids_with_all_but_types(endpoint: _Endpoint) -> list[Hashable]:
    settings = endpoint.settings._replace(url=None, event_types=None)
    return [(id_, endpoint.stem, settings) for id_ in endpoint.ids]


def _url_and_secret(endpoint: _Endpoint) -> list[Hashable]:
    settings = endpoint.settings
    return [(settings.url, settings.secret)] if settings.secret else []


def _listed_endpoint(fields: Mapping[str, Any], default_method: str) -> _Endpoint:
    def read_settings() -> _Settings:
        return _Settings(
            fields.get("url"),
            fields.get("secret"),
            frozenset(fields.get("event_types") or ["*"]),
            frozenset((fields.get("headers") or {}).items()),
            fields.get("user_agent"),
            fields.get("signature_scheme"),
            bool(fields.get("paused") or fields.get("turned_off")),
            fields.get("http_method") or default_method,
        )

    name = " ".join((fields.get("name") or "").split())
    return _Endpoint(fields.get("tenant"), name, fields.get("import_ids") or (), read_settings)


def _stored_settings(ctx: OperationContext, sub: Subscription) -> _Settings:
    try:
        secrets = read_subscription_secrets(ctx.conn, ctx.endpoint_keyring, sub.id)
    except FencepostError:
        return _Settings()  # the plan reports this if an entry stands for the subscription
    return _Settings(
        secrets.url,
        secrets.formatted_for_scheme(sub.signature_scheme).secret,
        frozenset(sub.event_types),
        frozenset(secrets.headers.items()),
        sub.user_agent,
        sub.signature_scheme,
        sub.state != "active",
        sub.http_method,
    )
