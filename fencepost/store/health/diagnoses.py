"""Reads the health of subscriptions, and records why workers give deliveries back."""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.reasons import (
    REASON_BY_CODE,
    ResponsibleParty,
    WhereDetected,
    reason_for_code,
)
from fencepost.health import diagnosis
from fencepost.health.alerts import AlertKind
from fencepost.health.diagnosis import (
    HealthDiagnosis,
    IncidentSummary,
    Problem,
    SubscriptionHealthFacts,
    UnhealthySubscriptions,
)
from fencepost.health.incidents import FAILURE_RATE_WINDOW, RELAPSE_WINDOW, HealthStatus
from fencepost.store.pruning import delete_batch
from fencepost.store.queries import encode_text_array, encode_uuid_array, load_named_statements
from fencepost.store.rows import (
    fetch_column,
    fetch_one,
    is_bound_to_tenant,
    read_database_time,
)
from fencepost.store.sending.refused_rows import write_batch_bisecting

_SQL = load_named_statements("health/diagnoses.sql")

RELEASE_REASON_WRITE_INTERVAL: Final = timedelta(seconds=5)
"""The interval at which a worker records the same release reason for the same subscription."""

MAX_SUBSCRIPTIONS_DIAGNOSED: Final = 5_000
"""Pages and metrics diagnose at most this many delayed subscriptions, and estimate the rest."""

MAX_LISTED_PER_HEALTH_STATUS: Final = 500
"""Pages and metrics list this many subscriptions per health status, and only count the rest."""

_SUBSCRIPTIONS_PER_BATCH: Final = 1_000
# Stands in for "now" in a diagnosis without waiting deliveries, where the time does not matter.
_PLACEHOLDER_NOW: Final = datetime.fromtimestamp(0, UTC)
_COMMON_QUERY_PARAMS: Final[dict[str, Any]] = {
    "recent": FAILURE_RATE_WINDOW,
    "lost_for": RELAPSE_WINDOW,
    "losses": [
        code
        for code, reason in REASON_BY_CODE.items()
        if reason.source is WhereDetected.FAILURE and reason.whose is not ResponsibleParty.RECEIVER
    ],
    "late": diagnosis.WAIT_PROBLEM_THRESHOLD,
    "fresh": 3 * RELEASE_REASON_WRITE_INTERVAL,
    "newest": 10,  # how many of a subscription's recent dead letters to examine
    "maximum": 1_000,  # the most outbox rows, and rows set aside after errors, to examine
}


class ReleasedDelivery(NamedTuple):
    """A delivery that a worker gave back."""

    delivery_id: UUID
    reason: str
    message: str | None


class SubscriptionPauseCounts(NamedTuple):
    """How many subscriptions exist, and how many are stopped in each way.

    Attributes:
        gone: those that a 410 has turned off.
        failing: those of the ``paused`` that a worker has paused.
    """

    total: int
    paused: int
    tenant_paused: int
    gone: int
    failing: int


def diagnose_subscriptions(
    conn: Connection[Any], subs: Collection[UUID], *, may_wait: bool = True
) -> Mapping[UUID, HealthDiagnosis]:
    """Return the health of each of these subscriptions, except removed ones.

    Pass ``may_wait=False`` to skip the slow search for waiting deliveries, if a survey has shown
    that these subscriptions have none.
    """
    ids = list(subs)
    diagnoses = dict[UUID, HealthDiagnosis]()
    for first in range(0, len(ids), _SUBSCRIPTIONS_PER_BATCH):
        diagnoses |= _diagnose_subscription_batch(
            conn, ids[first : first + _SUBSCRIPTIONS_PER_BATCH], may_wait=may_wait
        )
    return diagnoses


def read_diagnoses_of_tenants(
    conn: Connection[Any], tenants: Collection[str]
) -> Mapping[UUID, HealthDiagnosis]:
    """Return the health of every subscription of these tenants."""
    return diagnose_subscriptions(conn, _subscription_ids_of_tenants(conn, tenants))


def survey_subscription_health(
    conn: Connection[Any],
    *,
    tenant: str | None = None,
    sub: UUID | None = None,
    maximum: int | None = MAX_SUBSCRIPTIONS_DIAGNOSED,
) -> UnhealthySubscriptions:
    """Find the unhealthy subscriptions. A request bound to a tenant must pass ``tenant``."""
    if tenant is not None:
        tenant_sub_ids = [
            id_ for id_ in _subscription_ids_of_tenants(conn, [tenant]) if sub in {None, id_}
        ]
        return UnhealthySubscriptions(
            _only_unhealthy_diagnoses(diagnose_subscriptions(conn, tenant_sub_ids))
        )
    if sub is not None:
        return UnhealthySubscriptions(
            _only_unhealthy_diagnoses(diagnose_subscriptions(conn, [sub]))
        )
    delayed_ids = fetch_column(conn, _SQL.list_possibly_delayed_subscriptions, _COMMON_QUERY_PARAMS)
    examined = delayed_ids[:maximum]
    max_named = MAX_LISTED_PER_HEALTH_STATUS if maximum else maximum
    from_incidents = _diagnose_from_incidents(conn, delayed_ids, max_listed=max_named)
    diagnoses = {
        **from_incidents.found,
        **_only_unhealthy_diagnoses(diagnose_subscriptions(conn, examined)),
    }
    estimates = from_incidents.estimates
    if unexamined_count := len(delayed_ids) - len(examined):
        sample = examined[-_SUBSCRIPTIONS_PER_BATCH:]
        counts = diagnosis.count_by_health_and_reason(
            diagnoses[id_] for id_ in sample if id_ in diagnoses
        )
        estimates.update(
            {word: round(n * unexamined_count / len(sample)) for word, n in counts.items()}
        )
    return UnhealthySubscriptions(diagnoses, estimates)


def survey_blocked(conn: Connection[Any]) -> UnhealthySubscriptions:
    """Diagnose only the subscriptions that the alert ``deliveries.blocked`` may be about.

    Workers call this while they send, so it skips those that only have an incident or a long queue.
    """
    other_reasons = [
        code for code, each in REASON_BY_CODE.items() if each.alert != AlertKind.DELIVERIES_BLOCKED
    ]
    params = _COMMON_QUERY_PARAMS | {"other_reasons": other_reasons}
    suspects = fetch_column(conn, _SQL.list_possibly_delayed_subscriptions, params)
    ids: list[UUID] = []
    for first in range(0, len(suspects), _SUBSCRIPTIONS_PER_BATCH):
        batch = suspects[first : first + _SUBSCRIPTIONS_PER_BATCH]
        ids += fetch_column(
            conn,
            _SQL.list_possibly_blocked_subscriptions,
            params | {"subs": encode_uuid_array(batch)},
        )
    return UnhealthySubscriptions(_only_unhealthy_diagnoses(diagnose_subscriptions(conn, ids)))


def _only_unhealthy_diagnoses(
    diagnoses: Mapping[UUID, HealthDiagnosis],
) -> dict[UUID, HealthDiagnosis]:
    ok_statuses = {HealthStatus.HEALTHY, HealthStatus.PAUSED}
    return {id_: each for id_, each in diagnoses.items() if each.health not in ok_statuses}


def _diagnose_from_incidents(
    conn: Connection[Any], delayed_ids: Sequence[UUID], *, max_listed: int | None
) -> UnhealthySubscriptions:
    """Diagnose subscriptions from their incidents alone, except those that may be delayed."""
    params = {"suspects": encode_uuid_array(delayed_ids), "named": max_listed}
    diagnoses = {}
    unlisted_counts = Counter[str]()
    rows = conn.execute(_SQL.diagnose_from_incidents, params, binary=True)
    for unlisted_count, id_, name, tenant, tenant_name, *incident_columns in rows:
        trouble = IncidentSummary(*incident_columns)
        result = diagnosis.diagnose_subscription(
            SubscriptionHealthFacts(
                _PLACEHOLDER_NOW, name, tenant, trouble=trouble, tenant_name=tenant_name
            )
        )
        if unlisted_count:
            unlisted_counts.update(
                dict.fromkeys(diagnosis.count_by_health_and_reason([result]), unlisted_count)
            )
        else:
            diagnoses[id_] = result
    return UnhealthySubscriptions(diagnoses, unlisted_counts)


def count_total_and_paused(conn: Connection[Any]) -> SubscriptionPauseCounts:
    """Count the subscriptions that were not removed."""
    return cast(
        "SubscriptionPauseCounts",
        fetch_one(conn, SubscriptionPauseCounts, _SQL.count_total_and_paused),
    )


def record_release_reasons(conn: Connection[Any], releases: Sequence[ReleasedDelivery]) -> None:
    """Record why deliveries were released. Pass at most one per subscription and reason."""

    def write_reason_batch(batch: Sequence[ReleasedDelivery]) -> Sequence[ReleasedDelivery]:
        params = {
            "ids": encode_uuid_array(each.delivery_id for each in batch),
            "reasons": encode_text_array(each.reason for each in batch),
            "messages": encode_text_array(each.message for each in batch),
        }
        conn.execute(_SQL.record_release_reasons, _COMMON_QUERY_PARAMS | params)
        return batch

    # Ignore rows that the database refuses: the next release records the reason again.
    write_batch_bisecting(conn, releases, write_reason_batch)


def delete_old_release_reasons(conn: Connection[Any]) -> bool:
    """Delete a batch of the recorded release reasons that no longer apply."""
    return delete_batch(conn, _SQL.delete_old_release_reasons, **_COMMON_QUERY_PARAMS)


def _subscription_ids_of_tenants(conn: Connection[Any], tenants: Collection[str]) -> list[UUID]:
    return fetch_column(conn, _SQL.list_subscription_ids_of_tenants, {"tenants": list(tenants)})


def _read_delivery_delay_reasons(
    conn: Connection[Any], params: Mapping[str, Any]
) -> dict[UUID, list[Problem]]:
    waits = defaultdict(list)
    for id_, code, *details in conn.execute(_SQL.read_delivery_delay_reasons, params).fetchall():
        waits[id_].append(Problem(reason_for_code(code), *details))
    return waits


def _diagnose_subscription_batch(
    conn: Connection[Any], ids: Sequence[UUID], *, may_wait: bool
) -> dict[UUID, HealthDiagnosis]:
    params = _COMMON_QUERY_PARAMS | {"subs": encode_uuid_array(ids)}
    waits = _read_delivery_delay_reasons(conn, params) if may_wait else {}
    now = read_database_time(conn)
    facts_by_id = {}
    rows = conn.execute(
        _SQL.read_pauses_and_incidents,
        params | {"waiting": encode_uuid_array(waits)},
    ).fetchall()
    for id_, name, tenant, tenant_name, pause, paused_at, has_delivered, is_down, *incident in rows:
        facts_by_id[id_] = SubscriptionHealthFacts(
            now,
            name,
            tenant,
            pause=Problem(reason_for_code(pause), paused_at) if pause else None,
            trouble=IncidentSummary(*incident) if incident[0] else None,
            waits=waits.get(id_, ()),
            has_delivered=has_delivered,
            is_down=is_down,
            tenant_name=tenant_name,
        )
    diagnoses = {id_: diagnosis.diagnose_subscription(each) for id_, each in facts_by_id.items()}
    if is_bound_to_tenant(conn):
        return {id_: each.for_customer() for id_, each in diagnoses.items()}
    return diagnoses
