"""An event is matched with the types that a subscription had when it was published."""

import psycopg
import pytest

from fencepost.producer import Producer
from fencepost.publish import publish, publish_internal_events
from support.factories import make_subscription
from support.fan_outs import fan_out_and_lease
from support.postgres import rows_read


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url) as conn:
        yield conn


@pytest.mark.parametrize(("whose", "tenant"), [(None, None), ("acme", "acme"), ("*", "acme")])
def test_an_edit_of_event_types_is_not_retroactive(db, keyring, whose, tenant):
    producer, wanted = Producer(keyring), []
    make_subscription(db, tenant=whose, event_type_patterns=["a.%"])
    for pattern, taken in (("a.%", "a"), ("b.x", "b"), ("%", "ab"), ("a.%", "a")):
        db.execute("UPDATE webhook_subscriptions SET event_type_patterns = %s", ([pattern],))
        publish_internal_events(db, [("fencepost.alert", {})], producer=producer)
        for each in "ab":
            event = publish(db, f"{each}.x", {}, tenant=tenant, producer=producer)
            wanted += [event] * (each in taken)
        if whose != "*":
            publish(db, "a.x", {}, tenant="other", producer=producer)
        db.commit()
    fan_out_and_lease(db)
    made = db.execute("SELECT event_id FROM webhook_deliveries ORDER BY position").fetchall()
    assert [id_ for (id_,) in made] == wanted


def test_subscription_keeps_its_last_twenty_lists_of_event_types(db):
    make_subscription(db, event_type_patterns=["0"])
    for number in range(1, 26):
        db.execute("UPDATE webhook_subscriptions SET event_type_patterns = %s", ([str(number)],))
    ((former,),) = db.execute("SELECT former_types FROM webhook_subscriptions")
    assert [each["patterns"] for each in former] == [[str(number)] for number in range(5, 25)]


@pytest.mark.parametrize(("whose", "tenant"), [(None, None), ("acme", "acme"), ("*", "acme")])
def test_turning_off_and_on_is_not_retroactive(db, keyring, whose, tenant):
    make_subscription(db, tenant=whose)
    wanted = []
    for state in ("active", "off", "paused", "off", "active", "off"):
        edit = "UPDATE webhook_subscriptions SET state = %s, paused_reason = nullif(%s, 'active')"
        db.execute(edit, (state, state))
        event = publish(db, "a.x", {}, tenant=tenant, producer=Producer(keyring))
        wanted += [event] * (state != "off")
        db.commit()
    fan_out_and_lease(db)
    made = db.execute("SELECT event_id FROM webhook_deliveries ORDER BY position").fetchall()
    assert [id_ for (id_,) in made] == wanted


@pytest.mark.slow
def test_the_search_for_changed_types_reads_no_other_subscription(db, keyring):
    for number in range(500):
        make_subscription(
            db, tenant=f"t{number}" if number % 2 else None, event_type_patterns=["a"]
        )
    db.execute("UPDATE webhook_subscriptions SET event_type_patterns = '{b}'")
    for _ in range(50):
        publish(db, "c", {}, producer=Producer(keyring))
    db.execute("ANALYZE")
    before = rows_read(db, "webhook_subscriptions")
    fan_out_and_lease(db)
    assert rows_read(db, "webhook_subscriptions") - before < 50 * 50
