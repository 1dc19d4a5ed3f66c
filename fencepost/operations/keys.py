"""Listing and rotating the encryption keys. Both need the owner role."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.encryption.kms import SETTING_NAME_BY_PURPOSE
from fencepost.errors import ConflictError, FencepostError
from fencepost.operations.context import OperationContext
from fencepost.store.configuration.keys import (
    DatabaseKeyStore,
    is_rotation_complete,
    record_rotation_complete,
)
from fencepost.store.configuration.rewrapping import (
    IDEMPOTENCY_MAC_DATA_KIND,
    REWRAPPABLE_DATA_KINDS,
    SealedDataKind,
    count_rows_by_key,
    rewrap_in_batches,
)
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.history.verify import ProgressBarFactory
from fencepost.store.relay import sources
from fencepost.store.relay.keys import count_keyless_refusals, count_source_rows
from fencepost.store.relay.visits import visit_sources
from fencepost.store.sending.workers import find_workers_lacking_seal_key

_CountsByKind = Mapping[str, Counter[str | None]]


@dataclass(frozen=True, slots=True)
class KeyListingRow:
    """A key, and how many rows of each kind it wraps."""

    setting: str
    key: str
    role: Literal["seals", "opens", "missing", "damaged"]
    wraps: dict[str, int]


@dataclass(frozen=True, slots=True)
class Rotation:
    """The number of rewrapped rows by kind, and of failures by reason."""

    rewrapped: dict[str, int]
    failures: Counter[str]


def list_keys(
    ctx: OperationContext, *, warn: Callable[[str], object]
) -> tuple[list[KeyListingRow], list[str]]:
    """Return the configured and used keys, and the sources whose rows could not be counted."""
    rings = _keyrings_by_setting(ctx, is_read_only=True)
    # Sources come first, so that a row that is relayed meanwhile is not missed.
    relay_counts, uncounted = _count_relay_rows(ctx.conn, rings)
    rows: list[KeyListingRow] = []
    for setting, ring in rings.items():
        more_counts = relay_counts if setting == "FENCEPOST_KEYS" else {}
        rows += _key_listing_rows(ctx.conn, setting, ring, more_counts)
    for name, why in uncounted.items():
        warn(f"source {name} may need any key, since {why}")
    for setting, ring in rings.items():
        if ring.kms_load_error is not None:
            warn(f"{setting}: {ring.kms_load_error}")
    return rows, list(uncounted)


def rotate_keys(ctx: OperationContext, *, watch: ProgressBarFactory) -> Rotation:
    """Rewrap all stored data with the first key of each setting. Safe to interrupt and repeat."""
    conn = ctx.conn
    rings = _keyrings_by_setting(ctx, is_read_only=False)
    _require_workers_have_keys(conn, rings)
    counts = {
        kind: count_rows_by_key(conn, kind, rings[kind.setting]) for kind in REWRAPPABLE_DATA_KINDS
    }
    for setting, ring in rings.items():
        of_setting = [counts[kind] for kind in counts if kind.setting == setting]
        _rotate_kms_key_if_needed(conn, ring, of_setting)
    active = {setting: ring.sealing_key_id for setting, ring in rings.items()}
    actor = ctx.caller.name
    write_audit_entry(conn, actor=actor, action="keys.rotate", target="-", params=active)
    totals = {
        kind: by_key.total() - by_key[active[kind.setting]]
        for kind, by_key in counts.items()
        if by_key or not kind.is_optional
    }
    rotation = _rewrap_under_active_keys(conn, rings, totals, watch)
    if not rotation.failures:
        record_rotation_complete(conn, list(active.values()))
    return rotation


def _keyrings_by_setting(ctx: OperationContext, *, is_read_only: bool) -> dict[str, Keyring]:
    key_store = DatabaseKeyStore(ctx.settings, "owner", is_read_only=is_read_only)
    return {
        "FENCEPOST_KEYS": ctx.settings.keyring(key_store),
        "FENCEPOST_ENDPOINT_KEYS": ctx.settings.endpoint_keyring(key_store),
    }


def _require_workers_have_keys(conn: Connection[Any], rings: Mapping[str, Keyring]) -> None:
    for purpose, setting in SETTING_NAME_BY_PURPOSE.items():
        if lacking := find_workers_lacking_seal_key(conn, rings[setting], purpose):
            raise ConflictError(
                f"worker {lacking[0]} lacks key {rings[setting].sealing_key_id}, so it could"
                f" not send what is rewrapped; add that key to its {setting} and restart it"
            )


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
    conn: Connection[Any], setting: str, ring: Keyring, more_counts: _CountsByKind
) -> Iterator[KeyListingRow]:
    """Yield a setting's keys in order, then the keys that are in use but not configured."""
    kinds = [
        kind
        for kind in (*REWRAPPABLE_DATA_KINDS, IDEMPOTENCY_MAC_DATA_KIND)
        if kind.setting == setting
    ]
    counts = {kind.name: count_rows_by_key(conn, kind, ring) for kind in kinds}
    for name, of_kind in more_counts.items():
        counts.setdefault(name, Counter()).update(of_kind)
    used = {key for of_kind in counts.values() for key in of_kind}
    sealing_id = ring.sealing_key_id if ring.can_seal else None
    used_ids = sorted(key for key in used if key is not None)
    for key in dict.fromkeys((*ring.key_ids, *used_ids)):
        role: Literal["seals", "opens", "missing"] = "opens" if ring.has_key(key) else "missing"
        if key == sealing_id:
            role = "seals"
        yield KeyListingRow(setting, key, role, _row_counts_for_key(counts, key))
    if None in used:
        yield KeyListingRow(setting, "?", "damaged", _row_counts_for_key(counts, None))


def _row_counts_for_key(counts: _CountsByKind, key: str | None) -> dict[str, int]:
    return {what: of_kind[key] for what, of_kind in counts.items() if of_kind[key]}


def _rotate_kms_key_if_needed(
    conn: Connection[Any], ring: Keyring, counts: Iterable[Counter[str | None]]
) -> None:
    """Create a new key if KMS holds the active key, unless resuming an interrupted rotation."""
    if ring.wrapped is None or not ring.seals_with_kms_key:
        return
    current = ring.sealing_key_id
    is_complete = all(of_kind.keys() <= {current} for of_kind in counts)
    if is_complete or is_rotation_complete(conn, current):
        ring.wrapped.rotate_sealing_key()


def _rewrap_under_active_keys(
    conn: Connection[Any],
    rings: Mapping[str, Keyring],
    totals: Mapping[SealedDataKind, int],
    watch: ProgressBarFactory,
) -> Rotation:
    rotation = Rotation({kind.name: 0 for kind in totals}, Counter())
    for kind, total in totals.items():
        if not total:
            continue
        processed = 0
        with watch(f"Rewrapping {kind.name}", total) as show:
            for batch in rewrap_in_batches(conn, rings[kind.setting], kind):
                rotation.rewrapped[kind.name] += batch.done
                rotation.failures.update(batch.failures)
                processed += batch.done + batch.failures.total()
                show(processed)
    return rotation
