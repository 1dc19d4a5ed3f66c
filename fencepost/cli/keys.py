"""``fencepost keys``: generate, list and rotate encryption keys."""

from dataclasses import asdict
from typing import Final

import click

from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import open_session
from fencepost.cli.terminal import (
    json_option,
    print_json,
    print_table,
    print_to_stderr,
    show_progress,
)
from fencepost.encryption.keyring import Keyring
from fencepost.encryption.transfer import RecipientPublicKey
from fencepost.errors import KeyUnavailableError
from fencepost.operations import keys

_KEYRING_SETTING_NAMES: Final = ("keys", "endpoint_keys")


@click.group(
    "keys",
    cls=GroupWithExamples,
    examples=(
        "fencepost keys generate   # a new key to append to the setting",
        "fencepost keys rotate     # once it is the first key in every process",
        "fencepost keys list       # check that the old key is unused",
    ),
)
def keys_command() -> None:
    """Generate, list and rotate encryption keys.

    In FENCEPOST_KEYS and FENCEPOST_ENDPOINT_KEYS, the first key encrypts and every key decrypts.

    To rotate, append a new key in every process. Once they all have it, move it to the front and
    run `fencepost keys rotate`. Then remove the old key.
    """


@keys_command.command("generate", examples=("fencepost keys generate",))
def generate() -> None:
    """Print a new key as `id:base64key`, without storing it."""
    click.echo(Keyring.generate_key_setting())


@keys_command.command("public", examples=("fencepost keys public",))
def public() -> None:
    """Print the public key that `fencepost export --seal-for` needs elsewhere.

    It is derived from the current endpoint key, and is no secret.
    """
    with open_session(require=("endpoint_keys",)) as db:
        click.echo(RecipientPublicKey.from_keyring(db.endpoint_keyring))


@keys_command.command("list", examples=("fencepost keys list", "fencepost keys list --json"))
@json_option
def list_keys(*, as_json: bool) -> None:
    """List the keys and how many rows use each.

    Scans every encrypted row. The role `seals` marks the key that encrypts, `opens` one that only
    decrypts, and `missing` one that is in use but not configured; its deliveries wait for it.

    Rows in sources are counted too. They are not rotated, so they need their key until they leave.
    A source that cannot be read is named, and may need any key.

    Events' idempotency keys are not rotated, and expire with their events. Without their key, a
    repeated publish is compared only by its event type, content type and length.
    """
    with open_session(require=_KEYRING_SETTING_NAMES, role="owner") as db:
        rows, uncounted = keys.list_keys(db, warn=lambda why: print_to_stderr(f"fencepost: {why}"))
    if as_json:
        gaps = {"uncounted_sources": uncounted} if uncounted else {}
        print_json({"data": [asdict(row) for row in rows], **gaps})
    else:
        print_table(("setting", "key", "role", "wraps"), [_key_table_row(row) for row in rows])


def _key_table_row(row: keys.KeyListingRow) -> tuple[object, ...]:
    wraps = [f"{count} {what}" for what, count in row.wraps.items()]
    return row.setting, row.key, row.role, wraps


@keys_command.command("rotate", examples=("fencepost keys rotate",))
@json_option
def rotate(*, as_json: bool) -> None:
    """Rewrap all stored data with the first key of each setting.

    Only the data keys of payloads, references, URLs, headers, signing secrets, responses and the
    API's kept answers are re-encrypted. With AWS KMS a new key is created first, and every process
    picks it up.

    Works in batches while workers run, and is safe to interrupt and rerun. It refuses to start
    while a running worker lacks the new key. Requires the privileges of the tables' owner.
    """
    with open_session(require=_KEYRING_SETTING_NAMES, role="owner") as db:
        rotation = keys.rotate_keys(db, watch=show_progress)
    failures = rotation.failures
    if as_json:
        print_json({"wrapped_anew": rotation.rewrapped, "failures": dict(failures)})
    else:
        print_table(("what", "rewrapped"), list(rotation.rewrapped.items()))
    if failures:
        reasons = "; ".join(f"{count} times: {reason}" for reason, count in failures.items())
        raise KeyUnavailableError(f"some rows could not be rewrapped: {reasons}")
