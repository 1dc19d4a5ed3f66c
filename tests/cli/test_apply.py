"""``fencepost apply`` and ``fencepost export``."""

import json
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import psycopg
import pytest
import trustme
import yaml

from fencepost.encryption.keyring import Keyring
from fencepost.store.configuration import snapshot
from fencepost.store.configuration.secrets import read_subscription_secrets
from fencepost.store.connections import connect
from fencepost.subscriptions.options import CUSTOMER_LIMIT_FIELDS
from fencepost.subscriptions.signing import generate_secret
from fencepost.subscriptions.spec import WRITABLE_FIELDS
from support import ROOT
from support.commands import Commands
from support.waiting import eventually

pytestmark = pytest.mark.slow

URL = "https://127.0.0.1:8999/hooks"
SECRET = generate_secret()
EVERYTHING = f"""
x-shared: &shared {{max_in_flight: 4}}
subscriptions:
  - name: billing
    <<: *shared
    tenant: 007
    url: {URL}/hush0123456789?key=hush
    event_types: [invoice.*]
    secret: {{file: secrets/signing}}
    signature_scheme: custom
    signature_header: X-Signature
    signature_algorithm: sha512
    signature_encoding: base64
    signature_prefix: v1=
    signature_content: timestamp.body
    signature_timestamp_header: X-Time
    standard_signature: true
    transform_content_type: application/vnd.shop+json
    headers: {{X-Key: {{env: API_KEY}}, X-Region: no}}
    max_attempts: 3
    backoff_base_seconds: 1.5
    backoff_cap_seconds: 1e3
    retry_preset: null
    retry_statuses: [404]
    no_retry_statuses: 503
    rate_limit_per_second: ${{RATE:-2}}
    customer_rate_limit_per_second: 1
    customer_max_in_flight: 3
    ordered: yes
    filter: payload.total > 100 && event.type.startsWith("invoice.")
    transform: |
      {{"text": "Invoice $${{" + payload.id,
       "n": 1}}
    deadline_seconds: 5
    user_agent: Shop/1
    http_method: PUT
    header_templates: ['X-Id: {{event.id}}']
    off_when_gone: true
    metadata: {{zap: 007}}
    managed: true
    success_statuses: [200, 409]
    success_text: 1e3
    failure_text: "null"
    oauth2:
      token_url: {URL}/token?key=hush
      client_id: 12345
      resource: urn:api
      parameters: {{account_id: 007, note: '$${{a}}'}}
      client_secret: hush-${{API_KEY}}
    client_certificate: {{certificate: {{file: secrets/client.pem}}}}
    certificate_authority: {{file: secrets/authority.pem}}
  - {{name: billing, tenant: '*', url: '{URL}', signature_scheme: ed25519, ordered: true}}
  - {{name: ünï, url: '{URL}', retry_preset: three-days, backoff_base_seconds: 2}}
  - {{name: no, url: '{URL}', retry_preset: null}}
alerts:
  - {{name: pager, url: '{URL}', transform: slack}}
event_types:
  - name: invoice.paid
    description: "Costs $${{x}}.\\n\\nSee more."
    example: {{z: '1e3', a: [no, '0o7', 1.5e20, null, '${{kept}}', "a\\x85b", '<<'], '<<': 1}}
    schema: {{type: object}}
    validation: note
tenants:
  - {{id: 1.10, max_in_flight: 20}}
"""


@pytest.fixture
def apply(fencepost, tmp_path, monkeypatch):
    monkeypatch.setenv("API_KEY", "hush-key")
    (tmp_path / "secrets").mkdir()
    (tmp_path / "secrets/signing").write_text(f"{SECRET}\r\n", encoding="utf-16")
    pair = trustme.CA().issue_cert("shop.test").private_key_and_cert_chain_pem
    pair.write_to_path(tmp_path / "secrets/client.pem")
    trustme.CA().cert_pem.write_to_path(tmp_path / "secrets/authority.pem")

    def run(text, *options, status=0, on=fencepost, **settings):
        path = tmp_path / "webhooks.yaml"
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        result = on.run_quietly("apply", "-f", path, *options, status=status, **settings)
        assert "hush" not in result.output
        assert SECRET not in result.output
        return result

    return run


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


def versions(db):
    """Identify every row that apply may write or lock."""
    tables = ("subscriptions", "signing_secrets", "event_types", "tenants", "operator_actions")
    query = "SELECT ctid::text, xmin::text, xmax::text FROM webhook_{} ORDER BY 1"
    return [db.execute(query.format(table)).fetchall() for table in tables]


def names(fencepost):
    return sorted(sub["name"] for sub in fencepost.json("subscription", "list")["data"])


def listing(*items, section="subscriptions"):
    return f"{section}:\n" + "".join(f"  - {{url: '{URL}', {item}}}\n" for item in items)


@pytest.mark.complete
def test_every_field_is_applied_and_a_second_run_writes_nothing(
    apply, fencepost, db, endpoint_keyring
):
    assert [name for name in WRITABLE_FIELDS if f"{name}:" not in EVERYTHING] == []
    assert "6 added, 1 updated" in apply(EVERYTHING).stdout
    sub = fencepost.json("subscription", "show", "billing", "--tenant", "007")
    expected = {
        "max_in_flight": 4,
        "backoff_cap_seconds": 1000,
        "no_retry_statuses": [503],
        "rate_limit_per_second": 2,
        "ordered": True,
        "filter": 'payload.total > 100 && event.type.startsWith("invoice.")',
        "success_text": "1e3",
    }
    assert {name: sub[name] for name in expected} == expected
    assert '"Invoice ${"' in sub["transform"]
    secrets = read_subscription_secrets(db, endpoint_keyring, sub["id"])
    assert (secrets.secret, secrets.headers) == (SECRET, {"X-Key": "hush-key", "X-Region": "no"})
    assert secrets.oauth2.client_secret == "hush-hush-key"
    assert secrets.oauth2.resource == "urn:api"
    assert dict(secrets.oauth2.parameters) == {"account_id": "007", "note": "${a}"}
    assert fencepost.json("subscription", "show", "pager")["event_types"] == ["fencepost.*"]
    assert fencepost.json("tenant", "show", "1.10")["max_in_flight"] == 20

    before = versions(db)
    again = apply(EVERYTHING.replace("\n", "\r\n").encode("utf-16"), "--prune", "--exit-code")
    assert again.stdout == "0 added, 0 updated, 0 removed, 7 unchanged.\n"
    assert versions(db) == before


def test_a_plain_export_has_no_secret_and_applies_without_a_change(apply, fencepost, db):
    apply(EVERYTHING)
    exported = fencepost.run("export", endpoint_keys=None).stdout
    assert not re.search("hush|whsec|whsk|PRIVATE", exported)
    assert [each["name"] for each in yaml.safe_load(exported)["alerts"]] == ["pager"]
    before = versions(db)
    result = fencepost.run("apply", "-f", "-", "--prune", "--exit-code", stdin=exported)
    assert "7 unchanged" in result.stdout
    assert versions(db) == before
    assert yaml.safe_load(fencepost.run("export", "--tenant", "007").stdout).keys() == {
        "subscriptions"
    }
    moved = exported.replace("8999/hooks/token?***", "8998/token")
    assert "oauth2: a masked value" in apply(moved, status=2).stderr


def test_a_sealed_export_opens_only_on_its_installation(
    apply, fencepost, environ, fresh_database, db_url, endpoint_keyring
):
    def all_secrets(url, keyring):
        with connect(url, role="dashboard", name="test") as conn:
            subs = snapshot.read_all_subscriptions(conn)
            return {
                (s.name, s.tenant): read_subscription_secrets(conn, keyring, s.id) for s in subs
            }

    apply(EVERYTHING)
    key = Keyring.generate_key_setting()
    with fresh_database() as url:
        other = Commands(environ, url)
        masked = apply(fencepost.run("export").stdout, on=other, status=2).stderr
        assert masked.count("a masked value") == 4
        public = other.run("keys", "public", endpoint_keys=key).stdout
        sealed = fencepost.run("export", "--seal-for", public).stdout
        assert not re.search("hush|whsec|whsk|PRIVATE", sealed)
        assert "--seal-for" in apply(sealed, status=2).stderr
        rotated = f"{Keyring.generate_key_setting()},{key}"
        apply(sealed, on=other, endpoint_keys=rotated)
        apply(sealed, "--exit-code", on=other, endpoint_keys=rotated)
        assert all_secrets(url, Keyring.parse(rotated)) == all_secrets(db_url, endpoint_keyring)
        which = ("subscription", "show", "billing", "--tenant", "007")  # managed, so it has an id
        here, there = (each.json(*which)["id"] for each in (fencepost, other))
        assert other.run("export").stdout == fencepost.run("export").stdout.replace(here, there)
    assert key not in fencepost.run("export", "--seal-for", key, status=2).stderr


def test_text_that_looks_like_a_variable_survives_an_export(
    apply, fencepost, environ, fresh_database, monkeypatch
):
    monkeypatch.setenv("SHOP_PASSWORD", "hush")
    contact = "${SHOP_PASSWORD}@customer.test"
    apply(f"""
        tenants: [{{id: acme, contacts: ['${contact}']}}]
        subscriptions:
          - name: $${{a}}
            url: {URL}
            header_templates: ['X-Price: $${{event.id}}']
            oauth2:
              token_url: {URL}
              client_id: $${{b}}
              client_secret: $${{c}}
              parameters: {{schema: '$${{d}}', example: '$$${{e}}'}}
        """)
    exported = fencepost.run("export").stdout
    assert "2 unchanged" in apply(exported, "--exit-code").stdout
    with fresh_database() as url:
        other = Commands(environ, url)
        public = other.run("keys", "public").stdout
        apply(fencepost.run("export", "--seal-for", public).stdout, on=other)
        assert other.json("tenant", "show", "acme")["contacts"] == [contact]
        assert other.run("export").stdout == exported


def test_a_dry_run_shows_the_difference_and_saves_nothing(apply, fencepost):
    apply(listing("name: a, max_in_flight: 4, headers: {X-Key: hush-1}", "name: b"))
    before = fencepost.run("export").stdout
    changed = listing(f"name: a, headers: {{X-Key: hush-2}}, secret: {SECRET}")
    changed += f"  - {{name: c, url: '{URL}/v2'}}\n"
    assert apply(changed, "--dry-run", "--prune", "--exit-code", status=3).stdout == (
        "~ subscription a\n"
        "    max_in_flight: 4 -> (none)\n"
        "    headers.X-Key: •••• (changed)\n"
        "    secret: •••• (changed)\n"
        "+ subscription c\n"
        f"    url: {URL}/v2\n"
        "    event_types: *\n"
        "    retry_preset: three-days\n"
        "- subscription b\n"
        f"    url: {URL}\n"
        "1 to add, 1 to update, 1 to remove, 0 unchanged. Nothing was saved.\n"
    )
    changes = json.loads(apply(changed, "--dry-run", "--json").stdout)["changes"]
    assert [each["action"] for each in changes] == ["update", "add"]
    assert fencepost.run("export").stdout == before


def test_omitted_fields_return_to_their_defaults_but_pause_and_secret_stay(apply, fencepost):
    apply(EVERYTHING)
    which = ("billing", "--tenant", "007")
    fencepost.run("subscription", "pause", *which)
    apply(listing("name: billing, tenant: '007'", "name: fresh, tenant: '007'"))
    sub = fencepost.json("subscription", "show", *which)
    fresh = fencepost.json("subscription", "show", "fresh")
    kept = {"name", "metadata", "managed", *CUSTOMER_LIMIT_FIELDS}
    assert {name for name in WRITABLE_FIELDS if sub[name] != fresh[name]} == kept
    assert sub["state"] == "paused"
    assert fencepost.run("subscription", "reveal-secret", *which).stdout.strip() == SECRET
    apply(listing(f"name: fresh, tenant: '007', secret: {SECRET}"))
    assert fencepost.run("subscription", "reveal-secret", "fresh").stdout.strip() == SECRET


def test_prune_keeps_other_sections_and_other_customers(apply, fencepost):
    limits = "tenants: [{id: globex, max_in_flight: 2}, {id: acme, max_in_flight: 3}]\n"
    subs = (
        "name: own",
        "name: a1, tenant: acme",
        "name: a2, tenant: acme",
        "name: g, tenant: globex",
    )
    rest = listing("name: pager", section="alerts") + "event_types: [{name: a.b}]\n" + limits
    apply(listing(*subs) + rest)
    apply(listing(subs[1]) + "tenants: [{id: globex, max_in_flight: 2}]", "--prune")
    assert names(fencepost) == ["a1", "g", "pager"]
    assert fencepost.json("tenant", "show", "acme")["max_in_flight"] is None
    fencepost.run("event-type", "show", "a.b")
    apply("{subscriptions: [], alerts: [], event_types: []}", "--prune", "--tenant", "acme")
    assert names(fencepost) == ["g", "pager"]
    apply("{alerts: [], event_types: []}", "--prune")
    assert names(fencepost) == ["g"]
    fencepost.run("event-type", "show", "a.b", status=1)


def test_prune_refuses_to_remove_a_private_event_type(apply, fencepost):
    apply("event_types: [{name: a.b}]")
    fencepost.run("event-type", "edit", "a.b", "--feature", "beta")
    assert "would open its events" in apply("event_types: []", "--prune", status=2).stderr
    typo = fencepost.run("tenant", "add", "acme", "--feature", "beta", "--feature", "bta")
    assert typo.stderr == "warning: no event type names the feature bta\n"
    fencepost.run("event-type", "edit", "a.b", "--feature", "none", "--internal")
    assert "is private" in fencepost.run("event-type", "remove", "a.b", "--yes", status=1).stderr


def test_all_problems_are_named_by_line_and_nothing_is_applied(apply, fencepost, tmp_path):
    expired = trustme.CA().issue_cert("a.test", not_after=datetime(2020, 1, 1, tzinfo=UTC))
    expired.private_key_and_cert_chain_pem.write_to_path(tmp_path / "old.pem")
    expired.cert_chain_pems[0].write_to_path(tmp_path / "keyless.pem")
    lines = [
        ("subscriptions:", None),
        (f"  - {{name: good, url: '{URL}'}}", None),
        (f"  - {{name: good, url: '{URL}'}}", "also on line 2"),
        ("  - name: bad", None),
        ("    url: ${NOWHERE}", "NOWHERE is not set"),
        ("    event_type: [a]", "did you mean event_types?"),
        ("    event_types: [*]", "put quotes"),
        ("    ordered: maybe", "true or false"),
        ("    ordered: true", "appears twice"),
        ("    secret: {file: gone}", "gone: No such file"),
        ("    filter: paylod.total > 1", "did you mean payload?"),
        (
            '    transform: {"text": "Invoice " + payload.id + " paid"}',
            """write transform: '{"text": "Invoice " + payload.id + " paid"}'""",
        ),
        ("    max_in_flight: 0", "from 1 to"),
        ("    client_certificate: {certificate: {file: old.pem}}", "expired on 2020-01-01"),
        ("  - name: worse", "url is missing"),
        ("    filter: ! has(payload.test)", "write filter: '! has(payload.test)'"),
        ('    transform: {"id": payload.id}', """write transform: '{"id": payload.id}'"""),
        ("    oauth2: {token_uri: x}", "did you mean token_url?"),
        ("    client_certificate: {certificate: {file: keyless.pem}}", "private key is missing"),
        ("  - {name: flow, url: ${URL:-https://127.0.0.1/}}", "put quotes"),
        ("alerts:", None),
        (f"  - {{name: p, url: '{URL}', event_types: a.b}}", "move this to subscriptions"),
        ("event_types:", None),
        ("  - {name: a.b, validation: note}", "needs a schema"),
        ("tenants:", None),
        ("  - {id: '*'}", "must name one tenant"),
        ("  - acme", "needs fields"),
        ("subscription: []", "did you mean subscriptions?"),
    ]
    *said, summary = apply("\n".join(line for line, _ in lines), status=2).stderr.splitlines()
    expected = [(number, part) for number, (_, part) in enumerate(lines, 1) if part]
    assert len(said) == len(expected), "\n".join(said)
    for problem, (number, part) in zip(said, expected, strict=True):
        assert f"webhooks.yaml:{number}: " in problem
        assert part in problem
    assert "nothing was changed" in summary
    assert names(fencepost) == []


def test_malformed_file_is_rejected_with_its_cause_and_line(apply):
    laughs = "x-0: &a0 [lol]\n" + "".join(
        f"x-{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]\n" for n in range(1, 30)
    )
    for text, part in [
        ("", ":1: expected sections"),
        ("subscriptions:\n", ":1: subscriptions must be a list"),
        ("subscriptions:\n\t- name: a\n", ":2: YAML does not allow tabs"),
        ("alerts:\n- name: a\n  url: b\n filter: c\n", ":4: invalid YAML"),
        ("alerts:\n- name: a\n  url:\xa0b\n  filter: c\n", ":3: this line has a no-break space"),
        ("alerts: []\n---\ntenants: []\n", ":2: a second document"),
        ('alerts:\n- transform: {"a": "b" + c,\n   "d": 1}\n', ":2: write `transform: |`"),
        ("alerts: []\n# café\n".encode("latin-1"), ":2: this is not UTF-8"),
        (laughs, "aliases repeat too much"),
        ("alerts: " + "[" * 500, "nested more than"),
        ("#" * 64_000_001, "larger than 64 MB"),
    ]:
        assert part in apply(text, "--prune", status=2).stderr


def test_entry_that_conflicts_with_stored_data_rolls_back_the_apply(apply, fencepost):
    apply(listing(f"name: old, signature_scheme: stripe, secret: {'x' * 30}"))
    assert ":3: old: " in apply(listing("name: new", "name: old"), status=2).stderr
    assert names(fencepost) == ["old"]
    twin = fencepost.json("subscription", "add", "old", f"{URL}/2")
    assert twin["id"] in apply(listing("name: old"), status=2).stderr
    fencepost.run("tenant", "add", "gone")
    fencepost.run("tenant", "remove", "gone", "--yes")
    assert "was removed" in apply("tenants: [{id: gone, max_in_flight: 1}]", status=2).stderr


def run_command(environ, db_url, path):
    command = [sys.executable, "-m", "fencepost", "apply", "-f", path]
    began = time.monotonic()
    done = subprocess.run(command, env=environ(db_url), capture_output=True, text=True, check=True)
    return done.stdout.splitlines()[-1], time.monotonic() - began


def test_concurrent_applies_are_serialised_by_a_lock(environ, db_url, db, tmp_path):
    (path := tmp_path / "webhooks.yaml").write_text(listing("name: a"))
    waiting = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
    waiting += " AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
    with ThreadPoolExecutor() as pool:
        with db.transaction():
            snapshot.take_config_apply_lock(db)
            runs = [pool.submit(run_command, environ, db_url, path) for _ in range(2)]
            eventually(lambda: db.execute(waiting).fetchone() == (2,), within=120)
        assert sorted(run.result()[0][:7] for run in runs) == ["0 added", "1 added"]


def test_reapplying_500_subscriptions_writes_nothing(environ, db_url, db, tmp_path):
    items = [
        f"name: s{n}, tenant: t{n % 50}, headers: {{X-Key: k{n}}}"
        + (f", filter: payload.total > {n}" if n % 5 == 0 else "")
        for n in range(500)
    ]
    (path := tmp_path / "webhooks.yaml").write_text(listing(*items))
    first = run_command(environ, db_url, path)
    before = versions(db)
    second = run_command(environ, db_url, path)
    assert first[0] == "500 added, 0 updated, 0 removed, 0 unchanged."
    assert second[0] == "0 added, 0 updated, 0 removed, 500 unchanged."
    assert versions(db) == before
    sys.stdout.write(f"apply: {first[1]:.2f} s, and {second[1]:.2f} s without a change\n")


def test_the_file_in_the_reference_applies(apply, monkeypatch, tmp_path):
    manual = (ROOT / "docs/reference/configuration.md").read_text()
    monkeypatch.setenv("PAGER_URL", URL)
    monkeypatch.setenv("BILLING_KEY", "hush")
    monkeypatch.setenv("BILLING_DATABASE_URL", f"postgresql://relay@/billing?host={tmp_path}")
    text = re.search(r"```yaml\n(.*?)```", manual, re.DOTALL)[1]
    assert "to add" in apply(text, "--dry-run").stdout


def test_exported_subscriptions_that_share_a_name_are_matched_by_id(fencepost, records):
    first, second = (records.subscription("hook", url=f"https://a.example/{n}") for n in (1, 2))
    exported = yaml.safe_load(fencepost.run("export").stdout)
    assert "2 unchanged" in fencepost.run("apply", "-f", "-", stdin=json.dumps(exported)).stdout

    (kept,) = [each for each in exported["subscriptions"] if each["id"] == str(second.id)]
    file = json.dumps({"subscriptions": [kept | {"max_in_flight": 3}]})
    fencepost.run("apply", "-f", "-", "--prune", stdin=file)
    rows = "SELECT id, max_in_flight, removed_at IS NOT NULL FROM webhook_subscriptions"
    assert set(records.conn.execute(rows)) == {(first.id, None, True), (second.id, 3, False)}


def test_subscriptions_with_one_name_and_unknown_ids_are_added_once(fencepost):
    entries = [{"name": "hook", "id": str(n), "url": f"https://a.example/{n}"} for n in (1, 2)]
    for printed in ("2 added", "2 unchanged"):
        file = json.dumps({"subscriptions": entries})
        assert printed in fencepost.run("apply", "-f", "-", stdin=file).stdout

    entries[0]["url"] += "/moved"
    file = json.dumps({"subscriptions": entries})
    planned = fencepost.run("apply", "-f", "-", "--dry-run", stdin=file).stdout
    assert "matches none of this name" in planned


def test_an_export_and_an_apply_leave_the_customers_limits_alone(apply, fencepost):
    fencepost.run("subscription", "add", "a", URL, "--customer-max-in-flight", 3)
    exported = fencepost.run("export").stdout
    fencepost.run("subscription", "edit", "a", "--customer-max-in-flight", 2, "--max-in-flight", 9)
    assert "1 updated" in apply(exported).stdout
    sub = fencepost.json("subscription", "show", "a")
    assert (sub["max_in_flight"], sub["customer_max_in_flight"]) == (None, 2)
