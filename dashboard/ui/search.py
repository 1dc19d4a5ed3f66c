"""What a search box was asked: forgives what people paste, and finds what is similar."""

import fnmatch
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import pairwise
from typing import Any, Final, NamedTuple
from uuid import UUID

from flask import g, request, url_for

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui.filters import narrow_to_dead_letters
from fencepost.dashboard.ui.names import load_tenant_names, parse_path_id, tenant_name_and_id
from fencepost.deliveries.filters import DeliveryFilter, StatusCodeRange, parse_status_ranges
from fencepost.errors import InvalidInputError
from fencepost.events import check_event_type_globs
from fencepost.ids import uuid7_timestamp
from fencepost.store.configuration.subscriptions import list_ids_by_name
from fencepost.store.configuration.tenant_names import find_tenants_named
from fencepost.store.configuration.tenants import is_known_tenant, search_tenants
from fencepost.store.configuration.typos import list_known_types
from fencepost.store.history.deliveries import (
    MAX_SEARCH_HITS,
    MIN_SEARCH_PREFIX_LENGTH,
    SearchHit,
    SearchResults,
    count_in_time,
    find_subscriptions_by_url,
    search_exact_or_prefix,
    search_exact_then_substring,
    search_inside_keys,
)
from fencepost.store.lists import MAX_SUCCESS_STATUS
from fencepost.text import mask_url, tenant_label

_PUNCTUATION: Final = "#\"'“”()[].,;:?!"
_MAX_WORDS: Final = 4
_MAX_OTHER_KEYS: Final = 5
_STATUS_PATTERN: Final = re.compile(r"(?:(?:http|status) ?)?([2-5](?:xx|[0-9]{2}))")
_TENANT_WORD_PATTERN: Final = re.compile(r"^(customer|tenant) ", re.IGNORECASE)
_TYPE_OR_URL_PATTERN: Final = re.compile(r"[!-~]*[A-Za-z.][!-~]*")
_ADDRESS_PATTERN: Final = re.compile(r"[./]|localhost")
_URL_BY_KIND: Final[Mapping[str, Callable[[str], str]]] = {
    "delivery": lambda id_: url_for("deliveries.show", delivery_id=id_),
    "event": lambda id_: url_for("events.show", event_id=id_),
    "replay": lambda id_: url_for("replays.show", replay_id=id_),
    "subscription": lambda id_: url_for("subscriptions.show", subscription_id=id_),
    "tenant": lambda id_: url_for("tenants.show", tenant=id_),
    "worker": lambda id_: url_for("deliveries.index", worker=id_),
}


class Meaning(NamedTuple):
    """A filter that a text may stand for."""

    label: str
    scope: DeliveryFilter
    page: str | None = None  # of the thing that it names


@dataclass(frozen=True, slots=True)
class Search:
    """A list's filter as it was understood, and what else its text has found."""

    scope: DeliveryFilter
    typed: str | None = None  # the text, if the filter has another
    left_out: Sequence[str] = ()  # the typed words that what is shown does not match
    tenants_without: Sequence[str] = ()  # those that the text named, but that have no such event
    results: SearchResults = SearchResults()  # noqa: RUF009 - immutable
    meant: Meaning | None = None  # the filter that has replaced the text
    others: Sequence[Meaning] = ()  # what else the text may mean

    @property
    def similar_events(self) -> list[UUID] | None:
        """The events whose key contains the text, if nothing matches it exactly."""
        hits = () if self.results.exact else self.results.hits
        return [UUID(hit.id) for hit in hits if hit.kind == "event"] or None

    @property
    def links(self) -> list[tuple[SearchHit, str]]:
        """What was found besides events, deliveries and ``others``, each with its URL."""
        load_tenant_names(hit.tenant for hit in self.results.hits)
        pages = {each.page for each in self.others}
        found = ((hit, url_of(hit)) for hit in self.results.hits if not _is_listed(hit))
        return [(hit, url) for hit, url in found if url not in pages]

    @property
    def searched_to(self) -> datetime | None:
        """How far back keys were searched for the text, if there are older ones."""
        return uuid7_timestamp(self.results.next_event) if self.results.next_event else None

    @property
    def as_event_types(self) -> str | None:
        """The text as the start of an event type, if it can be one."""
        try:
            return DeliveryFilter.from_params({"type": [f"{self.scope.q}*"]}).type[0]
        except InvalidInputError:
            return None


def url_of(hit: SearchHit) -> str:
    """Return the page of what a search has found."""
    return _URL_BY_KIND[hit.kind](hit.id)


def search_everything(text: str) -> SearchResults:
    """Search ids, keys, references and names. The parameter ``start`` goes on with older events."""
    start = parse_path_id(request.args["start"], "event") if request.args.get("start") else None
    return search_exact_then_substring(
        ctx.conn, text, keyring=ctx.keyring, is_bound=bool(g.actor.tenant), start=start
    )


def understand(scope: DeliveryFilter) -> Search:
    """Return the filter whose text finds events: as typed, or else as it was likely meant.

    A key that has all the words comes before a reference that is only one of them.
    """
    if not (text := scope.q):
        return Search(scope)
    if exact := _find_listed(text):
        return Search(scope, results=SearchResults(exact))
    words = _split_words(text)
    reference, exact = _find_reference(words)
    rest = _words_besides(words, reference)
    name, named = _find_tenants(rest if reference else words[:-1])
    left_out = _words_besides(rest, name)
    keyed = _find_keyed(words) if left_out else []
    if left_out and name and not keyed:
        keyed = [hit for hit in _find_keyed(_words_besides(words, name)) if hit.tenant in named]
    if {hit.id for hit in keyed} - {hit.id for hit in exact}:
        return _as_keys(scope, keyed, reference)
    if not reference:
        return Search(scope)
    having = tuple(sorted(named.intersection(hit.tenant for hit in exact)))
    meant = _with_text(replace(scope, tenant=scope.tenant or having), reference)
    return Search(meant, text, left_out, tenants_without=() if having else sorted(named))


def _find_listed(text: str) -> Sequence[SearchHit]:
    """Return the exact matches, if an event or a delivery is among them."""
    exact = search_exact_or_prefix(ctx.conn, text, keyring=ctx.keyring).exact
    return exact if any(map(_is_listed, exact)) else ()


def _find_reference(words: Sequence[str]) -> tuple[str, Sequence[SearchHit]]:
    """Return the first word that finds events, with its name in front if that does too.

    References are hashed, so each spelling is a search of its own.
    """
    names = {word: name.lower() for name, word in pairwise(words)}
    for word in _likeliest_references(words):
        for spelling in dict.fromkeys((word, word.upper(), word.lower())):
            if not (exact := _find_listed(spelling)):
                continue
            if word in names and (narrower := _find_listed(f"{names[word]}:{spelling}")):
                return f"{names[word]}:{spelling}", narrower
            return spelling, exact
    return "", ()


def _find_keyed(words: Sequence[str]) -> list[SearchHit]:
    """Return the events whose key has each of several words, and not inside a longer one."""
    if not words[1:]:
        return []
    patterns = [rf"(?<![a-z0-9]){re.escape(word)}(?![a-z0-9])" for word in words]
    return [
        hit
        for hit in search_inside_keys(ctx.conn, words, is_bound=bool(g.actor.tenant))
        if all(re.search(each, hit.label, re.IGNORECASE) for each in patterns)
    ]


def _as_keys(scope: DeliveryFilter, keyed: Sequence[SearchHit], reference: str) -> Search:
    """Search for the only key, or offer each of several."""
    keys = list(dict.fromkeys(hit.label for hit in keyed))
    others = [Meaning(f"the key {key}", _with_text(scope, key)) for key in keys[:_MAX_OTHER_KEYS]]
    if reference:
        others.append(Meaning(f"the reference {reference}", _with_text(scope, reference)))
    if keys[1:]:
        return Search(scope, results=SearchResults(in_keys=keyed), others=others)
    return Search(others[0].scope, scope.q, others=others[1:])


def _with_text(scope: DeliveryFilter, text: str) -> DeliveryFilter:
    return ops.deliveries.fill_derived_filter_fields(ctx, replace(scope, q=text))


def understand_as_filter(scope: DeliveryFilter, *, is_dlq: bool = False) -> Search:
    """Like ``understand``, but a text without events may be a tenant, status, type or URL.

    Among dead letters, a reading that finds some comes before those that find none.
    """
    if not scope.q:
        return Search(scope)
    search = understand(scope)
    meanings = list_meanings(scope, is_dlq=is_dlq)
    is_exact = bool(search.results.exact)
    if is_dlq and len(meanings) + is_exact > 1 and not (is_exact and _has_dead_letters(scope)):
        for meant in (each for each in meanings if _has_dead_letters(each.scope)):
            others = [each for each in meanings if each is not meant]
            return Search(meant.scope, scope.q, meant=meant, others=others)
    if is_exact or not meanings:
        return replace(search, others=[*search.others, *meanings])
    return Search(meanings[0].scope, scope.q, meant=meanings[0], others=meanings[1:])


def _has_dead_letters(scope: DeliveryFilter) -> bool:
    return count_in_time(ctx.conn, narrow_to_dead_letters(scope), 1).count > 0


def understand_or_find_similar(scope: DeliveryFilter) -> Search:
    """Like ``understand_as_filter``, but if that finds nothing, search inside keys and names."""
    search = understand_as_filter(scope)
    if not scope.q or search.typed or search.results.exact:
        return search
    results = search_everything(scope.q)
    if search.results.hits and not results.hits:
        return search
    words = _split_words(scope.q)
    left_out: Sequence[str] = ()
    if words and words != [scope.q] and not (results.hits or results.types):
        number = _likeliest_references(words)[0]
        results = search_everything(number)
        left_out = _words_besides(words, number) if results.hits or results.types else ()
    if [hit.kind for hit in results.hits] == ["tenant"] and not results.types:
        for meant in _narrow(scope, [_as_tenant(scope, results.hits[0].id)]):
            return Search(meant.scope, scope.q, left_out, meant=meant)
    return replace(search, left_out=left_out, results=results)


def list_meanings(scope: DeliveryFilter, *, is_dlq: bool = False) -> list[Meaning]:
    """Return the filters that a filter's text may stand for, the likeliest first."""
    text = scope.q or ""
    rest = replace(scope, q=None, ref_hash=())
    meanings = []
    tenant = _TENANT_WORD_PATTERN.sub("", text)
    if not g.actor.tenant and is_known_tenant(ctx.conn, tenant):
        meanings.append(_as_tenant(scope, tenant))
    if not g.actor.tenant and text:
        ids = find_tenants_named(ctx.conn, tenant, limit=MAX_SEARCH_HITS)
        load_tenant_names(ids)
        meanings += [_as_tenant(scope, id_) for id_ in ids if id_ != tenant]
    tenant, _, name = text.rpartition("/")
    owners = (
        [tenant, *find_tenants_named(ctx.conn, tenant, limit=MAX_SEARCH_HITS)] if tenant else []
    )
    if named := [
        id_ for owner in dict.fromkeys(owners) for id_ in list_ids_by_name(ctx.conn, name, owner)
    ]:
        meanings.append(Meaning(f"the subscription {text}", replace(rest, sub=tuple(named))))
    if status := _STATUS_PATTERN.fullmatch(text.lower()):
        codes = parse_status_ranges("q", [status[1]])
        is_last = is_dlq or codes[0].low <= MAX_SUCCESS_STATUS
        by_status = replace(rest, code=codes) if is_last else replace(rest, failed_with=codes)
        meanings.append(Meaning(f"the status {codes[0]}", by_status))
    if not _TYPE_OR_URL_PATTERN.fullmatch(text):
        return _narrow(scope, meanings)
    if event_type := _find_event_type(text):
        meanings.append(Meaning(f"the event type {event_type}", replace(rest, type=(event_type,))))
    if _ADDRESS_PATTERN.search(text) and (subs := find_subscriptions_by_url(ctx.conn, text)):
        label = f"the {'subscription' if len(subs) == 1 else f'{len(subs)} subscriptions'}"
        has_token = "/" in text and "***" in mask_url(text)
        where = "at that address, with any token" if has_token else "at that address"
        meanings.append(Meaning(f"{label} {where}", replace(rest, sub=subs)))
    return _narrow(scope, meanings)


def _narrow(chosen: DeliveryFilter, meanings: Sequence[Meaning]) -> list[Meaning]:
    """Confine each meaning to the chosen filter, and leave out those that contradict it."""
    narrowed = []
    for meaning in meanings:
        shared: dict[str, Any] = {
            name: _overlap(values, getattr(meaning.scope, name))
            for name in ("tenant", "sub", "type", "code", "failed_with")
            if (values := getattr(chosen, name))
        }
        if all(shared.values()):
            narrowed.append(meaning._replace(scope=replace(meaning.scope, **shared)))
    return narrowed


def _overlap(some: Sequence[object], others: Sequence[object]) -> tuple[object, ...]:
    inside_some = [each for each in others if any(_covers(one, each) for one in some)]
    inside_others = [each for each in some if any(_covers(one, each) for one in others)]
    return tuple(dict.fromkeys(inside_some + inside_others))


def _covers(wide: object, narrow: object) -> bool:
    if isinstance(wide, StatusCodeRange) and isinstance(narrow, StatusCodeRange):
        return wide.low <= narrow.low and narrow.high <= wide.high
    return wide == narrow or ("*" in str(wide) and fnmatch.fnmatchcase(str(narrow), str(wide)))


def _as_tenant(scope: DeliveryFilter, tenant: str) -> Meaning:
    by_tenant = replace(scope, q=None, ref_hash=(), tenant=(tenant,))
    return Meaning(
        f"the tenant {tenant_name_and_id(tenant)}", by_tenant, _URL_BY_KIND["tenant"](tenant)
    )


def _find_event_type(text: str) -> str | None:
    """Return the known type that a text names in any case, or its pattern of known types."""
    try:
        check_event_type_globs([text], field="q", maximum=1)
    except InvalidInputError:
        return None
    known = list_known_types(ctx.conn)
    if fnmatch.filter(known, text):
        return text
    return next((name for name in known if name.lower() == text.lower()), None)


def _is_listed(hit: SearchHit) -> bool:
    return hit.kind in {"event", "delivery"}


def _split_words(text: str) -> list[str]:
    return list(filter(None, (word.strip(_PUNCTUATION) for word in text.split())))


def _likeliest_references(words: Sequence[str]) -> list[str]:
    """Return the words that are most likely a reference: those with a digit, then the last."""
    last_first = reversed(words)
    return sorted(last_first, key=lambda word: not any(map(str.isdigit, word)))[:_MAX_WORDS]


def _words_besides(words: Sequence[str], used: str) -> list[str]:
    """Return the words that are neither ``used``, nor its name or value if it is a reference."""
    parts = {used.lower(), *used.lower().split(":", 1)}
    return [word for word in words if word.lower() not in parts]


def _find_tenants(words: Sequence[str]) -> tuple[str, set[str]]:
    """Return the word that names the fewest tenants, and those tenants."""
    names = [word for word in words if len(word) >= MIN_SEARCH_PREFIX_LENGTH and not g.actor.tenant]
    found = {name: tenants for name in names[:_MAX_WORDS] if (tenants := _tenants_named(name))}
    return min(found.items(), key=lambda each: len(each[1]), default=("", set()))


def _tenants_named(name: str) -> set[str]:
    """Return the tenants in whose id or name a word begins with ``name``."""
    pattern = re.compile(rf"(?<![a-z]){re.escape(name)}", re.IGNORECASE)
    candidates = search_tenants(ctx.conn, name, limit=MAX_SEARCH_HITS)
    return {each.id for each in candidates if pattern.search(tenant_label(each.id, each.name))}
