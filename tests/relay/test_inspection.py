"""Inspection finds problems with an outbox table, and the SQL that it suggests fixes them."""

import re
import uuid
from datetime import UTC, datetime, timedelta
from urllib.parse import quote

import psycopg
import pytest

from fencepost.operations.sources import inspect_sources
from fencepost.relay.inspection import access
from fencepost.relay.sources import SourceSettings
from fencepost.store.relay import inspection
from fencepost.store.relay.outbox import outbox_table_ddl
from fencepost.text import quote_name

pytestmark = [pytest.mark.slow, pytest.mark.versions]

T = "fencepost_outbox"
ALTER = f"ALTER TABLE {T}"
SECURE = f"{ALTER} ENABLE ROW LEVEL SECURITY;"
OPEN = f"{SECURE} CREATE POLICY everything ON {T} USING (true);"
NO_KEY = f"{ALTER} DROP CONSTRAINT {T}_pkey;"


class Shop:
    """A source with its own login, whose name needs quoting, and an anonymous role."""

    def __init__(self, app, ours, admin):
        self.app = app
        self.ours = ours
        self.run = admin.execute
        name = f"Re'l\"a`y {uuid.uuid4().hex}"
        self.login = quote_name(name)
        self.anon = f"anon_{uuid.uuid4().hex}"
        self.url = app.url.replace("//fencepost@", f"//{quote(name)}@")
        self.run(f"CREATE ROLE {self.login} LOGIN; CREATE ROLE {self.anon}")
        self.run(f"GRANT SELECT, UPDATE, DELETE ON {T} TO {self.login}")

    def inspect(self, *known):
        return inspect_sources([SourceSettings(name="billing", url=self.url)], known)["billing"]

    def findings(self):
        found = self.inspect()
        return [found.problem] if found.problem else found.warnings

    def follow_advice(self):
        for _ in ("problems", "warnings"):
            for finding in self.findings():
                self.run(re.fullmatch(r"[^`]*run there: `([^`]*)`", finding)[1])
        assert self.findings() == []

    def start(self, **settings):
        self.ours.add(self.url, **settings)
        relay = self.ours.relay()
        self.ours.drain(relay)
        return relay

    def payloads(self):
        return [self.ours.payload(id_) for id_ in self.ours.event_ids()]


@pytest.fixture
def shop(server, app, ours, monkeypatch):
    with psycopg.connect(server.superuser_url(app.conn.info.dbname), autocommit=True) as admin:
        shop = Shop(app, ours, admin)
        for module in (access, inspection):  # roles are shared by all tests on the server
            monkeypatch.setattr(module, "ANONYMOUS_ROLES", ("public", shop.anon))
        yield shop
        for role in (shop.login, shop.anon):
            admin.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")


# Text that the finding must contain, and the SQL that causes it.
PROBLEMS = {
    "payload is jsonb": f"{ALTER} ALTER payload TYPE jsonb USING payload::jsonb",
    "payload is bytea": f"{ALTER} ALTER payload TYPE bytea USING payload::bytea",
    "that use @Lob": f"{ALTER} ALTER payload TYPE oid USING lo_from_bytea(0, payload::bytea)",
    "event_id is text": f"{ALTER} ALTER event_id TYPE varchar USING 'cuid' || id",
    "id is uuid": f"{ALTER} ALTER id DROP DEFAULT, ALTER id TYPE uuid USING event_id",
    "tenant is bigint": f"{ALTER} ALTER tenant TYPE bigint USING 7",
    "published_at is bigint": f"{ALTER} DROP published_at, ADD published_at int8 DEFAULT 1.7e12",
    "lacks the columns": f"{ALTER} DROP refs, DROP event_id",
    'RENAME "eventType"': f'{ALTER} RENAME event_type TO "eventType"',
    "look relayed": f"{ALTER} DROP relayed_at, ADD relayed_at timestamptz DEFAULT now()",
    "one UUIDv7": f"{ALTER} DROP event_id, ADD event_id uuid DEFAULT '{'01907000' + '7' * 24}'",
    "ids collide": f"{ALTER} DROP id, DROP event_id, ADD id int DEFAULT 0, ADD event_id uuid",
    "replica identity": f"{NO_KEY} CREATE PUBLICATION p FOR TABLE {T}",
    "FOR SELECT": SECURE,
    "FOR DELETE": f"{SECURE} CREATE POLICY fencepost_delete ON {T} FOR SELECT USING (true)",
    "FOR UPDATE": f"{SECURE} CREATE POLICY p ON {T} USING (true) WITH CHECK (relayed_at IS NULL)",
    "ALTER POLICY": f"""{OPEN} CREATE POLICY "a`\n""b" ON {T} AS RESTRICTIVE
        USING (tenant IN (SELECT 'x\n`''' FROM pg_am) OR id < 0)""",
}
WARNINGS = {
    "caches ids": f"ALTER SEQUENCE {T}_id_seq CACHE 20",
    "no time zone": f"{ALTER} ALTER published_at TYPE timestamp(3)",
    "subscription is text": f"{ALTER} ALTER subscription TYPE varchar(255)",
    "encrypted is text": f"{ALTER} ALTER encrypted TYPE text",
    "same for every row": f"{ALTER} ALTER published_at SET DEFAULT 'now'",
    "id can be NULL": f"{NO_KEY} {ALTER} ALTER id DROP NOT NULL",
    "no index": NO_KEY,
    "unlogged": f"{ALTER} SET UNLOGGED",
    "FROM PUBLIC": f"GRANT INSERT (event_type, payload) ON {T} TO PUBLIC",
    "the trigger": f"""
        CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
        CREATE TRIGGER "Keep" BEFORE DELETE ON {T} FOR EACH ROW WHEN (OLD.id > 0)
        EXECUTE FUNCTION keep()""",
}


@pytest.mark.parametrize("said", PROBLEMS | WARNINGS)
def test_altered_table_loses_no_rows_and_the_suggested_sql_fixes_it(shop, app, ours, said):
    relay = shop.start()
    app.insert_many(2)
    shop.run((PROBLEMS | WARNINGS)[said])
    assert said in shop.findings()[0]
    assert bool(shop.inspect().problem) == (said in PROBLEMS)
    relay()
    ours.tidy(relay)
    if said in WARNINGS:
        assert shop.payloads() == [b"1", b"2"]
        assert relay.current_status().warnings == shop.findings()
    shop.follow_advice()
    ours.tidy(ours.take_over(relay))
    assert sorted(shop.payloads()) == [b"1", b"2"]
    assert (app.count(), ours.refused()) == (0, [])


# The types that each tool gives an id, a string, JSON, a UUID and a time.
# As made by Rails 6.1, Prisma 6.19, GORM 1.31 (from []byte) and Hibernate 6.6 (LocalDateTime).
MODELS = {
    "django": (
        "bigint GENERATED BY DEFAULT AS IDENTITY",
        "varchar(255)",
        "jsonb",
        "uuid",
        "timestamptz",
    ),
    "rails": ("bigserial", "varchar", "jsonb", "uuid", "timestamp"),
    "prisma": ("serial", "text", "jsonb", "text", "timestamp(3)"),
    "drizzle": ("serial", "text", "jsonb", "uuid", "timestamp"),
    "gorm": ("bigserial", "text", "bytea", "text", "timestamptz"),
    "hibernate": ("bigint", "varchar(255)", "jsonb", "uuid", "timestamp(6)"),
    "alembic": ("serial", "varchar", "json", "uuid", "timestamp"),
}
# What a model writes to the fields that the program leaves unset, apart from NULL.
UNSET = {
    "prisma": {"event_id": str(uuid.uuid4()), "published_at": "now"},
    "gorm": {
        "event_id": "",
        "subscription": "",
        "published_at": "0001-01-01Z",
        "relayed_at": "0001-01-01Z",
    },
}


@pytest.mark.parametrize("tool", MODELS)
def test_table_created_by_an_orm_is_relayed_after_the_suggested_sql(shop, app, tool):
    id_, text, json, uuid_, time = MODELS[tool]
    app.conn.execute(f"""DROP TABLE {T}; CREATE TABLE {T} (
        id {id_} PRIMARY KEY, event_type {text}, tenant {text}, payload {json}, refs {json},
        binary_payload bytea, content_type {text}, idempotency_key {text}, traceparent {text},
        subscription {uuid_}, event_id {uuid_}, published_at {time}, encrypted bytea,
        relayed_at {time})""")
    if tool == "prisma":
        shop.run(f"""{ALTER} ALTER event_id SET NOT NULL, ALTER published_at SET NOT NULL,
            ALTER published_at SET DEFAULT CURRENT_TIMESTAMP""")
    app.insert("7", id=1, **UNSET.get(tool, {}))
    shop.follow_advice()
    shop.start(keep_seconds=60)
    assert (shop.payloads(), app.count("relayed_at > '2000-01-01'")) == ([b"7"], 1)


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (f"CREATE RULE r AS ON DELETE TO {T} DO INSTEAD NOTHING", 'the rule "r"'),
        (f"{ALTER} RENAME TO t; CREATE VIEW {T} AS SELECT DISTINCT * FROM t", "allows no DELETE"),
        ("ALTER ROLE {0} SET default_transaction_read_only = on", "read-only"),
        (f"{SECURE} {ALTER} FORCE ROW LEVEL SECURITY, OWNER TO {{0}}", "does not own"),
    ],
    ids=["rule", "view", "read-only", "forced"],
)
def test_problem_without_a_safe_sql_fix_is_explained(shop, change, said):
    shop.run(change.format(shop.login))
    assert said in shop.inspect().problem


def test_partitions_views_and_column_grants_work(shop):
    shop.run(f"""{ALTER} RENAME TO old; CREATE SCHEMA part;
        CREATE TABLE {T} (LIKE old INCLUDING DEFAULTS, PRIMARY KEY (id, published_at))
        PARTITION BY RANGE (published_at);
        CREATE UNLOGGED TABLE part.{T} PARTITION OF {T} DEFAULT;
        GRANT SELECT, DELETE, UPDATE (tenant) ON {T} TO {shop.login};
        INSERT INTO {T} (event_type, payload) VALUES ('a.b', '1')""")
    assert len(shop.inspect().warnings) == 2
    shop.follow_advice()
    shop.run(f"{ALTER} RENAME TO t; CREATE VIEW {T} AS TABLE t; GRANT ALL ON {T} TO {shop.login}")
    assert "is a view" in shop.inspect().warnings[-1]
    shop.start()
    assert shop.payloads() == [b"1"]


def test_anonymous_role_is_reported_only_if_a_policy_gives_it_access(shop):
    shop.run(f"{SECURE} GRANT ALL ON {T} TO {shop.anon}")
    shop.follow_advice()
    assert shop.anon not in shop.inspect().access
    with pytest.raises(psycopg.Error, match="row-level security"):
        shop.run(f"SET LOCAL ROLE {shop.anon}; INSERT INTO {T} (id, event_type) VALUES (1, 'a')")
    shop.run(f"CREATE POLICY p ON {T} FOR INSERT WITH CHECK (tenant = current_user)")
    assert f'"{shop.anon}" (as policies allow)' in shop.inspect().access
    assert shop.findings() == []
    shop.run(f"ALTER POLICY p ON {T} WITH CHECK (true)")
    (warning,) = shop.findings()
    assert warning.startswith(f'"{shop.anon}" can insert')
    shop.follow_advice()


def test_suggested_sql_revokes_the_anonymous_roles_privileges(shop):
    shop.run(f"GRANT ALL ON {T} TO {shop.anon}")
    assert "can insert or read or update or delete" in shop.inspect().access
    shop.follow_advice()
    rights = (
        "SELECT has_table_privilege(%s, %s, 'SELECT, INSERT, UPDATE, DELETE, TRUNCATE, TRIGGER')"
    )
    assert shop.run(rights, (shop.anon, T)).fetchone() == (False,)


def test_anonymous_privileges_on_a_partition_are_reported(shop):
    shop.run(f"CREATE TABLE part () INHERITS ({T}); GRANT ALL ON part TO {shop.anon}")
    assert "on the partition" in shop.findings()[0]
    shop.follow_advice()


def test_a_foreign_key_that_would_delete_the_applications_rows_stops_the_relay(shop, app):
    app.insert()
    shop.run(f"CREATE TABLE invoices (event bigint REFERENCES {T} ON DELETE CASCADE)")
    assert "would delete your rows" in shop.start().current_status().problem
    assert app.count() == 1


def test_relay_reports_a_database_that_is_read_only_for_new_sessions(shop, app, ours):
    relay = shop.start()
    shop.run(f"ALTER DATABASE {app.conn.info.dbname} SET default_transaction_read_only = on")
    ours.tidy(relay)
    assert "read-only" in relay.current_status().problem
    shop.run(f"ALTER ROLE {shop.login} SET default_transaction_read_only = off")
    ours.tidy(relay)
    assert relay.current_status().problem is None


def test_enabling_row_level_security_fails_the_next_read(shop):
    relay = shop.start()
    shop.run(SECURE)
    relay()
    assert "row-level security" in relay.current_status().problem


def test_outbox_table_in_another_schema_is_reported_unless_it_is_a_source(shop, ours):
    shop.run(f"CREATE SCHEMA acme; {outbox_table_ddl('acme')}")
    assert '"acme"' in shop.findings()[0]
    assert shop.inspect(ours.add(shop.url, "acme", schema="acme")).warnings == []


def test_rows_with_nulls_and_zero_times_are_relayed_or_refused(shop, app, ours):
    for column in ("event_id", "published_at", "event_type"):
        shop.run(f"{ALTER} ALTER {column} DROP NOT NULL")
    app.insert("1", event_id=None)
    app.insert("2", event_id=None, published_at=None)
    app.insert("3", relayed_at="0001-01-01Z", published_at="0001-01-01Z")
    app.insert("4", event_type=None)
    ours.tidy(shop.start())
    assert shop.payloads() == [b"1", b"2", b"3"]
    assert ([row.code for row in ours.refused()], app.count()) == (["invalid"], 0)


def test_a_time_without_a_zone_does_not_make_an_event_older(shop, app, ours):
    shop.run(WARNINGS["no time zone"])
    app.conn.execute("SET timezone = 'America/Los_Angeles'")
    id_ = app.insert()
    shop.start()
    assert ours.event(id_).created_at > datetime.now(UTC) - timedelta(hours=1)


def test_running_relay_warns_of_a_new_outbox_table_until_it_is_a_source(shop, ours):
    relay = shop.start()
    shop.run(f"CREATE SCHEMA acme; {outbox_table_ddl('acme')}")
    ours.tidy(relay)
    ours.report(relay)
    assert '"acme"' in ours.source().warnings[0]
    ours.add(shop.url, "acme", schema="acme")
    ours.tidy(relay)
    assert relay.current_status().warnings == []
