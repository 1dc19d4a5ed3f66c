"""Holds what the application heard to what people did, and to what receivers answered.

Each promise yields the time and the details of each breach. Nothing of the product is imported.
"""

import json
import re
from collections import Counter
from datetime import datetime
from itertools import combinations
from math import inf
from typing import NamedTuple

from support.small_ledger import APPLICATION, CARD, Change, overlaps

PREFIX = "fencepost.app."
COPIED = ("version", "name", "state", "event_types", "managed", "metadata")
BURST = 2  # requests that a slow rate allows at once
PROMISES = []


def promise(check):
    PROMISES.append(check)
    return check


def find_untruths(ledger):
    for check in PROMISES:
        for at, details in check(ledger):
            yield at, f"{check.__name__.replace('_', ' ')}: {details}"


class Message(NamedTuple):
    event_id: str
    happened_at: float
    body: dict


def list_messages(ledger, kind):
    """Return what the application has read, as it came, with any duplicates."""
    (application,) = (each for each in ledger.endpoints if each.name == APPLICATION)
    messages = []
    for request in application.requests:
        delivery = request.delivery
        is_ours = overlaps(ledger.proxy_outages, request.at)
        is_read = request.is_success or (request.status is None and not is_ours)
        if is_read and delivery.type.startswith(PREFIX + kind):
            body = json.loads(delivery.body)
            since_start = datetime.fromisoformat(body["timestamp"]) - ledger.began_at
            messages.append(Message(delivery.event_id, since_start.total_seconds(), body))
    return messages


def _once_each(messages):
    return {each.event_id: each for each in messages}.values()


def _keep_copy(messages):
    """Do what an application does: keep each endpoint's highest version, even of a removal."""
    latest = {}
    for _, _, body in messages:
        endpoint = body["endpoint"]
        known = latest.get(endpoint["id"])
        if known is None or known["endpoint"]["version"] < endpoint["version"]:
            latest[endpoint["id"]] = body
    return {
        id_: _row(body["endpoint"], body["tenant"])
        for id_, body in latest.items()
        if not body["type"].endswith(".removed")
    }


def _row(endpoint, tenant):
    origin = re.match(r"\w+://[^/]+", endpoint["url"])[0]
    return {"tenant": tenant, "origin": origin} | {name: endpoint[name] for name in COPIED}


@promise
def the_copy_of_the_list_of_endpoints_is_exact(ledger):
    """At each look, once the events from before it have come, in whatever order."""
    messages = list_messages(ledger, "endpoint.")
    for look in ledger.looks:
        copy = _keep_copy(each for each in messages if each.happened_at <= look.at)
        listed = {each["id"]: _row(each, each["tenant"]) for each in look.subscriptions}
        for id_ in copy.keys() | listed.keys():
            if copy.get(id_) != listed.get(id_):
                yield look.at, f"it has {copy.get(id_)}, and not {listed.get(id_)}"


@promise
def each_change_has_one_event_that_says_who_did_what(ledger):
    messages = _once_each(list_messages(ledger, "endpoint."))
    for endpoint in ledger.endpoints:
        changes = [each for each in ledger.changes if each.endpoint is endpoint]
        changes += [
            Change(at, endpoint, "changed", "", {"state": "paused"})
            for at in endpoint.automatic_pauses
        ]
        changes.sort(key=lambda each: each.at)
        bodies = [each.body for each in messages if each.body["endpoint"]["id"] == endpoint.id]
        bodies.sort(key=lambda each: each["endpoint"]["version"])
        for change, body in zip(changes, bodies, strict=False):
            if not _tells_of(body, change):
                yield change.at, f"{body} for “{change.verb}” {change.fields} by {change.actor}"
        if len(changes) != len({each["endpoint"]["version"] for each in bodies}):
            yield (
                ledger.looks[-1].at,
                f"{endpoint.name} has {len(changes)} changes, but other versions",
            )
        if len(changes) != len(bodies):
            yield (
                ledger.looks[-1].at,
                f"{endpoint.name} has {len(changes)} changes and {len(bodies)} events",
            )


def _tells_of(body, change):
    return (
        body["type"] == f"{PREFIX}endpoint.{change.verb}"
        and body["tenant"] == change.endpoint.tenant
        and body["actor"]
        and re.search(change.actor, body["actor"])
        and change.fields.items() <= body["endpoint"].items()
    )


@promise
def each_dead_letter_but_its_own_has_one_event(ledger):
    heard = Counter(
        (each.body["endpoint"]["id"], each.body["tenant"], each.body["delivery"]["event_id"])
        for each in _once_each(list_messages(ledger, "delivery.dead_lettered"))
    )
    for endpoint in ledger.endpoints:
        for delivery in endpoint.deliveries:
            times = [] if endpoint.name == APPLICATION else ledger.times_given_up(delivery)
            times = [at for at in times if at < endpoint.removed_at]
            count = heard.pop((endpoint.id, endpoint.tenant, delivery.event_id), 0)
            if count != len(times):
                yield delivery.published_at, f"{delivery} died {len(times)} times, not {count}"
    for each in heard:
        yield ledger.looks[-1].at, f"no receiver knows of {each}"


@promise
def only_the_application_gets_its_events_and_it_gets_no_others(ledger):
    for request in ledger.requests:
        delivery = request.delivery
        if delivery.type.startswith(PREFIX) != (delivery.endpoint.name == APPLICATION):
            yield request.at, request


@promise
def no_event_holds_a_secret_or_a_payload(ledger):
    for request in ledger.requests:
        text = request.delivery.body.decode()
        for secret in (CARD, *ledger.secrets) if request.delivery.is_notice else ():
            if secret in text:
                yield request.at, text


@promise
def a_managed_hook_goes_quietly_at_its_first_410(ledger):
    managed = [each.endpoint for each in ledger.changes if each.fields.get("managed")]
    for hook in managed:
        for request in hook.requests:
            if request.at > hook.removed_at:
                yield request.at, request
        for mail in ledger.mail:
            if hook.name in mail.title + mail.text:
                yield mail.at, mail
        for request in ledger.requests:
            delivery = request.delivery
            if not delivery.type.startswith(PREFIX) and hook.id.encode() in delivery.body:
                yield request.at, request
        for look in ledger.looks:
            if hook.id in look.with_dead_letters:
                yield look.at, f"{hook.name} has a dead letter"


@promise
def the_lower_limit_holds_and_no_lower_one(ledger):
    for pace in ledger.paces:
        span = pace.span
        times = [each.at for each in pace.endpoint.requests if span.since <= each.at <= span.until]
        for (first, since), (last, until) in combinations(enumerate(times), 2):
            if last - first + 1 > BURST + pace.rate * (until - since):
                yield until, f"{last - first + 1} requests in {until - since:.1f} s"
        at_once = max(Counter(times).values())
        if pace.in_flight not in {inf, at_once}:
            yield span.until, f"{at_once} requests at once, for a limit of {pace.in_flight}"
        for delivery in ledger.waiting(pace.endpoint, span.until):
            if delivery.published_at >= span.since:
                yield span.until, f"{delivery} still waits"
