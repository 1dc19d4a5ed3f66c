"""The table of a worker's background jobs: what runs on which thread, and how often."""

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Final

from fencepost.encryption.keyring import Keyring
from fencepost.producer import Producer
from fencepost.settings import Settings
from fencepost.store.health import alerts
from fencepost.store.history import expiry
from fencepost.store.history.events import arrange_ref_buckets
from fencepost.store.history.old_records import BATCH_SIZE_BY_KIND
from fencepost.store.sending.fanout import correct_future_times
from fencepost.worker.jobs import Job, bulk, health, in_batches, payload_checks, reindex, upkeep
from fencepost.worker.jobs.batch_size import BatchSize
from fencepost.worker.jobs.choices import REREAD_SECONDS
from fencepost.worker.jobs.deferrals import ReviewDeferralsStep, follow_rests
from fencepost.worker.jobs.idle import IDLE_WORK_POLL_SECONDS, IdleDetector
from fencepost.worker.jobs.retention import DeleteOldDeliveriesStep
from fencepost.worker.loop import ReconnectingDbConnection, StepFunction
from fencepost.worker.relay.leases import SourceLeasesStep
from fencepost.worker.sending import heartbeat, routes
from fencepost.worker.sending.in_flight import LeaseRegistry

SHARED_THREADS: Final = ("background", "upkeep", "alerts")
"""The threads whose jobs take turns. Any other has one job, which runs at once if it is woken."""


def list_jobs(
    settings: Settings,
    db: ReconnectingDbConnection,
    *,
    worker_id: str,
    keyring: Keyring,
    clock: Callable[[], float],
    in_flight: LeaseRegistry,
    on_due: Callable[[], None],
    checks: payload_checks.PayloadSchemaCheckStep,
    choices: StepFunction,
    failing_routes: routes.FailingRoutes,
    idle_check: IdleDetector,
    reaper: heartbeat.ExpiredLeaseReaper,
    rebuilds: reindex.RebuildIndexesStep,
    sources: SourceLeasesStep,
) -> list[Job]:
    """Return every job but mail. The worker passes in the steps that it also uses itself."""
    keep = timedelta(days=settings.retention_days)
    producer = Producer(keyring, settings.schema, settings.node_name)
    alert_seconds = alerts.EVALUATION_INTERVAL.total_seconds()
    rollup_seconds = upkeep.STATISTICS_ROLLUP_RUN_INTERVAL.total_seconds()

    replays = bulk.BulkReplayStep(db, worker_id=worker_id, on_new=on_due)
    rollups = upkeep.StatisticsRollupStep(db, keep=keep)
    recounts = upkeep.CountDeadLettersStep(db)
    erasure = partial(upkeep.erase_removed_tenants, db, BatchSize(), clock=clock)
    retention = DeleteOldDeliveriesStep(db, keep=keep, clock=clock)
    removed = in_batches(db, expiry.discard_for_removed_subscriptions, rest=0.2)
    erased = in_batches(db, expiry.ErasedEventsPass(), rest=0.2)
    old_records = partial(upkeep.delete_expired_records, db, keep=keep)
    references = partial(upkeep.index_skipped_references, db, keyring)
    buckets = in_batches(db, arrange_ref_buckets, rest=0.05)
    incidents = health.TrackIncidentsStep(db, worker_id=worker_id)
    deferrals = ReviewDeferralsStep(db, on_due=on_due, clock=clock)
    has_mail = settings.smtp_url or settings.is_mail_sent_elsewhere
    notices = partial(
        health.send_notices,
        db,
        producer,
        incidents=incidents,
        keep=keep,
        operators=settings.alert_emails if has_mail else None,
        conventions=settings.conventions,
    )
    slowdowns = heartbeat.RecordSlowedSubscriptionsStep(
        db, worker_id=worker_id, in_flight=in_flight, clock=clock
    )
    settling = health.SettleIncidentsStep(db)
    alerting = partial(
        health.update_alerts,
        db,
        producer=producer,
        keep=keep,
        incidents=incidents,
        emails=settings.alert_emails,
    )

    jobs = [
        Job("schema checks", checks, "checks", every=payload_checks.IDLE_POLL_SECONDS),
        Job("settings", choices, "settings", every=REREAD_SECONDS, in_any_environment=True),
        Job("reaper", reaper, "reaper", every=reaper.interval, idle=300),
        Job("replays", replays, "replays", every=bulk.IDLE_POLL_SECONDS, idle=300),
        # Jobs with heavy statements share a thread, which leaves CPU for live traffic.
        # Monitoring watches the age of the statistics, so it stays under half a minute.
        Job("statistics", rollups, "background", every=rollup_seconds, idle=25),
        Job("discards", bulk.BulkDiscardStep(db), "background", every=1, idle=300),
        Job("dead letter counts", recounts, "background", every=10, idle=300),
        Job("erasure", erasure, "background", every=5, idle=300),
        Job("removed subscriptions", removed, "background", every=60, idle=300),
        Job("erased events", erased, "background", every=3600),
        Job("retention", retention, "background", every=60),
        # Quick jobs.
        Job("upkeep", old_records, "upkeep", every=60, idle=300),
        Job("future times", in_batches(db, correct_future_times), "upkeep", every=60, idle=300),
        Job("references", references, "upkeep", every=60, idle=300),
        Job("search index", buckets, "upkeep", every=30, idle=300),
        Job("incidents", incidents, "upkeep", every=2, idle=300),
        Job("deferrals", deferrals, "upkeep", every=2, idle=IDLE_WORK_POLL_SECONDS),
        Job("rests", partial(follow_rests, db, in_flight), "upkeep", every=2, idle=300),
        Job("routes", failing_routes, "upkeep", every=routes.ROUTE_POLL_SECONDS, idle=300),
        Job("notices", notices, "upkeep", every=alert_seconds),
        Job("slowdowns", slowdowns, "upkeep", every=heartbeat.SLOWDOWN_REPORT_INTERVAL_SECONDS),
        Job("idle check", idle_check, "upkeep", every=1, in_any_environment=True),
        # Jobs that read much have their own thread, so that they delay no quick ones.
        Job("accounts", settling, "alerts", every=60, idle=300),
        Job("alerts", alerting, "alerts", every=alert_seconds),
        Job(
            "sources",
            sources,
            "sources",
            every=sources.interval,
            idle=300,
            is_busy=lambda: sources.has_sources,
        ),
    ]
    if settings.rebuild_indexes:
        jobs.append(Job("indexes", rebuilds, "background", every=reindex.CHECK_SECONDS))
    if days := settings.dead_letter_retention_days:
        expire = partial(expiry.discard_old_dead_letters, keep=timedelta(days=days))
        old = in_batches(db, expire, rest=0.2)
        jobs.append(Job("old dead letters", old, "background", every=60, idle=300))
    if settings.audit_retention_days is not None:
        keep_audit = max(keep, timedelta(days=settings.audit_retention_days))
        for kind in BATCH_SIZE_BY_KIND:
            step = upkeep.AuditRetentionStep(db, kind, keep=keep_audit, clock=clock)
            jobs.append(Job(f"old {kind}", step, "background", every=6 * 3600))
    return jobs


def list_mail_jobs(settings: Settings, db: ReconnectingDbConnection) -> list[Job]:
    """Return the jobs that send mail. A worker that stops waits for them last."""
    if not settings.smtp_url:
        return []
    from fencepost.worker.jobs.mail import IDLE_POLL_SECONDS, SendMailStep  # noqa: PLC0415 - loads Jinja

    mail = SendMailStep(db, settings, environment=settings.environment)
    alert_mail = SendMailStep(db, settings, environment=settings.environment, only_operators=True)
    return [
        Job("mail", mail, "mail", every=IDLE_POLL_SECONDS, idle=300),
        Job("alert mail", alert_mail, "alert mail", every=IDLE_POLL_SECONDS, idle=300),
    ]
