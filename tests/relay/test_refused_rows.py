"""An invalid outbox row is stored as refused, with its reason, and does not block other rows."""

import json
import uuid
from datetime import timedelta

import pytest

from fencepost import publish
from fencepost.encryption.keyring import Keyring
from fencepost.errors import ConflictError, NotFoundError
from fencepost.producer import Producer
from fencepost.relay import rows as rules
from fencepost.store.configuration import rewrapping, tenants
from fencepost.store.connections import connect
from fencepost.store.relay import refusals, sources
from fencepost.worker.relay import reader
from support.costly_schemas import BAD_ORDERS, GOOD_ORDER, ORDER_SCHEMA
from support.factories import describe, pass_time

SECRET = "4111111111111111"
LARGE = json.dumps(SECRET * 20_000)

BAD_ROWS = {
    "type": ({"event_type": f"paid by {SECRET}"}, "invalid"),
    "reserved type": ({"event_type": "fencepost.test"}, "invalid"),
    "empty tenant": ({"tenant": ""}, "invalid"),
    "every tenant": ({"tenant": "*"}, "invalid"),
    "long tenant": ({"tenant": SECRET * 100}, "invalid"),
    "content type": ({"content_type": "a/b\r\nX: y"}, "invalid"),
    "key": ({"idempotency_key": f"a {SECRET}"}, "invalid"),
    "references": ({"refs": [SECRET]}, "invalid"),
    "subscription": ({"subscription": uuid.UUID(int=1)}, "invalid"),
    "no payload": ({"payload": None}, "invalid"),
    "two payloads": ({"binary_payload": b"{}"}, "invalid"),
    "JSON": ({"payload": f'{{"card": {SECRET},}}'}, "invalid_json"),
    "size": ({"payload": LARGE}, "too_large"),
    "reused key": ({"payload": '"b"', "idempotency_key": "used"}, "key_reused"),
    "ciphertext": ({"payload": None, "encrypted": b"noise"}, "undecryptable"),
}


def set_limit(records, max_bytes):
    records.conn.execute("UPDATE webhook_publish_settings SET max_payload_bytes = %s", (max_bytes,))


def stored_text(records):
    return records.value("SELECT string_agg(r::text, '') FROM webhook_source_refusals r")


def test_invalid_rows_are_stored_encrypted_and_do_not_block_valid_rows(app, ours, relay, records):
    good, codes = [app.insert('"a"', idempotency_key="used")], {}
    for columns, code in BAD_ROWS.values():
        codes[app.insert(**{"payload": f'"{SECRET}"', **columns})] = code
        good.append(app.insert())
    ours.drain(relay)
    assert (ours.event_ids(), app.count()) == (good, 0)
    assert {row.id: row.code for row in ours.refused()} == codes
    assert ours.source().refused == len(codes)
    assert SECRET not in stored_text(records)
    assert SECRET.encode().hex() not in stored_text(records)


def test_only_a_stored_tenant_may_have_a_space_around_its_id(app, ours, relay, records):
    records.conn.execute("INSERT INTO webhook_tenants (id) VALUES ('stored ')")
    new, stored = app.insert(tenant="new "), app.insert(tenant="stored ")
    ours.drain(relay)
    assert ours.event_ids() == [stored]
    assert [(row.id, row.code) for row in ours.refused()] == [(new, "invalid")]


def test_revealing_a_refused_row_is_audited(app, ours, relay, records):
    id_ = app.insert("{", event_type="not a type", refs={"a": 1})
    ours.drain(relay)
    with ours.conn.transaction():
        row = refusals.reveal_refused_row(ours.conn, ours.keyring, ours.source(), id_, actor="dana")
    assert (row.event_type, row.payload, row.refs) == ("not a type", b"{", '{"a": 1}')
    assert records.value("SELECT actor FROM webhook_operator_actions ORDER BY id DESC") == "dana"


def test_row_rejected_by_a_constraint_is_isolated_from_its_batch(app, ours, relay, records):
    records.conn.execute("ALTER TABLE webhook_events ADD CHECK (event_type <> 'odd.one')")
    ids = [app.insert(event_type="odd.one" if n == 4 else "a.b") for n in range(9)]
    ours.drain(relay)
    assert [row.id for row in ours.refused()] == [ids.pop(4)]
    assert ours.event_ids() == ids


def test_schema_validation_and_require_sealed_apply_to_relayed_rows(
    app, ours, relay, records, keyring
):
    records.conn.execute(
        "INSERT INTO webhook_event_types (name, schema, validation)"
        """ VALUES ('invoice.paid', '{"required": ["n"]}', 'refuse');"""
        " UPDATE webhook_publish_settings SET require_sealed = true"
    )
    producer = Producer(keyring, to_outbox=True)
    with app.conn.transaction():
        app.insert('{"n": 1}')
        publish(app.conn, "invoice.paid", {}, producer=producer)
        good = publish(app.conn, "invoice.paid", {"n": 1}, producer=producer)
    ours.drain(relay)
    assert ours.event_ids() == [good]
    assert {row.code for row in ours.refused()} == {"not_encrypted", "schema_mismatch"}


@pytest.mark.slow
def test_expensive_schema_check_does_not_block_other_rows(app, ours, relay, records):
    describe(records.conn, schema=ORDER_SCHEMA, validation="refuse")
    good, findings = [], {}
    for finding, order in BAD_ORDERS.items():
        findings[app.insert(json.dumps(order))] = finding
        good.append(app.insert(json.dumps(GOOD_ORDER)))
    ours.drain(relay)
    assert ours.event_ids() == good
    for row in ours.refused():
        assert row.code == "schema_mismatch"
        assert findings.pop(row.id) in row.reason
    assert not findings


def test_retried_row_keeps_its_event_id_and_publish_time(app, ours, relay, records):
    large = app.insert(LARGE, tenant="acme", refs={"a": "b"})
    hopeless = app.insert("{")
    ours.drain(relay)
    published = {row.id: row.published_at for row in ours.refused()}
    set_limit(records, 1_000_000)
    pass_time(records.conn, 3600)
    assert ours.decide(refusals.mark_refused_rows_for_retry) == 2
    ours.tidy(relay)
    assert ours.payload(large) == LARGE.encode()
    assert abs(ours.event(large).created_at - published[large]) < timedelta(seconds=10)
    assert [(row.id, row.is_retrying) for row in ours.refused()] == [(hopeless, False)]


def test_a_discarded_row_stays_discarded_when_the_source_is_restored(app, ours, relay, records):
    id_ = app.insert(LARGE)
    ours.drain(relay)
    assert ours.decide(refusals.discard_refused_source_rows, ids=[id_]) == 1
    assert records.value("SELECT count(sealed) FROM webhook_source_refusals") == 0
    set_limit(records, 1_000_000)
    app.insert(LARGE, event_id=id_)
    ours.drain(relay)
    assert (ours.event_ids(), ours.refused(), app.count()) == ([], [], 0)
    with pytest.raises(NotFoundError):
        ours.decide(refusals.mark_refused_rows_for_retry, ids=[id_])


def test_row_discarded_during_a_retry_stays_discarded(app, ours, relay, monkeypatch):
    app.insert("{")
    ours.drain(relay)
    ours.decide(refusals.mark_refused_rows_for_retry)
    record = refusals.store_refused_rows

    def late(*args, **options):
        ours.decide(refusals.discard_refused_source_rows)
        return record(*args, **options)

    monkeypatch.setattr(refusals, "store_refused_rows", late)
    ours.tidy(relay)
    assert ours.refused() == []


def test_discard_skips_rows_refused_after_its_cutoff(app, ours, relay):
    app.insert("{")
    ours.drain(relay)
    seen = ours.refused()[0].refused_at
    unseen = app.insert("{")
    ours.drain(relay)
    ours.decide(refusals.discard_refused_source_rows, until=seen)
    assert [row.id for row in ours.refused()] == [unseen]


def test_retention_deletes_only_discarded_refusals(app, ours, relay, records):
    app.insert("{")
    ours.drain(relay)
    ours.decide(refusals.discard_refused_source_rows)
    app.insert("{")
    ours.drain(relay)
    pass_time(records.conn, 2 * 86_400)
    with ours.db.borrow() as conn:
        refusals.prune_discarded_refusals(conn, keep=timedelta(days=1))
    assert records.value("SELECT array_agg(state) FROM webhook_source_refusals") == ["refused"]


def test_a_row_whose_key_was_missing_is_relayed_by_a_worker_that_has_it(app, ours, relay, environ):
    new = Keyring.generate_key_setting()
    with app.conn.transaction():
        id_ = publish(app.conn, "a.b", {}, producer=Producer(Keyring.parse(new), to_outbox=True))
    ours.drain(relay)
    assert [row.code for row in ours.refused()] == ["key_missing"]
    ours.drain(ours.take_over(relay, keyring=Keyring.parse(f"{environ()['FENCEPOST_KEYS']},{new}")))
    assert (ours.payload(id_), ours.refused()) == (b"{}", [])


def test_rotation_covers_refused_rows_and_urls(app, ours, relay, records, environ):
    with app.conn.transaction():
        producer = Producer(ours.keyring, max_payload_bytes=10**6, to_outbox=True)
        id_ = publish(app.conn, "a.b", LARGE.encode(), producer=producer)
    ours.drain(relay)
    new = Keyring.generate_key_setting()
    with connect(ours.url, role="owner") as conn:
        for kind in rewrapping.REWRAPPABLE_DATA_KINDS:
            old = environ()[kind.setting]
            list(rewrapping.rewrap_in_batches(conn, Keyring.parse(f"{new},{old}"), kind))
    ours.keyring = ours.endpoint_keyring = Keyring.parse(new)
    set_limit(records, 1_000_000)
    ours.decide(refusals.mark_refused_rows_for_retry)
    ours.drain(ours.take_over(relay))
    assert ours.payload(id_) == LARGE.encode()


def test_tenant_removal_erases_its_refused_and_waiting_rows(app, ours, relay, records):
    app.insert("{", tenant="acme")
    other = app.insert("{", tenant="globex")
    ours.drain(relay)
    with ours.conn.transaction():
        tenants.remove_tenant(ours.conn, "acme", actor="test")  # the tenant was never created
    assert [row.id for row in ours.refused()] == [other]
    app.insert(tenant="acme")
    ours.drain(relay)
    assert (ours.event_ids(), app.count()) == ([], 0)
    assert records.value("SELECT count(sealed) FROM webhook_source_refusals") == 1


def test_recreated_tenant_gets_only_rows_published_after_its_creation(
    app, ours, relay, monkeypatch
):
    validate = rules.validate_row

    def validate_slowly(*args):
        ours.clock.skipped += 5
        return validate(*args)

    monkeypatch.setattr(rules, "validate_row", validate_slowly)
    ours.clock.skipped += 1  # a row's estimated time is never before the last read
    app.insert(tenant="acme")
    with ours.conn.transaction():
        tenants.create_tenant(ours.conn, "acme", {}, actor="test")
        tenants.remove_tenant(ours.conn, "acme", actor="test")
    tenants.erase_tenant_data_batch(ours.conn, "acme")
    with ours.conn.transaction():
        tenants.create_tenant(ours.conn, "acme", {}, actor="test")
    app.conn.execute("UPDATE fencepost_outbox SET published_at = published_at - interval '1 s'")
    new = {app.insert(tenant="acme") for _ in range(2)}
    ours.drain(relay)
    assert set(ours.event_ids()) == new


def test_a_source_with_refused_rows_is_not_removed(app, ours, relay):
    app.insert("{")
    ours.drain(relay)
    with pytest.raises(ConflictError, match="retry or discard"), ours.conn.transaction():
        sources.remove_source(ours.conn, "billing", actor="test")


# Rows that are too large to copy


@pytest.fixture
def huge(app, ours, relay, monkeypatch):
    monkeypatch.setattr(reader, "MAX_SOURCE_ROW_READ_BYTES", 0)
    id_ = app.insert(json.dumps("x" * 400_000))
    following = app.insert()
    ours.tidy(relay)
    assert ours.event_ids() == [following]
    return id_


def test_a_huge_row_stays_in_its_source_until_a_retry_succeeds(app, ours, relay, records, huge):
    assert "stays in the outbox" in ours.refused()[0].reason
    ours.decide(refusals.mark_refused_rows_for_retry)
    ours.tidy(relay)
    assert ([row.id for row in ours.refused()], app.count()) == ([huge], 1)
    set_limit(records, 1_000_000)
    ours.decide(refusals.mark_refused_rows_for_retry)
    ours.tidy(relay)
    assert (len(ours.payload(huge)), ours.refused(), app.count()) == (400_002, [], 0)


def test_a_retried_huge_row_keeps_its_publish_time(ours, relay, records, huge):
    records.conn.execute("UPDATE webhook_source_refusals SET published_at = now() - interval '3 h'")
    (refusal,) = ours.refused()
    set_limit(records, 1_000_000)
    ours.decide(refusals.mark_refused_rows_for_retry)
    ours.tidy(relay)
    assert abs(ours.event(huge).created_at - refusal.published_at) < timedelta(minutes=1)


@pytest.mark.usefixtures("huge")
def test_a_huge_row_that_is_refused_for_another_reason_is_copied(app, ours, relay, records):
    app.conn.execute("UPDATE fencepost_outbox SET payload = payload || '}'")
    set_limit(records, 1_000_000)
    for _ in range(2):
        ours.decide(refusals.mark_refused_rows_for_retry)
        ours.tidy(relay)
        assert ([row.code for row in ours.refused()], app.count()) == (["invalid_json"], 0)


@pytest.mark.usefixtures("huge")
def test_a_discard_deletes_a_huge_row_in_its_source(app, ours, relay):
    ours.decide(refusals.discard_refused_source_rows)
    ours.tidy(relay)
    assert app.count() == 0


@pytest.mark.usefixtures("huge")
def test_discard_spares_a_new_row_that_reuses_the_id_after_a_restore(app, ours, relay):
    app.conn.execute("TRUNCATE fencepost_outbox RESTART IDENTITY")
    id_ = app.insert()
    ours.decide(refusals.discard_refused_source_rows)
    ours.tidy(relay)
    assert id_ in ours.event_ids()
