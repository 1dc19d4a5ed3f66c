"""``fencepost replay``: list, show, pause, resume and cancel bulk replays and backfills."""

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final
from uuid import UUID

import click

from fencepost import operations as ops
from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import Session, open_session
from fencepost.cli.terminal import (
    json_option,
    print_json,
    print_name_value_lines,
    print_table,
    print_table_with_tenant_column,
    print_to_stderr,
)
from fencepost.deliveries.replay_progress import describe_part, describe_progress
from fencepost.errors import ConflictError
from fencepost.models import Replay, ReplayProgress
from fencepost.store.configuration.tenant_names import read_tenant_names
from fencepost.store.sending import bulk

_EXAMPLE_ID: Final = "01940c4e-6a53-7c1b-b3c8-0a4d1c2b3e4f"
_POLL_SECONDS: Final = 0.25
_SECONDS_BETWEEN_LINES: Final = 5  # of progress, where stderr is no terminal
_BAR_WIDTH: Final = 24
_COUNT_NAMES: Final = ("arrived", "failed again", "in flight", "not started", "skipped")


@click.group("replay", cls=GroupWithExamples)
def replay_command() -> None:
    """List, show, pause, resume and cancel bulk replays.

    To start one, use `fencepost dlq replay` or `fencepost subscription backfill`.
    """


@replay_command.command("list", examples=("fencepost replay list --limit 5",))
@click.option("--limit", type=click.IntRange(1, 200), default=20, help="How many to show.")
@json_option
def list_(limit: int, *, as_json: bool) -> None:
    """List replays, newest first, with how many of their deliveries have arrived."""
    with open_session() as db:
        replays = ops.bulk.list_started_actions(db, Replay, limit=limit).rows
        tenants = [
            each.tenant or ", ".join(each.filter.get("tenant", ())) or None for each in replays
        ]
        tenant_names = read_tenant_names(db.conn, tenants)
        has_worker = ops.bulk.has_worker(db)
    if as_json:
        from fencepost.shapes.convert import bulk_replay_json

        print_json({"data": [bulk_replay_json(each) for each in replays]})
        return
    columns = ("id", "state", "left", "queued", "delivered", "failed", "started", "reason")
    print_table_with_tenant_column(
        columns,
        [_replay_table_row(each) for each in replays],
        tenants,
        tenant_names,
        progress=[describe_progress(each, has_worker=has_worker) for each in replays],
    )
    for each in replays:
        if each.state == "PAUSED" and each.paused_reason:
            print_to_stderr(_explain_auto_pause(each))


def _replay_table_row(replay: Replay) -> tuple[object, ...]:
    counts = replay.remaining, replay.requeued, replay.delivered, replay.progress.failed_again
    return replay.id, replay.state, *counts, replay.started_at, replay.reason


@replay_command.command("show", examples=(f"fencepost replay show {_EXAMPLE_ID}",))
@click.argument("replay_id", metavar="ID", type=click.UUID)
@click.option(
    "--limit", type=click.IntRange(1, 100_000), default=20, help="How many subscriptions to show."
)
@json_option
def show(replay_id: UUID, limit: int, *, as_json: bool) -> None:
    """Show a replay's progress, its subscriptions and why deliveries failed again.

    The subscriptions that need attention come first.
    """
    with open_session() as db:
        replay = ops.bulk.get_action(db, Replay, replay_id)
        parts = ops.bulk.list_replay_parts(db, replay, limit=limit)
        tenants = [part.tenant for part in parts]
        tenant_names = read_tenant_names(db.conn, tenants)
        part_count = ops.bulk.summarize_replay_parts(db, replay).count
        causes = ops.bulk.count_replay_failures(db, replay)
        has_worker = ops.bulk.has_worker(db)
    if as_json:
        from fencepost.shapes.convert import detailed_replay_json

        print_json(detailed_replay_json(replay, parts, causes))
        return
    click.echo(f"{describe_progress(replay, has_worker=has_worker)}.\n")
    facts = {"state": replay.state, "started": replay.started_at, "reason": replay.reason}
    counts = dict(zip(_COUNT_NAMES, _counts_of(replay.progress), strict=True))
    print_name_value_lines({**facts, "failure": replay.failure, **counts})
    click.echo()
    print_table_with_tenant_column(
        ("subscription", "name", *_COUNT_NAMES, "state"),
        [
            (
                part.subscription_id,
                part.name,
                *_counts_of(part.progress),
                describe_part(part, replay),
            )
            for part in parts
        ],
        tenants,
        tenant_names,
    )
    if part_count > len(parts):
        print_to_stderr(f"To see all {part_count:,} subscriptions, add --limit {part_count}.")
    if causes:
        click.echo()
        rows = [(each.status or each.error, each.retrying, each.dead) for each in causes]
        print_table(("failed with", "will be retried", "dead letters"), rows)
    if replay.state == "PAUSED" and replay.paused_reason:
        print_to_stderr(_explain_auto_pause(replay))


def _counts_of(progress: ReplayProgress) -> tuple[int, ...]:
    outcomes = progress.arrived, progress.failed_again
    return *outcomes, progress.in_flight, progress.not_started, progress.skipped


def follow_replay(db: Session, started: Replay) -> Replay:
    """Show progress until a replay has ended, is paused or can send nothing for now.

    Raises:
        ConflictError: it paused itself.
    """
    with _progress_display() as display:
        while True:
            replay = ops.bulk.get_action(db, Replay, started.id)
            has_worker = ops.bulk.has_worker(db)
            sentence = describe_progress(replay, has_worker=has_worker)
            if replay.state != "RUNNING" or replay.is_only_waiting or not has_worker:
                break
            display(replay.progress, sentence)
            threading.Event().wait(_POLL_SECONDS)
    print_to_stderr(f"{sentence}.")
    if replay.retrying:
        print_to_stderr(f"Of those that failed, {replay.retrying:,} will be retried.")
    if replay.state == "PAUSED" and replay.paused_reason:
        raise ConflictError(_explain_auto_pause(replay))
    if replay.state == "PAUSED":
        print_to_stderr(f"It was paused. To go on, run: fencepost replay resume {replay.id}")
    elif replay.state == "RUNNING" and not has_worker:
        print_to_stderr(f"No worker is alive: replay {replay.id} will continue when one starts.")
    elif replay.state == "RUNNING":
        print_to_stderr(f"It goes on by itself. To see it, run: fencepost replay show {replay.id}")
    return replay


@contextmanager
def _progress_display() -> Iterator[Callable[[ReplayProgress, str], None]]:
    """Yield a function that redraws a bar on a terminal, and elsewhere prints a line at times."""
    if not sys.stderr.isatty():
        printed_at = time.monotonic()

        def print_at_times(_: ReplayProgress, sentence: str) -> None:
            nonlocal printed_at
            if time.monotonic() - printed_at >= _SECONDS_BETWEEN_LINES:
                printed_at = time.monotonic()
                print_to_stderr(f"{sentence}.")

        yield print_at_times
        return
    from rich.console import Console
    from rich.live import Live

    with Live(console=Console(stderr=True, highlight=False), transient=True) as live:
        yield lambda progress, sentence: live.update(f"{_draw_bar(progress)} {sentence}")


def _draw_bar(progress: ReplayProgress) -> str:
    """Return the page's bar in rich's markup."""
    portions = {
        "green": progress.arrived,
        "red": progress.failed_again,
        "blue": progress.in_flight,
        "white": progress.skipped,
        "bright_black": progress.not_started,
    }
    total = max(1, sum(portions.values()))
    bar = ""
    counted = drawn = 0
    for colour, count in portions.items():
        counted += count
        width = round(_BAR_WIDTH * counted / total) - drawn
        drawn += width
        bar += f"[{colour}]{('-' if colour == 'bright_black' else '#') * width}[/]"
    return bar


def _explain_auto_pause(replay: Replay) -> str:
    """Return why a replay has paused itself, and how to go on."""
    return (
        f"Replay {replay.id} paused itself: {replay.paused_reason}."
        f" To go on, run: fencepost replay resume {replay.id}"
    )


def _add_state_change_command(verb: bulk.PauseResumeOrCancel, summary: str) -> None:
    example = f"fencepost replay {verb} {_EXAMPLE_ID}"

    @replay_command.command(verb, help=summary, examples=(example,))
    @click.argument("replay_id", metavar="ID", type=click.UUID)
    @json_option
    def change_replay_state(replay_id: UUID, *, as_json: bool) -> None:
        with open_session() as db:
            replay = ops.bulk.change_action_state(db, Replay, replay_id, verb)
        if as_json:
            from fencepost.shapes.convert import bulk_replay_json

            print_json(bulk_replay_json(replay))
        else:
            click.echo(f"replay {replay.id}: {replay.state}, {replay.remaining} not sent")


_add_state_change_command(
    "pause", "Pause a replay. Sending stops within ten seconds, apart from open requests."
)
_add_state_change_command("resume", "Resume a replay, also one that has paused itself.")
_add_state_change_command("cancel", "End a replay. What it has not sent stays as it was.")
