"""The customers' documentation, the code that it shows, and the event type picker."""

import html
import re
import shutil
import subprocess
import sys
import time

import pytest

from fencepost.dashboard.views.docs import list_payload_fields
from fencepost.store.configuration.typos import unknown_event_type_warnings
from fencepost.subscriptions.signing import derive_public_key, generate_secret
from fencepost.worker.worker import Worker
from support.dashboard import assert_nothing_internal, portal_client
from support.factories import describe, publish, subscribe
from support.receiver import Receiver
from support.signatures import CUSTOM, custom_fields, sign
from support.toolchains import TOOLCHAINS
from support.workers import WorkerThread

SCHEMA = {
    "required": ["lines"],
    "properties": {
        "lines": {"type": "array", "items": {"$ref": "#/$defs/line"}},
        "note": {"type": ["string", "null"], "description": "<i>Free</i>", "enum": ["a", None]},
        "anything": True,
    },
    "oneOf": [{"required": ["card"], "properties": {"card": {"const": "visa"}}}, True],
    "$defs": {"line": {"type": "object", "properties": {"parent": {"$ref": "#/$defs/line"}}}},
}


@pytest.fixture(autouse=True)
def _catalogue(records):
    describe(records.conn, "invoice.paid", "<i>Paid</i>", example={"note": "<i>é"}, schema=SCHEMA)
    describe(records.conn, "invoice.sent", "It was sent.", deprecated=True)
    describe(records.conn, "ping", group="<i>Misc", schema=True)


@pytest.fixture
def guest(app, records):
    return portal_client(app, records)


def test_guests_see_described_types_only_and_operators_a_preview(app, records, guest, viewer):
    publish(records.conn, "secret.plan")
    for query in ("?type=invoice.paid", ""):
        page = guest.get(f"/portal/docs{query}").text
        assert_nothing_internal(page, "secret.plan", "<i>", 'data-testid="preview"')
        assert "lines[].parent" in page
        assert "&lt;i&gt;é" in page
    assert all(name in page for name in ["three-days", "fencepost.endpoint.paused"])
    for name in ("secret.plan", "%00", "%E2%98%83"):
        assert guest.get(f"/portal/docs?type={name}").status_code == 404
    assert 'data-testid="preview"' in viewer.get("/docs").text
    for path in ("/docs", "/portal/docs", "/portal/docs?type=invoice.paid"):
        assert "lines[]" not in app.test_client().get(path, follow_redirects=True).text


def test_public_docs_setting_serves_the_docs_without_a_login(make_app):
    anyone = make_app(public_docs="1", portal_name="Initech").test_client()
    assert anyone.get("/docs?type=ping").location == "/portal/docs?type=ping"
    assert anyone.get("/docs?type=%0A%ff", follow_redirects=True).status_code == 404
    page = anyone.get("/portal/docs").text
    assert "Initech" in page
    assert "lines[]" in page
    assert_nothing_internal(page)
    assert anyone.get("/portal/subscriptions").status_code != 200


def test_fields_follow_references_and_stop_at_recursion():
    fields, is_cut = list_payload_fields(SCHEMA)
    assert not is_cut
    assert [(each.path, each.json_type_text, each.is_required) for each in fields] == [
        ("lines", "array", True),
        ("lines[].parent", "object", False),
        ("note", "string or null", False),
        ("anything", "", False),
        ("card", "", False),
    ]


def test_exponentially_large_schema_is_truncated_at_its_deepest_fields():
    levels = {
        str(n): {"properties": {name: {"$ref": f"#/$defs/{n + 1}"} for name in "abc"}}
        for n in range(40)
    }
    fields, is_cut = list_payload_fields({"$ref": "#/$defs/0", "$defs": levels})
    assert is_cut
    assert {"a", "b", "c"} < {each.path for each in fields}


# Each argument of a program is a case: secret|id|timestamp|signatures|file with the body.
PROGRAMS = {
    "Python": (
        [sys.executable, "-IS", "main.py"],
        """SNIPPET
import sys
for case in sys.argv[1:]:
    c = case.split("|")
    headers = {"webhook-id": c[1], "webhook-timestamp": c[2], "webhook-signature": c[3]}
    print(str(verify(c[0], headers, open(c[4], "rb").read())).lower())""",
    ),
    "Node": (
        ["node", "main.mjs"],
        """SNIPPET
import { readFileSync } from "node:fs";
for (const c of process.argv.slice(2).map((each) => each.split("|"))) {
  const headers = {"webhook-id": c[1], "webhook-timestamp": c[2], "webhook-signature": c[3]};
  console.log(verify(c[0], headers, readFileSync(c[4])));
}""",
    ),
    "Go": (
        ["go", "build", "-o", "main", "snippet.go", "main.go"],
        """package main
import ("os"; "strconv"; "strings")
func main() { for _, each := range os.Args[1:] {
  c := strings.Split(each, "|")
  h := map[string]string{"webhook-id": c[1], "webhook-timestamp": c[2], "webhook-signature": c[3]}
  body, _ := os.ReadFile(c[4])
  ok := verify(c[0], func(name string) string { return h[name] }, body)
  os.Stdout.WriteString(strconv.FormatBool(ok) + " ")
}}""",
    ),
    "PHP": (
        ["php", "main.php"],
        """SNIPPET
foreach (array_slice($argv, 1) as $each) {
  $c = explode('|', $each);
  $headers = ['Webhook-Id' => $c[1], 'Webhook-Timestamp' => $c[2], 'Webhook-Signature' => $c[3]];
  echo json_encode(verify($c[0], $headers, file_get_contents($c[4]))), ' ';
}""",
    ),
    "Ruby": (
        ["ruby", "main.rb"],
        """SNIPPET
ARGV.map { |each| each.split("|") }.each do |c|
  headers = {"webhook-id" => c[1], "webhook-timestamp" => c[2], "webhook-signature" => c[3]}
  puts verify(c[0], headers, File.binread(c[4]))
end""",
    ),
    "Java": (
        ["javac", "Main.java"],
        """SNIPPET
class Main { public static void main(String[] cases) throws Exception { for (var each : cases) {
  var c = each.split("[|]");
  var h = java.util.Map.of(
      "webhook-id", c[1], "webhook-timestamp", c[2], "webhook-signature", c[3]);
  var body = new java.io.FileInputStream(c[4]).readAllBytes();
  System.out.println(Webhooks.verify(c[0], h::get, body));
}}}""",
    ),
}


def build(language, snippet, folder):
    """Return a function that runs the snippet. A slow compiler must not age the signatures."""
    (name, *arguments), program = PROGRAMS[language]
    if "pip install" in snippet:
        arguments.remove("-IS")
    assert shutil.which(name, path=TOOLCHAINS["PATH"]), f"{name} is missing: run `make test-slow`"
    environ = TOOLCHAINS | {"GOTOOLCHAIN": "local"}

    def run(*command):
        done = subprocess.run(command, cwd=folder, env=environ, capture_output=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout.decode().split()

    (folder / arguments[-1]).write_text(program.replace("SNIPPET", snippet))
    (folder / f"snippet.{language.lower()}").write_text(snippet)
    if compiled := {"Go": ["./main"], "Java": ["java", "Main"]}.get(language):
        run(name, *arguments)
    return lambda cases: run(*(compiled or [name, *arguments]), *cases)


@pytest.mark.programs
@pytest.mark.slow
@pytest.mark.parametrize("language", PROGRAMS)
def test_verification_snippet_accepts_real_requests_and_rejects_forgeries(
    language, viewer, records, endpoint_keyring, settings, db_url, tmp_path
):
    page = viewer.get("/docs").text
    shown = dict(re.findall(r'<pre[^>]* id="verify-(\w+)"[^>]*>(.*?)</pre>', page, re.DOTALL))
    assert shown.keys() == PROGRAMS.keys()
    verify = build(language, html.unescape(shown[language]), tmp_path)
    with Receiver() as receiver:
        _, secret = subscribe(records.conn, endpoint_keyring, receiver.url)
        records.conn.execute("""SELECT webhook_publish('invoice.paid', '{"to": "Zoë"}')""")
        with WorkerThread(Worker(settings(db_url))):
            request = receiver.wait_for(1)[0]
    for name in re.findall(r"<dt><code>((?:webhook|Fencepost)-[\w-]+)", page):
        assert request.header(name)
    id_, at, real = (request.header(f"webhook-{each}") for each in ("id", "timestamp", "signature"))
    (tmp_path / "real").write_bytes(request.body)
    (tmp_path / "changed").write_bytes(request.body + b" ")
    other = generate_secret()

    def case(secret=secret, id_=id_, at=at, signature=real, body="real"):
        return f"{secret}|{id_}|{at}|{signature}|{body}"

    def signed(*secrets, shift=0):
        time = int(at) + shift
        _, value = sign(
            "standard", secrets=secrets, message_id=id_, timestamp=time, body=request.body
        )
        return case(at=time, signature=value)

    good = [case(), signed(other, secret), signed(secret, other)]
    bad = [
        case(body="changed"), case(id_="other"), case(secret=other), case(secret=""),
        signed(secret, shift=-310), signed(secret, shift=3600),
        *(case(at=each) for each in (int(at) + 1, "", "soon", "9" * 400)),
        *(case(signature=each) for each in ("", "v1,", real[:-2], real.replace("v1,", "v2,"))),
    ]  # fmt: skip
    assert verify(good + bad) == ["true"] * len(good) + ["false"] * len(bad)


@pytest.mark.programs
@pytest.mark.parametrize("language", ["Python", "Node"])
def test_ed25519_snippet_accepts_only_valid_signatures_of_its_key(language, viewer, tmp_path):
    page = viewer.get("/docs").text
    (code,) = re.findall(f'id="ed25519-{language}"[^>]*>(.*?)</pre>', page, re.DOTALL)
    verify = build(language, html.unescape(code), tmp_path)
    key, other, now = *(generate_secret("ed25519") for _ in range(2)), int(time.time())
    (tmp_path / "body").write_bytes("Zoë".encode())

    def case(*secrets, at=now, body="Zoë", value=None):
        _, real = sign("ed25519", secrets=secrets, message_id="m", timestamp=at, body=body.encode())
        return f"{derive_public_key(key)}|m|{at}|{value or real}|body"

    good = [case(key), case(other, key), case(generate_secret(), key)]
    bad = [case(other), case(key, at=now - 400), case(key, body="x"), case(key, value="v1a,x")]
    assert verify(good + bad) == ["true"] * 3 + ["false"] * 4


# The picker


def save(guest, path="", **fields):
    form = {"name": "shop", "url": "https://shop.example/hooks", **fields}
    return guest.post(f"/portal/subscriptions{path}", data=form)


def saved(records):
    return records.conn.execute("SELECT id, event_types FROM webhook_subscriptions").fetchone()


def ticked(page):
    return re.findall(r'name="picked" value="([^"]+)" checked', page)


def test_unknown_event_type_pattern_warns_once_before_it_is_saved(guest, records):
    fields = {"picked": ["ping"], "event_types": "invoice.pad"}
    answer = save(guest, **fields)
    assert (answer.status_code, saved(records), ticked(answer.text)) == (422, None, ["ping"])
    assert "invoice.paid?" in answer.text
    assert_nothing_internal(answer.text, "<i>")
    (warned,) = re.findall(r'name="warned" value="([^"]+)"', answer.text)
    assert save(guest, event_types="another.typo", warned=warned).status_code == 422
    assert save(guest, **fields, warned=warned).status_code == 201
    id_, patterns = saved(records)
    assert patterns == ["ping", "invoice.pad"]
    assert ticked(guest.get(f"/portal/subscriptions/{id_}/edit").text) == ["ping"]
    save(guest, f"/{id_}/update", picked=["invoice.*"], event_types="invoice.pad")
    assert saved(records)[1] == ["invoice.*", "invoice.pad"]
    save(guest, f"/{id_}/update", picked=["*", "ping"])
    assert saved(records)[1] == ["*"]


@pytest.mark.parametrize("has_catalogue", [True, False])
def test_customer_chooses_notices_apart_from_all_events(guest, records, has_catalogue):
    notices = "fencepost.endpoint.*"
    if not has_catalogue:
        records.conn.execute("DELETE FROM webhook_event_types")
    assert f'name="picked" value="{notices}">' in guest.get("/portal/subscriptions/new").text
    assert save(guest, picked=["*", notices]).status_code == 201
    id_, patterns = saved(records)
    assert patterns == ticked(guest.get(f"/portal/subscriptions/{id_}/edit").text) == ["*", notices]
    for picked in ([notices], ["*"]):
        save(guest, f"/{id_}/update", picked=picked)
        assert saved(records)[1] == picked


def test_unknown_pattern_warnings_need_a_nonempty_catalogue(conn):
    patterns = ["*", "fencepost.*", "webhook.endpoint.*", "invoice.*", "*.paid"]
    patterns += ["invoices.*", "Invoice.paid", "zzz"]
    assert unknown_event_type_warnings(conn, patterns) == {}
    describe(conn, "invoice.paid")
    warnings = unknown_event_type_warnings(conn, patterns)
    assert list(warnings) == patterns[-3:]
    assert warnings["invoices.*"].endswith(" invoice.*?")


def test_an_undescribed_type_is_known_to_operators_only(guest, records):
    records.conn.execute("INSERT INTO webhook_published_types VALUES ('secret.plan', now())")
    assert unknown_event_type_warnings(records.conn, ["secret.*"]) == {}
    assert save(guest, event_types="secret.*").status_code == 422
    assert "secret.plan" not in save(guest, event_types="secret.plain").text


def test_picker_collapses_the_groups_of_a_large_catalogue(guest, records):
    records.conn.execute(
        "INSERT INTO webhook_event_types (name)"
        " SELECT 'g' || n / 20 || '.t' || n FROM generate_series(1, 2000) n"
    )
    assert guest.get("/portal/docs").text.count('href="?type=g') == 2000
    assert '<option value="g1.t20">' in guest.get("/portal/events").text
    page = save(guest, picked=["g1.t20"], event_types="typo").text
    assert re.findall(r"<details open><summary>(g\d+)", page) == ["g1"]


@pytest.mark.programs
@pytest.mark.slow
@pytest.mark.parametrize("language", PROGRAMS)
@pytest.mark.parametrize("how", CUSTOM, ids=str)
def test_custom_signature_snippet_verifies_the_configured_format(
    language, how, guest, records, tmp_path
):
    sub = records.subscription(tenant="acme", **custom_fields(how))
    page = guest.get("/portal/docs").text
    assert ('data-testid="replays"' in page) == (how.content == "body")
    (code,) = re.findall(f'id="verify-{language}"[^>]*>([^<]*)</pre>', page)
    # The programs pass these two headers on.
    code = html.unescape(code).replace(f'"{how.header.lower()}"', '"webhook-signature"')
    verify = build(language, code.replace('"x-time"', '"webhook-timestamp"'), tmp_path)
    (tmp_path / "body").write_bytes("Zoë".encode())

    def case(key="k", body="Zoë", age=0):
        at = int(time.time()) - age
        sent = dict(
            sub.signature_format.sign(["k"], message_id="m", timestamp=at, body=body.encode())
        )
        return f"{key}|m|{sent.get('X-Time', '')}|{sent[how.header]}|body"

    is_old_accepted = str(how.content == "body").lower()
    cases = [case(), case("other"), case(""), case(body="Zoe"), case(age=310)]
    assert verify(cases) == ["true", "false", "false", "false", is_old_accepted]


@pytest.mark.parametrize("address", ["", "https://example.test/cli"])
def test_listening_is_advised_only_with_a_way_to_get_the_program(make_app, records, address):
    page = portal_client(make_app(portal_listen_help=address), records).get("/portal/docs").text
    assert ("fencepost listen" in page) == (f'href="{address}"' in page) == bool(address)
