"""Publishing with an application's own settings, models and development database."""

import asyncio
import json
import os
from unittest import mock

import psycopg
import pytest
from pydantic import BaseModel, Field, SecretStr

from fencepost import (
    KeyUnavailableError,
    PayloadMismatchError,
    SettingsError,
    apublish,
    configure,
    events,
    ndjson,
    publish,
    testing,
)
from fencepost.encryption.keyring import Keyring
from fencepost.relay import rows
from fencepost.settings.producing import load_producer_settings
from support.commands import Commands, make_healthy

KEYS = Keyring.generate_key_setting()


@pytest.fixture(autouse=True)
def configured():
    with mock.patch.dict(os.environ):
        configure(keys=SecretStr(KEYS))
        yield
    configure()


@pytest.fixture
def app(db_url):
    with psycopg.connect(db_url) as conn:
        yield conn


def test_given_settings_override_the_environment_and_blank_ones_do_not():
    environ = {"FENCEPOST_KEYS_FILE": "/missing", "FENCEPOST_OUTBOX": "1", "FENCEPOST_SCHEMA": "s"}
    configure(keys=KEYS, outbox=False, schema=" ", max_payload_bytes=2048)
    found = load_producer_settings(environ)
    assert (found.keys, found.outbox, found.schema) == (KEYS, False, "s")
    assert found.max_payload_bytes == 2048


@pytest.mark.parametrize("bad", [{"keys": "k:hunter2"}, {"keys": b"hunter2"}, {"outbox": "maybe"}])
def test_a_bad_setting_changes_nothing_and_no_key_is_quoted(bad):
    with pytest.raises(SettingsError) as caught:
        configure(**bad)
    assert "hunter2" not in str(caught.value)
    assert load_producer_settings({}).keys == KEYS


@pytest.mark.slow
def test_key_error_on_a_development_database_gives_advice_that_works(app):
    make_healthy(app)
    checks = Keyring.parse(KEYS).key_check_values("payloads")
    app.execute("UPDATE webhook_workers SET key_checks = %s, state = 'stopped'", (checks,))
    publish(app, "earlier", 1)
    app.commit()
    configure()
    testing.install(app)
    with pytest.raises(KeyUnavailableError, match=r"A worker has run.*their own schema"):
        publish(app, "a.b", 2)
    with pytest.raises(KeyUnavailableError, match="their own schema"):
        testing.published(app)

    configure(keys=KEYS)
    publish(app, "a.b", 2)
    assert testing.published(app) == [("earlier", 1), ("a.b", 2)]
    app.rollback()

    configure(schema="webhooks_test")
    testing.install(app)
    publish(app, "a.b", 3)
    assert testing.published(app) == [("a.b", 3)]


def test_an_event_whose_payload_is_gone_is_not_listed(app):
    publish(app, "a.b", 1)
    app.execute("DELETE FROM webhook_payloads")
    assert testing.published(app) == []


def test_model_with_aliases_passes_its_own_schema(app, db_url, environ, tmp_path):
    class Mail(BaseModel):
        sender: str = Field(alias="from")

    async def publish_async():
        async with await psycopg.AsyncConnection.connect(db_url) as conn:
            await apublish(conn, "a.b", mail)

    mail = Mail(**{"from": "dana"})
    described = {"name": "a.b", "schema": Mail.model_json_schema(), "validation": "refuse"}
    (tmp_path / "types.json").write_text(json.dumps({"event_types": [described]}))
    Commands(environ, db_url).run("event-type", "import", tmp_path / "types.json")
    with pytest.raises(PayloadMismatchError):
        publish(app, "a.b", mail.model_dump())
    publish(app, "a.b", mail)
    asyncio.run(publish_async())


def test_blank_references_are_dropped(app):
    kept = dict.fromkeys("abcdefghij", "0")
    blank = {"none": None, "empty": "", "space": " \t\n\xa0"}
    publish(app, "a.b", 1, refs=kept | blank | {"a": 0})
    publish(app, "a.b", 1, refs=blank)
    assert [event.refs for event in testing.published(app)] == [kept, {}]
    assert rows.parse_refs(json.dumps(kept | blank)) == kept
    assert ndjson.parse_routing_and_refs(None, kept | blank, None).refs == kept
    assert events.parse_refs(["order:", "user: ", "a:1"]) == {"a": "1"}
