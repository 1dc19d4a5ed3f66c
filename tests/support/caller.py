"""A client that can make a valid request to any route, and data to ask it about."""

import re
from datetime import timedelta
from uuid import uuid4

from flask import Request
from werkzeug.datastructures import ImmutableMultiDict

from fencepost.dashboard.api.requests import declared_query_parameters
from fencepost.dashboard.auth import NO_LOGIN_REQUIRED
from fencepost.deliveries.filters import (
    AUDIT_FILTER_NAMES,
    DELIVERY_FILTER_PARAM_NAMES,
    DeliveryFilter,
)
from fencepost.publish import publish
from fencepost.store.access import identities
from fencepost.store.connections import confine_to_tenant
from fencepost.store.history import events
from fencepost.store.sending import discards, fanout, replays
from fencepost.store.statistics import dead_groups
from support.access import routes
from support.dashboard import portal_client
from support.records import add_minute
from support.transitions import open_incident

PLACES = {
    "number": "1",
    "event_type": "a.b",
    "source": "billing",
    "hold_id": "01936b2c-7a10-7000-8000-5f0c1f2a9b3d",
}
KINDS = {
    "sub": ["subscription_id"], "subscription": ["subscription_id"], "replay": ["replay_id"],
    "tenant": ["tenant"], "type": ["word"], "worker": ["word"], "actor": ["word"],
    "q": ["delivery_id", "event_id", "word", "prefix"], "target": ["subscription_id"],
    "incident": ["incident_id"], "with": ["replay_id"],
    "ref": ["word"], "after": ["cursor"], "before": ["cursor"], "top": ["cursor"],
}  # fmt: skip
"""What each filter is tried with. One that is in neither table gets a delivery's id."""
FIELDS = {
    "name": "new", "url": "https://hooks.example.test/new", "role": "viewer", "reason": "why",
    "filter": {}, "since": "-1d", "recipient": "ops@example.com",
}  # fmt: skip
VOLATILE = re.compile(r'"request_id": "\w+"|"once" value="\d+"|[\w-]{50,}\.[\w-]{6}\.[\w-]{27}')


class Caller:
    """An admin of the tenant acme, by token or portal session. ``terms`` change the token."""

    def __init__(self, app, records, by, token, **terms):
        self.app, self.by, self.client, self.read = app, by, app.test_client(), set()
        read = self.read

        class Noting(ImmutableMultiDict):
            def __getitem__(self, name):
                read.add(name)
                return super().__getitem__(name)

            def getlist(self, name, *more):
                read.add(name)
                return super().getlist(name, *more)

            def to_dict(self, **options):
                read.add(...)
                return super().to_dict(**options)

        app.request_class = type("NotingRequest", (Request,), {"parameter_storage_class": Noting})
        if by == "token":
            self.root, self.csrf = "", token(self.client)
            text = records.token(**{"role": "admin", "tenant": "acme"} | terms)
            self.headers = {"Authorization": f"Bearer {text}"}
        else:
            self.root, self.headers, self.client = "/portal", {}, portal_client(app, records)
            self.csrf = self.client.environ_base["HTTP_X_CSRF_TOKEN"]
        self.routes = [
            route
            for route in routes(app)
            if route.needs != NO_LOGIN_REQUIRED
            and (not route.only_in_portal if by == "token" else route.in_portal)
        ]

    def view(self, route, ids):
        endpoint, _ = self.app.url_map.bind("").match(address(route, ids), route.method)
        return self.app.view_functions[endpoint]

    def filters(self, route, ids):
        if is_api(route):
            view = self.view(route, ids)
            fields = getattr(getattr(view, "body_shape", None), "__annotations__", {})
            return {
                *declared_query_parameters(view),
                *(DELIVERY_FILTER_PARAM_NAMES if "filter" in fields else fields.keys() & KINDS),
            }
        if route.method != "GET":
            if route.path in {"/replays", "/discards"}:
                return {*DELIVERY_FILTER_PARAM_NAMES, "pick"}
            takes_none = "<" in route.path or route.path in {"/settings", "/tokens"}
            return set() if takes_none else {"tenant"}
        self.read.clear()
        self.ask(route, ids)
        whole = AUDIT_FILTER_NAMES if route.path == "/audit" else DELIVERY_FILTER_PARAM_NAMES
        return self.read - {...} | set(whole if ... in self.read else ())

    def ask(self, route, ids, /, **given):
        if route.path.endswith("/search"):
            given.setdefault("q", ids["prefix"])
        options = {"query_string": given}
        if route.method != "GET" and not is_api(route):
            form = {"csrf_token": self.csrf, "all": "" if "pick" in given else "1", "again": "1"}
            form |= {"event_type": "a.b", "payload": "{}"} if route.path == "/events" else {}
            form["name"] = "typed"  # forms refuse a twin of what the API has made
            options = {"data": FIELDS | form | {"filter": None, "event_types": "*"} | given}
        elif shape := getattr(self.view(route, ids), "body_shape", None):
            needed = shape.__required_keys__ | (shape.__optional_keys__ & {"reason", "name"})
            body = {name: (FIELDS | ids).get(name) for name in needed}
            options = {"json": body | ({"filter": given} if "filter" in body else given)}
        elif route.method != "GET":
            media = "application/json" if "<" in route.path else "application/x-ndjson"
            options |= {"data": '{"event_type": "a.b", "payload": {}}', "content_type": media}
        with self.client.open(
            self.root + address(route, ids), method=route.method, headers=self.headers, **options
        ) as answer:
            text = "" if answer.mimetype == "text/event-stream" else answer.text
        assert answer.status_code < 500, (route, given)
        return f"{answer.status_code} {answer.location}\n{VOLATILE.sub('', text)}"


def is_api(route):
    return route.path.startswith("/api/")


def address(route, ids):
    known = PLACES | ids | {"name": "replay" if "deliveries" in route.path else "pause"}
    return re.sub(r"<(\w+)>", lambda found: known[found[1]], route.path)


def populate(app, records, word, tenant):
    """Create one of everything for an owner, named ``word``, and return the ids."""
    conn, state = records.conn, app.extensions["fencepost"]
    sub = records.subscription(word, tenant=tenant, event_types=[word]).id
    bound = None if tenant == "*" else tenant
    with conn.transaction():
        event = publish(
            conn, word, {"a": word}, idempotency_key=word, refs={"order": word},
            tenant=bound, producer=state.producer(),
        )  # fmt: skip
        fanout.fan_out(conn, [(*fanout.read_outbox(conn, 1), None)], worker_id=word)
        events.index_refs_for_search(conn, state.keyring, [event])
    delivery = records.value("SELECT id FROM webhook_deliveries WHERE subscription_id = %s", sub)
    stale = records.claim(delivery, word)
    records.attempt(stale)
    records.expire(delivery)
    records.send(delivery, 404, word)
    assert not records.settle(stale, 200)
    records.answer(delivery, 1, word.encode())
    records.beat(word)
    records.deliveries(sub)
    minute = records.value("SELECT fencepost_now()") - timedelta(minutes=2)
    add_minute(records, sub, minute, received=7, attempts=7, ended=7, failed=7, dead=7)
    with conn.transaction():
        conn.execute("UPDATE webhook_dead_groups_counted SET due_at = 'epoch'")
        dead_groups.recount_dead_letters(conn)
    with conn.transaction():
        if bound:
            confine_to_tenant(conn, bound)
        scope, by = DeliveryFilter(sub=(sub,)), {"actor": word, "reason": word}
        replay = replays.start_replay(conn, replays.draft_replay(conn, scope, **by).id, **by)
        discard = discards.draft_discard(conn, scope, **by)
        made, _ = identities.create_token(conn, word, role="viewer", tenant=bound, actor=word)
    ids = {
        "subscription_id": sub, "event_id": event, "delivery_id": delivery, "replay_id": replay.id,
        "discard_id": discard.id, "token_id": made.id, "user_id": uuid4(), "word": word,
        "tenant": bound, "incident_id": open_incident(conn, sub), "mail_id": uuid4(),
    }  # fmt: skip
    return {name: str(value) for name, value in ids.items() if value}
