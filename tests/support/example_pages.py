"""Example data and URLs for every page. A page without an example fails the tests."""

from typing import Final
from uuid import UUID, uuid4

from flask import Flask
from werkzeug.routing import Rule

from fencepost.dashboard.auth import is_portal_only_view
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.models import Discard, Replay
from fencepost.store.access import identities
from fencepost.store.configuration import subscriptions
from fencepost.store.connections import confine_to_tenant
from fencepost.store.health import mail
from fencepost.store.history import deliveries
from fencepost.store.sending import bulk, discards, replays
from fencepost.store.sending.holds import add_hold
from support import factories, options
from support.dashboard import portal_link
from support.records import Records, add_hour
from support.transitions import make_failing, track

PagePaths = dict[str, list[str]]
"""Paths by the endpoint of their route."""

NO_PAGES: Final = frozenset(
    {
        "assets.static_file", "assets.favicon", "assets.robots", "health.healthz", "health.readyz",
        "health.statusz",
        "health.metrics", "live.stream", "overview.home", "deliveries.as_json",
        "deliveries.as_csv", "dlq.export", "openapi.read_document", "deliveries.download_payload",
        "tenants.export",
        "session.start_sso", "session.finish_sso", "deliveries.export", "assets.embed_script",
        "incidents.latest", "search.index",
    }
)  # fmt: skip
"""Flask endpoints that return files, metrics, streams or redirects instead of pages."""
PUBLIC_PAGES: Final = frozenset({"session.login_form", "session.login_link_page"})
"""Flask endpoints whose pages need no login."""
INSIDE: Final = "inside-only"
TENANT: Final = "the-longest-id-".ljust(128, "w")
FAILING_SOURCE: Final = "the-longest-name-".ljust(40, "w")


def page_paths(records: Records) -> PagePaths:
    """Create example data, and return the paths of every variant of every page."""
    sub = records.subscription("a subscription with a long name → " + "x" * 60)
    waiting, sent, fenced, given_up = records.deliveries(sub.id, 4)
    records.beat()
    records.send(sent, 503)
    records.send(sent, 200)
    records.give_payload(sent, b'{"invoice": 12345678901234567, "paid": true}')
    lease = records.claim(fenced)
    records.attempt(lease)
    records.expire(fenced)
    records.settle(lease, 200)
    records.send(given_up, 503)
    records.discard(given_up)
    (dead, *_) = records.dead(sub.id, 3)
    paused = records.subscription("paused by its receiver")
    (held,) = records.deliveries(paused.id)
    records.conn.execute(
        "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'HTTP 410',"
        " stop_cause = 'gone', paused_at = fencepost_now() WHERE id = %s",
        (paused.id,),
    )
    add_hour(records, sub.id)
    event = records.value("SELECT event_id FROM webhook_deliveries WHERE id = %s", sent)
    fresh = records.value("SELECT webhook_publish('order.paid', '{}')")
    draft, nothing = _draft(records, sub.id), _draft(records, uuid4())
    running = _start(records, _draft(records, sub.id))
    cancelled = _start(records, _draft(records, sub.id))
    with records.conn.transaction():
        bulk.pause_resume_or_cancel(records.conn, Replay, cancelled.id, "cancel", actor="test")
    unsure, giving_up, gave_up = (_discard(records, sub.id, state) for state in _DISCARDS)
    records.token("operator", scopes=["events"])
    records.user("a colleague")
    who = records.value("SELECT id FROM webhook_users WHERE name = 'a colleague'")
    customer = records.subscription("a customer's", tenant=TENANT)
    (theirs,) = records.dead(customer.id, 1)
    picky = records.subscription("with every option", **options.every_option()).id
    played = options.play(records, picky)
    records.conn.execute(
        "INSERT INTO webhook_filtered (event_id, subscription_id, condition) VALUES (%s, %s, %s)",
        (event, picky, options.CONDITION),
    )
    _describe(records)
    going_on, settled = play_incidents(records, TENANT)
    test_mail = mail.queue_test_message(records.conn, "ops@example.com")
    item = {"title": "billing is failing", "about": "", "text": "", "is_good": False}
    mail.queue_mail_for_operators(records.conn, ["oncall@example.com"], [item])
    play_sources(records)
    hold = add_hold(records.conn, ["refund.*"], "wrong totals " + "x" * 80, actor="user dana")
    tenant = f"/tenants/{TENANT}"
    shown, confirm = f"/deliveries/{sent}", f"/subscriptions/{sub.id}/confirm"
    return {
        "overview.index": [
            "/overview", f"/overview?tenant={TENANT}", "/overview?from=-15m&vs=previous",
            "/overview?from=-395d&vs=week",
        ],
        "overview.longest_waiting": ["/overview/waiting"],
        "deliveries.index": [
            "/deliveries", f"/deliveries?sub={sub.id}&state=dlq&code=404",
            "/deliveries?q=nothing-like-it", "/deliveries?counted=in_flight&min_ms=100",
            "/deliveries?unsent=1", "/deliveries?q=invoice",
        ],
        "deliveries.show": [
            f"/deliveries/{waiting}", shown, f"{shown}?scale=compressed",
            f"{shown}?attempt=1&attempt=2&tab=audit", f"/deliveries/{waiting}?tab=payload",
            f"/deliveries/{fenced}", f"/deliveries/{held}", f"/deliveries/{given_up}",
            f"/deliveries/{dead}", f"/deliveries/{theirs}",
            f"/deliveries/{played['failed']}", f"/deliveries/{played['filtered']}",
        ],
        "deliveries.show_attempt": [f"{shown}/attempts/1"],
        "deliveries.confirm_action": [
            f"/deliveries/{dead}/confirm/replay", f"/deliveries/{dead}/confirm/discard",
            f"{shown}/confirm/replay",
        ],
        "discards.show": [f"/discards/{each}" for each in (unsure, giving_up, gave_up)],
        "discards.confirm_cancel": [f"/discards/{giving_up}/confirm/cancel"],
        "dlq.index": [
            "/dlq?group=type",
            "/dlq", f"/dlq?sub={sub.id}&code=404", "/dlq?q=nothing-like-it", "/dlq?group=none",
            f"/dlq?group=none&sub={sub.id}&code=404", "/dlq?group=none&q=nothing-like-it",
        ],
        "docs.index": ["/docs"],
        "event_types.index": ["/event-types"],
        "event_types.show": ["/event-types/invoice.paid"],
        "event_types.new": ["/event-types/~new"],
        "event_types.choose_file": ["/event-types/~import"],
        "event_types.edit": ["/event-types/invoice.paid/~edit"],
        "event_types.confirm_removal": ["/event-types/invoice.paid/~remove"],
        "events.confirm_erasure": [f"/events/{event}/confirm/erase"],
        "events.new": ["/events/new"],
        "events.show": [f"/events/{event}", f"/events/{fresh}"],
        "holds.index": ["/holds"],
        "holds.new": ["/holds/new"],
        "holds.choose_unsent": ["/holds/discard"],
        "holds.confirm_release": [f"/holds/{hold.id}/confirm/release"],
        "incidents.index": ["/incidents"],
        "incidents.show": [f"/incidents/{going_on}", f"/incidents/{settled}"],
        "incidents.discard_missing_events": [f"/incidents/{going_on}/discard-missing"],
        "mail.index": ["/settings/mail"],
        "mail.show_test": [f"/settings/mail/{test_mail}"],
        "replays.index": ["/replays"],
        "replays.new": ["/replays/new", f"/replays/new?sub={sub.id}&choose=unsent"],
        "replays.show": [
            *(f"/replays/{each.id}" for each in (draft, nothing, running, cancelled)),
            f"/replays/{draft.id}?choose=dead",
        ],
        "replays.confirm_cancel": [f"/replays/{running.id}/confirm/cancel"],
        "session.login_form": ["/login"],
        "session.login_link_page": [f"/login/{records.link('a stranger')}"],
        "settings.choose_password": ["/settings/password"],
        "settings.index": ["/settings"],
        "people.index": ["/settings/users"],
        "people.show": [f"/settings/users/{who}"],
        "tokens.index": ["/settings/tokens"],
        "subscriptions.index": ["/subscriptions"],
        "subscriptions.new": ["/subscriptions/new"],
        "subscriptions.edit": [f"/subscriptions/{picky}/edit"],
        "subscriptions.show": [f"/subscriptions/{each}" for each in (sub.id, paused.id, picky)],
        "subscriptions.confirm_action": [
            *(f"{confirm}/{name}" for name in ("pause", "turn-off", "test", "rotate-secret")),
            f"{confirm}/remove",
            f"/subscriptions/{paused.id}/confirm/resume",
        ],
        "subscriptions.test_result": [f"/subscriptions/{sub.id}/tests/{event}"],
        "tenants.index": ["/tenants", "/tenants?sort=success_rate&from=2020-01-01T00:00Z"],
        "tenants.show": [tenant],
        "tenants.confirm_pause_or_resume": [f"{tenant}/confirm/pause"],
        "tenants.confirm_removal": [f"{tenant}/confirm/remove"],
        "tenants.edit": [f"{tenant}/confirm/update"],
        "tenants.portal_access_dialog": [f"{tenant}/confirm/portal"],
        "workers.index": ["/workers"],
        "sources.index": ["/sources"],
        "sources.show": ["/sources/billing", f"/sources/{FAILING_SOURCE}"],
        "sources.confirm_discard": ["/sources/billing/discard"],
        "audit.index": ["/audit"],
    }  # fmt: skip


def play_sources(records: Records) -> None:
    """One source is behind and has refused rows, and the other cannot be read."""
    records.conn.execute(
        "INSERT INTO webhook_sources (id, name, url_sealed, address, outbox_schema, keep_seconds,"
        "  worker_id, lease_expires_at, backlog, lag_seconds, read_at, problem)"
        " SELECT gen_random_uuid(), name, '', repeat('db.internal.', 9) || 'example:5432/shop',"
        "  'public', 600, 'a', fencepost_now() + '1 hour', 123456, 90, fencepost_now(), problem"
        " FROM (VALUES ('billing', NULL), (%s, %s)) AS s(name, problem)",
        (FAILING_SOURCE, "it has no table public.fencepost_outbox; see `fencepost source sql`"),
    )
    records.conn.execute(
        "INSERT INTO webhook_source_refusals"
        "  (id, source_id, state, tenant, event_type, code, reason, sealed, published_at)"
        " SELECT gen_random_uuid(), id, state, %s, 'invoice.paid', 'invalid_json', %s, '',"
        "  fencepost_now()"
        " FROM webhook_sources, unnest(ARRAY['refused', 'retrying']) state WHERE name = 'billing'",
        (TENANT, "payload is not valid JSON: Expecting property name enclosed in double quotes"),
    )


def portal_page_paths(records: Records) -> PagePaths:
    """Like ``page_paths``, for the customer acme. Whatever it must not see is named ``INSIDE``."""
    _describe(records)
    for tenant in (INSIDE, None, "*"):
        records.dead(records.subscription(INSIDE, tenant=tenant).id, 1)
    sub = records.subscription("Billing", tenant="acme", event_types=["invoice.*"]).id
    paused = records.subscription("x" * 80, tenant="acme").id
    sent, failed, retried, given_up = records.deliveries(sub, 4, event_type="invoice.paid")
    records.beat(INSIDE)
    records.attempt(lease := records.claim(sent, INSIDE))
    records.expire(sent, INSIDE)
    records.settle(lease, 200)
    for delivery, status in ((sent, 200), (failed, 404), (retried, 503), (given_up, 404)):
        records.send(delivery, status, INSIDE)
        records.give_payload(delivery, b'{"invoice": 7, "paid": true}')
    records.answer(failed, 1, b"No such route", status=404)
    (held,) = records.deliveries(paused)
    picky = records.subscription("Chat", tenant="acme", **options.every_option()).id
    played = options.play(records, picky)
    with records.conn.transaction():
        by = {"actor": f"user {INSIDE}", "reason": INSIDE}
        deliveries.discard_delivery(records.conn, given_up, **by)
        subscriptions.pause_subscription(records.conn, paused, **by)
        identities.create_token(records.conn, INSIDE, role="viewer", tenant="acme", actor=INSIDE)
        identities.create_token(records.conn, "ci", role="customer", tenant="acme", actor=INSIDE)
        records.conn.execute(
            "INSERT INTO webhook_event_types (name, internal) VALUES (%s, true)", (INSIDE,)
        )
        records.conn.execute("SELECT webhook_publish(%s, '{}', tenant => 'acme')", (INSIDE,))
        confine_to_tenant(records.conn, "acme")
        draft, running = _draft(records, sub), _start(records, _draft(records, sub))
    event = records.value("SELECT event_id FROM webhook_deliveries WHERE id = %s", failed)
    shown = f"/subscriptions/{sub}"
    going_on, settled = play_incidents(records, "acme", worker=INSIDE)
    found = {
        "subscriptions.index": ["/subscriptions"],
        "subscriptions.new": ["/subscriptions/new"],
        "subscriptions.show": [shown, f"/subscriptions/{paused}", f"/subscriptions/{picky}"],
        "subscriptions.edit": [f"/subscriptions/{picky}/edit"],
        "subscriptions.confirm_action": [
            f"{shown}/confirm/{name}" for name in ("test", "rotate-secret")
        ],
        "subscriptions.test_result": [f"{shown}/tests/{event}"],
        "events.index": [
            "/events",
            "/events?show=failed",
            "/events?q=nothing-like-it",
            f"/events?sub={sub}&type=invoice.*&from=-1d&replay={running.id}",
        ],
        "events.show": [f"/events/{event}"],
        "incidents.index": ["/incidents"],
        "incidents.show": [f"/incidents/{going_on}", f"/incidents/{settled}"],
        "incidents.discard_missing_events": [f"/incidents/{going_on}/discard-missing"],
        "own_tokens.index": ["/tokens"],
        "deliveries.show": [f"/deliveries/{each}" for each in (failed, held, *played.values())],
        "deliveries.show_attempt": [f"/deliveries/{sent}/attempts/2"],
        "deliveries.confirm_action": [f"/deliveries/{sent}/confirm/replay"],
        "replays.index": ["/replays"],
        "replays.new": ["/replays/new", f"/replays/new?sub={sub}&choose=unsent"],
        "replays.show": [f"/replays/{each.id}" for each in (draft, running)],
        "replays.confirm_cancel": [f"/replays/{running.id}/confirm/cancel"],
        "docs.index": ["/docs", "/docs?type=invoice.paid"],
        "session.login_form": ["/login"],
        "session.login_link_page": [portal_link(records, expires_in=86400).removeprefix("/portal")],
    }
    return {name: [f"/portal{path}" for path in paths] for name, paths in found.items()}


def play_incidents(records: Records, tenant: str, worker: str = "worker-a") -> tuple[UUID, UUID]:
    """Return an open incident, and one that was paused, resumed and settled."""
    down, repaired = (records.subscription(name, tenant=tenant).id for name in ("down", "repaired"))
    going_on, settled = make_failing(records, down), make_failing(records, repaired)
    waiting = "SELECT id FROM webhook_deliveries WHERE subscription_id = %s"
    records.answer(records.value(waiting, down), 1, b"<h1>Down for maintenance</h1>" * 5)
    for act in (subscriptions.pause_subscription, subscriptions.resume_subscription):
        with records.conn.transaction():
            act(records.conn, repaired, actor=f"user {INSIDE}")
        track(records.conn)
    records.send(records.value(waiting, repaired), 200, worker)
    records.conn.execute(
        "UPDATE webhook_incidents SET last_failure_at = last_failure_at - interval '1 minute'"
        " WHERE id = %s",
        (settled,),
    )
    track(records.conn)
    return going_on, settled


def _describe(records: Records) -> None:
    schema = {"type": "object", "properties": {"invoice": {"type": "integer"}}}
    about = {"group": "Invoices", "example": {"invoice": 7}, "schema": schema}
    factories.describe(records.conn, "invoice.paid", "An invoice was paid in full.", **about)


def pages(app: Flask, *, in_portal: bool = False) -> list[Rule]:
    """Return the application's routes that render pages."""
    return [
        rule
        for rule in app.url_map.iter_rules()
        if "GET" in (rule.methods or ())
        and not rule.rule.startswith(("/_f/", "/api/"))
        and rule.endpoint not in NO_PAGES
        and (in_portal or not is_portal_only_view(app.view_functions[rule.endpoint]))
    ]


def beginnings(app: Flask) -> list[str]:
    """Return the paths of the pages behind the login that exist on an empty database."""
    found = pages(app)
    return sorted(
        rule.rule for rule in found if not rule.arguments and rule.endpoint not in PUBLIC_PAGES
    )


def faults() -> dict[str, int]:
    """Return paths that give error pages, each with its status."""
    return {
        "/nowhere": 404, f"/deliveries/{uuid4()}": 404, f"/replays/{uuid4()}": 404,
        "/deliveries?code=1e3": 422, "/dlq?limit=7": 422,
    }  # fmt: skip


def _draft(records: Records, sub: UUID) -> Replay:
    scope = DeliveryFilter(sub=(sub,), state=(State.DLQ,))
    with records.conn.transaction():
        return replays.draft_replay(records.conn, scope, actor="test")


_DISCARDS: Final = ("DRAFT", "RUNNING", "CANCELLED")


def _discard(records: Records, sub: UUID, state: str) -> UUID:
    """Draft a bulk discard, and advance it to ``state``."""
    with records.conn.transaction():
        scope = DeliveryFilter(sub=(sub,), state=(State.DLQ,))
        found = discards.draft_discard(records.conn, scope, reason="obsolete", actor="test")
        if state != "DRAFT":
            bulk.start_action(records.conn, Discard, found.id, actor="test")
        if state == "CANCELLED":
            bulk.pause_resume_or_cancel(records.conn, Discard, found.id, "cancel", actor="test")
    return found.id


def _start(records: Records, draft: Replay) -> Replay:
    with records.conn.transaction():
        return replays.start_replay(records.conn, draft.id, actor="test", reason="they repaired it")
