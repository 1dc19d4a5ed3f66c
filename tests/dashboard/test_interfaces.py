"""Each use case has the same effect, audit entries and JSON through every interface that has it."""

import fnmatch
import io
import json
import re
from dataclasses import dataclass, field, replace
from urllib.parse import parse_qs
from uuid import uuid4

import pytest

from fencepost.dashboard.access.action_names import audit_action_name
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.models import Replay
from fencepost.store.access import identities
from fencepost.store.configuration import subscriptions, tenants
from fencepost.store.sending import bulk, discards, fanout, replays
from support.commands import Commands
from support.dashboard import form_token, portal_client
from support.factories import describe
from support.records import PASSWORD

pytestmark = pytest.mark.slow

URL = "https://hooks.example.com/in"
SUB, DELIVERY, TENANT = "/subscriptions/{sub}", "/deliveries/{dead}", "/tenants/{tenant}"


@dataclass(frozen=True)
class Case:
    """A use case. ``{tenant}`` and the like stand for what ``prepare`` has made."""

    action: str
    api: str  # the method and the path
    body: dict = field(default_factory=dict)
    page: str = ""  # the path that its form posts to
    form: dict | None = None  # if it differs from the body
    in_portal: bool = False
    command: str = ""
    applied: dict | None = None
    before: str = ""
    is_refused: bool = False


def of_subscription(verb, body=None, flags="", **more):
    path = f"{SUB}/{verb}"
    command = f"subscription {verb} {{sub}} {flags}"
    action = f"subscription.{verb.replace('-', '_')}"
    case = Case(action, f"POST {path}", body or {}, path, in_portal=True, command=command)
    return replace(case, **more)


def of_tenant(verb, body=None, flags="", **more):
    path, action = f"{TENANT}/{verb}", f"tenant.{verb.replace('-', '_')}"
    command = f"tenant {'edit' if verb == 'update' else verb} {{tenant}} {flags}"
    case = Case(action, f"POST {path}", body or {}, path, command=command)
    return replace(case, **more)


def of_user(verb, command, **more):
    path = f"/users/{{user}}/{verb}"
    action = f"user.{verb.replace('-', '_')}"
    return Case(action, f"POST {path}", page=f"/settings{path}", command=command, **more)


def in_file(**fields):
    return {"subscriptions": [{"name": "orders", "tenant": "{tenant}", "url": URL} | fields]}


NEW = {"name": "new", "tenant": "{tenant}", "url": f"{URL}/v2", "user_agent": "Shop/1"}
EDIT = {"filter": "payload.total>1", "success_text": "ok"}
WHY = {"reason": "fixed"}
IN_BULK = {"filter": {"tenant": "{tenant}", "discarded": "0"}, **WHY}
PICKED = {"all": "1", "tenant": "{tenant}", "state": "dlq", "discarded": "0"}
TYPE = {"event_types": [{"name": "{type}", "description": "Paid"}]}

CASES = [
    Case(
        "subscription.add", "POST /subscriptions", NEW, "/subscriptions", in_portal=True,
        command=f"subscription add new {URL}/v2 --tenant {{tenant}} --user-agent Shop/1 --json",
        applied={"subscriptions": [NEW]},
    ),
    Case(
        "subscription.update", f"PATCH {SUB}", EDIT, f"{SUB}/update", in_portal=True,
        command="subscription edit {sub} --filter payload.total>1 --success-text ok --json",
        applied=in_file(**EDIT),
    ),
    of_subscription("pause", WHY, "--reason fixed"),
    of_subscription("resume", before="paused"),
    of_subscription("rotate-secret", {"overlap_seconds": 3600}, "--overlap-hours 1 --json"),
    of_subscription("reveal-secret"),
    of_subscription("revoke-secret"),
    of_subscription("test", flags="--json"),
    of_subscription("remove", flags="--yes", api=f"DELETE {SUB}"),
    Case(
        "subscription.try", "POST /subscriptions/try", {"tenant": "{tenant}", "filter": "true"},
        "/subscriptions", {"tenant": "{tenant}", "filter": "true", "try": "1"}, in_portal=True,
        command="subscription try --tenant {tenant} --filter true --json",
    ),
    Case(
        "delivery.replay", f"POST {DELIVERY}/replay", WHY, f"{DELIVERY}/replay", in_portal=True,
        command="delivery replay {dead} --reason fixed --json",
    ),
    Case(
        "delivery.discard", f"POST {DELIVERY}/discard", WHY, f"{DELIVERY}/discard",
        command="delivery discard {dead} --reason fixed --json",
    ),
    Case(
        "delivery.replay", f"POST {DELIVERY}/replay", WHY, f"{DELIVERY}/replay",
        command="delivery replay {dead} --reason fixed", before="removed", is_refused=True,
    ),
    Case(
        "replay.start", "POST /replays", IN_BULK, "/replays", PICKED,
        command="dlq replay --tenant {tenant} --reason fixed --yes --json",
    ),
    Case(
        "discard.start", "POST /discards", IN_BULK, "/discards", PICKED,
        command="dlq discard --tenant {tenant} --reason fixed --yes --json",
    ),
    Case(
        "replay.draft", "POST /subscriptions/{late}/backfill", {"since": "-1h", **WHY},
        command="subscription backfill {late} --from -1h --reason fixed --yes --json",
    ),
    Case("event.erase", "POST /events/{event}/erase", WHY,
         command="event erase {event} --reason fixed --yes --json"),
    Case("tenant.create", "POST /tenants", {"tenant": "{tenant}", "max_in_flight": 3},
         command="tenant add {tenant} --max-in-flight 3 --json"),
    of_tenant(
        "update", {"max_in_flight": 3}, "--max-in-flight 3 --json", api=f"PATCH {TENANT}",
        applied={"tenants": [{"id": "{tenant}", "max_in_flight": 3}]},
    ),
    of_tenant("pause", WHY, "--reason fixed"),
    of_tenant("resume", before="tenant paused"),
    of_tenant("portal-link", command="tenant link {tenant}"),
    of_tenant("end-sessions"),
    of_tenant("remove", flags="--yes", api=f"DELETE {TENANT}", form={"confirm": "{tenant}"}),
    of_tenant("pause", WHY, "--reason fixed", before="tenant removed", is_refused=True),
    of_tenant("update", {"max_in_flight": 3}, "--max-in-flight 3", api=f"PATCH {TENANT}",
              before="tenant removed", is_refused=True),
    of_tenant("portal-link", {"read_only": True}, command="", before="tenant removed",
              is_refused=True),
    Case("event_type.import", "POST /event-types/import", TYPE, "/event-types/import",
         command="event-type import - --json", applied=TYPE),
    Case("event_type.update", "PATCH /event-types/{type}", {"description": "Paid"},
         "/event-types/{type}/update",
         command="event-type edit {type} --description Paid --json"),
    Case("event_type.remove", "DELETE /event-types/{type}", page="/event-types/{type}/remove",
         command="event-type remove {type} --yes"),
    Case(
        "token.create", "POST /tokens", {"name": "new-{tenant}", "role": "viewer"},
        "/settings/tokens", command="token add new-{tenant} --role viewer --json",
    ),
    Case("token.revoke", "POST /tokens/{token}/revoke", page="/settings/tokens/{token}/revoke",
         command="token remove {token}"),
    Case("event_type.add", "POST /event-types", {"name": "new.{type}"}, "/event-types"),
    Case("event.publish", "POST /events/a.b?tenant={tenant}",
         command="publish a.b --tenant {tenant} --data {} --json"),
    Case("payload.reveal", f"POST {DELIVERY}/payload/reveal", page=f"{DELIVERY}/payload/reveal"),
    *(
        Case(f"replay.{verb}", f"POST /replays/{{replay}}/{verb}", before=before,
             page=f"/replays/{{replay}}/{verb}")
        for verb, before in (("pause", "replay"), ("resume", "paused replay"), ("cancel", "replay"))
    ),
    Case(
        "user.add", "POST /users", {"name": "new-{tenant}", "role": "viewer"}, "/settings/users",
        command="user add new-{tenant} --role viewer --password-stdin",
    ),
    *(
        Case(f"source.{verb}", f"POST /sources/{{tenant}}/{verb}", before=before,
             page=f"/sources/{{tenant}}/{verb}", command=f"source {verb} {{tenant}}")
        for verb, before in (("pause", "source"), ("resume", "paused source"))
    ),
    *(
        Case(f"source.{verb}", f"POST /sources/{{tenant}}/{verb}", {"ids": ["{row}"]},
             f"/sources/{{tenant}}/{verb}", {"row": "{row}"}, before="source",
             command=f"source {verb} {{tenant}} {{row}} {flags}")
        for verb, flags in (("retry", ""), ("discard", "--yes"))
    ),
    Case(
        "user.add", "POST /users", {"name": "{tenant}", "role": "viewer"}, "/settings/users",
        command="user add {tenant} --role viewer --password-stdin", is_refused=True,
    ),
    Case(
        "token.create", "POST /tokens", {"name": "new", "role": "viewer", "tenant": "{tenant}"},
        "/settings/tokens", command="token add new --role viewer --tenant {tenant}",
        before="tenant removed", is_refused=True,
    ),
    of_user("set-role", "user edit {tenant} --role viewer", body={"role": "viewer"}),
    of_user("reset-password", ""),
    of_user("disable", "user disable {tenant}"),
    of_user("enable", "user enable {tenant}", before="disabled"),
    of_user("end-sessions", "user logout {tenant}"),
]  # fmt: skip

MEANT = {
    "subscription.try command json.data.*.result": "a field that the command had before",
    "subscription.* portal subscriptions.1.stop_cause": "the customer did it, not an operator",
    "*.start page audit.0.params.reason": "the page asks for the reason after the draft",
    "discard.start command json.*": "the command waits for the end, and the API does not",
    "tenant.update apply audit.0.params.rate_*": "a file sets both limits",
    "token.create * tokens.0.parent_id": "only a token that a token has made has a parent",
    "user.add command audit.1.*": "the command takes a password, and the others make a login link",
}
"""The intended differences from the API, as "action interface key"."""

NOT_COMPARED = {
    "listen.poll": "only the API has it",
    "body.reveal": "it needs a worker, and is one call of the operation in both interfaces",
    "mail.test": "the command waits for a worker, and calls the same operation",
    "hold.start": "it concerns every tenant's cases; test_hold_pages.py has the page and command",
    "hold.release": "as for hold.start",
    "discard.draft": "the case of discard.start includes it",
    "discard.cancel": "the same operation as replay.cancel",
}

READS = {
    "/subscriptions?tenant={tenant}": "subscription list --tenant {tenant}",
    "/deliveries?tenant={tenant}&state=DLQ&code=4xx&min_attempts=1": (
        "delivery list --tenant {tenant} --state dlq --code 4xx --min-attempts 1"
    ),
    "/deliveries?sub={sub}&state=dlq&discarded=0": "dlq list --subscription {sub}",
    "/search?q={dead}": "search {dead}",
    "/tenants/{tenant}": "tenant show {tenant}",
    "/events/{event}": "event show {event}",
    "/event-types/{type}": "event-type show {type}",
    "/users/{user}": "user show {tenant}",
}

ROWS = {
    "subscriptions": "webhook_subscriptions r WHERE r.tenant = %(tenant)s ORDER BY r.name",
    "secrets": "webhook_signing_secrets r WHERE r.subscription_id = %(sub)s ORDER BY r.created_at",
    "tenants": "webhook_tenants r WHERE r.id = %(tenant)s",
    "events": "webhook_events r WHERE r.tenant = %(tenant)s ORDER BY r.created_at",
    "deliveries": "webhook_deliveries r WHERE r.tenant = %(tenant)s ORDER BY r.created_at, r.seq",
    "trail": "webhook_delivery_attempts r WHERE r.delivery_id = %(dead)s ORDER BY r.seq",
    "replays": "webhook_replays r WHERE r.id = %(replay)s"
    " OR r.created_at > %(began)s AND r.id::text <> ALL (%(unchosen)s)",
    "discards": "webhook_discards r WHERE r.created_at > %(began)s",
    "event types": "webhook_event_types r WHERE r.name LIKE '%%' || %(type)s ORDER BY r.name",
    "tokens": "webhook_api_tokens r WHERE r.name LIKE '%%' || %(tenant)s ORDER BY r.name",
    "users": "webhook_users r WHERE r.name LIKE '%%' || %(tenant)s ORDER BY r.name",
    "sources": "webhook_sources r WHERE r.name = %(tenant)s",
    "refused rows": "webhook_source_refusals r WHERE r.id = %(row)s",
    "audit": "webhook_operator_actions r WHERE r.created_at > %(began)s"
    " AND coalesce(r.target, '') <> ALL (%(unchosen)s) ORDER BY r.id",
}
OF_THE_CALL = {
    "request_id", "address", "moved_in", "written_in", "changed_in", "snapshot", "position", "node",
}  # fmt: skip
"""Columns that say where and in which transaction something was done."""
SOURCE_WITH_A_REFUSED_ROW = """
WITH source AS (
    INSERT INTO webhook_sources (id, name, url_sealed, address, outbox_schema,
                                 keep_seconds, paused_at)
    VALUES (gen_random_uuid(), %(tenant)s, '', 'db', 'public', 0,
            CASE WHEN %(is_paused)s THEN now() END)
    RETURNING id
)
INSERT INTO webhook_source_refusals (id, source_id, state, code, reason, sealed, published_at)
SELECT gen_random_uuid(), id, 'refused', 'invalid', 'no type', '', now() FROM source RETURNING id
"""


def prepare(records, before):
    """Make a tenant with two subscriptions, a dead letter, an event, a user and a token."""
    tenant = f"t{uuid4().hex[:8]}"
    conn, by = records.conn, {"actor": "test"}
    sub = records.subscription("orders", tenant=tenant, url=URL, retry_preset="three-days").id
    (dead,) = records.dead(sub, 1)
    records.give_payload(dead, b"{}")
    with conn.transaction():
        conn.execute("SELECT webhook_publish('a.b', '{}', tenant => %s)", (tenant,))
        sealed = fanout.NewlySealedPayload("k", b"sealed", None)
        rows = [(row, row.payload and sealed) for row in fanout.read_outbox(conn, 100)]
        fanout.fan_out(conn, rows, worker_id="w")
    late = records.subscription("late", tenant=tenant).id
    records.user(tenant)
    with conn.transaction():
        describe(conn, f"{tenant}.paid")
        token, _ = identities.create_token(conn, tenant, role="viewer", **by)
        user = identities.get_user_by_name(conn, tenant).id
        replay = None
        if before.endswith("replay"):
            draft = replays.draft_replay(conn, DeliveryFilter(sub=(sub,)), reason="fixed", **by)
            replay = replays.start_replay(conn, draft.id, **by).id
        row = None
        if before.endswith("source"):
            made = {"tenant": tenant, "is_paused": before == "paused source"}
            ((row,),) = conn.execute(SOURCE_WITH_A_REFUSED_ROW, made)
        {
            "paused replay": lambda: bulk.pause_resume_or_cancel(
                conn, Replay, replay, "pause", **by
            ),
            "paused": lambda: subscriptions.pause_subscription(conn, sub, **by),
            "removed": lambda: subscriptions.remove_subscription(conn, sub, **by),
            "tenant paused": lambda: tenants.pause_tenant(conn, tenant, reason=None, **by),
            "tenant removed": lambda: tenants.remove_tenant(conn, tenant, **by),
            "disabled": lambda: identities.disable_user(conn, user, **by),
        }.get(before, int)()
    event = records.value("SELECT event_id FROM webhook_deliveries WHERE id = %s", dead)
    return {
        "tenant": tenant, "sub": sub, "dead": dead, "event": event, "type": f"{tenant}.paid",
        "late": late, "replay": replay, "user": user, "token": token.id, "row": row,
    }  # fmt: skip


def filled(value, made):
    return json.loads(re.sub(r"\{(\w+)\}", lambda name: str(made[name[1]]), json.dumps(value)))


class Interfaces:
    """Each method runs a case, and returns the JSON that it got, if any."""

    def __init__(self, app, records, commands):
        self.app, self.records, self.commands = app, records, commands
        self.client = app.test_client()
        self.headers = {"Authorization": f"Bearer {records.token('admin')}"}
        self.browser = app.test_client()
        self.browser.set_cookie("fencepost_session", records.user("dana", "admin"))
        token = form_token(self.browser.get("/settings").text)
        self.browser.environ_base["HTTP_X_CSRF_TOKEN"] = token

    def api(self, case, made):
        method, path = filled(case.api, made).split()
        answer = self.call(method, path, filled(case.body, made))
        assert answer.status_code in ({409} if case.is_refused else range(200, 300)), answer.text
        if case.is_refused:
            return None
        if answer.data and answer.json.get("state") == "DRAFT":
            start = answer.location.removeprefix("/api/v1") + "/start"
            answer = self.call("POST", start, {"confirm": answer.json["eligible"]})
        return answer.json if answer.data else None

    def call(self, method, path, body=None):
        return self.client.open(f"/api/v1{path}", method=method, json=body, headers=self.headers)

    def page(self, case, made, client=None, root=""):
        client, form = client or self.browser, filled(case.form or case.body, made)
        if case.action == "event_type.import":
            form = {"file": (io.BytesIO(json.dumps(form).encode()), "types.json")}
        answer = client.post(root + filled(case.page, made), data=form)
        if case.page in {"/replays", "/discards"}:
            path, _, query = answer.location.partition("?")
            made["unchosen"] = parse_qs(query).get("with", [])  # the dialog also counts retries
            answer = client.post(f"{path}/start", data=WHY | {"confirm": "1"})
        assert answer.status_code in ({409} if case.is_refused else {200, 201, 303}), case

    def portal(self, case, made):
        self.page(case, made, made.pop("customer"), "/portal")

    def command(self, case, made):
        words, status = filled(case.command, made).split(), int(case.is_refused)
        typed = json.dumps(filled(case.body, made)) if "-" in words else PASSWORD
        printed = self.commands.run(*words, stdin=typed, status=status).stdout
        return json.loads(printed) if printed.startswith("{") else None

    def apply(self, case, made):
        self.commands.run("apply", "-f", "-", stdin=json.dumps(filled(case.applied, made)))


def flatten(value, path=""):
    if isinstance(value, dict | list) and value:
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from flatten(inner, f"{path}.{key}".lstrip("."))
    else:
        yield path, value


def observe(interfaces, interface, case):
    """Return all that a case did, by key, without what differs from one run to the next."""
    records = interfaces.records
    made = prepare(records, case.before)
    if interface == "portal":
        made["customer"] = portal_client(interfaces.app, records, made["tenant"])
    made["began"] = str(records.value("SELECT fencepost_now()"))
    made["unchosen"] = []
    printed = getattr(interfaces, interface)(case, made)
    with records.conn.transaction():  # as a worker would; the command does it by itself
        while discard := discards.lock_running_discard(records.conn):
            discards.run_discard_batch(records.conn, discard)
    seen = {"json": printed} if printed else {}
    for name, rows in ROWS.items():
        found = records.conn.execute(f"SELECT to_jsonb(r) FROM {rows}", made).fetchall()
        left_out = OF_THE_CALL | ({"id", "tenant"} if name == "audit" else set())
        seen[name] = [{k: v for k, v in row.items() if k not in left_out} for (row,) in found]
    text = json.dumps(dict(flatten(seen))).replace(made["tenant"], "TENANT")
    for pattern, name in (
        (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "ID"),
        (r"\d{4}-\d\d-\d\dT[\d:.+Z]+", "TIME"),
        (r'\\\\x[0-9a-f]+|whsec_[^"]+|fp_[^"]+|\$argon2[^"]+|http://[^"]+/portal/[^"]+', "SECRET"),
        (r'"(user dana|token [^"]+|cli [^"]+|guest [^"]+)"', '"ACTOR"'),
    ):
        text = re.sub(pattern, name, text)
    return json.loads(text)


def offered_by(case):
    offers = {"page": case.page, "portal": case.in_portal, "command": case.command}
    return [name for name, has in (offers | {"apply": case.applied}).items() if has]


def differences(case, interfaces):
    """Yield "action interface key" and both values for all that differs from the API."""
    expected = observe(interfaces, "api", case)
    assert case.action in expected.values() or case.action == "event.publish"
    assert (expected.get("audit.0.outcome") == "refused") == case.is_refused
    for interface in offered_by(case):
        seen = observe(interfaces, interface, case)
        keys = expected.keys() | seen.keys()
        if not any(key.startswith("json") for key in seen):
            keys = {key for key in keys if not key.startswith("json")}
        for key in keys:
            if seen.get(key, ...) != expected.get(key, ...):
                yield f"{case.action} {interface} {key}", (expected.get(key), seen.get(key))


@pytest.fixture
def interfaces(app, records, environ, db_url):
    return Interfaces(app, records, Commands(environ, db_url))


def test_pages_portal_commands_and_apply_have_the_same_effect_as_the_api(interfaces):
    found = dict(each for case in CASES for each in differences(case, interfaces))
    meant = {pattern: fnmatch.filter(found, pattern) for pattern in MEANT}
    assert [pattern for pattern, keys in meant.items() if not keys] == []
    assert {key: found[key] for key in found.keys() - set().union(*meant.values())} == {}


def test_read_commands_print_the_same_json_as_the_api(interfaces, records):
    made = prepare(records, "")
    for path, command in filled(READS, made).items():
        answer = interfaces.call("GET", path).json
        assert answer.get("data", answer)
        assert interfaces.commands.json(*command.split()) == answer, command


def test_every_api_write_has_a_comparison_case_or_an_exemption(app):
    actions = {
        audit_action_name(method, rule.rule, {})
        for rule in app.url_map.iter_rules()
        for method in rule.methods & {"POST", "PATCH", "DELETE"}
        if rule.endpoint.startswith("api.")
    }
    assert actions - {case.action for case in CASES} == NOT_COMPARED.keys()
