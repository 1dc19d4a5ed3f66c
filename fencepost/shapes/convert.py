"""Convert dataclasses to the JSON objects used by the API, ``--json`` output and alert events.

A shape (a TypedDict in ``fencepost.shapes``) decides which fields appear, and in what order. The
functions here supply only the fields that are renamed or computed.
"""

import base64
import hashlib
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from types import NoneType
from typing import Final, Protocol, cast, overload
from uuid import UUID

import msgspec

from fencepost import models, shapes
from fencepost.catalogue.entries import EventTypeWithUsage
from fencepost.deliveries.dead_letters import DeadGroups
from fencepost.deliveries.explanation import Explanation
from fencepost.deliveries.holds import Hold, HoldEffect
from fencepost.deliveries.replay_progress import ReplayFailureCause
from fencepost.deliveries.timeline import Timeline
from fencepost.deliveries.unsent import UnsentCounts
from fencepost.expressions.sandbox import TransformedBody
from fencepost.health.account import Account
from fencepost.health.alerts import Alert
from fencepost.health.diagnosis import HealthDiagnosis
from fencepost.health.incidents import Incident
from fencepost.health.story import IncidentReport, incident_headline
from fencepost.health.story import build_incident_timeline as tell
from fencepost.relay.rows import RefusedRowSummary
from fencepost.relay.sources import Source
from fencepost.stats.figures import DeliveryMetrics, Percentiles, TimeSeries, TimeWindow
from fencepost.stats.outcomes import PeriodReport
from fencepost.stats.reports import TenantReport
from fencepost.subscriptions.credentials import CREDENTIAL_MASK


@overload
def format_rfc3339(at: datetime) -> str: ...
@overload
def format_rfc3339(at: datetime | None) -> str | None: ...
def format_rfc3339(at: datetime | None) -> str | None:
    """Format a time as RFC 3339 in UTC, always with microseconds (msgspec omits them if 0)."""
    if at is None:
        return None
    return at.astimezone(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")


_JSON_SCALAR_TYPES: Final = frozenset({NoneType, str, int, bool})
_OPTIONAL_RESPONSE_FIELDS: Final = frozenset({"warnings", "waiting", "unsent"})
"""Fields that only some responses have. The caller adds them."""


def json_from_attributes[ShapeT](
    shape: type[ShapeT], source: object, /, **overrides: object
) -> ShapeT:
    """Fill each field of ``shape`` from ``overrides`` or the same attribute of ``source``."""
    fields: dict[str, object] = {}
    for name in shape.__annotations__:
        if name in overrides:
            fields[name] = _to_json_value(overrides[name])
        elif name not in _OPTIONAL_RESPONSE_FIELDS or hasattr(source, name):
            fields[name] = _to_json_value(getattr(source, name))
    return cast("ShapeT", fields)


def _to_json_value(value: object) -> object:
    if type(value) in _JSON_SCALAR_TYPES:
        return value
    if isinstance(value, datetime):
        return format_rfc3339(value)
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, tuple):
        return msgspec.to_builtins(list(value))
    return msgspec.to_builtins(value, enc_hook=_to_plain_float)


def _to_plain_float(value: object) -> float:
    """Convert an example's ``WrittenNumber``, since msgspec takes no subclass of float."""
    if not isinstance(value, float):
        raise TypeError(f"{type(value).__name__} is not JSON")
    return float(value)


def delivery_json(delivery: models.Delivery) -> shapes.Delivery:
    """Convert a delivery."""
    return json_from_attributes(shapes.Delivery, delivery, state=delivery.current_state)


def catalogue_entry_json(entry: EventTypeWithUsage) -> shapes.DetailedCatalogueEntry:
    """Convert an event type with its example, schema and findings."""
    findings = [json_from_attributes(shapes.SchemaMismatch, each) for each in entry.findings]
    return json_from_attributes(shapes.DetailedCatalogueEntry, entry, findings=findings)


def event_json(
    event: models.Event,
    deliveries: Iterable[models.Delivery],
    *,
    refs: Mapping[str, str] | None = None,
    schema_finding: str | None = None,
    filtered: Iterable[object] = (),
) -> shapes.Event:
    """Convert an event. ``filtered`` lists the subscriptions whose filter rejected the event.

    ``deliveries`` is null in the result until the event has been fanned out.
    """
    delivery_shapes = [delivery_json(each) for each in deliveries] if event.is_fanned_out else None
    return json_from_attributes(
        shapes.Event,
        event,
        published_at=event.created_at,
        deliveries=delivery_shapes,
        refs=refs or {},
        schema_finding=schema_finding,
        filtered=[json_from_attributes(shapes.FilteredSubscription, each) for each in filtered],
    )


class _LoggedEventLike(Protocol):
    """The attributes that this module reads from the store's ``LoggedEvent``."""

    @property
    def event(self) -> models.Event: ...
    @property
    def refs(self) -> Mapping[str, str]: ...
    @property
    def deliveries(self) -> Iterable[models.Delivery]: ...
    @property
    def filtered(self) -> Iterable[object]: ...
    @property
    def routing(self) -> models.EventRoutingStatus: ...


def logged_event_json(logged: _LoggedEventLike) -> shapes.LoggedEvent:
    """Convert an entry of the event log."""
    return json_from_attributes(
        shapes.LoggedEvent,
        logged.event,
        published_at=logged.event.created_at,
        refs=logged.refs,
        routing=str(logged.routing),
        why=logged.routing.why_no_delivery,
        deliveries=[delivery_json(each) for each in logged.deliveries],
        filtered=[
            json_from_attributes(shapes.FilteredSubscription, each) for each in logged.filtered
        ],
    )


class _ExpressionTrialLike(Protocol):
    """The attributes of an expression trial that need converting, rather than just copying."""

    @property
    def created_at(self) -> datetime: ...
    @property
    def body(self) -> TransformedBody | None: ...


def expression_trial_json(trial: _ExpressionTrialLike) -> shapes.Trial:
    """Convert the result of trying expressions on one event."""
    body = trial.body and transformed_body_json(trial.body)
    return json_from_attributes(shapes.Trial, trial, published_at=trial.created_at, body=body)


def transformed_body_json(body: TransformedBody) -> shapes.TransformedBody:
    """Convert the body of a request."""
    return {"content_type": body.content_type, "body_base64": base64.b64encode(body.data).decode()}


def trail_row_json(row: models.TrailRow) -> shapes.TrailRow:
    """Convert a trail row."""
    return json_from_attributes(shapes.TrailRow, row, at=row.created_at)


def fenced_write_json(write: models.FencedWrite) -> shapes.FencedWrite:
    """Convert a fenced write."""
    return json_from_attributes(shapes.FencedWrite, write, at=write.noted_at)


def trail_json(timeline: Timeline) -> shapes.Trail:
    """Convert a timeline's rows, segments and fenced writes."""
    return {
        "rows": [trail_row_json(row) for row in timeline.rows],
        "segments": [
            json_from_attributes(shapes.Segment, segment) for segment in timeline.segments
        ],
        "fenced": [fenced_write_json(write) for write in timeline.fenced],
    }


def timeline_json(timeline: Timeline, explanation: Explanation) -> shapes.Timeline:
    """Convert a timeline with its explanation."""
    return {
        **trail_json(timeline),
        "explanation": json_from_attributes(shapes.Explanation, explanation),
    }


def dead_letter_groups_json(groups: DeadGroups) -> shapes.DeadGroups:
    """Convert dead letters grouped by cause."""
    data = [
        json_from_attributes(
            shapes.DeadGroup, group, error=group.error or None, status=group.status or None
        )
        for group in groups.rows
    ]
    return json_from_attributes(shapes.DeadGroups, groups, data=data)


def bulk_replay_json(replay: models.Replay) -> shapes.Replay:
    """Convert a bulk replay. Only one that runs has an estimate, or waits."""
    outlook = {} if replay.state == "RUNNING" else {"seconds_left": None, "waits_for": None}
    return json_from_attributes(shapes.Replay, replay, **outlook)


def detailed_replay_json(
    replay: models.Replay,
    parts: Iterable[models.SubscriptionReplayProgress],
    causes: Iterable[ReplayFailureCause] | None = (),
) -> shapes.DetailedReplay:
    """Convert a bulk replay with its counts per subscription and per cause of failure."""
    ended = {"paused_reason": None, "waits_for": None} if replay.finished_at else {}
    subscriptions = [json_from_attributes(shapes.ReplayPart, part, **ended) for part in parts]
    failures = None
    if causes is not None:
        failures = [json_from_attributes(shapes.ReplayFailure, cause) for cause in causes]
    return {**bulk_replay_json(replay), "subscriptions": subscriptions, "failures": failures}


def bulk_discard_json(
    discard: models.Discard, unsent: UnsentCounts | None = None
) -> shapes.Discard:
    """Convert a bulk discard."""
    document = json_from_attributes(shapes.Discard, discard)
    if unsent:
        document["unsent"] = json_from_attributes(shapes.UnsentCounts, unsent)
    return document


def hold_json(hold: Hold) -> shapes.Hold:
    """Convert a hold."""
    return json_from_attributes(shapes.Hold, hold)


def holds_json(holds: Sequence[Hold]) -> shapes.Holds:
    """Convert a list of holds."""
    return {"data": [hold_json(hold) for hold in holds]}


def started_hold_json(effect: HoldEffect) -> shapes.StartedHold:
    """Convert a hold, with what may still be sent."""
    return json_from_attributes(shapes.StartedHold, effect, **hold_json(effect.hold))


def subscription_json(
    sub: models.Subscription, *, url: str | None = None, diagnosis: HealthDiagnosis | None = None
) -> shapes.Subscription:
    """Convert a subscription. Pass ``url`` if the reader may see it unmasked."""
    certificate = sub.certificate_expires_at and {
        "subject": sub.certificate_subject,
        "expires_at": format_rfc3339(sub.certificate_expires_at),
    }
    return json_from_attributes(
        shapes.Subscription,
        sub,
        url=url or sub.endpoint_masked,
        headers=dict.fromkeys(sub.header_names, CREDENTIAL_MASK),
        client_certificate=certificate,
        state=sub.state,
        **_diagnosis_json_fields(diagnosis),
    )


def _diagnosis_json_fields(diagnosis: HealthDiagnosis | None) -> dict[str, object]:
    if diagnosis is None:
        return {"health": None, "problems": []}
    problems = [
        json_from_attributes(
            shapes.HealthProblem, problem.reason, detail=problem.detail, since=problem.since
        )
        for problem in diagnosis.problems
    ]
    return {"health": diagnosis.health, "problems": problems}


def public_keys_json(keys: Sequence[tuple[str, datetime | None]]) -> shapes.PublicKeys:
    """Convert public keys (``whpk_…``), each with its expiry."""
    return {
        "data": [
            {"key": key, "expires_at": format_rfc3339(expires_at)} for key, expires_at in keys
        ],
        "keys": [_public_key_to_jwk(key) for key, _ in keys],
    }


def _public_key_to_jwk(key: str) -> shapes.Jwk:
    x = _encode_base64url(base64.b64decode(key.partition("_")[2]))
    members = msgspec.json.encode({"crv": "Ed25519", "kty": "OKP", "x": x})
    kid = _encode_base64url(hashlib.sha256(members).digest())
    return {"kty": "OKP", "crv": "Ed25519", "x": x, "kid": kid, "use": "sig", "alg": "EdDSA"}


def _encode_base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def tenant_json(tenant: models.Tenant, diagnosis: HealthDiagnosis | None = None) -> shapes.Tenant:
    """Convert a tenant."""
    return json_from_attributes(
        shapes.Tenant, tenant, tenant=tenant.id, **_diagnosis_json_fields(diagnosis)
    )


def detailed_tenant_json(
    tenant: models.Tenant,
    activity: models.TenantHealthStats,
    diagnosis: HealthDiagnosis | None = None,
) -> shapes.DetailedTenant:
    """Convert a tenant with its activity."""
    return json_from_attributes(shapes.DetailedTenant, activity, **tenant_json(tenant, diagnosis))


def user_json(user: models.User) -> shapes.User:
    """Convert a user."""
    return json_from_attributes(shapes.User, user)


def user_with_sessions_json(
    user: models.User, sessions: Iterable[models.Session]
) -> shapes.UserWithSessions:
    """Convert a user with their open sessions."""
    return {
        **user_json(user),
        "sessions": [json_from_attributes(shapes.Session, each) for each in sessions],
    }


def api_token_json(token: models.ApiToken) -> shapes.Token:
    """Convert an API token."""
    return json_from_attributes(shapes.Token, token)


def new_token_json(token: models.ApiToken, text: str) -> shapes.TokenWithText:
    """Convert an API token with its secret text, which is shown only on creation."""
    return {"token": text, **api_token_json(token)}


def alert_json(alert: Alert) -> shapes.Alert:
    """Convert an alert."""
    return json_from_attributes(shapes.Alert, alert, state="closed" if alert.closed_at else "open")


def incident_json(incident: Incident) -> shapes.Incident:
    """Convert an incident."""
    return json_from_attributes(shapes.Incident, incident)


def detailed_incident_json(story: IncidentReport, *, for_customer: bool) -> shapes.DetailedIncident:
    """Convert an incident with its counts of deliveries by outcome, and its timeline."""
    entries = [
        json_from_attributes(
            shapes.IncidentEntry, entry, delivery_id=entry.failure and entry.failure.delivery_id
        )
        for entry in tell(story, for_customer=for_customer)
    ]
    account = story.account.with_apart
    return {
        **incident_json(story.incident),
        "summary": incident_headline(story, for_customer=for_customer),
        "account": json_from_attributes(
            shapes.IncidentAccount, account, held=account.paused, affected=story.account.touched
        ),
        "timeline": entries,
    }


def sent_missing_events_json(
    replay: models.Replay | None, backfills: Sequence[models.Replay], *, was_resumed: bool
) -> shapes.SentMissing:
    """Convert the result of sending an incident's missing events."""
    return {
        "resumed": was_resumed,
        "replay": bulk_replay_json(replay) if replay else None,
        "backfills": [bulk_replay_json(each) for each in backfills],
    }


def discarded_missing_events_json(
    discards: Sequence[models.Discard], passed_by: int
) -> shapes.DiscardedMissing:
    """Convert the result of giving up on an incident's missing events."""
    return {"discards": [bulk_discard_json(each) for each in discards], "passed_by": passed_by}


def audit_entry_json(action: models.AuditEntry, *, with_address: bool = False) -> shapes.AuditEntry:
    """Convert an audit log entry. Only admins may see the client's address."""
    address = action.address if with_address else None
    return json_from_attributes(shapes.AuditEntry, action, address=address, at=action.created_at)


def worker_json(worker: models.Worker) -> shapes.Worker:
    """Convert a worker's status."""
    leases = {"oldest_lease_at": worker.oldest_at, "overdue_leases": worker.overdue}
    return json_from_attributes(shapes.Worker, worker, **leases)


def tenant_report_json(report: TenantReport) -> shapes.TenantReport:
    """Convert the report on a month."""
    return {
        "month": f"{report.asked.since:%Y-%m}",
        "is_whole": report.is_whole,
        "known_since": None if report.is_whole else format_rfc3339(report.known.counts),
        "as_of": format_rfc3339(report.as_of),
        "data": cast("list[shapes.TenantFigures]", report.list_figures()),
    }


def stats_json(report: PeriodReport, *, tenant: str | None = None) -> shapes.Stats:
    """Convert the statistics of a time window."""
    stats = report.stats
    return {
        "from": format_rfc3339(stats.window.since),
        "to": format_rfc3339(stats.window.until),
        "is_whole": report.is_whole,
        "outcomes": _period_outcomes_json(report),
        "as_of": format_rfc3339(stats.as_of),
        "subscription_id": None if stats.sub is None else str(stats.sub),
        "tenant": tenant,
        "received": stats.received,
        "states": {state.value: count for state, count in stats.states.items()},
        **_delivery_metrics_json(stats.figures),
    }


def _period_outcomes_json(report: PeriodReport) -> shapes.PeriodOutcomes | None:
    if (outcomes := report.outcomes) is None:
        return None
    return {
        "from": format_rfc3339(report.counted.since),
        "to": format_rfc3339(report.counted.until),
        "is_whole": report.are_outcomes_whole,
        "success_rate": outcomes.success_rate,
        "deliveries": outcomes.deliveries,
        "arrived": outcomes.arrived,
        "failed": outcomes.failed,
        "open": outcomes.open,
    }


def time_series_json(
    series: TimeSeries,
    window: TimeWindow,
    *,
    is_whole: bool,
    step: timedelta,
    sub: UUID | None,
    tenant: str | None = None,
) -> shapes.TimeSeries:
    """Convert a time series."""
    return {
        "from": format_rfc3339(window.since),
        "to": format_rfc3339(window.until),
        "is_whole": is_whole,
        "subscription_id": None if sub is None else str(sub),
        "tenant": tenant,
        "step_seconds": step.total_seconds(),
        "data": [
            {
                "at": format_rfc3339(at),
                "received": figures.received,
                **_delivery_metrics_json(figures),
            }
            for at, figures in series.steps
        ],
    }


def _delivery_metrics_json(figures: DeliveryMetrics) -> shapes.Figures:
    return json_from_attributes(
        shapes.Figures,
        figures,
        segments={
            each.kind: _percentiles_json(each) for each in figures.percentiles_by_timeline_segment()
        },
        waits={each.kind: _percentiles_json(each) for each in figures.percentiles_by_wait_reason()},
        dead_lettered=figures.dead,
        dead_letter_reasons=figures.dead_letters_by_reason,
        fenced_writes=figures.fenced,
    )


def _percentiles_json(percentiles: Percentiles) -> shapes.Percentiles:
    names = ("p50_ms", "p95_ms", "p99_ms", "max_ms")
    rounded = {name: round(getattr(percentiles, name), 3) for name in names}
    return json_from_attributes(shapes.Percentiles, percentiles, **rounded)


def source_json(source: Source) -> shapes.Source:
    """Convert a source, without its URL."""
    return json_from_attributes(shapes.Source, source)


def refused_row_json(row: RefusedRowSummary) -> shapes.RefusedRow:
    """Convert a source's refused row, without its content."""
    return json_from_attributes(shapes.RefusedRow, row)


def waiting_deliveries_json(account: Account) -> shapes.WaitingDeliveries:
    """Convert the count of deliveries that resuming would send, and the time of the oldest."""
    oldest_at = account.oldest_paused_at
    return {"count": account.paused, "oldest_at": format_rfc3339(oldest_at) if oldest_at else None}
