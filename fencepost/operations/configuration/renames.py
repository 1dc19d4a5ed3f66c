"""Recognises the stored subscription that an entry with a new name stands for."""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from uuid import UUID

from fencepost.errors import InvalidInputError
from fencepost.events import globs_overlap
from fencepost.models import Subscription
from fencepost.operations.configuration.reading import ConfigFile, SectionEntry
from fencepost.operations.context import OperationContext
from fencepost.store.configuration.secrets import unseal_urls
from fencepost.subscriptions.urls import check_url


def find_renames(
    ctx: OperationContext,
    file: ConfigFile,
    entries: Mapping[SectionEntry, Sequence[str]],
    unlisted: Sequence[Subscription],
    pruned: Collection[UUID],
) -> dict[SectionEntry, Subscription]:
    """Pair new entries, given with their event types, with subscriptions that the file lacks.

    The URL decides, if the subscription would be removed or would get some of the same events.
    Whatever has several partners is a problem of the file.
    """
    if not (entries and unlisted):
        return {}
    by_url = _group_by_url(ctx, unlisted)
    renames = {}
    twins = {}
    for entry in entries:
        same_url = by_url[entry.fields.get("tenant"), _normal_url(ctx, entry)]
        twins[entry] = _choose_twins(entry, entries[entry], same_url, pruned)
    claims = Counter(sub.id for subs in twins.values() for sub in subs)
    for entry, subs in twins.items():
        if len(subs) == 1 and claims[subs[0].id] == 1:
            renames[entry] = subs[0]
        elif subs:
            _record_doubt(file, entry, subs[0])
    return renames


def refuse_exchanged_urls(
    ctx: OperationContext,
    file: ConfigFile,
    namesakes: Mapping[SectionEntry, Subscription | None],
    pruned: Collection[Subscription],
) -> None:
    """Refuse to pass a URL between subscriptions, since their names may have passed instead."""
    by_url = _group_by_url(ctx, [*filter(None, namesakes.values()), *pruned])
    if not by_url:
        return
    holders = {
        entry: by_url[entry.fields.get("tenant"), _normal_url(ctx, entry)] for entry in namesakes
    }
    staying = {sub.id for entry, sub in namesakes.items() if sub and sub in holders[entry]}
    removed = {sub.id for sub in pruned}
    for entry, own in namesakes.items():
        if own and own.id in staying:
            continue
        for sub in holders[entry]:
            # A new entry with a removed subscription's URL is a plain rename.
            if sub.id not in staying and (own or sub.id not in removed):
                file.record_problem(
                    entry.line,
                    f"this takes the URL that {sub.name!r} gives up; if it is that subscription,"
                    f" add `id: {sub.id}`, and otherwise apply one change at a time",
                )


def require_plain_rename(
    file: ConfigFile, entry: SectionEntry, kept: Subscription, changes: Sequence[str]
) -> None:
    """Refuse to change more than the name of a subscription that may be another file's."""
    if len(changes) > 1:
        _record_doubt(file, entry, kept)


def _group_by_url(
    ctx: OperationContext, subs: Collection[Subscription]
) -> defaultdict[tuple[str | None, str | None], list[Subscription]]:
    """Group subscriptions by their tenant and URL, both whole and as ``export`` masks it."""
    urls = unseal_urls(ctx.conn, ctx.endpoint_keyring, [sub.id for sub in subs])
    groups = defaultdict[tuple[str | None, str | None], list[Subscription]](list)
    for sub in subs:
        for url in {sub.endpoint_masked, urls.get(sub.id, sub.endpoint_masked)}:
            groups[sub.tenant, url].append(sub)
    return groups


def _normal_url(ctx: OperationContext, entry: SectionEntry) -> str | None:
    try:
        return check_url(entry.fields.get("url"), ctx.settings.endpoint_url_rules).url
    except InvalidInputError:
        return None  # the plan reports it


def _choose_twins(
    entry: SectionEntry,
    globs: Sequence[str],
    same_url: list[Subscription],
    pruned: Collection[UUID],
) -> list[Subscription]:
    """Return the subscriptions that an entry may stand for, or those of them most like it."""
    alike = [
        sub
        for sub in same_url
        if set(sub.event_types) == set(globs) and sub.filter == entry.fields.get("filter")
    ]
    return alike or [
        sub for sub in same_url if sub.id in pruned or globs_overlap(sub.event_types, globs)
    ]


def _record_doubt(file: ConfigFile, entry: SectionEntry, sub: Subscription) -> None:
    file.record_problem(
        entry.line,
        f"this has the URL of {sub.name!r}, which the file lacks; to rename that, add"
        f" `id: {sub.id}`, and to have both, first run `fencepost subscription add`",
    )
