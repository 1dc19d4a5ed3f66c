"""An event is matched with the types that a subscription had when it was published."""

from datetime import timedelta

import psycopg
import pytest

from fencepost.publish import Producer, publish, publish_own
from fencepost.store import fanout
from fencepost.store.leases import Room
from support.factories import make_subscription


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url) as conn:
        yield conn


def in_general(db):
    fanout.fan_out(db, [(row, None) for row in fanout.lock_outbox(db, 200)], worker_id="w")


def directly(db):
    terms = {"lease": timedelta(seconds=30), "room": Room(slots=100, share=100), "batch": 200}
    assert fanout.fan_out_and_lease(db, worker_id="w", **terms).outcome == "done"


@pytest.mark.parametrize("fan_out", [in_general, directly])
@pytest.mark.parametrize(("whose", "tenant"), [(None, None), ("acme", "acme"), ("*", "acme")])
def test_an_edit_of_event_types_is_not_retroactive(db, keyring, fan_out, whose, tenant):
    producer, wanted = Producer(keyring), []
    make_subscription(db, tenant=whose, event_type_patterns=["a.%"])
    for pattern, taken in (("a.%", "a"), ("b.x", "b"), ("%", "ab"), ("a.%", "a")):
        db.execute("UPDATE webhook_subscriptions SET event_type_patterns = %s", ([pattern],))
        publish_own(db, [("fencepost.alert", {})], producer=producer)
        for each in "ab":
            event = publish(db, f"{each}.x", {}, tenant=tenant, producer=producer)
            wanted += [event] * (each in taken)
        if whose != "*":
            publish(db, "a.x", {}, tenant="other", producer=producer)
        db.commit()
    fan_out(db)
    made = db.execute("SELECT event_id FROM webhook_deliveries ORDER BY position").fetchall()
    assert [id_ for (id_,) in made] == wanted


def test_only_the_last_twenty_are_kept(db):
    make_subscription(db, event_type_patterns=["0"])
    for number in range(1, 26):
        db.execute("UPDATE webhook_subscriptions SET event_type_patterns = %s", ([str(number)],))
    ((former,),) = db.execute("SELECT former_types FROM webhook_subscriptions")
    assert [each["patterns"] for each in former] == [[str(number)] for number in range(5, 25)]


@pytest.mark.slow
def test_the_search_for_changed_types_reads_no_other_subscription(db, keyring):
    read = (
        "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables"
        " WHERE relname = 'webhook_subscriptions'"
    )
    for number in range(500):
        make_subscription(
            db, tenant=f"t{number}" if number % 2 else None, event_type_patterns=["a"]
        )
    db.execute("UPDATE webhook_subscriptions SET event_type_patterns = '{b}'")
    for _ in range(50):
        publish(db, "c", {}, producer=Producer(keyring))
    db.execute("ANALYZE")
    ((before,),) = db.execute(read)
    in_general(db)
    ((after,),) = db.execute(read)
    assert after - before < 50 * 50
