"""``fencepost keys``: generate, list and rotate encryption keys."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from itertools import chain
from typing import Any, Final, Literal

import click
from psycopg import Connection

from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import Session, audit_actor_name, open_session
from fencepost.cli.terminal import (
    json_option,
    print_json,
    print_table,
    print_to_stderr,
    show_progress,
)
from fencepost.encryption.keyring import Keyring
from fencepost.encryption.kms import SETTING_NAME_BY_PURPOSE
from fencepost.encryption.transfer import RecipientPublicKey
from fencepost.errors import ConflictError, FencepostError, KeyUnavailableError
from fencepost.store.configuration.keys import (
    IDEMPOTENCY_MAC_DATA_KIND,
    REWRAPPABLE_DATA_KINDS,
    DatabaseKeyStore,
    SealedDataKind,
    count_rows_by_key,
    is_rotation_complete,
    record_rotation_complete,
    rewrap_in_batches,
)
from fencepost.store.fleet import REPLICATION_TIMEOUT_SECONDS, write_replication_mark
from fencepost.store.fleet.nodes import NodeConnections, read_resident_tenants
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.relay import sources
from fencepost.store.relay.keys import count_keyless_refusals, count_source_rows
from fencepost.store.relay.visits import visit_sources
from fencepost.store.sending.workers import find_workers_lacking_seal_key

_KEYRING_SETTING_NAMES: Final = ("keys", "endpoint_keys")
_DatabaseConnections = Sequence[Connection[Any]]
_CountsByKind = Mapping[str, Counter[str | None]]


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

    In a fleet, `list` and `rotate` cover every node, and fail if one is away.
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
    with _connect_to_all_nodes() as (db, conns, _):
        rings = _keyrings_by_setting(db, is_for_looking=True)
        # Sources come first, so that a row that is relayed meanwhile is not missed.
        relay_counts, uncounted = _count_relay_rows(db.conn, rings)
        more_counts = {"FENCEPOST_KEYS": relay_counts}
        lines = [
            line
            for setting, ring in rings.items()
            for line in _key_listing_rows(conns, setting, ring, more_counts.get(setting, {}))
        ]
        for name, why in uncounted.items():
            print_to_stderr(f"fencepost: source {name} may need any key, since {why}")
        for setting, ring in rings.items():
            if ring.kms_load_error is not None:
                print_to_stderr(f"fencepost: {setting}: {ring.kms_load_error}")
    if as_json:
        gaps = {"uncounted_sources": list(uncounted)} if uncounted else {}
        print_json({"data": [asdict(line) for line in lines], **gaps})
        return
    print_table(
        ("setting", "key", "role", "wraps"),
        [
            (line.setting, line.key, line.role, _format_wrapped_row_counts(line.wraps))
            for line in lines
        ],
    )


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
    failures: Counter[str] = Counter()
    rewrapped_counts: dict[str, int] = {}
    with _connect_to_all_nodes() as (db, conns, reached):
        rings = _keyrings_by_setting(db)
        _require_workers_have_keys(conns, rings)
        counts = {
            kind: _count_rows_by_key(conns, kind, rings[kind.setting])
            for kind in REWRAPPABLE_DATA_KINDS
        }
        for setting, ring in rings.items():
            _rotate_kms_key_if_needed(
                db,
                ring,
                [counts[kind] for kind in REWRAPPABLE_DATA_KINDS if kind.setting == setting],
            )
        active_key_ids = {setting: ring.sealing_key_id for setting, ring in rings.items()}
        # Every node must have the new keys before any row is rewrapped with them.
        _wait_for_replication(db, reached)
        write_audit_entry(
            db.conn,
            actor=audit_actor_name(),
            action="keys.rotate",
            target="-",
            params=active_key_ids,
        )
        for kind in REWRAPPABLE_DATA_KINDS:
            total = counts[kind].total() - counts[kind][active_key_ids[kind.setting]]
            if counts[kind] or not kind.is_optional:
                target_conns = conns[:1] if kind.is_copied else conns
                rewrapped_counts[kind.name] = _rewrap_under_active_key(
                    target_conns, rings[kind.setting], kind, total, failures
                )
        _wait_for_replication(db, reached)
        if not failures:
            record_rotation_complete(db.conn, list(active_key_ids.values()))
    if as_json:
        print_json({"wrapped_anew": rewrapped_counts, "failures": dict(failures)})
    else:
        print_table(("what", "rewrapped"), list(rewrapped_counts.items()))
    if failures:
        reasons = "; ".join(f"{count} times: {reason}" for reason, count in failures.items())
        raise KeyUnavailableError(f"some rows could not be rewrapped: {reasons}")


@dataclass(frozen=True, slots=True)
class _KeyListingRow:
    """A row of ``keys list``."""

    setting: str
    key: str
    role: Literal["seals", "opens", "missing", "damaged"]
    wraps: dict[str, int]


@contextmanager
def _connect_to_all_nodes() -> Iterator[tuple[Session, _DatabaseConnections, NodeConnections]]:
    """Yield a session on the owner, and a connection to every database, the owner's first.

    Raises if a tenant moves, since its rows could then be missed on both nodes.
    """
    with open_session(require=_KEYRING_SETTING_NAMES, role="owner") as db:
        reached = db.connect_to_all_nodes()
        db.switch_to_owner_node()
        reached.require_all_reachable("it may need any of the keys")
        before = _read_node_tenant_pairs(reached)
        yield db, list(reached.conns.values()) or [db.conn], reached
        if moved := before - _read_node_tenant_pairs(reached):
            raise ConflictError(f"tenant {min(moved)[1]!r} has moved meanwhile; run this again")


def _read_node_tenant_pairs(connections: NodeConnections) -> set[tuple[str, str]]:
    homes = set()
    for name, conn in connections.conns.items():
        for resident in read_resident_tenants(conn):
            if resident.is_moving:
                raise ConflictError(
                    f"tenant {resident.tenant!r} is moving; run this after its move"
                )
            if resident.state == "here":
                homes.add((name, resident.tenant))
    return homes


def _require_workers_have_keys(conns: _DatabaseConnections, rings: Mapping[str, Keyring]) -> None:
    for purpose, setting in SETTING_NAME_BY_PURPOSE.items():
        for conn in conns:
            if lacking := find_workers_lacking_seal_key(conn, rings[setting], purpose):
                raise ConflictError(
                    f"worker {lacking[0]} lacks key {rings[setting].sealing_key_id}, so it could"
                    f" not send what is rewrapped; add that key to its {setting} and restart it"
                )


def _wait_for_replication(db: Session, connections: NodeConnections) -> None:
    mark = write_replication_mark(db.conn)
    if not mark:
        return
    if behind := connections.wait_for_replication(mark, seconds=5 * REPLICATION_TIMEOUT_SECONDS):
        raise ConflictError(
            f"changes do not reach node {behind[0]}, so it still needs the old keys;"
            " see: fencepost doctor, then run this again"
        )


def _count_rows_by_key(
    conns: _DatabaseConnections, kind: SealedDataKind, ring: Keyring
) -> Counter[str | None]:
    """Count rows by key on all nodes. For replicated rows, take the highest count, not the sum."""
    counts: Counter[str | None] = Counter()
    for conn in conns:
        node_counts = count_rows_by_key(conn, kind, ring)
        counts = counts | node_counts if kind.is_copied else counts + node_counts
    return counts


def _keyrings_by_setting(db: Session, *, is_for_looking: bool = False) -> dict[str, Keyring]:
    key_store = DatabaseKeyStore(db.settings, "owner", is_read_only=is_for_looking)
    return {
        "FENCEPOST_KEYS": db.settings.keyring(key_store),
        "FENCEPOST_ENDPOINT_KEYS": db.settings.endpoint_keyring(key_store),
    }


def _count_relay_rows(
    conn: Connection[Any], rings: Mapping[str, Keyring]
) -> tuple[_CountsByKind, dict[str, str]]:
    """Count the rows that need their producer's key. Also return why a source was not counted."""
    ring = rings["FENCEPOST_KEYS"]
    counts = {}
    uncounted = {}
    specs = []
    for source in sources.list_sources(conn):
        try:
            specs.append(
                sources.read_source_settings(conn, rings["FENCEPOST_ENDPOINT_KEYS"], source)
            )
        except FencepostError as error:
            uncounted[source.name] = str(error)
    results = visit_sources(specs, lambda _, outbox: count_source_rows(outbox, ring), seconds=60)
    for name, found in results.items():
        if isinstance(found, Counter):
            counts[f"rows in source {name}"] = found
        else:
            uncounted[name] = str(found)
    counts["refused rows"] = count_keyless_refusals(conn, ring)
    return counts, uncounted


def _key_listing_rows(
    conns: _DatabaseConnections, setting: str, ring: Keyring, more_counts: _CountsByKind
) -> Iterator[_KeyListingRow]:
    """Yield a setting's keys in order, then the keys that are in use but not configured."""
    kinds = [
        kind
        for kind in (*REWRAPPABLE_DATA_KINDS, IDEMPOTENCY_MAC_DATA_KIND)
        if kind.setting == setting
    ]
    counts = {kind.name: _count_rows_by_key(conns, kind, ring) for kind in kinds}
    for name, of_kind in more_counts.items():
        counts.setdefault(name, Counter()).update(of_kind)
    used = {key for of_kind in counts.values() for key in of_kind}
    sealing_id = ring.sealing_key_id if ring.can_seal else None
    used_ids = sorted(key for key in used if key is not None)
    for key in dict.fromkeys((*ring.key_ids, *used_ids)):
        role: Literal["seals", "opens", "missing"] = "opens" if ring.has_key(key) else "missing"
        if key == sealing_id:
            role = "seals"
        yield _KeyListingRow(setting, key, role, _row_counts_for_key(counts, key))
    if None in used:
        yield _KeyListingRow(setting, "?", "damaged", _row_counts_for_key(counts, None))


def _row_counts_for_key(counts: _CountsByKind, key: str | None) -> dict[str, int]:
    return {what: of_kind[key] for what, of_kind in counts.items() if of_kind[key]}


def _format_wrapped_row_counts(wraps: Mapping[str, int]) -> list[str]:
    return [f"{count} {what}" for what, count in wraps.items()]


def _rotate_kms_key_if_needed(
    db: Session, ring: Keyring, counts: Iterable[Counter[str | None]]
) -> None:
    """Create a new key if KMS holds the active key, unless resuming an interrupted rotation."""
    if ring.wrapped is None or not ring.seals_with_kms_key:
        return
    current = ring.sealing_key_id
    is_complete = all(of_kind.keys() <= {current} for of_kind in counts)
    if is_complete or is_rotation_complete(db.conn, current):
        ring.wrapped.rotate_sealing_key()


def _rewrap_under_active_key(
    conns: _DatabaseConnections,
    ring: Keyring,
    kind: SealedDataKind,
    total: int,
    failures: Counter[str],
) -> int:
    if not total:
        return 0
    rewrapped_count = processed_count = 0
    with show_progress(f"Rewrapping {kind.name}", total) as show:
        for batch in chain.from_iterable(rewrap_in_batches(conn, ring, kind) for conn in conns):
            failures.update(batch.failures)
            rewrapped_count += batch.done
            processed_count += batch.done + batch.failures.total()
            show(processed_count)
    return rewrapped_count
