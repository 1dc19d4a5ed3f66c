"""``fencepost dlq``: list dead letters, and replay or discard them in bulk. Also backfills."""

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final

import click
from psycopg import Rollback

from fencepost import operations as ops
from fencepost.cli.filtering import (
    build_filter,
    dlq_filter_options,
    note_if_period_is_empty,
    pagination_options,
    print_deliveries,
)
from fencepost.cli.replay import follow_replay
from fencepost.cli.root import CommandWithExamples, GroupWithExamples
from fencepost.cli.session import Session, open_session
from fencepost.cli.terminal import (
    combine_options,
    json_option,
    print_json,
    print_to_stderr,
    require_typed_confirmation,
    show_progress,
    tenant_option,
    yes_option,
)
from fencepost.deliveries.explanation import summarize_skip_reasons
from fencepost.deliveries.filters import DeliveryFilter, parse_time_bound
from fencepost.deliveries.states import State
from fencepost.deliveries.unsent import UnsentCounts, is_of_unsent
from fencepost.errors import ConflictError
from fencepost.models import BulkAction, Discard, Replay
from fencepost.store.configuration.subscriptions import get_subscription_by_id_or_name
from fencepost.store.sending import bulk

_DEFAULT_AUDIT_REASON: Final = "from the command line"
_UNIX_EPOCH: Final = "1970-01-01T00:00Z"
_PROGRESS_POLL_SECONDS: Final = 0.25
_MAX_LISTED_BULK_ACTIONS: Final = 3
_COUNTS_SHOWN_FOR_DRAFT: Final = ("matched", "eligible", "not_eligible", "discarded", "unsent")

_bulk_action_options = combine_options(
    dlq_filter_options,
    click.option("--reason", metavar="TEXT", help="Reason to record in each timeline."),
    click.option("--dry-run", is_flag=True, help="Count the matches without changing anything."),
    yes_option,
    json_option,
)


def _confirm_and_start_action[BulkActionT: BulkAction](
    db: Session,
    draft: Callable[[], BulkActionT],
    describe: Callable[[BulkActionT], str],
    *,
    dry_run: bool,
    yes: bool,
) -> BulkActionT:
    """Draft a bulk action, have the user confirm its count, and start it.

    On a dry run, or if nothing is eligible, the draft is rolled back and returned.
    """
    with ExitStack() as stack:
        stack.enter_context(db.transaction())
        try:
            action = draft()
        except ConflictError:
            stack.close()  # commit, so that the audit log keeps the refusal
            raise
        is_empty = not action.eligible and not is_of_unsent(action)
        if dry_run or is_empty:
            raise Rollback
    note = " This is a dry run, so nothing is changed." if dry_run else ""
    print_to_stderr(describe(action) + note)
    if dry_run or is_empty:
        return action
    kind = type(action)
    count = ops.bulk.count_to_confirm(db, action)
    for other in ops.bulk.list_competing_actions(db, action, _MAX_LISTED_BULK_ACTIONS):
        print_to_stderr(
            f"{bulk.action_kind_and_id(other)} is not finished yet; it has {other.remaining} to go."
        )
    try:
        require_typed_confirmation(
            f"{kind.thing} {count}", str(count), yes=yes, hint="preview with --dry-run, then"
        )
    except click.ClickException, click.Abort:
        ops.bulk.change_action_state(db, kind, action.id, "cancel")
        raise
    terms = {"confirm": action.eligible}
    (started,) = ops.bulk.start_drafts(db, kind, {action.id: terms}, asked={"confirm": count})
    return started


@click.group("dlq", cls=GroupWithExamples)
def dlq_command() -> None:
    """List, replay and discard dead letters.

    The dead letter queue (DLQ) holds the deliveries that will not be retried automatically.
    """


@dlq_command.command(
    "list",
    examples=(
        "fencepost dlq list --subscription shop --error http_5xx",
        "fencepost dlq list --tenant acme --from -24h --json",
    ),
)
@dlq_filter_options
@pagination_options
@json_option
def list_(**options: object) -> None:
    """List dead letters, newest first.

    --from and --to refer to the time a delivery entered the DLQ. To include discarded deliveries,
    use `fencepost delivery list --state dlq`.
    """
    with open_session() as db:
        print_deliveries(db, _dead_letter_filter(db, options), options)


def _dead_letter_filter(
    db: Session, filters: Mapping[str, Any], *, is_strict: bool = False
) -> DeliveryFilter:
    return replace(
        build_filter(db, filters, is_strict=is_strict), state=(State.DLQ,), discarded=False
    )


@dlq_command.command(
    "replay",
    examples=(
        "fencepost dlq replay --subscription shop --dry-run",
        "fencepost dlq replay --subscription shop --reason 'shop is fixed' --yes",
        "fencepost dlq replay --tenant acme --from -2d --with-retrying",
        "fencepost dlq replay --error timeout --from -24h --rate 50",
    ),
)
@_bulk_action_options
@click.option("--rate", type=float, metavar="N", help="Deliveries per second per subscription.")
@click.option("--newest-first", is_flag=True, help="Replay the newest dead letters first.")
@click.option(
    "--with-retrying",
    is_flag=True,
    help="Also send now what failed and waits for a retry. Then --from applies to the last"
    " failure, and --to to the time of publishing.",
)
def replay(*, with_retrying: bool, dry_run: bool, yes: bool, as_json: bool, **options: Any) -> None:  # noqa: ANN401
    """Send all matching dead letters again.

    Shows the count and asks you to type it to confirm. Each delivery gets a full set of attempts;
    discarded ones are skipped. Shows the progress until each has had an attempt, or the replay is
    paused or only waits. Workers run the replay, so it continues if you interrupt this command.
    """
    with open_session() as db:
        scope = _dead_letter_filter(db, options, is_strict=True)
        failed_since = None
        retrying = replace(scope, state=(State.RETRIED,), since=None, until=None)
        if with_retrying:
            failed_since = bulk.parse_past_time(db.conn, "from", options["since"] or _UNIX_EPOCH)
            scope = replace(scope, since=None)
        elif ops.deliveries.list_delivery_page(db, retrying, limit=1).rows:
            print_to_stderr(
                "Other deliveries still wait for a retry. To send them now, add --with-retrying."
            )
        draft = partial(
            ops.bulk.draft_replay,
            db,
            scope,
            failed_since=failed_since,
            reason=options["reason"] or _DEFAULT_AUDIT_REASON,
            rate=options["rate"],
            newest_first=options["newest_first"],
        )
        action = _confirm_and_start_action(
            db, draft, _describe_replay_draft, dry_run=dry_run, yes=yes
        )
        _await_replay_and_summarize(db, action, as_json=as_json)


@click.command(
    "backfill",
    cls=CommandWithExamples,
    examples=(
        "fencepost subscription backfill shop --from -7d --dry-run",
        "fencepost subscription backfill billing --tenant acme --from -24h --yes",
    ),
)
@click.argument("subscription")
@tenant_option("Look for the name among this tenant's subscriptions.")
@click.option(
    "--from", "--since", "since", required=True, metavar="TIME", help="A timestamp, or -24h."
)
@click.option("--to", "until", default="-0s", metavar="TIME", help="Leave out later events.")
@click.option("--rate", type=float, metavar="N", help="Deliveries per second.")
@click.option("--reason", metavar="TEXT", help="Reason to record in the audit log.")
@click.option("--dry-run", is_flag=True, help="Count the events without changing anything.")
@yes_option
@json_option
def backfill(*, dry_run: bool, yes: bool, as_json: bool, **options: Any) -> None:  # noqa: ANN401
    """Send a subscription the events that it missed.

    These are the retained events that it would get today but has no delivery for. Shows the count
    and asks you to type it to confirm. Workers run it as a replay, whose progress is shown.
    """
    with open_session() as db:
        since = parse_time_bound("from", options["since"])
        until = parse_time_bound("to", options["until"])
        note_if_period_is_empty(db, DeliveryFilter(since=since, until=until))
        draft = partial(
            ops.bulk.draft_backfill,
            db,
            get_subscription_by_id_or_name(db.conn, options["subscription"], options["tenant"]).id,
            bulk.parse_past_time(db.conn, "from", options["since"]),
            bulk.parse_past_time(db.conn, "to", options["until"]),
            reason=options["reason"] or _DEFAULT_AUDIT_REASON,
            rate=options["rate"],
        )
        action = _confirm_and_start_action(
            db, draft, _describe_replay_draft, dry_run=dry_run, yes=yes
        )
        _await_replay_and_summarize(db, action, as_json=as_json)


def _await_replay_and_summarize(db: Session, action: Replay, *, as_json: bool) -> None:
    if action.state != "DRAFT":
        with _explaining_ctrl_c(action):
            action = _raise_if_action_failed(follow_replay(db, action))
    for hold in ops.holds.list_standing_holds(db):
        print_to_stderr(f"Sending of {hold.subject} is on hold. Such events wait for its release.")
    if as_json:
        from fencepost.shapes.convert import bulk_replay_json

        _print_bulk_action_json(bulk_replay_json(action))
    elif action.state == "DRAFT":
        click.echo(f"0 queued{_word_again_unless_backfill(action)}")
    else:
        remaining_label = "not sent" if action.state == "CANCELLED" else "to go"
        click.echo(
            f"replay {action.id}: {action.state}, {action.requeued}"
            f" queued{_word_again_unless_backfill(action)},"
            f" {action.skipped} skipped, {action.remaining} {remaining_label}"
        )


def _print_bulk_action_json(action: Mapping[str, object]) -> None:
    """Print a bulk action as JSON. A draft was rolled back, so print only its counts."""
    is_draft = action["state"] == "DRAFT"
    print_json(
        {
            name: value
            for name, value in action.items()
            if name in _COUNTS_SHOWN_FOR_DRAFT or not is_draft
        }
    )


def _describe_dlq_match_count(draft: BulkAction) -> str:
    return "1 dead letter matches" if draft.matched == 1 else f"{draft.matched} dead letters match"


@contextmanager
def _explaining_ctrl_c(action: BulkAction) -> Iterator[None]:
    """Ctrl-C does not stop the bulk action, so explain how to cancel it."""
    try:
        yield
    except KeyboardInterrupt:
        if isinstance(action, Replay):
            cancel_hint = f"run: fencepost replay cancel {action.id}"
        else:
            cancel_hint = (
                f"cancel it on the dashboard's page /discards/{action.id}, or with"
                f" POST /api/v1/discards/{action.id}/cancel."
            )
        name = bulk.action_kind_and_id(action)
        message = f"{name} continues on the workers. To stop it, {cancel_hint}"
        raise click.ClickException(message) from None


def _word_again_unless_backfill(action: Replay) -> str:
    return "" if bulk.MISSED_SINCE_FILTER_KEY in action.filter else " again"


def _describe_replay_draft(draft: Replay) -> str:
    if bulk.MISSED_SINCE_FILTER_KEY in draft.filter:
        return f"Missed events: {draft.eligible}."
    if bulk.FAILED_SINCE_FILTER_KEY in draft.filter:
        return f"Failed deliveries: {draft.matched}, of which {draft.eligible} can be sent again."
    not_eligible = draft.matched - draft.eligible
    skip_reasons = summarize_skip_reasons(draft.not_eligible)
    skipped_note = (
        f", {not_eligible} of them cannot be sent again: {skip_reasons}" if not_eligible else ""
    )
    return f"{_describe_dlq_match_count(draft)}{skipped_note}."


def _raise_if_action_failed[BulkActionT: BulkAction](action: BulkActionT) -> BulkActionT:
    """Return the bulk action, or raise if it failed."""
    if action.state == "FAILED":
        raise ConflictError(f"{bulk.action_kind_and_id(action)} failed: {action.failure}")
    return action


@dlq_command.command(
    "discard",
    examples=(
        "fencepost dlq discard --event-type 'test.*' --dry-run",
        "fencepost dlq discard --subscription gone --reason 'customer left' --yes",
        "fencepost dlq discard --unsent --event-type 'invoice.*' --from -1h --dry-run",
    ),
)
@_bulk_action_options
@click.option(
    "--unsent",
    is_flag=True,
    help="Also discard what is queued, awaits fan-out or waits in a source. Needs"
    " --event-type and --from; times are those of publishing.",
)
def discard(*, unsent: bool, dry_run: bool, yes: bool, as_json: bool, **options: Any) -> None:  # noqa: ANN401
    """Discard all matching dead letters, or unsent events.

    Shows the count and asks you to type it to confirm. Discarded deliveries are kept, but bulk
    replays skip them. If you interrupt this command, a worker finishes the job.
    """
    counts = None
    with open_session() as db:
        if unsent:
            make = ops.bulk.draft_unsent_discard
            scope = build_filter(db, options)
        else:
            make = ops.bulk.draft_discard
            scope = _dead_letter_filter(db, options, is_strict=True)

        def draft() -> Discard:
            nonlocal counts  # read them now, since a dry run rolls the draft back
            drafted = make(db, scope, reason=options["reason"] or _DEFAULT_AUDIT_REASON)
            counts = ops.bulk.read_unsent_counts(db, drafted)
            return drafted

        action = _confirm_and_start_action(
            db, draft, lambda it: _describe_discard_draft(it, counts), dry_run=dry_run, yes=yes
        )
        if action.state != "DRAFT":
            action = _run_discard_to_end(db, action)
            counts = ops.bulk.read_unsent_counts(db, action)
        _print_discard_result(action, counts, as_json=as_json)


def _describe_discard_draft(draft: Discard, counts: UnsentCounts | None) -> str:
    if counts is None:
        return f"{_describe_dlq_match_count(draft)}, {draft.eligible} of them can be discarded."
    text = (
        f"Published from {draft.filter['from'][0]} to {draft.filter['to'][0]}.\n"
        f"Unsent deliveries: {draft.eligible}. Events awaiting fan-out: {counts.awaiting_fan_out}."
        f" Events in sources: {counts.in_sources}."
    )
    for name in counts.uncounted_sources:
        text += f" Source {name} could not be counted; the discard covers its events too."
    return "\n".join([text, *counts.warnings])


def _run_discard_to_end(db: Session, started: Discard) -> Discard:
    """Process batches until the bulk discard is done. Workers may process batches too."""
    from fencepost.store.installation.checks import is_any_worker_alive

    action = started
    sleeper = threading.Event()
    with _explaining_ctrl_c(started), show_progress("Discarding", started.eligible) as show:
        while action.state == "RUNNING":
            before = action, ops.bulk.read_unsent_counts(db, action)
            action = ops.bulk.run_discard_batch(db, action)
            show(action.discarded + action.skipped)
            if (action, ops.bulk.read_unsent_counts(db, action)) != before:
                continue
            # The remaining deliveries are locked or leased, and only a worker ends a lease.
            if is_of_unsent(action) and not is_any_worker_alive(db.conn):
                print_to_stderr("The rest is leased or locked. Workers discard it when they start.")
                break
            sleeper.wait(_PROGRESS_POLL_SECONDS)
    return _raise_if_action_failed(action)


def _print_discard_result(action: Discard, counts: UnsentCounts | None, *, as_json: bool) -> None:
    if as_json:
        from fencepost.shapes.convert import bulk_discard_json

        _print_bulk_action_json(bulk_discard_json(action, counts))
    else:
        skipped = f", {action.skipped} skipped" if action.skipped else ""
        later = counts.discarded_later if counts else 0
        click.echo(f"{action.discarded + later} discarded{skipped}")
        if (
            counts
            and action.state in {"RUNNING", "DONE"}
            and (counts.events or counts.uncounted_sources)
        ):
            click.echo("The other events are discarded at their fan-out.")
