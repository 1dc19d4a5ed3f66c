"""``fencepost import``: imported endpoints behave as before, and the rest are listed."""

import base64
import re
import stat
from functools import partial

import pytest
import yaml

from fencepost.cli import switching
from fencepost.client.svix import SvixClient
from fencepost.store.configuration import snapshot
from fencepost.store.configuration.secrets import read_subscription_secrets
from fencepost.worker.worker import Worker
from support.receiver import Receiver
from support.svix import SECRET, TOKEN, FakeSvix
from support.waiting import eventually
from support.workers import WorkerThread

URL = "https://a.example/in"


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(switching, "SvixClient", partial(SvixClient, first_wait=0))
    (tmp_path / "token").write_text(f"{TOKEN}\r\n", encoding="utf-8-sig")


@pytest.fixture
def written(tmp_path):
    return lambda: yaml.safe_load((tmp_path / "imported.yaml").read_bytes())


@pytest.fixture
def from_svix(fencepost):
    def run(svix, *flags, status=0):
        command = ("import", "svix", "--url", svix.url, "--token-file", "token", *flags)
        result = fencepost.run(*command, status=status, one_line=status == 1)
        assert not any(each in result.output for each in ("hush", SECRET))
        return result.stderr

    return run


@pytest.fixture
def from_csv(fencepost, tmp_path):
    def run(data, *flags, status=0, **settings):
        (tmp_path / "t.csv").write_bytes(data if isinstance(data, bytes) else data.encode())
        command = ("import", "csv", "t.csv", *flags)
        settings.setdefault("signature_scheme", "github")
        result = fencepost.run(*command, status=status, one_line=status == 2, **settings)
        assert "hush" not in result.output
        assert (tmp_path / "imported.yaml").exists() == (status != 2)
        return result.stderr

    return run


# Svix


@pytest.mark.parametrize(("generation", "is_open_source"), [(1, True), (2, False)])
def test_svix_import_follows_pagination_and_retries_failed_requests(
    from_svix, fencepost, records, endpoint_keyring, tmp_path, generation, is_open_source
):
    with FakeSvix(generation, page=2, is_open_source=is_open_source) as svix:
        svix.interfere = lambda number, _: {1: 429, 3: 503, 5: 0}.get(number % 9)
        schemas = {"2": {"type": "string"}, "10": {"type": "object"}}
        svix.event_type(
            "invoice.paid", description="Costs ${X}", groupName="Billing", schemas=schemas
        )
        svix.event_type("old", archived=True)
        svix.event_type("third")
        acme, nameless, _ = svix.app("007", rate=50), svix.app(), svix.app("idle")
        headers = {"X-Shop": "${A}", "User-Agent": "Shop/1", "Content-Type": "application/json"}
        svix.endpoint(acme, URL, types=["invoice.paid"], rate=5, description="ERP", headers=headers)
        svix.endpoint(acme, URL, disabled=True)
        svix.endpoint(acme, "https://me:p%40ss@a.example/in#top")
        svix.endpoint(nameless, URL, secret="whsec_" + "QUJD" * 25)
        said = from_svix(svix)
    assert "pass --disabled-as-off): 1." in said
    assert ("hides any OAuth, mTLS or CA: 4." in said) == is_open_source
    assert ("hides any FIFO or polling endpoint: 3." in said) == is_open_source
    assert stat.S_IMODE((tmp_path / "imported.yaml").stat().st_mode) == 0o600
    fencepost.run("apply", "-f", "imported.yaml")
    fencepost.run("apply", "-f", "imported.yaml", "--exit-code")

    subs = {
        (one.tenant, re.sub(r" [0-9a-f]{6}", "", one.name)): one
        for one in snapshot.read_all_subscriptions(records.conn)
    }
    erp, off, basic = (subs["007", name] for name in ("ERP", "a.example", "a.example (2)"))
    assert len(subs) == 4
    assert (nameless, "a.example") in subs
    assert {(one.signature_scheme, one.retry_preset) for one in subs.values()} == {
        ("svix", "standard-webhooks")
    }
    assert (erp.event_types, erp.rate_limit_per_second, erp.user_agent) == (
        ("invoice.paid",),
        5,
        "Shop/1",
    )
    assert (erp.state, off.state, off.event_types) == ("active", "paused", ("*",))
    secrets = read_subscription_secrets(records.conn, endpoint_keyring, erp.id)
    assert (secrets.secret, secrets.headers) == (SECRET, {"X-Shop": "${A}"})
    secrets = read_subscription_secrets(records.conn, endpoint_keyring, basic.id)
    assert secrets.url == URL
    assert secrets.headers == {"Authorization": "Basic " + base64.b64encode(b"me:p@ss").decode()}
    paid, old, _ = snapshot.read_all_event_types(records.conn)
    assert (paid.description, paid.group, paid.schema) == ("Costs ${X}", "Billing", schemas["10"])
    assert old.deprecated
    assert (basic.rate_limit_per_second, snapshot.read_all_tenant_settings(records.conn)) == (
        50,
        {},
    )


def test_unsupported_svix_entries_are_left_out_and_listed(from_svix, written, fencepost):
    reasons = {
        "--channels-as-refs": {"channels": ["eu"]},
        "hides the values of its headers Authorization": {"headers": {"Authorization": "x"}},
        "JavaScript": {"code": "function handler(w) { return w }"},
        "private key": {"secret": "whpk_" + "A" * 43 + "="},
        "Cookie is a reserved": {"headers": {"Cookie": "a=b"}},
        "event_types": {"types": []},
        "it has OAuth": {"oauth": {"clientId": "a", "tokenUrl": URL}},
        "it has mTLS": {"mtls": {"serverCaCert": None}},
        "the field 'payloadFormat' may affect": {"payloadFormat": "xml"},
    }
    with FakeSvix() as svix:
        svix.event_type("beta", featureFlags=["beta"])
        app = svix.app("acme")
        for fields in (*reasons.values(), {}):
            svix.endpoint(app, URL, **fields)
        svix.endpoint(svix.app("x" * 129), URL)
        svix.endpoint(svix.app("fast", rate=60_000), URL)
        for kind in ("fifoEndpoint", "pollingEndpoint", "sqs"):
            svix.destination(app, kind)
        assert "payloadFormat" not in from_svix(svix, "--ignore-field=payloadFormat", status=3)
        said = from_svix(svix, "--force", status=3)
    sinks = ["FIFO", "polling", "type sqs"]
    whys = ["feature flag", *reasons, "1 to 128", "rate_limit_per_second", *sinks]
    for why, entry in zip(whys, written()["x-left-out"], strict=True):
        assert why in entry["why"]
        assert entry["why"] in said
    assert "1 added" in fencepost.run("apply", "-f", "imported.yaml").stdout


@pytest.mark.parametrize("status", [500, 0, 403, 200])
def test_a_server_that_fails_half_way_leaves_no_file(from_svix, tmp_path, status):
    with FakeSvix(page=1) as svix:
        for name in "abc":
            svix.endpoint(svix.app(name), URL)
        svix.interfere = lambda _, path: status if "app_000001/endpoint/" in path else None
        assert "Nothing was written" in from_svix(svix, status=1)
    assert [each.name for each in tmp_path.iterdir()] == ["token"]


def test_svix_endpoint_deleted_during_the_import_is_skipped(from_svix, written):
    with FakeSvix() as svix:
        for name in "abc":
            svix.endpoint(svix.app(name), URL)
        del svix.lists["app/app_000000/endpoint"]
        del svix.objects["app/app_000001/endpoint/ep_000000/secret"]
        from_svix(svix)
    assert [each["tenant"] for each in written()["subscriptions"]] == ["c"]


def test_a_wrong_token_or_address_is_named(from_svix, tmp_path):
    with FakeSvix() as svix:
        svix.url += "/dashboard"
        assert "--url must be Svix's API" in from_svix(svix, status=1)
        (tmp_path / "token").write_text("hush")
        assert "401 authentication_failed; the token must be" in from_svix(svix, status=1)
    assert "no answer" in from_svix(svix, status=1)


@pytest.mark.slow
def test_channels_become_references(from_svix, fencepost, records, settings, db_url):
    with Receiver() as receiver, FakeSvix() as svix:
        svix.endpoint(svix.app("acme"), receiver.url, channels=["eu", "us"])
        from_svix(svix, "--channels-as-refs")
        fencepost.run("apply", "-f", "imported.yaml")
        cases = [("channel:eu",), ("channel:asia", "channel2:us"), ("channel:asia", "order:eu"), ()]
        for number, refs in enumerate(cases):
            flags = [f"--ref={each}" for each in refs]
            fencepost.run("publish", "a", "--data", number, "--tenant", "acme", *flags)
        query = "SELECT webhook_publish_json('a', '9', tenant => 'acme', refs => %s::jsonb)"
        records.conn.execute(query, ['{"channel": "us"}'])
        with WorkerThread(Worker(settings(db_url))):
            eventually(lambda: len(receiver.requests) == 3)
            waiting = "SELECT count(*) FROM webhook_deliveries WHERE next_attempt_at IS NOT NULL"
            eventually(lambda: not records.value(waiting))
    assert sorted(each.body for each in receiver.requests) == [b"0", b"1", b"9"]


# CSV and other tables

PLAIN = f"""tenant,url,secret,event_types
007,{URL},hush é,"invoice.paid,order.*"
acme,{URL},hush,*
"""
SAVED = {
    "plain": PLAIN,
    "in Markdown": f"```csv\n{PLAIN}```\n",
    "by Excel": ("\ufeff" + PLAIN.replace("\n", "\r\n") + ",,,\r\n").replace("007", '="007"'),
    "as Unicode text": PLAIN.replace(",", "\t").replace("paid\t", "paid,").encode("utf-16"),
    "with semicolons": "sep=;\n" + PLAIN.replace(",", ";").replace("paid;", "paid, "),
    "with a title": "Webhook URLs, 1 May\n\n" + PLAIN + "tenant,url,secret,event_types\n",
    "with other headings": PLAIN.replace(
        "tenant,url,secret,event_types", "Customer ID, Webhook URL, Signing secret, Events"
    ),
    "with arrays": PLAIN.replace('"invoice.paid,order.*"', '"{invoice.paid,order.*}"'),
    "with JSON": PLAIN.replace("invoice.paid,order.*", '[""invoice.paid"", ""order.*""]'),
    "with a row for each type": PLAIN.replace(
        '"invoice.paid,order.*"', f"invoice.paid\n007,{URL},hush é,order.*"
    ),
    "aligned by psql": f""" tenant | url | secret | event_types
--------+-----+--------+-------------
 007    | {URL} | hush é | {{invoice.paid,order.*}}
 acme   | {URL} | hush   | {{*}}
(2 rows)
""",
}


@pytest.mark.parametrize("how", SAVED)
def test_every_table_file_format_imports_the_same_rows(from_csv, written, how):
    from_csv(SAVED[how])
    rows = [
        (one["tenant"], one["url"], one["secret"], one.get("event_types"))
        for one in written()["subscriptions"]
    ]
    assert rows == [
        ("007", URL, "hush é", ["invoice.paid", "order.*"]),
        ("acme", URL, "hush", None),
    ]


@pytest.mark.parametrize(
    ("data", "flags", "cause"),
    [
        (PLAIN.partition("\n")[2], (), "no row names a column of URLs"),
        (PLAIN.replace("tenant", "shop"), (), "--column tenant=HEADING"),
        (PLAIN.replace("event_types", "wants"), (), "--column event_types=HEADING"),
        (
            "tenant,url\nacme,https://acme.example/in\n",
            (),
            "--column secret=HEADING --column event_types=HEADING",
        ),
        (PLAIN.replace("secret", "account"), (), "'tenant' and 'account' could be tenant"),
        (PLAIN, ("--ignore-column", "notes"), "no column 'notes' to ignore"),
        (PLAIN.replace('"', ""), (), "line 2 has 5 values"),
        (PLAIN.replace('*"', "*"), (), "a quote may not be closed"),
        (PLAIN.encode("cp1252"), (), "line 2: this is not UTF-8"),
        (b"PK\x03\x04\xff\xff", (), "this is a workbook"),
        (PLAIN, ("--signature-header", "Host"), "Host is a reserved header"),
        (PLAIN, ("--signature-header", "X Sig"), "must be a header name"),
        (PLAIN, ("--signature-scheme", "custom"), "the scheme 'custom' needs it"),
    ],
)
def test_a_table_that_is_unclear_is_refused_with_the_cause(from_csv, data, flags, cause):
    assert cause in from_csv(data, *flags, status=2)


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        (f",{URL},hush,a,t", "tenant must be 1 to"),
        (f"*,{URL},hush,a,t", "tenant must name one tenant"),
        (f"1.23457E+15,{URL},hush,a,t", "a spreadsheet has rounded it"),
        (f"1001.0,{URL},hush,a,t", "saved as a fraction"),
        (f"b,{URL},hu\\\\sh,a,t", "may be an escape"),
        (f"b,{URL},hush,Push Hook,t", "one event type or several"),
        (f'b,{URL},hush,"{{""Push Hook""}}",t', "event_types"),
        (f"b,{URL},hush,{{NULL}},t", "it has no event types"),
        (f'b,{URL},hush,"{{a,NULL}}",t', "are no list"),
        (f'b,{URL},hush,"{{""a"": false}}",t', "all of its event types are turned off"),
        (f'b,{URL},hush,"{{""a"": [""x""]}}",t', "not each of its event types"),
        (f'b,{URL},hush,"a:1:{{i:0;s:1:""a"";}}",t', "are no list"),
        (f'b,{URL},hush,"[""a.b"", nil]",t', "are no list"),
        (f'b,{URL},hush,"---\n- a\n-\n",t', "are no list"),
        (f'b,{URL}, hush,"---\n- a\n",t', "begins or ends with a space"),
        (f"b,{URL},#NAME?,a,t", "took it for a formula"),
        (f"b,{URL},\\x68757368,a,t", "bytea"),
        (f"b,{URL},,a,t", "it has no secret"),
        (f"b,{URL},hush,{{}},t", "--blank-means-all"),
        (f"b,{URL},hush,a,maybe", "neither true nor false"),
        ("b,a.example/in,hush,a,t", "url"),
    ],
)
def test_a_row_that_is_unclear_is_left_out_with_its_line(from_csv, written, row, cause):
    said = from_csv(f"tenant,url,secret,events,active\na,{URL},hush,a,f\n{row}\n", status=3)
    (left_out,), (moved,) = written()["x-left-out"], written()["subscriptions"]
    assert (left_out["from"], moved["paused"]) == ("line 3", True)
    assert cause in left_out["why"]
    assert cause in said


@pytest.mark.parametrize(
    "cell",
    [
        '["a_b", "orders\\/create"]',
        '{"a_b": true, "c": false, "orders/create": 1}',
        "---\n- :a_b\n- orders/create\n",
        "--- !ruby/hash:ActiveSupport::Hash\na_b: true\nc: false\norders/create: '1'\n",
        '[:a_b, "orders/create"]',
        '[:a_b, :"orders/create"]',
        "['a_b', 'orders/create']",
        '"a_b"=>"true", "c"=>"false", "orders/create"=>"true"',
        "a_b orders/create",
        "a_b\norders/create",
    ],
)
def test_event_types_cell_is_parsed_in_each_list_and_map_syntax(from_csv, written, cell):
    quoted = cell.replace('"', '""')
    from_csv(f'tenant,url,secret,events\na,{URL},hush,"{quoted}"\n')
    assert written()["subscriptions"][0]["event_types"] == ["a_b", "orders/create"]


def test_unknown_column_leaves_its_rows_out_until_it_is_ignored(from_csv, written):
    table = f"""id,team_id,url,secret,events,deactivated_at,headers,created_at
1,7,{URL},hush,a,2026-01-05 10:00:00,,2025-01-01
2,8,{URL},hush,a,,"{{""X-Api-Key"": ""k1""}}",2025-01-01
"""
    assert "line 2 (tenant 7): the column 'deactivated_at'" in from_csv(table, status=3)
    assert [one["headers"] for one in written()["subscriptions"]] == [{"X-Api-Key": "k1"}]
    from_csv(table, "--force", "--ignore-column", "Deactivated at")
    assert len(written()["subscriptions"]) == 2


def test_a_header_that_is_null_leaves_its_row_out(from_csv):
    table = f'tenant,url,secret,events,headers\na,{URL},hush,a,"---\n:X-A:\n"\n'
    assert "its headers are not names with text" in from_csv(table, status=3)


def test_rows_that_psql_alignment_may_have_altered_are_left_out(from_csv, written):
    table = f""" tenant | url   | secret    | events
--------+-------+-----------+--------
 quoted | {URL} | "q" s+    | ---   +
        |       |           | - a
 lead   | {URL} |  lead     | a
 tab    | {URL} | tab   s   | a
 return | {URL} | cr\\rs     | a
 lines  | {URL} | one      +| a
        |       | two       |
"""
    assert "--csv is safer" in from_csv(table, status=3)
    assert [(one["secret"], one["event_types"]) for one in written()["subscriptions"]] == [
        ('"q" s+', ["a"])
    ]
    assert [one["tenant"] for one in written()["x-left-out"]] == ["lead", "tab", "return", "lines"]


def test_row_with_a_blank_verified_at_column_is_left_out(from_csv, written):
    from_csv(f"tenant,url,secret,events,verified_at\na,{URL},hush,a,\n", status=3)
    assert "subscriptions" not in written()


def test_mysql_into_outfile_escapes_are_decoded(from_csv, written):
    from_csv(
        '"tenant","url","secret","events","headers"\n'
        rf'"1001","{URL}","hush\\\"","[\"orders\\/create\"]",\N'
    )
    (entry,) = written()["subscriptions"]
    assert (entry["secret"], entry["event_types"]) == ('hush\\"', ["orders/create"])


@pytest.mark.parametrize(
    ("cells", "secrets"),
    [
        (['"hush', "b"], ['"hush', "b"]),
        (['"hu"sh', 'b"'], ['"hu"sh', 'b"']),
        (['"hush', 'b"'], ['"hush', 'b"']),
        (['"""hush"', '"b,c"'], ['"hush', "b,c"]),  # as a spreadsheet saves them
    ],
)
def test_a_quote_in_a_tab_separated_file_stays_in_its_value(from_csv, written, cells, secrets):
    rows = [f"t{number}\t{URL}\t{cell}\ta\n" for number, cell in enumerate(cells)]
    from_csv("tenant\turl\tsecret\tevents\n" + "".join(rows))
    assert [entry["secret"] for entry in written()["subscriptions"]] == secrets


def test_quotes_that_may_belong_to_a_secret_leave_its_row_out(from_csv):
    table = f'tenant\turl\tsecret\tevents\na\t{URL}\t"hush"\ta\n'
    assert "may or may not belong" in from_csv(table, status=3)
    from_csv(table.replace(URL, f'"{URL}"'), "--force")


def test_a_secret_that_does_not_fit_its_scheme_is_named(from_csv):
    assert "must be base64" in from_csv(PLAIN, status=3, signature_scheme="standard")


def test_options_supply_the_tenant_column_secret_and_event_types(
    from_csv, fencepost, tmp_path, records, endpoint_keyring
):
    (tmp_path / "secret").write_text("hush\n")
    key = fencepost.run("keys", "public").stdout.strip()
    flags = ("--column=tenant=Shop", "--secret-file=secret", "--blank-means-all", "--seal-for", key)
    assert "Columns that were not read (uuid): 1" in from_csv(
        f"uuid,id,shop,url,events\nu,1,acme,{URL},\n", *flags
    )
    assert b"hush" not in (tmp_path / "imported.yaml").read_bytes()
    fencepost.run("apply", "-f", "imported.yaml")
    (sub,) = snapshot.read_all_subscriptions(records.conn)
    assert (sub.tenant, sub.event_types, sub.signature_scheme) == ("acme", ("*",), "github")
    assert read_subscription_secrets(records.conn, endpoint_keyring, sub.id).secret == "hush"
    assert "pass --force" in fencepost.run("import", "csv", "t.csv", status=2).stderr


def test_reimport_matches_existing_subscriptions(from_csv, fencepost):
    def imported(paths, *flags, key="hush"):
        rows = "".join(f"acme,{URL}/{path},{key}-{path},*\n" for path in paths)
        from_csv(f"tenant,url,secret,event_types\n{rows}", "--force")
        return fencepost.run("apply", "-f", "imported.yaml", *flags).stdout

    assert "3 added" in imported("abc")
    assert "0 added, 0 updated, 1 removed" in imported("cb", "--prune")
    assert "1 added, 0 updated" in imported("d")
    assert "the old secret signs for another day" in imported("d", key="other")


def test_another_import_pauses_and_resumes_as_the_table_says(from_csv, fencepost, records):
    for active, state in (("f", "paused"), ("t", "active"), ("f", "paused")):
        from_csv(f"tenant,url,secret,events,active\na,{URL},hush,*,{active}\n", "--force")
        fencepost.run("apply", "-f", "imported.yaml")
        assert records.value("SELECT state FROM webhook_subscriptions") == state


@pytest.mark.parametrize("cell", ["hush ", "  hush", '" hush "'])
def test_row_with_a_space_padded_secret_is_left_out_and_not_pruned(
    from_csv, written, fencepost, cell
):
    table = f"tenant,url,secret,events\n7,{URL},hush,*\n7,{URL}/2,{cell},*\n"
    assert "begins or ends with a space" in from_csv(table, status=3)
    (entry,) = written()["x-left-out"]
    del entry["from"], entry["why"]
    fencepost.run("apply", "-f", "-", stdin=yaml.safe_dump({"subscriptions": [entry]}))
    assert "0 removed" in fencepost.run("apply", "-f", "imported.yaml", "--prune").stdout
    shown = fencepost.run("subscription", "reveal-secret", entry["name"]).stdout
    assert shown == cell.strip('"') + "\n"


def test_pruning_spares_the_types_and_limits_that_were_left_out(fencepost):
    apply = partial(fencepost.run, "apply", "-f", "-", "--prune")
    apply(stdin="{event_types: [name: a, name: b], tenants: [{id: 7, rate_limit_per_second: 1}]}")
    said = apply(stdin="{event_types: [], tenants: [], x-left-out: [name: a, id: 7]}").stdout
    assert said.startswith("- event type b\n0 added, 0 updated, 1 removed")


@pytest.mark.parametrize(("text", "warns"), [("hush \n", True), ("hush\r\n", False)])
def test_trimming_spaces_from_a_secret_file_prints_a_warning(from_csv, tmp_path, text, warns):
    (tmp_path / "secret").write_text(text)
    said = from_csv(f"tenant,url,events\na,{URL},*\n", "--secret-file=secret")
    assert ("drops the spaces" in said) == warns


def test_standard_signature_setting_applies_beside_another_scheme(from_csv, written):
    table = f"tenant,url,secret,event_types\nacme,{URL},hush,*\n"
    from_csv(table, "--signature-scheme", "shopify", standard_signature=1)
    assert written()["subscriptions"][0]["standard_signature"] is True


def test_a_row_may_name_its_own_scheme(from_csv, fencepost, records):
    schemes = {"a": "", "b": "GitHub", "c": "md5"}
    rows = "".join(f"{tenant},{URL},hush,*,{scheme}\n" for tenant, scheme in schemes.items())
    own = {"signature_scheme": "custom", "signature_header": "X-Sig", "signature_algorithm": "sha1"}
    said = from_csv(f"tenant,url,secret,events,Signature scheme\n{rows}", status=3, **own)
    assert "1 will be signed as custom: the HMAC-SHA1 of body, as hex in X-Sig." in said
    assert "Left out line 4 (tenant c): signature_scheme" in said
    fencepost.run("apply", "-f", "imported.yaml", **own)
    subs = snapshot.read_all_subscriptions(records.conn)
    assert {
        one.tenant: (one.signature_format.header, one.signature_format.algorithm) for one in subs
    } == {
        "a": ("X-Sig", "sha1"),
        "b": ("X-Hub-Signature-256", "sha256"),
    }


def test_applying_again_does_not_double_an_endpoint_that_was_renamed(from_csv, fencepost, records):
    from_csv(PLAIN)
    apply = partial(fencepost.run, "apply", "-f", "imported.yaml")
    apply()
    records.conn.execute("UPDATE webhook_subscriptions SET name = 'ERP' WHERE tenant = 'acme'")
    assert "0 to add, 1 to update, 0 to remove" in apply("--dry-run").stdout
    assert "0 to add, 1 to update, 0 to remove" in apply("--dry-run", "--prune").stdout
