"""A tenant's figures, backlog and alerts."""

from datetime import timedelta

from fencepost.health.alerts import AlertKind
from fencepost.stats.figures import DAY, HOUR, TimeWindow, round_down_to_period
from fencepost.store.health import alerts
from fencepost.store.statistics import backlog, figures, rollups
from support.factories import pass_time
from support.records import add_minute
from support.stats import read_time_window_stats


def test_tenant_metrics_exclude_history_from_before_it_owned_a_subscription(records):
    conn, now = records.conn, records.value("SELECT fencepost_now()")
    old, new = records.subscription(), records.subscription(tenant="acme")
    every = records.subscription(tenant="*")
    records.deliveries(old.id, 2)
    records.dead(old.id, 2)
    noon = round_down_to_period(now, DAY) - 3 * DAY + 12 * HOUR
    conn.execute("UPDATE webhook_subscriptions SET tenant = 'acme' WHERE id = %s", (old.id,))
    conn.execute("UPDATE webhook_subscriptions SET tenant_since = %s WHERE id = %s", (noon, old.id))
    records.deliveries(old.id)
    for sub, hours, count in ((old, -1, 1000), (every, 1, 100), (old, 2, 10), (new, -2, 1)):
        add_minute(records, sub.id, noon + hours * HOUR, delivered=count)
    assert rollups.compact_minutes_to_hours(conn, before=now - DAY, keep=30 * DAY)
    rollups.write_sums_ending_with_day(conn, round_down_to_period(noon, DAY))
    stats = read_time_window_stats(conn, since=timedelta(days=7), tenant="acme")
    assert (stats.figures.delivered, stats.received) == (11, 1)
    week = TimeWindow(now - 7 * DAY, now)
    assert figures.read_counters_and_histograms(conn, week, old.id).delivered == 1010
    assert figures.read_counters_and_histograms(conn, week, every.id, tenant="acme").delivered == 0
    standing = backlog.read_backlog(conn, tenant="acme")
    assert (standing.waiting, standing.dead, standing.oldest_dead_at) == (1, 0, None)


def test_paused_tenant_has_no_queue_alert_but_its_paused_subscription_alerts(records):
    def kinds():
        return {each.kind for each in alerts.read_threshold_breaches(records.conn)}

    records.deliveries(records.subscription(tenant="acme").id)
    pass_time(records.conn, 120)
    assert AlertKind.QUEUE_OLD in kinds()
    records.conn.execute("UPDATE webhook_tenants SET paused_reason = 'unpaid', paused_at = now()")
    assert AlertKind.QUEUE_OLD not in kinds()
    standing = backlog.read_backlog(records.conn)
    assert (standing.paused, standing.oldest_due_at) == (1, None)
    records.conn.execute(
        "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'x', paused_at = now(),"
        " stop_cause = 'operator'"
    )
    assert AlertKind.SUBSCRIPTION_PAUSED in kinds()


def test_tenant_event_stuck_in_the_outbox_triggers_the_queue_alert(records):
    records.value("SELECT webhook_publish('invoice.paid', '{}', tenant => 'acme')")
    pass_time(records.conn, 120)
    assert AlertKind.QUEUE_OLD in {
        each.kind for each in alerts.read_threshold_breaches(records.conn)
    }
