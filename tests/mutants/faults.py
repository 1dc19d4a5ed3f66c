"""Realistic bugs, each made by replacing one piece of code with another."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from mutants.mutant import HISTORIES, INTERLEAVINGS, LEASES, MODEL, PATHS, TENANT_CLAIMS, Mutant

_ACCOUNT: Final = "tests/dashboard/test_missing_events.py"
_EVENT_CHECKS: Final = ("tests/publishing/test_event_checks.py",)
_AS_BEFORE: Final = ("tests/publishing/test_previous_release.py",)
_CASES: Final = "tests/worker/sending/test_known_failures.py"
_CRASHES: Final = "tests/system/chaos/test_crashes.py"
_CRASH_COSTS: Final = "tests/worker/sending/leases/test_crash_costs.py"
_INCIDENT_RULES: Final = "tests/health/test_incident_rules.py"
_REPLAYS: Final = "tests/system/simulation/test_replays.py"
_REQUEUE: Final = "tests/deliveries/bulk/test_requeue.py"
_TWO_MONTHS: Final = "tests/system/simulation/test_two_months.py"
_TEST_EVENTS: Final = "tests/worker/sending/test_test_events.py"
_WORKER: Final = "tests/worker/test_worker.py"
_WORKER_FAULTS: Final = "tests/worker/test_worker_faults.py"


class Fault(NamedTuple):
    """A bug and the tests that should catch it. ``right`` must occur exactly once in the file."""

    name: str
    file: str
    right: str
    wrong: str
    tests: tuple[str, ...]


FAULTS: Final = [
    *(
        Fault(
            f"after an upgrade from 0.4.0, {what}",
            "migrations/sql/0104_leftovers.sql",
            right,
            wrong,
            ("tests/migrations/test_old_incidents.py",),
        )
        for what, right, wrong in (
            ("a customer is told of an incident again", "n.since >= i.began_at", "false"),
            ("a notice is mailed again", "n.reason <> coalesce(n.told, 'recovered')", "true"),
        )
    ),
    Fault(
        "an upgrade moves a trail that retention is deleting",
        "migrations/versions/0147_subscriptions_and_trail.py",
        " FOR KEY SHARE",
        "",
        ("tests/migrations/test_old_trail.py",),
    ),
    *(
        Fault(
            f"an upgrade {what}",
            f"migrations/{file}",
            right,
            wrong,
            ("tests/migrations/test_merged_tables.py",),
        )
        for what, file, right, wrong in (
            ("copies a key that is being deleted", "versions/0145_keys.py", " FOR SHARE", ""),
            (
                "copies no new key",
                "sql/0145_mirror_keys.sql",
                "mirror AFTER INSERT OR",
                "mirror AFTER",
            ),
            ("moves events beside a fan-out", "versions/0146_outbox.py", "_xact_lock", "_unlock"),
            (
                "drops late events",
                "sql/0146_forward_outbox.sql",
                "INSERT ON webhook_outbox",
                "UPDATE ON webhook_outbox",
            ),
            (
                "drops what an open transaction may still use",
                "versions/0150_shut_out.py",
                "    wait_for_open_transactions(",
                "    print(",
            ),
        )
    ),
    Fault(
        "a resend that fails takes back an arrival",
        "migrations/sql/0143_outcomes.sql",
        "'DELIVERED' = ANY (states)",
        "'DELIVERED' = states[cardinality(states)]",
        (_TWO_MONTHS,),
    ),
    Fault(
        "the application does not hear of a new name",
        "migrations/sql/0150_app_events.sql",
        "'{changed_in, ",
        "'{name, changed_in, ",
        (_TWO_MONTHS,),
    ),
    Fault(
        "the operator's concurrency applies although the customer's is lower",
        "fencepost/store/conditions.sql",
        "least(s.max_in_flight, s.customer_max_in_flight)",
        "coalesce(s.max_in_flight, s.customer_max_in_flight)",
        (_TWO_MONTHS,),
    ),
    Fault(
        "a shared commit accepts a revoked token",
        "migrations/sql/0150_publishing.sql",
        "WHEN is_allowed IS NOT TRUE",
        "WHEN false",
        ("tests/dashboard/api/test_fast_path.py",),
    ),
    *(
        Fault(
            f"a direct lease ignores {what}",
            "migrations/sql/0150_fan_out.sql",
            condition,
            "true",
            ("tests/worker/sending/fanout/test_direct_leases.py",),
        )
        for what, condition in (
            ("a pause", "  s.state = 'active'"),
            ("order", "NOT s.ordered"),
            ("a rate limit", "s.rate_limit_per_second IS NULL"),
            ("a backlog", "d.next_attempt_at > made_at"),
        )
    ),
    Fault(
        "the fan-out writes a batch although another worker has taken a part of it",
        "migrations/sql/0150_fan_out.sql",
        "cardinality(outbox_rows) < cardinality(positions)",
        "false",
        ("tests/worker/sending/fanout/test_between_read_and_write.py",),
    ),
    *(
        Fault(what, file, guard, fault, ("tests/worker/sending/fanout/test_buckets.py",))
        for what, file, guard, fault in (
            (
                "two fan-outs of one tenant overlap",
                "migrations/sql/0150_fan_out.sql",
                " AND webhook_lock_buckets(buckets)",
                "",
            ),
            (
                "a barrier does not wait for the fan-out",
                "migrations/sql/0150_fan_out.sql",
                "pg_try_advisory_xact_lock_shared(hashtextextended('webhook_fan_out', 0))",
                "true",
            ),
            (
                "workers divide the buckets despite an ordered subscription for all",
                "fencepost/store/sending/fanout.sql",
                "CASE WHEN ({has_ordered_global_subscription}) THEN 0",
                "CASE WHEN false THEN 0",
            ),
            (
                "a frozen worker keeps its buckets",
                "fencepost/store/sending/fanout.sql",
                "o.shares_until > fencepost_now() AND ",
                "",
            ),
            (
                "a part of a split batch overtakes one that was left out",
                "worker/sending/fanout.py",
                'if any(result.outcome != "done" for result in results):',
                "if False:",
            ),
        )
    ),
    Fault(
        "the fan-out stores hashes under a key that the database has lost",
        "migrations/sql/0121_reference_buckets.sql",
        "WHERE k.id = hash_key",
        "RIGHT JOIN (SELECT) always ON true",
        ("tests/worker/sending/fanout/test_between_read_and_write.py",),
    ),
    Fault(
        "requests leave before their ATTEMPTED rows are committed",
        "worker/sending/claim.py",
        " as conn:\n                live = ",
        " as conn, conn.transaction():\n                live = ",
        (MODEL,),
    ),
    Fault(
        "an attempt whose answer was lost is sent a second time",
        "worker/sending/start.py",
        "elif row.is_repeat:",
        "elif False:",
        ("tests/worker/sending/test_lost_database_responses.py", MODEL),
    ),
    Fault(
        "a request leaves although its lease ran out while its attempt was recorded",
        "worker/sending/start.py",
        "is_late = now - began >= self._lease.total_seconds()",
        "is_late = False",
        (MODEL, "tests/system/chaos/test_interleavings.py"),
    ),
    Fault(
        "a worker that was told to stop sends what it has just claimed",
        "worker/sending/start.py",
        "if self.is_stopping():",
        "if False:",
        (_WORKER_FAULTS, _CASES, "tests/cli/test_worker_processes.py"),
    ),
    Fault(
        "the heartbeat renews blindly, past the deadline of the request",
        "worker/sending/in_flight.py",
        "leased.is_settling or leased.until > now",
        "True",
        ("tests/worker/sending/leases/test_in_flight.py",),
    ),
    Fault(
        "a request goes on although its lease is another's",
        "worker/sending/heartbeat.py",
        "                    self._abort(lease)\n",
        "",
        (_WORKER, "tests/system/chaos/test_interleavings.py", _CRASHES),
    ),
    Fault(
        "a worker that slept takes back what it holds itself",
        "worker/sending/heartbeat.py",
        "if not self._may_reap():",
        "if False:",
        ("tests/worker/sending/leases/test_leases.py",),
    ),
    Fault(
        "a reaper does not wait for those who could not reach the database either",
        "worker/sending/heartbeat.py",
        "+ self._lease",
        "",
        ("tests/worker/sending/leases/test_leases.py",),
    ),
    Fault(
        "a claim leaves the fencing token as it was",
        "fencepost/store/sending/leases.sql",
        "fencing_token = d.fencing_token + 1,",
        "fencing_token = d.fencing_token,",
        (LEASES,),
    ),
    Fault(
        "a slot is passed on although the worker has none for others",
        "worker/sending/in_flight.py",
        "and has_slots_to_spare",
        "",
        ("tests/worker/sending/leases/test_successors.py",),
    ),
    Fault(
        "a worker takes any number of suspects",
        "worker/sending/in_flight.py",
        "may_take_suspect=all(until <= now for until in self._suspects.values())",
        "may_take_suspect=True",
        ("tests/worker/sending/leases/test_in_flight.py", _CRASHES),
    ),
    Fault(
        "outcomes are forgotten when the database is away",
        "worker/sending/settle.py",
        "self._write_outcome_batch(self._batch)",
        "batch, self._batch = self._batch, (); self._write_outcome_batch(batch)",
        ("tests/worker/sending/test_lost_database_responses.py", MODEL),
    ),
    Fault(
        "a failure that is sent twice is written twice",
        "fencepost/store/sending/settlements.sql",
        "AND d.current_state = i.from_state ",
        "AND d.current_state IN (i.from_state, i.to_state) ",
        (LEASES, INTERLEAVINGS, PATHS),
    ),
    Fault(
        "the transport tries again by itself",
        "worker/transport/base.py",
        "            _call_result_callback(call, reply)\n",
        "            if reply.status == 503 and not hasattr(call, 'again'):\n"
        "                second = HttpExchange(call.outgoing, call.done)\n"
        "                second.again = True\n"
        "                self._queued.append(second)\n"
        "            else:\n"
        "                _call_result_callback(call, reply)\n",
        ("tests/worker/transport/test_responses.py", _CASES, _WORKER),
    ),
    Fault(
        "a redirect is followed",
        "worker/transport/base.py",
        "            _call_result_callback(call, reply)\n",
        "            if call.response_header('location') and not hasattr(call, 'again'):\n"
        "                first, url = call.outgoing, call.response_header('location')\n"
        "                url = call.endpoint.origin + url if url[0] == '/' else url\n"
        "                moved = OutgoingRequest(first.lease, url, first.headers, first.body)\n"
        "                second = HttpExchange(moved, lambda _, last: call.done(first, last))\n"
        "                second.again = True\n"
        "                self._queued.append(second)\n"
        "            else:\n"
        "                _call_result_callback(call, reply)\n",
        ("tests/worker/transport/test_responses.py",),
    ),
    Fault(
        "the body is parsed and serialised again",
        "worker/sending/send.py",
        "        ),\n        body=prepared.body,\n",
        "        ),\n"
        "        body=(j := __import__('json')).dumps(j.loads(prepared.body)).encode(),\n",
        (MODEL, _WORKER),
    ),
    Fault(
        "webhook-id is another one at each attempt",
        "worker/sending/send.py",
        "event_id=str(claimed.event_id),",
        'event_id=f"{claimed.event_id}-{attempted.attempt_count}",',
        (MODEL, _WORKER),
    ),
    Fault(
        "retries bear the time of the first attempt",
        "worker/sending/send.py",
        "int(attempted.now.timestamp())",
        "int(attempted.first_attempt_at.timestamp())",
        ("tests/worker/sending/test_signatures_sent.py", MODEL, _WORKER),
    ),
    Fault(
        "a bulk replay forgets its filter",
        "fencepost/store/sending/replays.sql",
        "({conditions}) AND {guard}",
        "({conditions} OR true) AND {guard}",
        (_REQUEUE,),
    ),
    Fault(
        "a bulk replay takes what moved since its draft",
        "fencepost/store/sending/bulk_batches.sql",
        "pg_visible_in_snapshot(d.moved_in, (SELECT r.snapshot FROM {table} r WHERE r.id = {id}))",
        "true",
        (_REQUEUE,),
    ),
    Fault(
        "a stopped replay leaves in the queue what it has handed over",
        "fencepost/store/sending/replay_turns.py",
        'if saved.paused_parts or saved.state not in {"RUNNING", "DONE"}:',
        "if False:",
        ("tests/deliveries/bulk/test_replay_pacing.py",),
    ),
    Fault(
        "a replay does not pause for an endpoint that still fails",
        "fencepost/deliveries/replay_pacing.py",
        "failures > AUTO_PAUSE_MAX_FAILURES and has_unsent",
        "False",
        (_REPLAYS,),
    ),
    Fault(
        "a newer event overtakes a replay",
        "fencepost/store/sending/leases.sql",
        "k.leased_in_order > 0 OR o.is_behind_replay",
        "k.leased_in_order > 0",
        (_REPLAYS,),
    ),
    Fault(
        "a stopped replay keeps newer events back",
        "fencepost/store/conditions.sql",
        "r.state = 'RUNNING' AND p.paused_reason IS NULL",
        "p.paused_reason IS NULL",
        (_REPLAYS,),
    ),
    Fault(
        "a stopping worker keeps the leases of a lost claim",
        "worker/worker.py",
        "release_unused_leases(conn, worker_id=self.worker_id)",
        "pass",
        (MODEL,),
    ),
    Fault(
        "the jitter may be more than the delay",
        "fencepost/deliveries/retry.py",
        "return (0.5, 1.0) if",
        "return (0.5, 1.5) if",
        ("tests/deliveries/test_retry.py",),
    ),
    Fault(
        "the jitter may be nothing",
        "fencepost/deliveries/retry.py",
        "return (0.5, 1.0) if",
        "return (0.0, 1.0) if",
        ("tests/deliveries/test_retry.py",),
    ),
    Fault(
        "one attempt too many is made",
        "fencepost/deliveries/retry.py",
        "if attempt_of_budget >= self.max_attempts:",
        "if attempt_of_budget > self.max_attempts:",
        ("tests/deliveries/test_retry.py",),
    ),
    Fault(
        "Retry-After is not heard",
        "worker/sending/send.py",
        "        floor=floor,\n",
        "",
        (_WORKER, _CASES, "tests/worker"),
    ),
    Fault(
        "a paused subscription is sent what was claimed before",
        "worker/sending/prepare.py",
        "if sealed.is_paused and not claimed.is_test:",
        "if False:",
        (_WORKER_FAULTS,),
    ),
    Fault(
        "a cached endpoint hides its tenant's pause",
        "fencepost/store/sending/leases.sql",
        "n.id = s.tenant AND {is_tenant_paused}))",
        "false))",
        (TENANT_CLAIMS,),
    ),
    Fault(
        "a paused tenant is sent what was claimed before",
        "worker/sending/prepare.py",
        "if sealed.is_tenant_paused:",
        "if False:",
        (TENANT_CLAIMS,),
    ),
    Fault(
        "a tenant's endpoint gets the operator's networks",
        "worker/sending/send.py",
        "is_to_tenant=endpoint.sealed.has_tenant",
        "is_to_tenant=False",
        ("tests/worker/sending/test_tenant_endpoints.py",),
    ),
    Fault(
        "a 422 is tried again",
        "fencepost/deliveries/retry.py",
        "frozenset({408, 425, 429,",
        "frozenset({422, 408, 425, 429,",
        ("tests/deliveries/test_outcomes.py",),
    ),
    Fault(
        "short delays use up the attempts before three days have passed",
        "fencepost/deliveries/retry.py",
        "if could_run_out and attempts_left",
        "if False and attempts_left",
        ("tests/deliveries/test_retry.py",),
    ),
    Fault(
        "a lost worker's deliveries come back with their attempts used up",
        "fencepost/store/sending/leases.sql",
        "d.budget_start + (e.from_state = 'ATTEMPTED')::int",
        "d.budget_start",
        (LEASES, _CRASH_COSTS),
    ),
    Fault(
        "a frozen worker is taken for one that crashed",
        "fencepost/deliveries/crashes.py",
        "if _is_retry_schedule_used_up(policy, crashes - MAX_CRASHES_BEFORE_BACKOFF):",
        "if _is_retry_schedule_used_up(policy, expiries - MAX_CRASHES_BEFORE_BACKOFF):",
        (_CRASH_COSTS,),
    ),
    Fault(
        "a request that timed out while its worker was frozen uses an attempt",
        "worker/sending/stalls.py",
        "if failure.is_ours or not has_stalled:",
        "if True:",
        (_CRASH_COSTS,),
    ),
    Fault(
        "successes do not end the incident of a filter that was removed",
        "fencepost/health/incidents.py",
        "FILTER_OR_TRANSFORM_ERRORS and has_expression:",
        "FILTER_OR_TRANSFORM_ERRORS:",
        (_INCIDENT_RULES, HISTORIES),
    ),
    Fault(
        "an incident's button lifts any pause",
        "fencepost/health/story.py",
        "sub.is_stopped and is_automatic and is_current",
        "sub.is_stopped",
        (_ACCOUNT, HISTORIES),
    ),
    Fault(
        "a button acts on more events than it showed",
        "fencepost/operations/accounts.py",
        "if not is_confirmed:",
        "if False:",
        (_ACCOUNT, HISTORIES),
    ),
    Fault(
        "a resume discards more than its dialog showed",
        "fencepost/operations/pauses.py",
        "accounts.require_no_more_than_shown(shown, account.paused, account)",
        "pass",
        (HISTORIES,),
    ),
    Fault(
        "a tenant's resume discards the events of its paused subscriptions",
        "fencepost/operations/pauses.py",
        " if stopped else [()]:",
        " if False else [()]:",
        (_ACCOUNT, HISTORIES),
    ),
    Fault(
        "erased events count as dead letters",
        "fencepost/store/health/accounts.sql",
        "THEN 'erased'\n",
        "THEN 'dead'\n",
        (_ACCOUNT, HISTORIES),
    ),
    Fault(
        "erased dead letters are ready to replay",
        "dashboard/views/dlq.py",
        "replace(outlook, ready=ready, erased=outlook.ready - ready)",
        "outlook",
        (_ACCOUNT, HISTORIES),
    ),
    Fault(
        "the account leaves out dead letters from after a recovery",
        "fencepost/store/health/accounts.sql",
        "d.dead_at IS NOT NULL AND d.discarded_at IS NULL\n",
        "d.dead_at IS NOT NULL AND d.discarded_at IS NULL AND (d.created_at >"
        " (SELECT max(r.recovered_at) FROM webhook_incidents r"
        " WHERE r.subscription_id = {sub})) IS NOT TRUE\n",
        (HISTORIES,),
    ),
    Fault(
        "no event was lost, although some were discarded",
        "fencepost/health/account.py",
        "not (is_lacking or self.given_up_in_words(for_customer=False))",
        "not is_lacking",
        (_ACCOUNT, HISTORIES),
    ),
    Fault(
        "the timeline has no discards",
        "fencepost/health/story.py",
        "        *builder.entries_for_given_up(),\n",
        "",
        (_ACCOUNT, HISTORIES),
    ),
    Fault(
        "an incident does not record who discarded",
        "fencepost/store/health/tracking.py",
        "        _add_discard_steps(conn, discards)\n",
        "",
        (_ACCOUNT,),
    ),
    Fault(
        "turning an endpoint off settles its incident",
        "fencepost/health/incidents.py",
        "self._close(at, IncidentEnd.OFF)",
        "self._close(at, IncidentEnd.OFF); self.settled_at = at",
        (_ACCOUNT, HISTORIES),
    ),
    Fault(
        "the account leaves out what passed an endpoint by",
        "fencepost/store/health/accounts.py",
        "replace(account, off_periods=periods, given_up=",
        "replace(account, given_up=",
        (_ACCOUNT, HISTORIES),
    ),
    Fault(
        "the operator does not hear that a 410 turned an endpoint off",
        "fencepost/subscriptions/states.py",
        "_OFF, ChangeCause.GONE, _CUSTOMER + _OPERATOR",
        "_OFF, ChangeCause.GONE, _CUSTOMER",
        (_ACCOUNT, HISTORIES),
    ),
    Fault(
        "pausing an endpoint that is off does nothing",
        "fencepost/subscriptions/states.py",
        "(_ACTIVE, _OFF), _PAUSED, ChangeCause.OPERATOR",
        "(_ACTIVE,), _PAUSED, ChangeCause.OPERATOR",
        (_ACCOUNT, HISTORIES),
    ),
    Fault(
        "a healthy subscription has a current failure",
        "templates/_subscription_table.html",
        ' and not (row.diagnosis and row.diagnosis.health == "healthy")',
        "",
        (HISTORIES,),
    ),
    Fault(
        "an endpoint that was resumed keeps failing without a new failure",
        "fencepost/store/health/notices.sql",
        "WHERE {has_lasted_enough_to_report} AND {is_still_failing}",
        "WHERE {has_lasted_enough_to_report}",
        (_ACCOUNT, HISTORIES),
    ),
    Fault(
        "quiet days after a resume count toward a pause",
        "fencepost/health/incidents.py",
        "self.is_of_own_events or not self._has_failed_since_resume",
        "self.is_of_own_events",
        (_INCIDENT_RULES,),
    ),
    Fault(
        "a customer who was told of a pause never hears that the endpoint goes on failing",
        "fencepost/store/health/notices.sql",
        "OR i.tenant IS NOT NULL AND",
        "OR false AND",
        (_ACCOUNT, HISTORIES),
    ),
    Fault(
        "an incident's backfill leaves out events that its account offers",
        "fencepost/store/sending/backfills.py",
        "if types_while_off:",
        "if False:",
        (_ACCOUNT,),
    ),
    Fault(
        "a backfill sends what was given up since its draft",
        "fencepost/store/sending/backfills.sql",
        "WHERE p.given_up_at >",
        "WHERE p.given_up_at <",
        (_ACCOUNT,),
    ),
    Fault(
        "a backfill's number ignores the filter",
        "dashboard/views/replays.py",
        "may_be_filtered=any(map(_is_filtered_backfill, choice.chosen))",
        "may_be_filtered=False",
        (_ACCOUNT, HISTORIES),
    ),
    Fault(
        "a 410 right after an endpoint is turned on begins another incident",
        "fencepost/store/health/tracking.sql",
        "(s.off_at IS DISTINCT FROM i.closed_at OR s.id = ANY (%(subs)s::uuid[]))",
        "s.off_at IS NULL",
        (_ACCOUNT,),
    ),
    Fault(
        "what a filter leaves out counts as discarded",
        "fencepost/store/health/tracking.sql",
        "WHEN NOT e.detail ? 'condition'",
        "WHEN true",
        (_ACCOUNT, HISTORIES),
    ),
    Fault(
        "a test lets the events of a paused subscription out",
        "fencepost/store/sending/leases.sql",
        "WHEN v.is_paused THEN 0",
        "",
        (_TEST_EVENTS, HISTORIES),
    ),
    Fault(
        "a test is the head of an ordered subscription",
        "fencepost/store/sending/leases.sql",
        "AND v.is_ordered AND NOT fencepost_is_test(d.event_type)",
        "AND v.is_ordered",
        (_TEST_EVENTS, HISTORIES),
    ),
    Fault(
        "a test is retried",
        "migrations/sql/0150_subscriptions.sql",
        "CASE WHEN fencepost_is_test(e.event_type) THEN 1 ELSE s.max_attempts END",
        "s.max_attempts",
        (_TEST_EVENTS,),
    ),
    *(
        Fault(
            name,
            "migrations/sql/0150_subscriptions.sql",
            right,
            wrong,
            ("tests/worker/sending/fanout/test_former_types.py",),
        )
        for name, right, wrong in (
            ("a tenant's endpoint that is off gets events", "ELSE s.state <> 'off' AND", "ELSE"),
            ("a * endpoint that is off gets events", "NULL AND s.state <> 'off'", "NULL"),
            ("turning on sends what passed by", "OLD.state WHEN 'off'", "OLD.state WHEN ''"),
        )
    ),
    Fault(
        "a 410 to a test pauses the endpoint",
        "worker/sending/send.py",
        "outcome.pauses and not claimed.is_test",
        "outcome.pauses",
        (_TEST_EVENTS, HISTORIES),
    ),
    Fault(
        "a test is queued like any event",
        "migrations/sql/0105_test_events.sql",
        "left(event_type, 14) = 'fencepost.test'",
        "false",
        (_TEST_EVENTS, HISTORIES),
    ),
    Fault(
        "a session's reader is taken for its writer",
        "fencepost/connections/session_routing.py",
        "session._flushing = True",
        "session._flushing = False",
        ("tests/publishing/test_session_routing.py",),
    ),
    Fault(
        "a session's writer need not have our tables",
        "fencepost/connections/session_routing.py",
        "has_table and (has_written",
        "True and (has_written",
        ("tests/publishing/test_session_routing.py",),
    ),
    Fault(
        "export does not escape texts in lists",
        "fencepost/operations/configuration/writing.py",
        "type(value)(map(_escape_variables, value))",
        "value",
        ("tests/cli/test_config_file.py",),
    ),
    Fault(
        "a schema's unions are checked branch by branch",
        "fencepost/catalogue/schema_validator.py",
        "if _wrap_unions_in_conditions(schema):",
        "if False:",
        ("tests/catalogue/test_schema_limits.py",),
    ),
    Fault(
        "a schema with unions is taken for cheap",
        "fencepost/catalogue/schema_costs.py",
        "self._has_unions and self._weight",
        "False and self._weight",
        ("tests/catalogue/test_schema_limits.py",),
    ),
    Fault(
        "credentials in custom headers are not masked",
        "worker/sending/prepare.py",
        "credentials_in_request(self.url, self.headers)",
        "credentials_in_request(self.url)",
        ("tests/worker/sending/test_masked_responses.py",),
    ),
    Fault(
        "a cached region outlives its login",
        "dashboard/ui/htmx.py",
        "repr((tag, read_session_cookie()))",
        "repr((tag,))",
        ("tests/dashboard/access/test_cached_regions.py",),
    ),
    Fault(
        "lists call the time of the fan-out received",
        "dashboard/charts/rows.py",
        "time_of_receipt(row, trail_began_at)",
        "row.created_at",
        ("tests/dashboard/ui/test_rows.py",),
    ),
    Fault(
        "viewers see alert addresses",
        "fencepost/operations/context.py",
        "return has_role and self.tenant is None",
        "return self.tenant is None",
        ("tests/dashboard/views/test_mail_page.py",),
    ),
    Fault(
        "misdated events are not counted",
        "fencepost/store/health/accounts.sql",
        "webhook_misdated_events(p.since, b.until)",
        "webhook_misdated_events(b.until, p.since)",
        (_ACCOUNT,),
    ),
    Fault(
        "uncommitted events are given up",
        "fencepost/operations/incidents.py",
        "if account.may_grow and ",
        "if False and ",
        (_ACCOUNT,),
    ),
    Fault(
        "uncommitted events do not delay settling",
        "fencepost/store/health/tracking.py",
        "if not incident.settled_at and accounts.",
        "if False and accounts.",
        (_ACCOUNT,),
    ),
    Fault(
        "an empty overview hides pauses",
        "templates/overview/_tiles.html",
        "is_empty and not has_trouble",
        "is_empty",
        (_ACCOUNT,),
    ),
    Fault(
        "a removed endpoint's events are never held",
        "fencepost/store/health/accounts.sql",
        "   FROM webhook_subscriptions s WHERE s.id = {sub})",
        "   FROM webhook_subscriptions s WHERE s.id = {sub} AND s.removed_at IS NULL)",
        (_ACCOUNT,),
    ),
    Fault(
        "a removed endpoint's events are discarded unseen",
        "fencepost/store/configuration/subscriptions.sql",
        "(WHERE state <> 'active' OR removed_at IS NOT NULL)",
        "(WHERE state <> 'active' AND removed_at IS NULL)",
        (_ACCOUNT,),
    ),
    Fault(
        "a refused message holds back later mail",
        "fencepost/store/health/mail.sql",
        "starts_with(m.last_error, %(own_failure)s) IS NOT TRUE",
        "true",
        ("tests/health/test_mail.py",),
    ),
    Fault(
        "the overview leaves our outage out",
        "fencepost/health/verdict.py",
        "*self._outage(),",
        "",
        ("tests/dashboard/views/test_verdict.py",),
    ),
    Fault(
        "waiting for an endpoint counts as waiting for a worker",
        "fencepost/deliveries/timeline.py",
        "waited_for in KEPT_BACK_REASONS",
        "waited_for == WaitReason.PAUSED",
        ("tests/dashboard/views/test_deferrals.py",),
    ),
    Fault(
        "the fan-out leases a discarded event",
        "migrations/sql/0150_fan_out.sql",
        "slots := 0;",
        "NULL;",
        ("tests/worker/outages/test_unsent_discards.py",),
    ),
    Fault(
        "an incident offers events that were discarded unsent",
        "fencepost/store/health/accounts.sql",
        "AND NOT e.is_discarded AND {matches_type_patterns(",
        "AND {matches_type_patterns(",
        ("tests/worker/outages/test_after_a_bad_deploy.py",),
    ),
    Fault(
        "probes come too often",
        "fencepost/deliveries/probes.py",
        "timedelta(minutes=1)",
        "timedelta(seconds=15)",
        ("tests/worker/outages/test_down_endpoints.py",),
    ),
    Fault(
        "a recovery overrides Retry-After",
        "fencepost/store/sending/early_retries.sql",
        "(a.detail -> 'retry_after_ms')::bigint",
        "0",
        ("tests/worker/outages/test_down_endpoints.py",),
    ),
    Fault(
        "a backlog has no slow start",
        "worker/sending/shares.py",
        "if ceiling:",
        "if False:",
        ("tests/worker/outages/test_down_endpoints.py",),
    ),
    Fault(
        "one host's outage is called ours",
        "fencepost/health/routes.py",
        "hosts.add(host)",
        "pass",
        ("tests/worker/outages/test_our_outages.py",),
    ),
    Fault(
        "our outage keeps the attempts from before its verdict",
        "fencepost/store/health/routes.sql",
        "d.budget_start + u.attempts",
        "d.budget_start",
        ("tests/worker/outages/test_our_outages.py",),
    ),
    Fault(
        "failing endpoints are claimed with the healthy ones",
        "worker/sending/shortlist.py",
        "if each.is_failing:",
        "if False:",
        ("tests/worker/outages/test_wide_outages.py",),
    ),
    Fault(
        "a shortlist leaves out removals and tests",
        "fencepost/store/sending/shortlist.sql",
        "WHERE s.is_urgent OR",
        "WHERE",
        ("tests/worker/outages/test_wide_outages.py",),
    ),
    Fault(
        "the fan-out leases for an endpoint that is being claimed",
        "worker/sending/claim.py",
        "self._shortlist.parties or ()",
        "()",
        ("tests/worker/outages/test_wide_outages.py",),
    ),
    Fault(
        "a listener gets a discarded event",
        "fencepost/store/history/listen.sql",
        "SELECT p.is_discarded",
        "SELECT false",
        ("tests/relay/test_unsent_rows.py",),
    ),
    Fault(
        "one local error silences the alerts of all",
        "fencepost/store/health/alerts.sql",
        ">= %(many)s",
        ">= 1",
        ("tests/health/test_alerts.py",),
    ),
    Fault(
        "hanging endpoints take every slot",
        "worker/sending/shortlist.py",
        "if self._in_flight.is_congested:",
        "if False:",
        ("tests/worker/outages/test_wide_outages.py",),
    ),
    Fault(
        "a source's busy tenant holds up the others",
        "fencepost/relay/turns.py",
        "if rows >= _MIN_ROWS_OF_BUSY_TENANT",
        "if False",
        ("tests/relay/test_turns.py",),
    ),
    Fault(
        "turns break the one order of all tenants",
        "worker/relay/reader.py",
        "if keeps_one_order:",
        "if False:",
        ("tests/relay/test_turns.py",),
    ),
    Fault(
        "newer rows overtake a row that was committed late",
        "fencepost/relay/cursor.py",
        "self.floors.get(xid, self._floor)",
        "self._floor",
        ("tests/relay/test_exactly_once.py",),
    ),
    Fault(
        "a write among kept rows starts no sweep",
        "fencepost/relay/cursor.py",
        " and version == self._swept_version",
        "",
        ("tests/relay/test_turns.py",),
    ),
    Fault(
        "a restarted relay scans the kept rows",
        "worker/relay/reader.py",
        "cursor.start_at(self.checkpoint, now)",
        "pass",
        ("tests/relay/test_turns.py",),
    ),
    Fault(
        "a new policy hides rows without an error",
        "fencepost/store/relay/outbox.py",
        '"on" if self._expects_policies else "off"',
        '"on"',
        ("tests/relay/test_inspection.py",),
    ),
    Fault(
        "a read-only source counts as relayed",
        "fencepost/store/relay/outbox.py",
        "if is_read_only:",
        "if False:",
        ("tests/relay/test_inspection.py",),
    ),
    Fault(
        "a policy may keep the relay from deleting",
        "fencepost/relay/inspection/access.py",
        '("SELECT", "UPDATE", "DELETE")',
        '("SELECT", "UPDATE")',
        ("tests/relay/test_inspection.py",),
    ),
    Fault(
        "an erasure deletes the kept rows of a new tenant",
        "worker/relay/eraser.py",
        " and (row.relayed_at or math.inf) <= created_again_at",
        "",
        ("tests/relay/test_erasure.py",),
    ),
    Fault(
        "a tenant is erased while a source has its rows",
        "fencepost/operations/tenants.py",
        "if awaited := erasures.list_awaited_sources(ctx.conn, tenant.id):",
        "if awaited := ():",
        ("tests/relay/test_erasure.py",),
    ),
    Fault(
        "uninstall drops refused rows",
        "fencepost/store/installation/uninstall.py",
        "if activity.refused_rows:",
        "if False:",
        ("tests/relay/test_guarantees.py",),
    ),
    Fault(
        "a silent relay counts as relaying",
        "fencepost/relay/sources.py",
        "return self.unread_seconds < MAX_READ_AGE_SECONDS",
        "return True",
        ("tests/dashboard/test_source_health.py",),
    ),
    Fault(
        "a handover skips the backoff of a refused login",
        "fencepost/store/relay/sources.py",
        "0 if lease else status.backoff",
        "0",
        ("tests/relay/test_handovers.py",),
    ),
    Fault(
        "each source opens a connection",
        "worker/worker.py",
        'limit_to(budget["relay"])',
        "limit_to(1000)",
        ("tests/relay/test_shared_connections.py",),
    ),
    Fault(
        "the same id is taken for the same row",
        "fencepost/relay/identity.py",
        "if False in answers:",
        "if False:",
        ("tests/relay/test_shared_ids.py",),
    ),
    Fault(
        "a changed kept row passes as a repeat",
        "worker/relay/intake.py",
        " and key.is_repeated_by(row, self._context.producer.keyring)",
        "",
        ("tests/relay/test_finished_rows.py",),
    ),
    Fault(
        "a row that cannot be compared is sent",
        "worker/relay/intake.py",
        "if identity.is_doubtful:",
        "if False:",
        ("tests/relay/test_shared_ids.py",),
    ),
    Fault(
        "a copy's kept rows are sent again",
        "worker/relay/intake.py",
        "if _has_foreign_mark(row, prepared):",
        "if False:",
        ("tests/relay/test_finished_rows.py",),
    ),
    Fault(
        "a frozen predecessor is taken for a second reader",
        "worker/relay/claim.py",
        "if badge.alive_at > first_look",
        "if True",
        ("tests/relay/test_one_reader.py",),
    ),
    Fault(
        "a deploy makes the first reader the second",
        "worker/relay/claim.py",
        "self._since or stored_since or",
        "self._since or",
        ("tests/relay/test_one_reader.py",),
    ),
    Fault(
        "the relay's own deletions count as another's",
        "fencepost/store/relay/outbox.py",
        "+= cur.rowcount",
        "+= 0",
        ("tests/relay/test_one_reader.py",),
    ),
    Fault(
        "a kept row that was changed is sent again",
        "worker/relay/intake.py",
        "(row.original_id or is_id_unsteady)",
        "False",
        ("tests/relay/test_finished_rows.py",),
    ),
    Fault(
        "a removed tenant's late row reaches its successor",
        "worker/relay/intake.py",
        "if created_again_at and",
        "if False and",
        ("tests/relay/test_erasure.py",),
    ),
    Fault(
        "a row that a trigger keeps counts as erased",
        "worker/relay/eraser.py",
        "        self._postpone_if_still_there(deleted)\n",
        "",
        ("tests/relay/test_erasure.py",),
    ),
    Fault(
        "a truncated outbox is read from the old position",
        "worker/relay/reader.py",
        "if last_file not in {None, read.file}:",
        "if False:",
        ("tests/relay/test_exactly_once.py",),
    ),
    Fault(
        "a reader's seniority never lapses",
        "worker/relay/claim.py",
        "            self._since = None\n",
        "            pass\n",
        ("tests/relay/test_one_reader.py",),
    ),
    Fault(
        "a relay that cannot work keeps its lease",
        "worker/relay/leases.py",
        "if relay.cannot_work",
        "if False",
        ("tests/relay/test_handovers.py",),
    ),
    Fault(
        "tracestate is not sent",
        "worker/sending/prepare.py",
        "payload.traceparent, payload.tracestate",
        "payload.traceparent",
        ("tests/dashboard/api/test_connected_trace.py",),
    ),
    Fault(
        "a stray DATABASE_URL is used",
        "fencepost/settings/__init__.py",
        'values["platform"] and values["bind"]',
        'values["bind"]',
        ("tests/settings/test_platform.py",),
    ),
    Fault(
        "half a token passes as a given one",
        "fencepost/store/access/identities.py",
        'f"given {text}"',
        "text",
        ("tests/cli/test_first_access.py",),
    ),
    Fault(
        "an operator's token works on the public host",
        "fencepost/operations/tokens.py",
        "ctx.settings.portal_only and token.role != CUSTOMER_ROLE",
        "False",
        ("tests/dashboard/server/test_public_host.py",),
    ),
    Fault(
        "shared commits keep the last connection from probes",
        "dashboard/server/group_commit.py",
        "pool_of(self._engine).is_awaited",
        "False",
        ("tests/dashboard/server/test_connection_budget.py",),
    ),
    Fault(
        "a second SIGTERM cuts requests",
        "fencepost/local/processes.py",
        "signal.SIGTERM, self._on_sigterm",
        "signal.SIGTERM, self._on_sigint",
        ("tests/local/test_processes.py",),
    ),
    Fault(
        "an export leaves the signature to the other installation",
        "fencepost/subscriptions/defaults.py",
        "_whole_signature(sub) | schedule | values",
        "schedule | values",
        ("tests/cli/test_export_and_apply.py",),
    ),
    Fault(
        "an import prunes what it did not make",
        "fencepost/operations/configuration/imported.py",
        "return not is_left_out and sub.id in self._ids",
        "return not is_left_out",
        ("tests/cli/test_import_again.py",),
    ),
    Fault(
        "a pause counts from its step's start",
        "worker/loop.py",
        "self._clock() + pause",
        "began + pause",
        ("tests/worker/test_round_robin_steps.py",),
    ),
    Fault(
        "a batch that timed out stays as large",
        "worker/jobs/batch_size.py",
        "self._fraction / 4",
        "self._fraction",
        ("tests/worker/jobs/test_bounded_steps.py",),
    ),
    Fault(
        "retention counts events and not their rows",
        "migrations/sql/0123_bounded_retention.sql",
        " AND w.total < budget",
        "",
        ("tests/history/test_retention_batches.py",),
    ),
    Fault(
        "a rollup reads every subscription's minute for each subscription",
        "fencepost/store/statistics/rollups.sql",
        "r.minutes = (SELECT 1)",
        "r.minutes = 1",
        ("tests/stats/test_rollup_step.py",),
    ),
    Fault(
        "retention cuts no ranges for other workers",
        "migrations/sql/0150_retention.sql",
        "AND e.id < border_id",
        "AND false",
        ("tests/history/test_retention_batches.py",),
    ),
    Fault(
        "retention blames an event for a failure in another range",
        "migrations/sql/0150_retention.sql",
        "r.range_ends[:choices]",
        "r.range_ends",
        ("tests/history/test_retention_batches.py",),
    ),
    Fault(
        "retention rests as long when it is far behind",
        "worker/jobs/retention.py",
        "took * HURRIED_REST_SHARE if is_behind else took",
        "took",
        ("tests/history/test_retention_batches.py",),
    ),
    Fault(
        "unpacking has no bound",
        "fencepost/encryption/deflate.py",
        "packed, min(size, MAX_BYTES) + 1",
        "packed",
        ("tests/encryption/test_compressed_blobs.py",),
    ),
    Fault(
        "a search misses the first merged bucket",
        "migrations/sql/0121_reference_buckets.sql",
        "fencepost_merged_bucket(b.newest), -1)",
        "fencepost_merged_bucket(b.newest), -2)",
        ("tests/history/test_reference_buckets.py",),
    ),
    Fault(
        "a merge forgets a locked hash",
        "migrations/sql/0121_reference_buckets.sql",
        "RETURN false;   -- a locked row",
        "NULL;   -- a locked row",
        ("tests/history/test_reference_buckets.py",),
    ),
    *(
        Fault(f"the usual event {what}", "migrations/sql/0137_publishing.sql", right, wrong, tests)
        for what, right, wrong, tests in (
            ("may have any size", "BETWEEN 0 AND max_bytes", ">= 0", _AS_BEFORE),
            ("may be of a removed tenant", "RETURN NOT FOUND", "RETURN true", _AS_BEFORE),
            ("may be of any tenant", " AND tenant <> '*'", "", _AS_BEFORE),
            ("ignores the bound tenant", "true), '') = '')", "true), '') >= '')", _AS_BEFORE),
            (
                "is acknowledged before it is on disk",
                "IF current_setting('synchronous_commit') = 'off'",
                "IF false",
                ("tests/publishing/test_durability.py",),
            ),
        )
    ),
    Fault(
        "the last step of an upgrade deadlocks with a publisher",
        "migrations/sql/0150_locks.sql",
        ", webhook_publish_settings;",
        ";",
        ("tests/migrations/test_merged_tables.py",),
    ),
    Fault(
        "a batch may be of a removed tenant",
        "migrations/sql/0137_publishing.sql",
        "WHERE t.id = tenants[n]) IS NOT NULL",
        "WHERE false) IS NOT NULL",
        _AS_BEFORE,
    ),
    *(
        Fault(what, "migrations/sql/0150_publishing.sql", right, wrong, _EVENT_CHECKS)
        for what, right, wrong in (
            ("a call may have any type", "NOT fencepost_is_event_type(event_types[n])", "false"),
            ("a call may have a negative size", "NOT BETWEEN 0 AND most_bytes", "> most_bytes"),
            ("our own event may have any type", "fencepost_is_event_type(i.event_type)", "true"),
            ("our own event may have a negative size", "payload_bytes[i.n] >= 0", "true"),
        )
    ),
    Fault(
        "jsonb may be nested without limit",
        "migrations/sql/0137_publishing.sql",
        " AND NOT payload @? 'strict $.**{64}'",
        "",
        ("tests/publishing/test_previous_release.py",),
    ),
    Fault(
        "a turn ignores the distance to the database",
        "worker/sending/turns.py",
        "_DELIVERIES_PER_MS: Final = 16",
        "_DELIVERIES_PER_MS: Final = 0",
        ("tests/worker/sending/leases/test_burst.py",),
    ),
    Fault(
        "busy tenants take longer turns than their share of the slots",
        "worker/sending/turns.py",
        "min(SHORT_TURN, share)",
        "SHORT_TURN",
        ("tests/worker/sending/leases/test_tenant_claims.py",),
    ),
    Fault(
        "retention's lag leaves out the events that a pass has kept",
        "fencepost/store/history/retention.sql",
        "unseen.lag, kept.lag",
        "unseen.lag",
        ("tests/history/test_retention_batches.py",),
    ),
    Fault(
        "a stale baseline is installed",
        "fencepost/store/installation/baseline.py",
        "written_from != fingerprint(revision)",
        "False",
        ("tests/migrations/test_baseline.py",),
    ),
    Fault(
        "a recount skips dead letters that died at the same time",
        "fencepost/store/statistics/dead_groups.sql",
        "ROWS WITH TIES",
        "ROWS ONLY",
        ("tests/worker/jobs/test_bounded_steps.py",),
    ),
]


def mutants(root: Path) -> Iterator[Mutant]:
    """Put each fault into its file.

    Raises:
        ValueError: the right code does not occur exactly once, or recurs in a later migration.
    """
    for fault in FAULTS:
        text = (root / fault.file).read_text(encoding="utf-8")
        if text.count(fault.right) != 1:
            raise ValueError(f"{fault.file} has changed: update the fault {fault.name!r}")
        if later := _later_migrations_with(root / fault.file, fault.right):
            raise ValueError(f"{later[-1].name} replaces the code of the fault {fault.name!r}")
        yield Mutant(fault.name, fault.file, text.replace(fault.right, fault.wrong), fault.tests)


def _later_migrations_with(file: Path, code: str) -> list[Path]:
    if file.parent.parent.name != "migrations":
        return []
    later = (path for path in sorted(file.parent.glob("*.sql")) if path > file)
    return [path for path in later if code in path.read_text(encoding="utf-8")]
