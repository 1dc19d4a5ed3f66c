"""``fencepost compression``: choose whether payloads are compressed before they are encrypted."""

from __future__ import annotations

import click

from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import open_session
from fencepost.cli.terminal import json_option, print_json
from fencepost.operations.compression import set_compression
from fencepost.store.publishing import compression


@click.group("compression", cls=GroupWithExamples)
def compression_command() -> None:
    """Choose whether payloads are stored compressed.

    A new installation compresses, and an upgraded one waits for `on`. Receivers get the same bytes
    either way. Changing it takes the login that migrates, and every node of a fleet.
    """


@compression_command.command("show", examples=("fencepost compression show",))
@json_option
def show(*, as_json: bool) -> None:
    """Show whether this database compresses new payloads."""
    with open_session() as db:
        is_on = bool(compression.read_choice(db.conn))
    if as_json:
        print_json({"on": is_on})
    else:
        click.echo(f"Compression is {'on' if is_on else 'off'}.")


@compression_command.command("on", examples=("fencepost compression on",))
def turn_on() -> None:
    """Compress new payloads. After this, you cannot return to 0.5.0.

    Refuses while a worker of 0.5.0 runs. Upgrade the dashboards first too, since those of 0.5.0
    then report that they are not ready. Producers of every release go on.
    """
    with open_session(role="owner") as db:
        set_compression(db, compress=True)
    click.echo("Compression is on. Producers follow within a minute.")
    click.echo("Workers of 0.5.0 no longer start, and its dashboards report not ready.")
    click.echo("Upgrade its commands too: their `keys list` calls compressed payloads damaged.")


@compression_command.command("off", examples=("fencepost compression off",))
def turn_off() -> None:
    """Stop compressing new payloads. Stored ones stay as they are."""
    with open_session(role="owner") as db:
        set_compression(db, compress=False)
        click.echo("Compression is off. Producers follow within a minute.")
        if not compression.admits_old_programs(db.conn):
            click.echo("Stored payloads stay as they are, so workers of 0.5.0 still do not start.")
