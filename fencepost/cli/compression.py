"""``fencepost compression``: choose whether payloads are compressed before they are encrypted."""

import click

from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import open_session
from fencepost.cli.terminal import json_option, print_json
from fencepost.operations.compression import set_compression
from fencepost.store.publishing import compression


@click.group("compression", cls=GroupWithExamples)
def compression_command() -> None:
    """Choose whether payloads are stored compressed.

    A new installation compresses. Receivers get the same bytes either way. Changing it takes the
    login that migrates.
    """


@compression_command.command("show", examples=("fencepost compression show",))
@json_option
def show(*, as_json: bool) -> None:
    """Show whether this database compresses new payloads."""
    with open_session() as db:
        is_on = compression.read_choice(db.conn)
    if as_json:
        print_json({"on": is_on})
    else:
        click.echo(f"Compression is {'on' if is_on else 'off'}.")


@compression_command.command("on", examples=("fencepost compression on",))
def turn_on() -> None:
    """Compress new payloads. Stored ones stay as they are."""
    with open_session(role="owner") as db:
        set_compression(db, compress=True)
    click.echo("Compression is on. Producers follow within a minute.")


@compression_command.command("off", examples=("fencepost compression off",))
def turn_off() -> None:
    """Stop compressing new payloads. Stored ones stay as they are."""
    with open_session(role="owner") as db:
        set_compression(db, compress=False)
    click.echo("Compression is off. Producers follow within a minute.")
