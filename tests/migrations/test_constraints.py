"""Every CHECK constraint rejects an invalid row, without help from the triggers."""

from typing import Any, Final, NamedTuple

import psycopg
import pytest
from psycopg import Connection

from support.factories import make_deliveries, make_subscription

SUBSCRIPTION: Final = "UPDATE webhook_subscriptions SET {}"
DELIVERY: Final = "UPDATE webhook_deliveries SET {}"
TRAIL: Final = (
    "INSERT INTO webhook_delivery_attempts (delivery_id, seq, state)"
    " SELECT id, {} FROM webhook_deliveries"
)
ROLLUP: Final = (
    "INSERT INTO webhook_rollups (subscription_id, starts_at, received, attempts, ended, retries,"
    " delivered, first_delivered, failed, lease_expiries, dead, replayed, discarded, fenced,"
    " minutes, cells, counts) VALUES (gen_random_uuid(), 'epoch', 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,"
    " 0, {})"
)
BULK: Final = (
    "(id, filter, snapshot, matched, eligible, created_by, expires_at, {})"
    " VALUES (gen_random_uuid(), '{{}}', pg_current_snapshot(), 1, 1, 'dana', now(), {})"
)
ONLY_ROW: Final = "INSERT INTO {} (is_only_row) VALUES (false)"


class Refused(NamedTuple):
    constraint: str
    statement: str


REFUSED: Final = [
    *(
        Refused(f"webhook_subscriptions_{column}_check", SUBSCRIPTION.format(f"{column} = {value}"))
        for column, value in (
            ("name", "''"), ("signature_scheme", "'x'"), ("max_attempts", 0),
            ("max_attempts", 1001), ("backoff_base_seconds", 0), ("backoff_cap_seconds", 0),
            ("retry_preset", "'x'"), ("rate_limit_per_second", 0),
        )
    ),
    Refused(
        "internal_or_feature",
        "INSERT INTO webhook_event_types (name, internal, feature) VALUES ('a', true, 'b')",
    ),
    Refused("limit_is_positive", SUBSCRIPTION.format("max_in_flight = 0")),
    Refused("customer_limit_is_positive", SUBSCRIPTION.format("customer_max_in_flight = 0")),
    Refused("customer_rate_is_positive", SUBSCRIPTION.format("customer_rate_limit_per_second = 0")),
    Refused(
        "max_endpoints_is_a_count",
        "INSERT INTO webhook_tenants (id, max_endpoints) VALUES ('a', -1)",
    ),
    Refused("state_is_known", SUBSCRIPTION.format("state = 'x', paused_reason = 'x'")),
    Refused("stopped_says_why", SUBSCRIPTION.format("state = 'paused'")),
    Refused("off_says_since", SUBSCRIPTION.format("off_at = now()")),
    Refused("state_known", DELIVERY.format("current_state = 'x', next_attempt_at = NULL")),
    Refused("held_has_lease", DELIVERY.format("worker_id = 'a', lease_expires_at = now()")),
    Refused("held_has_lease", DELIVERY.format("lease_expires_at = now()")),
    Refused("unfinished_has_due", DELIVERY.format("next_attempt_at = NULL")),
    Refused("dead_says_why", DELIVERY.format("dead_at = now(), dead_reason = 'x'")),
    Refused("dead_says_why", DELIVERY.format("dead_reason = 'x'")),
    Refused("lane_known", DELIVERY.format("lane = 3")),
    Refused("budget_in_count", DELIVERY.format("budget_start = 1")),
    Refused("budget_in_count", DELIVERY.format("budget_start = -1")),
    Refused("discarded_is_dead", DELIVERY.format("discarded_at = now()")),
    Refused("trail_state_known", TRAIL.format("9, 'x'")),
    Refused("webhook_delivery_attempts_seq_check", TRAIL.format("0, 'DLQ'")),
    Refused(
        "webhook_workers_state_check",
        "INSERT INTO webhook_workers (worker_id, node, version, transport, concurrency, state)"
        " VALUES ('a', 'n', '1', 'curl', 1, 'x')",
    ),
    *(
        Refused(
            f"webhook_{kind}s_state_check",
            f"INSERT INTO webhook_{kind}s " + BULK.format("state", "'x'"),
        )
        for kind in ("replay", "discard")
    ),
    Refused(
        "webhook_replays_rate_per_second_check",
        "INSERT INTO webhook_replays " + BULK.format("rate_per_second", 0),
    ),
    Refused(
        "a_started_discard_says_why",
        "INSERT INTO webhook_discards " + BULK.format("started_at", "now()"),
    ),
    Refused(
        "webhook_users_role_check",
        "INSERT INTO webhook_users (id, name, name_key, password_hash, role)"
        " VALUES (gen_random_uuid(), 'a', 'a', 'x', 'x')",
    ),
    Refused(
        "webhook_api_tokens_role_check",
        "INSERT INTO webhook_api_tokens (id, name, credential_hash, role)"
        " VALUES (gen_random_uuid(), 'a', '', 'x')",
    ),
    Refused(
        "scopes_name_something",
        "INSERT INTO webhook_api_tokens (id, name, credential_hash, role, scopes)"
        " VALUES (gen_random_uuid(), 'a', '', 'viewer', '{}')",
    ),
    Refused(
        "webhook_operator_actions_outcome_check",
        "INSERT INTO webhook_operator_actions (actor, action, target, outcome)"
        " VALUES ('a', 'a', 'a', 'x')",
    ),
    *(
        Refused(f"{table}_is_only_row_check", ONLY_ROW.format(table))
        for table in (
            "webhook_publish_settings", "webhook_rollup_progress", "webhook_dead_groups_counted",
            "webhook_forgotten_figures", "webhook_alerts_evaluated", "webhook_retention",
            "webhook_reference_buckets",
            "webhook_environment", "webhook_incident_progress",
        )
    ),
    Refused(
        "webhook_publish_settings_max_payload_bytes_check",
        "UPDATE webhook_publish_settings SET max_payload_bytes = 0",
    ),
    *(
        Refused(constraint, f"INSERT INTO webhook_tenants VALUES ({values})")
        for constraint, values in (
            ("tenant_form", "''"), ("tenant_form", "'*'"), ("in_flight_is_positive", "'a', 0"),
            ("rate_is_positive", "'a', 1, 0"),
        )
    ),
    *(
        Refused(name, f"INSERT INTO webhook_event_types (name, schema, validation) VALUES ({row})")
        for name, row in (
            ("validation_known", "'a', '{}', 'x'"),
            ("validation_needs_schema", "'a', NULL, 'note'"),
        )
    ),
    *(
        Refused(
            name,
            "INSERT INTO webhook_users (id, name, name_key, role, password_hash, issuer, subject)"
            f" VALUES (gen_random_uuid(), 'a', 'a', 'admin', {row})",
        )
        for name, row in (
            ("identity_is_whole", "'!', 'issuer', NULL"),
            ("single_sign_on_has_no_password", "'hash', 'issuer', 'subject'"),
        )
    ),
    Refused("clear_or_sealed", "INSERT INTO webhook_references VALUES (gen_random_uuid())"),
    Refused(
        "customer_has_tenant",
        "INSERT INTO webhook_api_tokens (id, name, credential_hash, role)"
        " VALUES (gen_random_uuid(), 'n', '', 'customer')",
    ),
    Refused(
        "role_known",
        "INSERT INTO webhook_tenant_sessions (credential_hash, tenant, role, expires_at)"
        " VALUES ('', 'a', 'x', now())",
    ),
    Refused("each_cell_has_its_count", ROLLUP.format("1, '{1}', '{}'")),
    Refused("minutes_are_known", ROLLUP.format("2, '{}', '{}'")),
    Refused(
        "lengths_are_known",
        ROLLUP.format("60, '{}', '{}'").replace("webhook_rollups", "webhook_rollup_sums"),
    ),
    Refused(
        "webhook_dead_groups_count_check",
        "INSERT INTO webhook_dead_groups (subscription_id, error, status, count)"
        " VALUES (gen_random_uuid(), '', 0, 0)",
    ),
    *(
        Refused(
            f"webhook_wrapped_keys_{column}_check",
            "INSERT INTO webhook_wrapped_keys (id, purpose, number, kms_key, wrapped)"
            f" VALUES ({id_}, {purpose}, 1, 'k', '')",
        )
        for column, id_, purpose in (("id", "'a b'", "'payloads'"), ("purpose", "'a'", "'x'"))
    ),
]  # fmt: skip


@pytest.mark.parametrize(("constraint", "statement"), REFUSED)
def test_check_constraint_rejects_invalid_row(
    superuser: Connection[Any], constraint: str, statement: str
) -> None:
    make_deliveries(superuser, make_subscription(superuser))
    superuser.execute("ALTER TABLE webhook_deliveries DISABLE TRIGGER USER")
    with pytest.raises(psycopg.errors.CheckViolation) as caught:
        superuser.execute(statement.encode())
    assert caught.value.diag.constraint_name == constraint


@pytest.mark.parametrize(
    "statement",
    [
        "INSERT INTO webhook_event_types (name) VALUES ('a')",
        "INSERT INTO webhook_event_types (name, internal) VALUES ('a', true)",
        "INSERT INTO webhook_event_types (name, feature) VALUES ('a', 'b')",
        "INSERT INTO webhook_event_types (name, schema, validation) VALUES ('a', '{}', 'note')",
    ],
)
def test_event_type_constraints_accept_valid_combinations(superuser, statement):
    make_subscription(superuser)
    assert superuser.execute(statement).rowcount == 1


def test_a_customers_token_with_a_tenant_is_accepted(superuser):
    superuser.execute("INSERT INTO webhook_tenants (id) VALUES ('acme')")
    added = superuser.execute(
        "INSERT INTO webhook_api_tokens (id, name, credential_hash, role, tenant)"
        " VALUES (gen_random_uuid(), 'n', '', 'customer', 'acme')"
    )
    assert added.rowcount == 1


def test_every_check_constraint_has_a_test_case(superuser: Connection[Any]) -> None:
    rows = superuser.execute(
        "SELECT DISTINCT conname FROM pg_constraint"
        " WHERE contype = 'c' AND connamespace = 'public'::regnamespace"
    ).fetchall()
    assert {row[0] for row in rows} == {one.constraint for one in REFUSED}
