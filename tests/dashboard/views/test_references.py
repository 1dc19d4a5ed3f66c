"""Finding events by reference and by tenant, and bulk actions on what was found."""

import html
import re
from uuid import UUID

import psycopg
import pytest

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.pagination import CursorCodec, KeysetPosition
from fencepost.encryption.keyring import Keyring
from fencepost.errors import InvalidInputError
from fencepost.models import Discard, Replay
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.configuration import rewrapping
from fencepost.store.history import deliveries, events
from fencepost.store.schema import build_index
from fencepost.store.sending import bulk, discards, fanout
from support.commands import Commands
from support.factories import make_subscription, pass_time
from support.transitions import acting_as, dead_letter, take_turns

pytestmark = pytest.mark.slow

ORDER = "no. 4711"


def send(conn, keyring, tenant, order=ORDER):
    return publish(
        conn, "a.b", {}, tenant=tenant, refs={"order": order},
        idempotency_key="shared" if order == ORDER else None, producer=Producer(keyring=keyring),
    )  # fmt: skip


def index(conn, keyring, *ids):
    with acting_as(conn, "worker"):
        fanout.fan_out(conn, [(row, None) for row in fanout.read_outbox(conn, 10)], worker_id="a")
        events.index_refs_for_search(conn, keyring, ids)


def found(conn, keyring, text, **more):
    with acting_as(conn, "dashboard"):
        return {
            UUID(hit.id)
            for hit in deliveries.search_exact_or_prefix(conn, text, keyring=keyring, **more).hits
        }


@pytest.fixture
def sent(records, keyring):
    """Two tenants share a reference and a key. Each event has a dead letter there and at "*"."""
    conn = records.conn
    for tenant in ("acme", "globex", "*"):
        records.subscription(tenant=tenant)
    with conn.transaction():
        ids = {tenant: send(conn, keyring, tenant) for tenant in ("acme", "globex")}
        ids["other"] = send(conn, keyring, "acme", "1")
        index(conn, keyring, *ids.values())
        dead_letter(conn, [id_ for (id_,) in conn.execute("SELECT id FROM webhook_deliveries")])
    return {name: str(id_) for name, id_ in ids.items()}


def client_of(app, records, tenant=None):
    client = app.test_client()
    client.environ_base["HTTP_AUTHORIZATION"] = f"Bearer {records.token('operator', tenant=tenant)}"
    return client


def test_a_reference_finds_its_event_from_publishing_until_erasure(superuser, keyring):
    conn = superuser
    ((by_sql,),) = conn.execute(
        "SELECT webhook_publish('a.b', '{}', refs => %s)", (f'{{"order": "{ORDER}"}}',)
    )
    sealed = send(conn, keyring, "acme")
    for _ in ("waiting", "fanned out"):
        assert found(conn, keyring, ORDER) == {by_sql, sealed}
        assert found(conn, keyring, f"order:{ORDER}", tenant="acme") == {sealed}
        assert not found(conn, keyring, f"invoice:{ORDER}") | found(conn, keyring, ORDER[:-1])
        assert events.read_decrypted_refs(conn, keyring, by_sql) == {"order": ORDER}
        index(conn, keyring, by_sql, sealed)
    assert conn.execute("SELECT count(clear) FROM webhook_references").fetchone() == (0,)
    with acting_as(conn, "dashboard"):
        events.erase_event(conn, sealed, actor="test")
    assert found(conn, keyring, ORDER) == {by_sql}
    assert events.read_decrypted_refs(conn, keyring, sealed) == {}


def test_missing_key_or_corrupt_reference_does_not_block_indexing(superuser, keyring):
    conn, old, new = superuser, Keyring.generate_key_setting(), Keyring.generate_key_setting()
    first = send(conn, Keyring.parse(old), "a")
    index(conn, Keyring.parse(old), first)
    missed, damaged = send(conn, Keyring.parse(old), "b"), send(conn, keyring, "c")
    conn.execute("UPDATE webhook_references SET sealed = '' WHERE event_id = %s", (damaged,))
    last = send(conn, Keyring.parse(new), "d")
    index(conn, Keyring.parse(new), missed, damaged, last)
    both = Keyring.parse(f"{new},{old}")
    assert found(conn, both, ORDER) == {first, last}
    pass_time(conn, 61)
    index(conn, both)
    assert found(conn, both, ORDER) == {first, missed, last}


def test_key_usage_counts_each_tenants_equal_idempotency_key(superuser, keyring, monkeypatch):
    monkeypatch.setattr(rewrapping, "_KEY_USAGE_SCAN_BATCH_SIZE", 1)
    for tenant in (None, "!", "acme"):
        send(superuser, keyring, tenant)
    assert (
        rewrapping.count_rows_by_key(
            superuser, rewrapping.IDEMPOTENCY_MAC_DATA_KIND, keyring
        ).total()
        == 3
    )


def test_api_search_is_confined_to_the_tokens_tenant(app, records, sent):
    def read(client, path, field, **params):
        answer = client.get(f"/api/v1/{path}", query_string=params)
        return sorted(row[field] or "" for row in answer.json["data"])

    anyone, acme = client_of(app, records), client_of(app, records, "acme")
    for q in (ORDER, f"order:{ORDER}", "shared"):
        assert read(anyone, "search", "id", q=q) == sorted([sent["acme"], sent["globex"]])
        assert read(acme, "search", "id", q=q) == [sent["acme"]]
        assert read(acme, "search", "id", q=q, tenant="globex") == []
        assert read(anyone, "deliveries", "tenant", q=q) == ["", "", "acme", "globex"]
        assert read(anyone, "deliveries", "tenant", q=q, tenant="globex") == ["globex"]
        assert read(acme, "deliveries", "event_id", q=q) == [sent["acme"]]
    assert read(anyone, "deliveries", "tenant", tenant=["acme", "unknown"]) == ["acme", "acme"]
    assert read(anyone, "search", "kind", q="globex") == ["tenant"]
    assert read(acme, "search", "kind", q="globex") == []
    assert anyone.get("/api/v1/deliveries?tenant=").status_code == 422


def test_pages_and_commands_find_a_reference(viewer, sent, environ, db_url):
    page = viewer.get("/search?q=order:1", follow_redirects=True)
    assert page.text.count('<tr id="row-') == 2
    assert "globex" in viewer.get("/deliveries", query_string={"q": ORDER}).text
    assert "the tenant globex" in viewer.get("/search?q=globex", follow_redirects=True).text
    fencepost = Commands(environ, db_url)
    assert sent["other"] in fencepost.run("search", "1").stdout
    (row,) = fencepost.json("dlq", "list", "--tenant", "acme", "--search", "order:1")["data"]
    assert row["id"] in viewer.get("/deliveries?q=order:1").text
    assert row["event_id"] == sent["other"]
    for option in ("--tenant", "--search"):
        fencepost.run("dlq", "discard", "--yes", option, "", status=2, one_line=False)
    assert fencepost.json("dlq", "discard", "--yes", "--tenant", "acme")["discarded"] == 2


def start(client, kind, scope):
    path = f"/api/v1/{kind.thing}s"
    id_ = client.post(path, json={"filter": scope, "reason": "why"}).json["id"]
    assert client.post(f"{path}/{id_}/start", json={}).json["state"] == "RUNNING"
    return UUID(id_)


@pytest.mark.parametrize("kind", [Replay, Discard])
@pytest.mark.parametrize(
    ("bound", "scope", "touched"),
    [("acme", {}, ["acme", "acme"]), (None, {"q": ORDER}, ["acme", "globex", None, None])],
)
@pytest.mark.usefixtures("sent")
def test_bulk_action_changes_only_its_tenants_or_references_deliveries(
    app, records, kind, bound, scope, touched
):
    conn, id_ = records.conn, start(client_of(app, records, bound), kind, scope)
    with conn.transaction(), acting_as(conn, "worker"):
        take_turns(conn)
        while discard := discards.lock_running_discard(conn):
            discards.run_discard_batch(conn, discard, 1)
    assert bulk.get_bulk_action(conn, kind, id_).remaining == 0
    assert touched == records.value(
        "SELECT array_agg(tenant ORDER BY tenant) FROM webhook_deliveries"
        " WHERE dead_at IS NULL OR discarded_at IS NOT NULL"
    )
    for table in (f"webhook_{kind.thing}s", "webhook_operator_actions"):
        assert ORDER not in records.value(f"SELECT json_agg(t)::text FROM {table} t")


@pytest.mark.usefixtures("sent")
def test_recount_of_an_expired_draft_keeps_its_reference_filter(operator, records, draft, post):
    url = draft(operator, q="order:1")
    records.conn.execute("UPDATE webhook_replays SET expires_at = created_at")
    (written,) = re.findall(r'name="filter" value="([^"]+)"', operator.get(url).text)
    post(operator, "/replays", all="1", filter=html.unescape(written))
    of_dead = "SELECT array_agg(matched) FROM webhook_replays WHERE filter -> 'state' ? 'dlq'"
    assert records.value(of_dead) == [2, 2]


def test_migration_rebuilds_an_invalid_index(records, superuser_url):
    conn, name = records.conn, "webhook_subscriptions_by_prefix"
    for _ in range(2):
        make_subscription(conn)
    conn.execute(f"DROP INDEX {name}")
    with pytest.raises(psycopg.errors.UniqueViolation):
        conn.execute(f"CREATE UNIQUE INDEX CONCURRENTLY {name} ON webhook_subscriptions (name)")
    with psycopg.connect(superuser_url) as migrating:
        build_index(migrating, name, "webhook_subscriptions", "(name)")
    assert records.value(f"SELECT indisvalid FROM pg_index WHERE indexrelid = '{name}'::regclass")


@pytest.mark.parametrize("id_", ["\N{ROCKET}" * 128, str(UUID(int=1))], ids=["long", "uuid"])
def test_a_cursor_is_valid_only_for_its_tenant(id_):
    scope = DeliveryFilter().fingerprint()
    cursor = CursorCodec(b"k", "acme").encode(KeysetPosition(id_), scope=scope)
    assert CursorCodec(b"k", "acme").decode(cursor, scope=scope, field="after") == KeysetPosition(
        id_
    )
    for other in (None, "globex"):
        with pytest.raises(InvalidInputError):
            CursorCodec(b"k", other).decode(cursor, scope=scope, field="after")
