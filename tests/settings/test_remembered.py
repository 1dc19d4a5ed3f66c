"""A program that lacks a setting follows what the installation has chosen."""

from datetime import timedelta

import psycopg
import pytest

from fencepost.dashboard import create_app
from fencepost.dashboard.db.models import db
from fencepost.errors import SettingsError
from fencepost.settings import SETTING_DEFINITIONS, Settings, choices
from fencepost.store.access.identities import create_token
from fencepost.store.configuration.subscriptions import pause_subscription
from fencepost.store.connections import connect
from fencepost.store.installation.choices import read_choices
from fencepost.subscriptions.options import OPTIONS_BY_NAME
from fencepost.worker.worker import Worker
from support.commands import Commands, findings
from support.receiver import Receiver
from support.waiting import eventually
from support.workers import WorkerThread

URL = "https://a.example/in"
RUNNING = "SELECT count(*) FROM webhook_workers WHERE state = 'running'"
PROXY = "http://dana:s3cret@127.0.0.1:9"
CUSTOM = {"signature_scheme": "custom", "signature_header": "X-Sig", "signature_prefix": "v1="}


@pytest.fixture
def fencepost(environ, db_url):
    return Commands(environ, db_url)


@pytest.fixture
def worker(settings, db_url):
    return lambda **given: WorkerThread(Worker(settings(db_url, **given)))


@pytest.fixture
def run_once(worker, records):
    """Start a worker, and stop it again."""

    def run(**given):
        with worker(**given):
            eventually(lambda: records.value(RUNNING))

    return run


@pytest.fixture
def add_by_api(settings, db_url, records):
    """Start a dashboard, and return a function that adds a subscription there."""
    apps = []
    with records.conn.transaction():
        _, token = create_token(records.conn, "a", role="admin", life=None, actor="dana")

    def start(**given):
        apps.append(create_app(settings(db_url, **given)))
        client = apps[-1].test_client()
        headers = {"Authorization": f"Bearer {token}"}
        return lambda name: (
            (
                client.post(
                    "/api/v1/subscriptions", json={"name": name, "url": URL}, headers=headers
                )
            ).json
        )

    yield start
    for app in apps:
        with app.app_context():
            db.engine.dispose()


def test_only_settings_are_remembered_and_no_secret_with_its_value():
    secrets = {each.field_name for each in SETTING_DEFINITIONS if each.is_secret}
    assert {each.field_name for each in SETTING_DEFINITIONS} >= choices.REMEMBERED
    assert secrets & choices.REMEMBERED <= choices.WITHOUT_VALUE
    assert {
        name for name, each in OPTIONS_BY_NAME.items() if each.has_setting
    } <= choices.REMEMBERED


def test_the_word_default_is_every_remembered_settings_default():
    given = {f"FENCEPOST_{name.upper()}": "default" for name in choices.REMEMBERED}
    assert Settings.load(given).following({"retention_days": "365"}) == Settings.load({})
    assert Settings.load({}).following(dict.fromkeys(choices.REMEMBERED, "default")) == (
        Settings.load({})
    )


def test_no_stored_row_loosens_a_guard(settings):
    own = settings(allow_http=False, allow_networks=None)
    stored = {
        "allow_http": "1",
        "allow_networks": "10.0.0.0/8",
        "legacy_ciphers": "1",
        "outgoing_proxy": PROXY,
        "outgoing_proxy_resolves": "1",
        "oidc_default_role": "admin",
        "audit_retention_days": "30",
        "environment": "production",
    }
    assert own.following(stored) == own


def test_a_stored_choice_that_conflicts_is_refused_with_advice(settings):
    with pytest.raises(SettingsError, match=r"EVENT_TYPE_HEADER.*database remembers"):
        settings(event_type_header="X-Acme-Attempt").following({"header_prefix": "X-Acme-"})


@pytest.mark.slow
def test_a_worker_without_the_retention_keeps_events_for_the_chosen_time(
    fencepost, worker, records, superuser_url
):
    delivered = "SELECT count(*) FROM webhook_deliveries WHERE current_state = 'DELIVERED'"
    with Receiver() as receiver, worker(retention_days=365):
        fencepost.run("subscription", "add", "a", receiver.url, "--event-type", "paid")
        records.conn.execute("SELECT webhook_publish('paid', '{}') FROM generate_series(1, 10)")
        eventually(lambda: records.value(delivered) == 10)
    with psycopg.connect(superuser_url, autocommit=True) as admin:
        admin.execute(
            "CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql"
            " AS $$ SELECT clock_timestamp() + interval '61 days' $$"
        )

    def count_after_a_pass(**given):
        records.conn.execute(
            "UPDATE webhook_retention SET keep = NULL, due_at = fencepost_now(), last_id = DEFAULT"
        )
        with worker(**given):
            eventually(lambda: records.value("SELECT keep FROM webhook_retention"))
        return records.value(delivered)

    assert count_after_a_pass() == 10
    assert records.value("SELECT keep FROM webhook_retention") == timedelta(days=365)
    assert count_after_a_pass(retention_days="default") == 0


@pytest.mark.slow
def test_migrate_keeps_what_it_lacks_until_it_is_given_a_value(fencepost, records):
    rules = "SELECT require_sealed, max_payload_bytes FROM webhook_publish_settings"
    fencepost.run("migrate", require_sealed=1, max_payload_bytes=999_999, retention_days=365)
    fencepost.run("migrate")
    assert records.conn.execute(rules).fetchone() == (True, 999_999)
    assert "FENCEPOST_RETENTION_DAYS is 365" in fencepost.run_quietly("doctor", status=1).stdout

    said = fencepost.run("migrate", require_sealed=0).stderr
    assert "FENCEPOST_REQUIRE_SEALED was 1, and is now 0" in said
    assert records.conn.execute(rules).fetchone() == (False, 999_999)


def test_apply_without_the_defaults_changes_no_subscription(fencepost, run_once):
    chosen = {"retry_preset": "standard-webhooks", "http_method": "PUT", **CUSTOM}
    run_once(**chosen)
    file = f"subscriptions: [{{name: a, url: '{URL}'}}]"
    fencepost.run("apply", "-f", "-", stdin=file, **chosen)
    fencepost.run("apply", "-f", "-", "--exit-code", stdin=file)
    for sub in (
        fencepost.json("subscription", "show", "a"),
        fencepost.json("subscription", "add", "b", URL),
    ):
        assert sub["retry_preset"] == "standard-webhooks"
        assert (sub["http_method"], sub["signature_prefix"]) == ("PUT", "v1=")


def test_an_import_has_the_chosen_signature(fencepost, run_once, tmp_path):
    run_once(**CUSTOM)
    rows, file = tmp_path / "endpoints.csv", tmp_path / "endpoints.yaml"
    rows.write_text(f"tenant,url,event_types,secret\nacme,{URL},paid,{'s3cret' * 5}\n")
    fencepost.run("import", "csv", rows, "-o", file)
    assert "X-Sig" in file.read_text()


def test_a_commands_own_setting_is_only_for_itself(fencepost, records):
    fencepost.run("subscription", "add", "a", URL, http_method="PUT", retention_days=1)
    assert read_choices(records.conn) == {}


@pytest.mark.slow
def test_a_worker_without_the_names_sends_them_and_follows_a_change(
    fencepost, run_once, worker, monkeypatch
):
    monkeypatch.setattr("fencepost.worker.schedule.REREAD_SECONDS", 0.05)
    run_once(header_prefix="X-Acme-", user_agent="Acme/1")
    with Receiver() as receiver, worker() as running:
        fencepost.run("subscription", "add", "a", receiver.url)
        fencepost.run("publish", "a", "--data", "{}")
        (first,) = receiver.wait_for(1)
        assert (first.header("X-Acme-Attempt"), first.header("User-Agent")) == ("1", "Acme/1")

        before = running.worker.in_flight
        fencepost.run("migrate", user_agent="Acme/2")
        eventually(lambda: running.worker.in_flight is not before)
        fencepost.run("publish", "a", "--data", "{}")
        second = receiver.wait_for(2)[1]
        assert (second.header("X-Acme-Attempt"), second.header("User-Agent")) == ("1", "Acme/2")
    assert running.status == 0


@pytest.mark.slow
def test_a_worker_without_the_proxy_does_not_run(run_once, records, worker):
    run_once(outgoing_proxy=PROXY, outgoing_proxy_bypass=".corp")
    assert read_choices(records.conn) == {"outgoing_proxy": "set", "outgoing_proxy_bypass": "set"}
    assert "s3cret" not in records.value("SELECT string_agg(w::text, '') FROM webhook_workers w")
    for given, lacking in (({}, "PROXY:"), ({"outgoing_proxy": PROXY}, "PROXY_BYPASS:")):
        with pytest.raises(SettingsError, match=lacking), worker(**given) as running:
            eventually(lambda running=running: running.error)
    assert records.value("SELECT count(*) FROM webhook_workers") == 1
    run_once(outgoing_proxy="default")
    run_once()


def test_a_worker_without_the_mail_server_leaves_notices_for_the_others(run_once, worker, records):
    run_once(smtp_url="smtp://127.0.0.1:9", mail_from="hooks@shop.test")
    sub = records.subscription(tenant="acme")
    records.conn.execute("UPDATE webhook_tenants SET contacts = '{dev@acme.test}'")
    with records.conn.transaction():
        pause_subscription(records.conn, sub.id, actor="dana")
    with worker():
        eventually(lambda: records.value("SELECT count(*) FROM webhook_mail"))


def test_a_dashboard_without_the_defaults_follows_another(add_by_api, monkeypatch):
    monkeypatch.setattr("fencepost.dashboard.choices.REREAD_SECONDS", 0)
    lacking = add_by_api()
    assert lacking("a")["signature_scheme"] == "standard"
    assert add_by_api(**CUSTOM)("b")["signature_prefix"] == "v1="
    assert lacking("c")["signature_prefix"] == "v1="
    add_by_api(signature_scheme="standard")("d")
    added = lacking("e")
    assert (added["signature_scheme"], added["signature_prefix"]) == ("standard", None)


def test_a_dashboard_without_the_role_claim_reads_the_chosen_one(add_by_api, settings, records):
    add_by_api(oidc_role_claim="roles")("a")
    assert settings(records.url).following(read_choices(records.conn)).oidc_role_claim == "roles"


def test_a_dashboard_cannot_choose_for_workers(add_by_api, db_url, records):
    add_by_api(retention_days=1)("a")
    assert read_choices(records.conn) == {}
    of_dashboards = choices.changes_by("dashboard", {}, dict.fromkeys(choices.REMEMBERED, "1"))
    insert = "INSERT INTO webhook_dashboard_settings VALUES (%s, '1')"
    with connect(db_url, role="dashboard") as conn:
        for name in choices.REMEMBERED - {*of_dashboards, *choices.ENFORCED_IN_SQL}:
            with pytest.raises(psycopg.errors.WithCheckOptionViolation):
                conn.execute(insert, (name,))


@pytest.mark.slow
def test_a_program_of_another_environment_chooses_nothing(fencepost, run_once, add_by_api, records):
    fencepost.run("migrate", environment="production", retention_days=365)
    run_once(environment="staging", retention_days=1)
    add_by_api(environment="staging", http_method="PUT")("a")
    fencepost.run("migrate", environment="staging", retention_days=1)
    assert read_choices(records.conn) == {"retention_days": "365"}


@pytest.mark.slow
def test_doctor_shows_what_is_in_force_and_names_a_worker_with_another_value(
    fencepost, worker, records
):
    with worker(retention_days=7, off_when_gone="true", dead_letter_retention_days=60):
        eventually(lambda: records.value(RUNNING))
        fencepost.run("migrate", retention_days=365, off_when_gone=1)
        shown = fencepost.run_quietly("doctor", status=1).stdout
        (found,) = (line for line in findings(fencepost) if "the installation has" in line)
    assert "FENCEPOST_DEAD_LETTER_RETENTION_DAYS is 60" in shown
    assert found.startswith("problem")
    assert "FENCEPOST_RETENTION_DAYS=7, but the installation has 365" in found
