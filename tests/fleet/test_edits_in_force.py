"""Events published after an edit obey it, unless the response said that it is not in force yet.

The edits are those of the dashboard's routes and the command line. A new one needs a line in EDITS.
"""

import io
import itertools
import json
import re
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from uuid import uuid4

import pytest

from fencepost.cli.root import cli
from fencepost.dashboard import auth
from fencepost.dashboard.access.action_names import audit_action_name
from fencepost.operations.context import is_configuration_change
from fencepost.shapes import NOT_IN_FORCE
from fencepost.store.access import identities
from fencepost.store.configuration import event_types, subscriptions, tenants
from fencepost.store.fleet import edits
from fencepost.worker.worker import Worker
from support.commands import Commands
from support.dashboard import Api, form_token, portal_client, portal_link
from support.receiver import Receiver
from support.records import PASSWORD
from support.signatures import verify_standard
from support.waiting import eventually
from support.workers import WorkerThread


@dataclass(frozen=True)
class Edit:
    """An edit of a tenant on node b, whose endpoint ``old`` takes the event that follows.

    ``{tenant}`` and the like stand for what ``prepare`` has made.
    """

    action: str
    command: str = ""
    body: dict = field(default_factory=dict)
    form: dict | None = None  # if it differs from the body
    applied: dict | None = None  # the same edit as a file for `apply`
    before: str = ""
    reaches: tuple[str, ...] = ("old",)
    waits: bool = True  # whether the event stays unsent until the node has the edit
    ends_access_of: str = ""
    is_announced: bool = False  # whether the response says that the edit is not in force


def endpoint(**fields):
    return {
        "subscriptions": [{"name": "{tenant}", "tenant": "{tenant}", "url": "{url}/old"} | fields]
    }


def change(flag, name, value, **more):
    """An edit of one field of the subscription."""
    listed = {name: [value] if name == "event_types" else value}
    command = f"subscription edit {{subscription_id}} {flag} {value}"
    return Edit("subscription.update", command, listed, {name: value}, endpoint(**listed), **more)


NEW = {"name": "new-{tenant}", "url": "{url}/new", "tenant": "{tenant}"}
PLACED = {"tenant": "new-{tenant}", "node": "b"}
VIEWER = {"name": "new-{tenant}", "role": "viewer"}
TYPE = {"event_types": [{"name": "{event_type}", "schema": {"type": "object"}}]}
access = partial(Edit, waits=False)
announced = partial(Edit, waits=False, is_announced=True)

EDITS = [
    Edit(
        "subscription.add",
        "subscription add new-{tenant} {url}/new --tenant {tenant}",
        NEW,
        applied={"subscriptions": [NEW]},
        reaches=("new", "old"),
    ),
    change("--url", "url", "{url}/new", reaches=("new",)),
    change("--event-type", "event_types", "a.b", before="other types"),
    change("--event-type", "event_types", "c.d", reaches=()),
    change("--filter", "filter", "false", reaches=()),
    Edit("subscription.remove", "subscription remove {subscription_id} --yes", reaches=()),
    Edit("subscription.pause", "subscription pause {subscription_id}", reaches=()),
    Edit(
        "subscription.pause", "subscription turn-off {subscription_id}", {"off": True}, reaches=()
    ),
    Edit("subscription.resume", "subscription resume {subscription_id}", before="paused"),
    Edit(
        "subscription.rotate_secret",
        "subscription rotate-secret {tenant} --overlap-hours 0",
        {"overlap_seconds": 0},
    ),
    Edit("subscription.revoke_secret", "subscription revoke-secret {tenant}", before="rotated"),
    announced("tenant.create", "tenant add new-{tenant} --node b", PLACED),
    Edit(
        "tenant.update",
        "tenant edit {tenant} --max-in-flight 1",
        {"max_in_flight": 1},
        {"max_in_flight": 1, "address": "kim@acme.test"},
        applied={"tenants": [{"id": "{tenant}", "max_in_flight": 1}]},
    ),
    Edit("tenant.mail"),
    Edit("tenant.pause", "tenant pause {tenant}", reaches=()),
    Edit("tenant.resume", "tenant resume {tenant}", before="tenant paused"),
    Edit("tenant.remove", "tenant remove {tenant} --yes", reaches=()),
    access("tenant.portal_link", "tenant link {tenant}"),
    access("tenant.end_sessions", "tenant end-sessions {tenant}", ends_access_of="tenant"),
    announced("event_type.add", "event-type add new.{event_type}", {"name": "new.{event_type}"}),
    announced("event_type.import", "event-type import -", TYPE, applied=TYPE),
    announced(
        "event_type.update",
        "event-type edit {event_type} --validation off",
        {"validation": "off"},
    ),
    announced("event_type.remove", "event-type remove {event_type} --yes"),
    access("token.create", "token add new-{tenant} --role viewer", VIEWER),
    access("token.revoke", "token remove {token_id}", ends_access_of="token_id"),
    access("user.add", "user add new-{tenant} --role viewer --password-stdin", VIEWER),
    access(
        "user.set_role",
        "user edit {tenant} --role viewer",
        {"role": "viewer"},
        ends_access_of="user_id",
    ),
    access("user.disable", "user disable {tenant}", ends_access_of="user_id"),
    access("user.enable", "user enable {tenant}"),
    access(
        "user.reset_password",
        "user set-password {tenant} --password-stdin",
        ends_access_of="user_id",
    ),
    access("user.end_sessions", "user logout {tenant}", ends_access_of="user_id"),
]

NO_EDITS = {"list", "show", "try", "test", "reveal-secret", "backfill", "move", "user link"}
"""Commands that change nothing that a node relies on, or that wait for their nodes themselves."""


def routes(app):
    """Yield the interface, action, method and path of every route that edits the configuration."""
    for rule in app.url_map.iter_rules():
        choice = re.search(r"<any\((.*)\):(\w+)>", rule.rule)
        words = re.findall(r"[\w-]+", choice[1]) if choice else [""]
        for method, word in itertools.product(rule.methods & {"POST", "PATCH", "DELETE"}, words):
            path = rule.rule.replace(choice[0], word) if choice else rule.rule
            action = audit_action_name(method, path, {})
            # The practice receiver exists only under `fencepost up`, which runs no fleet.
            if is_configuration_change(action) and not path.startswith("/practice/"):
                path = re.sub(r"<(?:\w+:)?(\w+)>", r"{\1}", path)
                view = app.view_functions[rule.endpoint]
                if not auth.is_portal_only_view(view):
                    yield "api" if path.startswith("/api/") else "page", action, method, path
                if auth.is_view_in_portal(view):
                    yield "portal", action, method, f"/portal{path}"


def ways_to_edit(app):
    """Yield each edit with each of its interfaces, and the method and path there."""
    for interface, action, *route in routes(app):
        yield from ((interface, edit, *route) for edit in EDITS if edit.action == action)
    yield from (("command", edit, "", "") for edit in EDITS if edit.command)
    yield from (("apply", edit, "", "") for edit in EDITS if edit.applied)


def test_edits_table_covers_every_editing_route_and_command(shared, new_app):
    assert {action for _, action, _, _ in routes(new_app(shared.a))} == {e.action for e in EDITS}
    commands = {
        f"{group} {name}"
        for group in ("subscription", "tenant", "event-type", "token", "user")
        for name, command in cli.get_command(None, group).commands.items()
        if not command.hidden and not NO_EDITS & {name, f"{group} {name}"}
    }
    assert commands == {" ".join(edit.command.split()[:2]) for edit in EDITS if edit.command}


def prepare(records, keyring, edit, receiver):
    """Create what one edit works on, and return the values of its placeholders."""
    tenant, conn = f"t{uuid4().hex[:10]}", records.conn
    values = {"tenant": tenant, "url": f"{receiver.url}/{tenant}", "event_type": f"of.{tenant}"}
    types = ["c.d"] if edit.before == "other types" else ["*"]
    with conn.transaction():
        tenants.create_tenant(conn, tenant, {}, node="b", actor="test")
        conn.execute(
            "UPDATE webhook_tenants SET portal_contacts = %s WHERE id = %s",
            (json.dumps({"7": "kim@acme.test"}), tenant),
        )
        id_ = records.subscription(
            tenant, tenant=tenant, url=f"{values['url']}/old", event_types=types
        ).id
        if edit.before == "paused":
            subscriptions.pause_subscription(conn, id_, actor="test")
        elif edit.before == "tenant paused":
            tenants.pause_tenant(conn, tenant, actor="test")
        elif edit.before == "rotated":
            subscriptions.rotate_signing_secret(conn, keyring, id_, actor="test")
        if edit.action.startswith("event_type."):
            fields = {"name": values["event_type"], "schema": {}, "validation": "note"}
            event_types.add_event_type(conn, fields, actor="test")
        elif edit.action.startswith("user."):
            records.user(tenant)
            values["user_id"] = identities.get_user_by_name(conn, tenant).id
        elif edit.action.startswith("token."):
            token, _ = identities.create_token(
                conn, tenant, role="customer", tenant=tenant, actor="a"
            )
            values["token_id"] = token.id
        elif edit.ends_access_of == "tenant":
            portal_link(records, tenant)
    return {name: str(value) for name, value in values.items()} | {"subscription_id": str(id_)}


def filled(template, values):
    text = re.sub(r"\{(\w+)\}", lambda name: values[name[1]], json.dumps(template))
    return json.loads(text)


class Interfaces:
    """Makes an edit, and returns whether the answer said that it is not in force."""

    def __init__(self, app, owner, environ):
        self.app, self._records = app, owner.records
        self.api = Api(app.test_client(), {"admin": owner.records.token("admin")})
        self._commands = Commands(environ, owner.url)
        self._operator, name = app.test_client(), f"admin-{uuid4().hex[:8]}"
        owner.records.user(name, "admin")
        owner.records.beat()
        owner.rows("UPDATE webhook_workers SET sends_mail = true, state = 'stopped'")
        login = {"csrf_token": form_token(self._operator.get("/login").text), "name": name}
        self._operator.post("/login", data=login | {"password": PASSWORD})
        token = form_token(self._operator.get("/settings").text)
        self._operator.environ_base["HTTP_X_CSRF_TOKEN"] = token

    def open(self, interface, edit, method, path, values):
        """Return a function that makes the edit. A customer logs in first."""
        body, path = filled(edit.body, values), filled(path, values)
        form = body if edit.form is None else filled(edit.form, values)
        if edit.action == "event_type.import":
            form = {"file": (io.BytesIO(json.dumps(body).encode()), "types.json")}
        if interface == "api":
            return partial(self._call, method, path.removeprefix("/api/v1"), body)
        if interface == "page":
            return partial(self._post, self._operator, path, form)
        if interface == "portal":
            customer = portal_client(
                self.app, self._records, values["tenant"], user="7", user_email="kim@acme.test"
            )
            return partial(self._post, customer, path, form)
        if interface == "apply":
            return partial(self._run, "apply -f -", json.dumps(filled(edit.applied, values)))
        typed = f"{PASSWORD}\n" if edit.action.startswith("user.") else json.dumps(body)
        return partial(self._run, filled(edit.command, values), typed)

    def _call(self, method, path, body):
        answer = self.api.call(method, path, json=body)
        assert answer.status_code < 300, answer.text
        return NOT_IN_FORCE in answer.headers

    def _post(self, client, path, form):
        answer = client.post(path, data=form, follow_redirects=True)
        assert answer.status_code < 300, (path, re.findall(r'class="fault".*', answer.text))
        return 'data-testid="flashed-warning"' in answer.text

    def _run(self, command, typed):
        return "not in force" in self._commands.run(*command.split(), stdin=typed).stderr


@contextmanager
def lags(fleet):
    with fleet.stalled():
        yield lambda: None


@contextmanager
def has_lost_its_slot(fleet):
    with fleet.stalled():
        fleet.a.rows("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
        yield lambda: None
        fleet.join("b")


@contextmanager
def restarts_after_its_owner(fleet):
    def restart(node):
        node.crash()
        node.start()

    with fleet.stalled():
        restart(fleet.a)
        yield partial(restart, fleet.b)


def sent(receiver):
    """Return the names of the endpoints that got a request, by tenant."""
    paths = defaultdict(list)
    for request in receiver.requests:
        _, tenant, name = request.target.split("/")
        paths[tenant].append(name)
    return {tenant: tuple(sorted(names)) for tenant, names in paths.items()}


@pytest.mark.parametrize("trouble", [lags, has_lost_its_slot, restarts_after_its_owner])
def test_events_published_after_an_edit_obey_it_on_a_lagging_node(
    trouble, shared, new_app, environ, settings, endpoint_keyring, monkeypatch
):
    monkeypatch.setattr("fencepost.store.fleet.edits.REPLICATION_TIMEOUT_SECONDS", 0)
    shared.a.rows("INSERT INTO webhook_event_types VALUES ('a.b'), ('c.d') ON CONFLICT DO NOTHING")
    interfaces = Interfaces(new_app(shared.a), shared.a, environ)
    ways = list(ways_to_edit(interfaces.app))
    if trouble is not lags:  # all interfaces run the same code after an edit
        ways = [way for way in ways if way[0] == "api" and way[1].waits]

    def are_all_up():
        return "Nodes-Away" not in str(interfaces.api.call("GET", "/nodes").headers)

    with Receiver() as receiver:
        cases = [
            (way, prepare(shared.a.records, endpoint_keyring, way[1], receiver)) for way in ways
        ]
        make = [interfaces.open(*way, values) for way, values in cases]
        unedited = prepare(shared.a.records, endpoint_keyring, Edit(""), receiver)["tenant"]
        shared.catch_up()
        with trouble(shared) as before_publishing:
            eventually(are_all_up)
            for ((interface, edit, *_), _), edit_now in zip(cases, make, strict=True):
                assert edit_now() == edit.is_announced, (interface, edit)
            before_publishing()
            eventually(are_all_up)
            for (interface, edit, *_), values in cases:
                status = 422 if edit.action == "tenant.remove" else 202
                interfaces.api.publish(f"a.b?tenant={values['tenant']}", b"{}", status=status)
                if edit.ends_access_of:
                    subject = values[edit.ends_access_of]
                    assert edits.lacks_token_or_session_edit(shared.b.records.conn, subject), (
                        interface,
                        edit,
                    )
            interfaces.api.publish(f"a.b?tenant={unedited}", b"{}")
            free = {values["tenant"] for way, values in cases if not way[1].waits} | {unedited}
            with WorkerThread(Worker(settings(shared.b.url))):
                eventually(lambda: sent(receiver).keys() >= free)
            assert sent(receiver).keys() == free

        due = {values["tenant"]: way[1].reaches for way, values in cases if way[1].reaches}
        with WorkerThread(Worker(settings(shared.b.url))):
            eventually(lambda: sent(receiver).items() >= due.items())
            eventually(lambda: not shared.b.rows("SELECT FROM webhook_outboxes"))
        assert sent(receiver) == due | {unedited: ("old",)}

    for (_, edit, *_), values in cases:
        if edit.action.endswith("_secret"):
            with (conn := shared.a.records.conn).transaction():
                id_ = values["subscription_id"]
                _, secret = subscriptions.reveal_verification_key(
                    conn, endpoint_keyring, id_, actor="test"
                )
            (request,) = [one for one in receiver.requests if values["tenant"] in one.target]
            assert " " not in request.header("webhook-signature")
            verify_standard(request, secret)
