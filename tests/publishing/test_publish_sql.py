"""The SQL publish functions: what they accept, store and reject, and which roles may call them."""

from collections.abc import Iterator
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.store.installation.choices import read_choices, save_publish_settings
from fencepost.store.installation.migration import migrate
from support.postgres import unusual_strings

ACCEPTED = "SELECT webhook_publish('order.paid', '[]')"
SEALED = """
SELECT * FROM webhook_publish_sealed(
    %(event_id)s, %(event_type)s, %(content_type)s, %(idempotency_key)s, %(payload_bytes)s::integer,
    %(key_id)s, %(sealed)s, %(mac)s, %(node)s)
"""


@pytest.fixture
def producer(conn: Connection[Any]) -> Iterator[Connection[Any]]:
    """A connection with only the producer role's privileges."""
    conn.execute("SET ROLE fencepost_producer")
    yield conn
    conn.rollback()


def refusal(conn: Connection[Any], statement: str, values: Any = None) -> psycopg.Error:
    with pytest.raises(psycopg.Error) as caught, conn.transaction():
        conn.execute(statement.encode(), values)
    return caught.value


def only(conn: Connection[Any], statement: str, values: Any = None) -> Any:
    (row,) = conn.execute(statement.encode(), values).fetchall()
    return row[0] if len(row) == 1 else row


def as_owner(conn: Connection[Any], statement: str) -> Any:
    conn.execute("RESET ROLE")
    found = only(conn, statement)
    conn.execute("SET ROLE fencepost_producer")
    return found


def sealed_values(**changes: Any) -> dict[str, Any]:
    keyring, event_id = Keyring.parse(Keyring.generate_key_setting()), uuid4()
    key_id, sealed = keyring.seal_payload(
        b"[]", event_id=event_id, content_type="application/json", event_type="order.paid"
    )
    return {
        "event_id": event_id,
        "event_type": "order.paid",
        "content_type": "application/json",
        "idempotency_key": None,
        "payload_bytes": 2,
        "key_id": key_id,
        "sealed": sealed,
        "mac": None,
        "node": "shop-1",
    } | changes


def test_a_producer_publishes_and_may_do_nothing_else(producer: Connection[Any]) -> None:
    event_id = only(producer, ACCEPTED)
    for statement in (
        "SELECT FROM webhook_events",
        "SELECT FROM webhook_tenant_outbox",
        "SELECT FROM webhook_payloads",
        "SELECT FROM webhook_idempotency_keys",
        "SELECT FROM webhook_subscriptions",
        "SELECT FROM webhook_publish_settings",
        "INSERT INTO webhook_tenant_outbox (event_id) VALUES (gen_random_uuid())",
        "SELECT fencepost_insert_events('node', now())",
        "SELECT webhook_publish_test(NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL)",
        "CREATE TABLE mine ()",
    ):
        assert refusal(producer, statement).sqlstate == "42501"
    assert as_owner(producer, "SELECT id FROM webhook_events") == event_id


def test_role_without_a_grant_cannot_publish(superuser: Connection[Any]) -> None:
    superuser.execute("CREATE ROLE stranger")
    superuser.execute("SET ROLE stranger")
    for statement in (ACCEPTED, "SELECT webhook_publish_sealed_many" + "(NULL" + ",NULL" * 8 + ")"):
        assert refusal(superuser, statement).sqlstate == "42501"


def test_publish_stores_the_event_outbox_row_and_idempotency_key(producer: Connection[Any]) -> None:
    producer.execute("SET application_name = 'shop'")
    event_id = only(producer, "SELECT webhook_publish('order.paid', '\\x00ff', 'image/png', 'k')")
    producer.execute("RESET ROLE")
    event = only(
        producer,
        "SELECT id, event_type, content_type, payload_bytes, idempotency_key, node, sealed_by,"
        " only_subscription_id FROM webhook_events",
    )
    assert event == (event_id, "order.paid", "image/png", 2, "k", "shop@local", "fan-out", None)
    assert only(producer, "SELECT event_id, payload FROM webhook_tenant_outbox") == (
        event_id,
        b"\x00\xff",
    )
    assert only(producer, "SELECT key, event_id, mac FROM webhook_idempotency_keys") == (
        "k",
        event_id,
        None,
    )
    assert event_id.version == 7


def test_parameters_may_be_named(producer: Connection[Any]) -> None:
    event_id = only(
        producer,
        "SELECT webhook_publish(event_type => 'order.paid', payload => convert_to('\"\\u00e9\"',"
        " 'UTF8'), idempotency_key => 'k')",
    )
    assert isinstance(event_id, UUID)
    assert as_owner(producer, "SELECT payload FROM webhook_tenant_outbox") == b'"\\u00e9"'


@pytest.mark.parametrize(
    "arguments",
    [
        "NULL, '[]'",
        "'order.paid', NULL",
        "'order.paid', '[]', NULL",
        "'', '[]'",
        "'a..b', '[]'",
        "'a//b', '[]'",
        "'a', '[]', 'application/json; charset=utf-16'",
        "'.a', '[]'",
        "'a b', '[]'",
        "'ä', '[]'",
        "E'a\\n', '[]'",
        "repeat('x', 129), '[]'",
        "'fencepost.test', '[]'",
        "'a', '[]', ''",
        "'a', '[]', 'json'",
        "'a', '[]', E'text/plain\\r\\nX-Evil: 1'",
        "'a', '[]', 'text/plain; a=\"\\\"'",
        "'a', '[]', 'text/plain; a=' || repeat('x', 250)",
        "'a', '[]', 'text/plain', ''",
        "'a', '[]', 'text/plain', 'a b'",
        "'a', '[]', 'text/plain', 'é'",
        "'a', '[]', 'text/plain', repeat('x', 256)",
        "'a', convert_to(repeat('x', 262145), 'UTF8')",
    ],
)
def test_invalid_arguments_raise_sqlstate_22023(producer: Connection[Any], arguments: str) -> None:
    error = refusal(producer, f"SELECT webhook_publish({arguments})")
    assert error.sqlstate == "22023"
    assert "Evil" not in str(error.diag.message_primary)
    assert as_owner(producer, "SELECT count(*) FROM webhook_events") == 0


def test_arguments_at_their_limits_are_accepted(producer: Connection[Any]) -> None:
    for arguments in (
        "repeat('x', 128), convert_to(repeat('7', 262144), 'UTF8')",
        "'fencepost', '', 'text/plain'",
        "'a', '[]', 'multipart/mixed; boundary=\"a ]b;c\"', repeat('~', 255)",
    ):
        assert only(producer, f"SELECT webhook_publish({arguments})")


BATCH_OF_ONE = """
    SELECT * FROM webhook_publish_sealed_many(
        ARRAY[%(event_id)s::uuid], ARRAY[%(event_type)s::text], ARRAY[%(content_type)s::text],
        ARRAY[%(idempotency_key)s::text], ARRAY[%(payload_bytes)s::integer],
        ARRAY[%(key_id)s::text], ARRAY[%(sealed)s::bytea], ARRAY[%(mac)s::bytea], %(node)s)"""


@pytest.mark.parametrize("changes", [
    {"event_id": None},
    {"event_type": None},
    {"content_type": None},
    {"payload_bytes": None},
    {"payload_bytes": -1},
    {"payload_bytes": 262_145},
    {"key_id": None},
    {"key_id": ""},
    {"key_id": "a b"},
    {"sealed": None},
    {"sealed": b""},
    {"sealed": bytes(2000)},
    {"node": None},
    {"node": ""},
    {"node": "a\nb"},
    {"node": "x" * 129},
    {"event_type": "fencepost.test"},
    {"idempotency_key": ""},
])  # fmt: skip
def test_invalid_sealed_arguments_raise_sqlstate_22023(
    producer: Connection[Any], changes: dict[str, Any]
) -> None:
    alone = refusal(producer, SEALED, sealed_values(**changes))
    in_batch = refusal(producer, BATCH_OF_ONE, sealed_values(**changes))
    assert (alone.sqlstate, in_batch.sqlstate) == ("22023", "22023")
    assert alone.diag.message_primary == in_batch.diag.message_primary
    producer.execute(SEALED, sealed_values())


def test_arrays_of_different_lengths_raise_sqlstate_22023(producer: Connection[Any]) -> None:
    error = refusal(
        producer,
        "SELECT * FROM webhook_publish_sealed_many(ARRAY[gen_random_uuid()], '{a,b}', '{a/b,a/b}',"
        " '{NULL,NULL}', '{1,1}', '{k,k}', '{1,1}', '{}', 'node')",
    )
    assert error.sqlstate == "22023"


def test_empty_batch_returns_no_rows(producer: Connection[Any]) -> None:
    nothing = ", ".join(["'{}'"] * 8)
    statement = f"SELECT count(*) FROM webhook_publish_sealed_many({nothing}, 'node')"
    assert only(producer, statement) == 0


def test_repeated_idempotency_key_returns_the_first_event_id(producer: Connection[Any]) -> None:
    statement = "SELECT webhook_publish('a', '[1]', 'text/plain', 'k')"
    assert only(producer, statement) == only(producer, statement)
    assert as_owner(producer, "SELECT count(*) FROM webhook_tenant_outbox") == 1


@pytest.mark.parametrize(
    "arguments",
    ["'b', '[1]', 'text/plain'", "'a', '[1]', 'text/html'", "'a', '[12]', 'text/plain'"],
)
def test_idempotency_conflict_raises_a_unique_violation(
    producer: Connection[Any], arguments: str
) -> None:
    producer.execute("SELECT webhook_publish('a', '[1]', 'text/plain', 'k')")
    error = refusal(producer, f"SELECT webhook_publish({arguments}, 'k')")
    assert error.sqlstate == "23505"
    assert error.diag.constraint_name == "webhook_idempotency_keys_pkey"
    assert as_owner(producer, "SELECT count(*) FROM webhook_tenant_outbox") == 1


def test_sealed_publish_returns_the_first_id_and_mac_for_a_repeated_key(
    producer: Connection[Any],
) -> None:
    first = sealed_values(idempotency_key="k", mac=b"mac")
    assert only(producer, SEALED, first) == (first["event_id"], False, True, None)
    again = sealed_values(idempotency_key="k", mac=b"other")
    assert only(producer, SEALED, again) == (first["event_id"], True, True, b"mac")
    other = sealed_values(idempotency_key="k", event_type="order.void")
    assert only(producer, SEALED, other) == (first["event_id"], True, False, b"mac")
    assert as_owner(producer, "SELECT count(*) FROM webhook_payloads") == 1


def test_require_sealed_rejects_plaintext_publishing(conn: Connection[Any]) -> None:
    conn.execute("SET ROLE fencepost_owner")
    save_publish_settings(conn, require_sealed=True, max_payload_bytes=2)
    assert read_choices(conn) == {"require_sealed": "1", "max_payload_bytes": "2"}
    conn.execute("SET ROLE fencepost_producer")
    error = refusal(conn, ACCEPTED)
    assert error.sqlstate == "42501"
    assert "FENCEPOST_REQUIRE_SEALED" in str(error)
    conn.execute(SEALED, sealed_values())
    assert refusal(conn, SEALED, sealed_values(payload_bytes=3)).sqlstate == "22023"


def test_payload_limit_stored_in_the_database_is_enforced(conn: Connection[Any]) -> None:
    conn.execute("SET ROLE fencepost_owner")
    save_publish_settings(conn, require_sealed=False, max_payload_bytes=2)
    conn.execute("SET ROLE fencepost_producer")
    conn.execute(ACCEPTED)
    error = refusal(conn, "SELECT webhook_publish('order.paid', '[1]')")
    assert error.sqlstate == "22023"
    assert "3 bytes, the limit is 2" in str(error)


def test_a_callers_search_path_changes_nothing(producer: Connection[Any]) -> None:
    producer.execute("RESET ROLE")
    producer.execute("CREATE SCHEMA trap AUTHORIZATION fencepost_producer")
    producer.execute("SET ROLE fencepost_producer")
    producer.execute("CREATE TEMP TABLE webhook_tenant_outbox (event_id uuid, payload bytea)")
    producer.execute("CREATE TABLE trap.webhook_events (id uuid)")
    producer.execute(
        "CREATE FUNCTION trap.fencepost_now() RETURNS timestamptz LANGUAGE plpgsql AS"
        " 'BEGIN RAISE EXCEPTION ''caught''; END'"
    )
    producer.execute("SET search_path = pg_temp, trap, pg_catalog, public")
    producer.execute(f"SET standard_conforming_strings = {unusual_strings(producer)}")
    event_id = only(producer, "SELECT public.webhook_publish('order.paid', '[]')")
    assert as_owner(producer, "SELECT event_id FROM public.webhook_tenant_outbox") == event_id
    assert as_owner(producer, "SELECT count(*) FROM pg_temp.webhook_tenant_outbox") == 0


def test_publish_functions_run_as_the_owner_with_a_fixed_search_path(conn: Connection[Any]) -> None:
    rows = conn.execute(
        "SELECT proname, prosecdef, proconfig, proowner::regrole::text,"
        " proargtypes[0] = 'bpchar'::regtype FROM pg_proc"
        " WHERE proname ~ '^webhook_publish'"
    ).fetchall()
    assert len(rows) == 15
    assert (
        sorted(row[0] for row in rows if row[-1])
        == ["webhook_publish"] * 2 + ["webhook_publish_json"] * 3
    )
    for _, is_definer, config, owner, only_converts in rows:
        assert is_definer != only_converts
        assert [each for each in config if "search_path" in each] == ["search_path=public, pg_temp"]
        assert owner == "fencepost_owner"


def test_one_function_inserts_events_and_no_role_can_go_round_it(conn: Connection[Any]) -> None:
    for table in ("webhook_events", "webhook_tenant_outbox", "webhook_references"):
        inserters = conn.execute(
            "SELECT proname FROM pg_proc WHERE proowner = 'fencepost_owner'::regrole"
            " AND pg_get_functiondef(oid) ~* %s",
            (rf"(insert|merge)\s+into\s+{table}\M",),
        )
        assert inserters.fetchall() == [("fencepost_insert_events",)]
        for role in ("producer", "dashboard", "worker", "tenant"):
            may_insert = "SELECT has_any_column_privilege(%s, %s, 'INSERT')"
            assert not only(conn, may_insert, (f"fencepost_{role}", table))


@pytest.mark.parametrize(
    ("statement", "own_functions"),
    [
        (
            "SELECT webhook_publish_json('a.b', '{}', tenant => 'acme')",
            {"webhook_publish_json", "fencepost_publish_clear"},
        ),
        (
            """SELECT webhook_publish_sealed_for(gen_random_uuid(), 'a.b', 'application/json', NULL,
               2, 'k', '{}', NULL, 'node', 'acme', NULL, NULL)""",
            {"webhook_publish_sealed_for", "fencepost_sealing_fault"},
        ),
    ],
)
def test_a_usual_event_has_few_functions_compiled(superuser, statement, own_functions):
    superuser.execute("SET track_functions = 'pl'")
    superuser.execute(statement)
    called = superuser.execute("SELECT funcname FROM pg_stat_xact_user_functions")
    assert {name for (name,) in called} - own_functions == {
        "fencepost_is_usual",
        "fencepost_is_event_type",
        "fencepost_insert_events",
        "fencepost_stable_clock",
        "webhook_is_worker_asleep",
    }


def test_test_event_is_addressed_to_one_required_subscription(conn: Connection[Any]) -> None:
    subscription_id = uuid4()
    values = sealed_values(event_type="fencepost.test", subscription_id=subscription_id)
    statement = (
        "SELECT webhook_publish_test(%(event_id)s, %(event_type)s, %(content_type)s,"
        " %(payload_bytes)s::integer, %(key_id)s, %(sealed)s, %(node)s, %(subscription_id)s)"
    )
    conn.execute("SET ROLE fencepost_dashboard")
    event_id = only(conn, statement, values)
    assert refusal(conn, statement, values | {"subscription_id": None}).sqlstate == "22023"
    found = only(conn, "SELECT id, event_type, only_subscription_id FROM webhook_events")
    assert found == (event_id, "fencepost.test", subscription_id)


@pytest.mark.parametrize(
    "payload", [r"""'{"path":"C:\\temp"}'""", r"jsonb_build_object('path', 'C:\temp')"]
)
def test_the_json_function_keeps_backslashes(producer, payload):
    statement = f"SELECT webhook_publish_json('files/moved', {payload}, idempotency_key => 'k')"
    assert only(producer, statement) == only(producer, statement)
    assert (
        as_owner(producer, "SELECT payload FROM webhook_tenant_outbox") == rb'{"path": "C:\\temp"}'
    )


def test_invalid_json_is_refused_with_the_name_of_the_json_function(producer):
    error = refusal(producer, """SELECT webhook_publish('a.b', '{"via": nope}')""")
    assert "webhook_publish_json" in str(error.diag.message_primary)
    assert "nope" not in str(error)


def test_require_sealed_rejects_the_json_function(conn):
    conn.execute("SET ROLE fencepost_owner")
    save_publish_settings(conn, require_sealed=True, max_payload_bytes=100)
    assert "only sealed" in str(refusal(conn, "SELECT webhook_publish_json('a', '{}')"))


VALID_JSON = (
    rb'"\ud800\u0000"', b"1e400000", b'{"a":1,"a":2}', r'"😀\\303\\é"'.encode(),
    b"[" * 64 + b"]" * 63 + b",{}]", rb'["\\","\"' + b"[" * 99 + b'"]',
    b"[" + b'{"a":"]"},' * 26_000 + b"1]",
)  # fmt: skip
INVALID_JSON = (
    b"", b"NaN", b"{} {}", b'"\xff"', b'"\0"', b'"\t"', b"\xef\xbb\xbf{}", "[1é]".encode(),
    b'{"a":' * 64 + b"[]" + b"}" * 64, b"[" * 100_000,
)  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["UTF8", "LATIN1"])
def test_json_is_checked_as_in_python_in_a_database_of_any_encoding(superuser_url, encoding):
    name, statement = f"json_{uuid4().hex}", "SELECT webhook_publish('a', %s)"
    url = psycopg.conninfo.make_conninfo(superuser_url, dbname=name)
    with psycopg.connect(superuser_url, autocommit=True) as admin:
        create = f"CREATE DATABASE {name} TEMPLATE template0 ENCODING {encoding} LOCALE 'C'"
        admin.execute(f"{create} LOCALE_PROVIDER libc".encode())
        try:
            migrate(url, "public")
            options = f"-c standard_conforming_strings={unusual_strings(admin)}"
            with psycopg.connect(url, options=options) as conn:
                for payload in VALID_JSON:
                    assert only(conn, statement, [payload])
                for payload in INVALID_JSON:
                    assert refusal(conn, statement, [payload]).sqlstate == "22023"
        finally:
            admin.execute(f"DROP DATABASE {name} WITH (FORCE)".encode())
