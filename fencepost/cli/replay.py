"""``fencepost replay``: list, pause, resume and cancel bulk replays and backfills."""

from uuid import UUID

import click

from fencepost import operations as ops
from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import open_session
from fencepost.cli.terminal import (
    json_option,
    print_json,
    print_table_with_tenant_column,
    print_to_stderr,
)
from fencepost.models import Replay
from fencepost.store.configuration.tenant_names import read_tenant_names
from fencepost.store.sending import bulk


@click.group("replay", cls=GroupWithExamples)
def replay_command() -> None:
    """List, pause, resume and cancel bulk replays.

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
    if as_json:
        from fencepost.shapes.convert import bulk_replay_json

        print_json({"data": [bulk_replay_json(each) for each in replays]})
        return
    columns = ("id", "state", "left", "queued", "delivered", "failed", "started", "reason")
    print_table_with_tenant_column(
        columns, [_replay_table_row(each) for each in replays], tenants, tenant_names
    )
    for each in replays:
        if each.state == "PAUSED" and each.paused_reason:
            print_to_stderr(explain_auto_pause(each))


def _replay_table_row(replay: Replay) -> tuple[object, ...]:
    counts = replay.remaining, replay.requeued, replay.delivered, replay.failed
    return replay.id, replay.state, *counts, replay.started_at, replay.reason


def explain_auto_pause(replay: Replay) -> str:
    """Return why a replay has paused itself, and how to go on."""
    return (
        f"Replay {replay.id} paused itself: {replay.paused_reason}."
        f" To go on, run: fencepost replay resume {replay.id}"
    )


def _add_state_change_command(verb: bulk.PauseResumeOrCancel, summary: str) -> None:
    example = f"fencepost replay {verb} 01940c4e-6a53-7c1b-b3c8-0a4d1c2b3e4f"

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


_add_state_change_command("pause", "Pause a replay. What it has already queued is still sent.")
_add_state_change_command("resume", "Resume a replay, also one that has paused itself.")
_add_state_change_command("cancel", "End a replay. What it has not reached stays where it is.")
