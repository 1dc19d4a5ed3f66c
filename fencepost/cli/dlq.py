"""``fencepost dlq``: work through the dead letters."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from dataclasses import replace as replace_fields
from functools import partial
from typing import Any, Final, TypeVar

import click
from psycopg import Rollback

from fencepost.cli.filtering import page_options, print_deliveries, scope_of, scope_options
from fencepost.cli.root import Group
from fencepost.cli.session import Session, actor, connected, session
from fencepost.cli.terminal import confirm, json_option, print_json, progress, say
from fencepost.deliveries.explanation import in_words
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.models import BulkAction, Discard, Replay
from fencepost.deliveries.states import State
from fencepost.errors import ConflictError
from fencepost.objects import replay_json
from fencepost.store import bulk
from fencepost.store.bulk import discard_batch, draft_discard, draft_replay
from fencepost.store.health import is_worker_alive

# How commands order what is done to many: count, ask for the exact number, start.

F = TypeVar("F", bound=Callable[..., Any])
B = TypeVar("B", bound=BulkAction)


def acting(command_: F) -> F:
    """Give a command what every bulk action has."""
    for option in (
        json_option,
        click.option("--yes", is_flag=True, help="Do not ask."),
        click.option("--dry-run", is_flag=True, help="Count, and change nothing."),
        click.option("--reason", metavar="TEXT", help="Why; shown in each timeline."),
        scope_options,
    ):
        command_ = option(command_)
    return command_


def order(
    at: Session, draft: Callable[[], B], in_words: Callable[[B], str], *, dry_run: bool, yes: bool
) -> B:
    """Count, say how many there are, ask for the exact number, and start.

    Returns:
        What was started; the draft when nothing was to be started, which leaves nothing behind.
    """
    with at.conn.transaction():
        found = draft()
        if dry_run or not found.eligible:
            raise Rollback
    say(in_words(found))
    if dry_run or not found.eligible:
        return found
    kind, count = type(found), found.eligible
    try:
        confirm(f"{kind.thing} {count}", str(count), yes=yes, look="look with --dry-run, then")
    except (click.ClickException, click.Abort):
        with at.conn.transaction():
            bulk.move(at.conn, kind, found.id, "cancel", actor=actor())
        raise
    with at.conn.transaction():
        return bulk.start(at.conn, kind, found.id, actor=actor(), confirm=count)


# ``fencepost dlq``: work through the dead letters.

_UNNAMED: Final = "from the command line"
_LOOK_EVERY: Final = 0.25


@click.group("dlq", cls=Group)
def dlq_command() -> None:
    """Work through the dead letters: what failed for good, or was given up."""


@dlq_command.command(
    "list",
    examples=(
        "fencepost dlq list --subscription shop --error http_5xx",
        "fencepost dlq list --from -24h --json",
    ),
)
@scope_options
@page_options
@json_option
def list_(limit: int, after: str | None, before: str | None, *, as_json: bool, **of: Any) -> None:  # noqa: ANN401 - options
    """List dead letters, the last to come in first; --from and --to mean when they came in.

    Those that were discarded are in `fencepost delivery list --state dlq`.
    """
    with session() as at:
        scope = _dead(at, of)
        print_deliveries(at, scope, limit=limit, after=after, before=before, as_json=as_json)


def _dead(at: Session, of: Mapping[str, Any]) -> DeliveryFilter:
    return replace_fields(scope_of(at, of), state=(State.DLQ,), discarded=False)


@dlq_command.command(
    "replay",
    examples=(
        "fencepost dlq replay --subscription shop --dry-run",
        "fencepost dlq replay --subscription shop --reason 'shop is mended' --yes",
        "fencepost dlq replay --error timeout --from -24h --rate 50",
    ),
)
@acting
@click.option("--rate", type=float, metavar="N", help="Per second, to each subscription.")
@click.option("--newest-first", is_flag=True, help="The last to come in first.")
def replay(
    *,
    reason: str | None,
    rate: float | None,
    newest_first: bool,
    dry_run: bool,
    yes: bool,
    as_json: bool,
    **of: Any,  # noqa: ANN401 - options
) -> None:
    """Send all dead letters that match again, each with a fresh budget of attempts.

    Counts first, and asks for the exact number. Discarded ones stay where they are. A worker does
    it: interrupting this command stops the watching, not the replay.
    """
    with connected() as at:
        found = order(
            at,
            partial(
                draft_replay,
                at.conn,
                _dead(at, of),
                reason=reason or _UNNAMED,
                rate=rate,
                newest_first=newest_first,
                actor=actor(),
            ),
            _replay_counts,
            dry_run=dry_run,
            yes=yes,
        )
        if found.state == "DRAFT":
            _print_counts(found, as_json=as_json)
        else:
            _print_replay(_watch(at, found), as_json=as_json)


def _replay_counts(draft: Replay) -> str:
    not_eligible = draft.matched - draft.eligible
    why = in_words(draft.not_eligible)
    left = f", {not_eligible} of them cannot be sent again: {why}" if not_eligible else ""
    return f"{draft.matched} dead letters match{left}."


def _print_counts(draft: Replay, *, as_json: bool) -> None:
    if as_json:
        names = ("matched", "eligible", "not_eligible")
        print_json({name: value for name, value in replay_json(draft).items() if name in names})
    else:
        click.echo("0 sent again")


def _watch(at: Session, started: Replay) -> Replay:
    """Follow a replay to its end; without a worker there is nothing to follow."""
    found, tick = started, threading.Event()
    with progress("Sending again", started.eligible) as show:
        while found.state in ("RUNNING", "PAUSED"):
            if not found.requeued and not is_worker_alive(at.conn):
                say(f"No worker is alive: replay {found.id} goes on as soon as one is.")
                break
            tick.wait(_LOOK_EVERY)
            found = bulk.get(at.conn, Replay, found.id)
            show(found.requeued + found.skipped)
            if found.paused_reason is not None:
                raise ConflictError(
                    f"Replay {found.id} paused itself: {found.paused_reason}."
                    f" Resume it on its page, or with POST /api/v1/replays/{found.id}/resume."
                )
    if found.state == "FAILED":
        raise ConflictError(f"Replay {found.id} failed: {found.failure}")
    return found


def _print_replay(found: Replay, *, as_json: bool) -> None:
    if as_json:
        print_json(replay_json(found))
        return
    click.echo(f"replay {found.id}: {found.state}, {found.requeued} sent again,"
               f" {found.skipped} passed over, {found.remaining} to go")  # fmt: skip


@dlq_command.command(
    "discard",
    examples=(
        "fencepost dlq discard --event-type 'test.*' --dry-run",
        "fencepost dlq discard --subscription gone --reason 'customer left' --yes",
    ),
)
@acting
def discard(
    *,
    reason: str | None,
    dry_run: bool,
    yes: bool,
    as_json: bool,
    **of: Any,  # noqa: ANN401 - options
) -> None:
    """Give up all dead letters that match: they stay, and bulk replays pass over them.

    Counts first, and asks for the exact number. Interrupted, a worker goes on with it.
    """
    with connected() as at:
        found = order(
            at,
            partial(
                draft_discard,
                at.conn,
                _dead(at, of),
                reason=reason or _UNNAMED,
                actor=actor(),
            ),
            _discard_counts,
            dry_run=dry_run,
            yes=yes,
        )
        if found.state != "DRAFT":
            found = _finish(at, found)
        _print_discard(found, as_json=as_json)


def _discard_counts(draft: Discard) -> str:
    return f"{draft.matched} dead letters match, {draft.eligible} of them can be discarded."


def _finish(at: Session, started: Discard) -> Discard:
    """Make batch after batch, beside the workers: each is made by whoever comes first."""
    found, tick = started, threading.Event()
    with progress("Discarding", started.eligible) as show:
        while found.state == "RUNNING":
            with at.conn.transaction():
                found = before = bulk.lock(at.conn, Discard, found.id)
                if found.state == "RUNNING":
                    found = discard_batch(at.conn, found)
            show(found.discarded + found.skipped)
            if found.state == "RUNNING" and found == before:  # it waits for locked deliveries
                tick.wait(_LOOK_EVERY)
    if found.state == "FAILED":
        raise ConflictError(f"Discard {found.id} failed: {found.failure}")
    return found


def _print_discard(found: Discard, *, as_json: bool) -> None:
    if as_json:
        print_json({name: getattr(found, name) for name in ("matched", "eligible", "discarded")})
    else:
        skipped = f", {found.skipped} passed over" if found.skipped else ""
        click.echo(f"{found.discarded} discarded{skipped}")
