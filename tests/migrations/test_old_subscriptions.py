"""Subscriptions keep their states and their events, also if 0.8.0 edits them during the upgrade."""

import psycopg
import pytest
from alembic import command

from fencepost.store.installation.migration import migrate
from support.factories import make_subscription
from support.host_app import as_login, run

pytestmark = pytest.mark.slow

# A subscription gets these edits, up to the one that it is named after.
EDITS_OF_0_8_0 = {
    "retyped": "event_types = '{a_b.*}', event_type_patterns = '{a\\\\_b.%%}'",
    "paused": "state = 'paused', paused_reason = 'x', paused_at = now(), stop_cause = 'operator'",
    "off": "off_at = fencepost_now()",
    "on again": "state = 'active', paused_reason = NULL",
}
TENANTS = (None, "*", "acme", "globex")
RECIPIENTS = """
    SELECT (r.place, r.subscription_id)::text FROM webhook_recipients(%s) r ORDER BY 1"""
TRACES = """
    SELECT ARRAY[(SELECT count(*) FROM webhook_events), (SELECT count(*) FROM webhook_mail),
                 (SELECT count(*) FROM webhook_operator_actions)]"""
TIMES = """
    SELECT (id, off_at, off_periods, paused_at, types_since, updated_at, config_version)::text
      FROM webhook_subscriptions ORDER BY id"""


def publish_for_each_tenant(url):
    publish = "SELECT webhook_publish(%s, '{}', tenant => %s)"
    return [
        run(url, publish, event_type, tenant)[0]
        for tenant in (None, "acme")
        for event_type in ("a_b.c", "other")
    ]


def add_and_edit(url):
    """Return the events that were published between the edits."""
    with psycopg.connect(url) as conn:
        for tenant in TENANTS:
            for name in EDITS_OF_0_8_0:
                make_subscription(conn, name=name, tenant=tenant, user_agent="new")
    events, names = publish_for_each_tenant(url), list(EDITS_OF_0_8_0)
    for place, edit in enumerate(EDITS_OF_0_8_0.values()):
        chosen = "user_agent = 'new' AND name = ANY (%s)"
        run(url, f"UPDATE webhook_subscriptions SET {edit} WHERE {chosen}", names[place:])
        events += publish_for_each_tenant(url)
    run(url, "UPDATE webhook_subscriptions SET user_agent = 'edited' WHERE user_agent = 'new'")
    return events


def test_subscriptions_keep_their_states_and_their_events(restored, monkeypatch):
    url = restored("0.8.0")
    admin = as_login(url, "postgres")
    run(
        admin,
        "INSERT INTO webhook_subscriptions (id, name, endpoint_sealed, endpoint_origin,"
        " endpoint_masked, tenant, event_type_patterns)"
        " SELECT gen_random_uuid(), n, '', 'http://a', 'http://a/', 'many', '{many}'"
        " FROM generate_series(1, 1100) n",  # more than a batch
    )
    events = add_and_edit(admin)
    with monkeypatch.context() as patch:
        upgrade = command.upgrade
        patch.setattr(command, "upgrade", lambda config, _: upgrade(config, "0149"))
        traces = run(admin, TRACES)
        migrate(url)
        assert run(admin, TRACES) == traces
    events += add_and_edit(admin)
    before = [run(admin, RECIPIENTS, events), run(admin, TRACES), run(admin, TIMES)]
    were_off = run(admin, "SELECT id FROM webhook_subscriptions WHERE off_at < now() ORDER BY id")

    migrate(url)

    assert [run(admin, RECIPIENTS, events), run(admin, TRACES), run(admin, TIMES)] == before
    are_off = run(admin, "SELECT id FROM webhook_subscriptions WHERE state = 'off' ORDER BY id")
    assert are_off == were_off
    assert len(are_off) > 2 * len(TENANTS), "the dump has some too"
    found = """
        SELECT DISTINCT ARRAY[name, state] || event_type_patterns FROM webhook_subscriptions
         WHERE user_agent = 'edited' ORDER BY 1"""
    assert run(admin, found) == [
        ["off", "off", r"a\_b.%"],
        ["on again", "active", r"a\_b.%"],
        ["paused", "paused", r"a\_b.%"],
        ["retyped", "active", r"a\_b.%"],
    ]
    many = "SELECT DISTINCT event_type_patterns FROM webhook_subscriptions WHERE tenant = 'many'"
    assert run(admin, many) == [["many"]]
    assert run(admin, "SELECT max(version) FROM webhook_subscriptions") == [1]
    assert not run(
        admin, "SELECT id FROM webhook_subscriptions s WHERE strpos(s::text, '(off)') > 0"
    )
