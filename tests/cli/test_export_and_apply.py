"""``export`` and ``apply`` carry every option and pause, whatever the installations' defaults."""

import json
from dataclasses import replace
from itertools import product
from random import Random

import psycopg
import pytest

from fencepost.errors import InvalidInputError
from fencepost.store.configuration import snapshot
from fencepost.store.configuration.secrets import read_subscription_secrets
from fencepost.subscriptions import signing
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.options import OPTIONS_BY_NAME
from fencepost.subscriptions.spec import parse_subscription_spec
from support.commands import Commands
from support.option_samples import samples_of

pytestmark = pytest.mark.slow

INSTALLATIONS = (
    {},
    {
        "header_prefix": "X-Shop-",
        "signature_scheme": "github",
        "http_method": "PATCH",
    },
    {
        "signature_scheme": "custom",
        "signature_header": "X-Acme-Signature",
        "signature_algorithm": "sha512",
        "signature_encoding": "base64",
        "signature_prefix": "acme=",
        "signature_content": "timestamp.body",
        "signature_timestamp_header": "X-Acme-Time",
        "standard_signature": True,
        "header_templates": "X-Acme-Event: {event.type}",
        "http_method": "PUT",
        "off_when_gone": True,
        "retry_preset": "standard-webhooks",
    },
)


def random_entry(random, conventions, share, **fixed):
    """Give a share of the options a value, and drop those that conflict."""
    fields = {
        name: random.choice(samples_of(option))
        for name, option in OPTIONS_BY_NAME.items()
        if random.random() < share
    }
    while True:
        try:
            parse_subscription_spec(fields | fixed, EndpointEgressRules(), conventions)
        except InvalidInputError as error:
            if fields.pop(error.field, None) is None:
                return random_entry(random, conventions, share + 0.1, **fixed)
        else:
            return fields | fixed | random.choice([{}, {"paused": True}, {"turned_off": True}])


def stored(url, keyring):
    with psycopg.connect(url) as conn:
        subs = {
            sub.name: (
                replace(sub.options, signature_header=sub.signature_format.header),
                sub.state,
                read_subscription_secrets(conn, keyring, sub.id),
            )
            for sub in snapshot.read_all_subscriptions(conn)
        }
        tenants = "SELECT id, paused_reason IS NULL, max_in_flight FROM webhook_tenants ORDER BY id"
        return subs, conn.execute(tenants).fetchall()


@pytest.mark.complete
def test_sample_installations_cover_every_option_with_a_setting():
    declared = {name for name, option in OPTIONS_BY_NAME.items() if option.has_setting}
    assert declared == INSTALLATIONS[-1].keys()


@pytest.mark.complete
def test_every_option_and_pause_survives_export_and_apply(
    fencepost, db_url, environ, settings, fresh_database, endpoint_keyring
):
    random = Random(1)
    for number, chosen in enumerate(INSTALLATIONS):
        conventions = settings(**chosen).conventions
        entries = [
            random_entry(
                random,
                conventions,
                share,
                name=f"{number} {scheme} {share}",
                url=f"https://a{number}.example/",
                tenant=random.choice([None, "*", "acme"]),
                signature_scheme=scheme,
            )
            for scheme, share in product(signing.SIGNATURE_SCHEMES, (0.1, 0.8))
        ]
        file = {"subscriptions": entries, "tenants": [{"id": "other", "max_in_flight": 3}]}
        fencepost.run("apply", "-f", "-", stdin=json.dumps(file), **chosen)
    fencepost.run("tenant", "pause", "acme")
    subs, tenants = stored(db_url, endpoint_keyring)
    for name in OPTIONS_BY_NAME:
        assert len({repr(getattr(sub, name)) for sub, *_ in subs.values()}) > 1, (
            f"{name} is not tried"
        )

    key = fencepost.run("keys", "public").stdout
    for number, chosen in enumerate(INSTALLATIONS):
        moved = fencepost.run("export", "--seal-for", key, **INSTALLATIONS[number - 1]).stdout
        with fresh_database() as url:
            Commands(environ, url).run("apply", "-f", "-", stdin=moved, **chosen)
            assert stored(url, endpoint_keyring) == (subs, tenants)
        plain = fencepost.run("export", **chosen).stdout
        assert "paused" not in plain
        for file in (moved, plain):
            fencepost.run("apply", "-f", "-", "--exit-code", stdin=file, **chosen)


@pytest.mark.parametrize(("before", "after"), [(0, 1), (0, 2), (1, 2)])
def test_reapplying_under_other_defaults_changes_no_subscription(fencepost, before, after):
    file = """subscriptions:
      - {name: a, url: https://a.example/}
      - {name: b, url: https://b.example/, signature_scheme: stripe}
    """
    fencepost.run("apply", "-f", "-", stdin=file, **INSTALLATIONS[before])
    fencepost.run("apply", "-f", "-", "--exit-code", stdin=file, **INSTALLATIONS[after])


def test_a_tenants_pause_changes_only_if_the_file_names_it(fencepost):
    for text, state in (("true", "paused"), ("null", "paused"), ("false", "active")):
        fencepost.run("apply", "-f", "-", stdin=f"tenants: [{{id: acme, paused: {text}}}]")
        assert fencepost.json("tenant", "show", "acme")["state"] == state
    fencepost.run_quietly("apply", "-f", "-", stdin="tenants: [{id: a, paused: soon}]", status=2)


def test_export_warns_that_old_secrets_and_holds_are_not_exported(fencepost):
    id_ = fencepost.json("subscription", "add", "a", "https://a.example/")["id"]
    fencepost.run("subscription", "rotate-secret", "a")
    fencepost.run("hold", "start", "--event-type", "invoice.*", "--reason", "a bad release")
    warnings = fencepost.run("export", "--seal-for", fencepost.run("keys", "public").stdout).stderr
    assert id_ in warnings
    assert "invoice.*" in warnings


@pytest.mark.parametrize("schedule", ["", "max_attempts: 5", "backoff_cap_seconds: 600"])
def test_a_new_default_preset_spares_stored_subscriptions(fencepost, schedule):
    file = f"subscriptions: [{{name: a, url: 'https://a.example', {schedule}}}]"
    fencepost.run("apply", "-f-", stdin=file)
    fencepost.run("apply", "-f-", "--exit-code", stdin=file, retry_preset="standard-webhooks")


def test_an_omitted_signature_option_is_reset_unless_it_has_a_setting(fencepost, records):
    for extra in ("signature_header: X-Sig", ""):
        file = f"subscriptions: [{{name: a, url: 'https://a.example', {extra}}}]"
        fencepost.run("apply", "-f-", stdin=file, signature_scheme="github")
    assert records.value("SELECT signature_header FROM webhook_subscriptions") is None
