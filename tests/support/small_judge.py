"""Holds a small installation's history to what quiet customers are promised.

Each promise is a function of the ledger and an endpoint. It yields the time and the details of
each breach. Nothing of the product is imported.
"""

import re
from itertools import pairwise, product
from math import inf
from typing import NamedTuple

from support.small_ledger import DAY, HOUR, MINUTE, Endpoint, Span, format_time, overlaps

JOB_DELAY = 5
FOLLOWS_WITHIN = 2 * MINUTE
RELAPSE_WITHIN = 15 * MINUTE
MOST_ATTEMPTS = 24  # of three-days
PROMISES = []

BLAME = "keeps failing|will be paused|was paused because it kept failing"
_LOSS = "has missed"
_REASSURANCE = re.compile("[Nn]othing is missing|No event was lost")


class Breach(NamedTuple):
    promise: str
    endpoint: Endpoint
    at: float
    details: object

    def __str__(self):
        return f"{self.promise}: {self.endpoint.name}, {format_time(self.at)}: {self.details}"


def promise(check):
    PROMISES.append(check)
    return check


def find_breaches(ledger):
    """Return all breaches, oldest first."""
    breaches = [
        Breach(check.__name__.replace("_", " "), endpoint, at, details)
        for check in PROMISES
        for endpoint in ledger.endpoints
        for at, details in check(ledger, endpoint)
    ]
    return sorted(breaches, key=lambda each: each.at)


# When an endpoint is down or rests, and when an outage is ours


def _next_success_or_pause(endpoint, at):
    ends = [*endpoint.successes, *(each.since for each in endpoint.pauses)]
    return min((each for each in ends if each > at), default=inf)


def times_down(ledger, endpoint, *, surely):
    """Return when it was surely down, or when it may have been.

    The two differ where failures may be ours, or those of events that had failed beside a success.
    """
    spans = []
    run = []
    for request in () if endpoint.is_ordered else endpoint.requests:
        at = request.at
        is_ours = overlaps(ledger.proxy_outages, at) or request.delivery.discarded_at < inf
        if surely and request.follows_an_acceptance:
            continue
        if ledger.is_final(request) or request.status == 429 or (surely and is_ours):
            run = []
            continue
        run = [each for each in run if not overlaps(endpoint.pauses, each.at, at)] + [request]
        if surely:  # a passed test starts the count again, as does the end of an incident
            ends = [mail.at for mail in mail_about(ledger, endpoint, "works again")]
            restarts = [*endpoint.repairs, *ends, *(each + 0.001 for each in endpoint.successes)]
            run = [each for each in run if not any(each.at < t < at for t in restarts)]
        has_bad_events = any(each.delivery.requests[0].at < run[0].at for each in run) or any(
            each.follows_an_acceptance for each in endpoint.streak(at)
        )
        takes = 15 * MINUTE if surely and has_bad_events else MINUTE
        is_wide = sum(each.is_first for each in run) >= 3 or len(run) >= 50
        if is_wide and at - run[0].at >= takes and not overlaps(spans, at):
            spans.append(Span(at, _next_success_or_pause(endpoint, at)))
    return spans


def _rests(endpoint):
    return [
        Span(each.at, min(each.at + each.retry_after, _next_success_or_pause(endpoint, each.at)))
        for each in endpoint.requests
        if each.status == 429 and each.retry_after and not endpoint.is_ordered
    ]


def _times_probed(ledger, endpoint):
    return times_down(ledger, endpoint, surely=False) + _rests(endpoint)


def recognised_outages(ledger, at=inf):
    """Return our outages in which the hosts of five customers had begun to fail by this time."""

    def count_customers(outage):
        failed = {
            each.delivery.endpoint
            for each in ledger.requests
            if overlaps([outage], each.at) and each.at <= at and not each.follows_an_acceptance
        }
        return len({each.tenant or each for each in failed if not each.own_streak(outage.since)})

    return [each for each in ledger.proxy_outages if count_customers(each) >= 5]


def counted(ledger, failures, at):
    """Return the failures that count against their endpoint at that time."""
    ours = recognised_outages(ledger, at)
    return [
        each
        for each in failures
        if not (overlaps(ours, each.at) or ledger.is_known_as_wrong(each.delivery, at))
    ]


def _allowed_from(delivery, at):
    """Return this time, or the end of the delivery's own Retry-After."""
    return max([at, *(each.at + each.retry_after for each in delivery.requests_until(at))])


def _has_request(requests, since, until):
    return any(since <= each.at <= until for each in requests)


def _left_waiting(ledger, endpoint, deliveries, at):
    """Yield those that are not tried soon after this time, although nothing is in their way."""
    drain = len(deliveries)  # a second each
    for delivery in () if endpoint.is_ordered else deliveries:
        deadline = _allowed_from(delivery, at) + FOLLOWS_WITHIN + drain
        if _has_request(delivery.requests, at, deadline) or ledger.end_of(delivery) < deadline:
            continue
        is_probed = overlaps(_times_probed(ledger, endpoint), at + 0.001, deadline)
        if not (is_probed or ledger.may_wait(delivery, at, deadline)):
            yield deadline, f"{delivery} has not been tried since {format_time(at)}"


def _hasty_probes(endpoint, spans):
    """A repair may bring a probe early, and an event's last request is no probe."""
    probes = [each for each in endpoint.requests if each.at - each.delivery.published_at < 3 * DAY]
    for earlier, later in pairwise(probes):
        is_inside = any(each.since <= earlier.at and later.at <= each.until for each in spans)
        is_repaired = any(earlier.at <= at <= later.at for at in endpoint.repairs)
        if is_inside and later.at - earlier.at < MINUTE - JOB_DELAY and not is_repaired:
            yield earlier, later


# An answer about the endpoint is retried, and an answer about the event is final


@promise
def only_a_final_answer_or_the_end_of_its_schedule_loses_an_event(ledger, endpoint):
    for delivery in endpoint.deliveries:
        if ledger.end_of(delivery) == inf and not overlaps(endpoint.pauses, ledger.looks[-1].at):
            yield ledger.looks[-1].at, f"{delivery} never arrives"


@promise
def a_final_answer_is_not_retried(ledger, endpoint):
    for delivery in endpoint.deliveries:
        for earlier, later in pairwise(delivery.requests):
            if ledger.is_final(earlier):
                yield later.at, later


@promise
def an_ordered_endpoint_keeps_its_five_attempts(_, endpoint):
    for delivery in endpoint.deliveries if endpoint.is_ordered else ():
        for request in [each for each in delivery.requests if each.status][5:]:
            yield request.at, request


@promise
def a_down_endpoint_gets_one_probe_a_minute(ledger, endpoint):
    down = times_down(ledger, endpoint, surely=True)
    known = [Span(each.since + JOB_DELAY, each.until) for each in down]
    for _, later in _hasty_probes(endpoint, known):
        yield later.at, later


# Good news moves what waits


@promise
def a_success_moves_what_failed_twice_without_one(ledger, endpoint):
    successes = endpoint.successes

    def has_failed_twice(delivery, at):
        requests = delivery.requests_until(at)
        times = [each.at for each in requests]
        if any(each.follows_an_acceptance for each in requests[-2:]):  # it may keep its schedule
            return False
        return len(times) >= 2 and not any(times[-2] <= each <= times[-1] for each in successes)

    for at in successes:
        waiting = [each for each in ledger.waiting(endpoint, at) if has_failed_twice(each, at)]
        yield from _left_waiting(ledger, endpoint, waiting, at)


@promise
def a_success_moves_all_that_waited_for_a_down_endpoint(ledger, endpoint):
    for down in times_down(ledger, endpoint, surely=True):
        if down.until in endpoint.successes and down.until - down.since > JOB_DELAY:
            waiting = ledger.waiting(endpoint, down.until)
            yield from _left_waiting(ledger, endpoint, waiting, down.until)


@promise
def all_that_our_outage_delayed_follows_it(ledger, endpoint):
    for outage in recognised_outages(ledger):
        waiting = ledger.waiting(endpoint, outage.until)
        hit = [each for each in waiting if _has_request(each.requests, outage.since, outage.until)]
        yield from _left_waiting(ledger, endpoint, hit, outage.until)


@promise
def a_passed_test_or_an_edit_brings_a_probe(ledger, endpoint):
    for at in () if endpoint.is_ordered else endpoint.repairs:
        deadline = at + MINUTE + JOB_DELAY
        has_one_to_send = any(
            _allowed_from(each, at) == at and not ledger.may_wait(each, at, deadline)
            for each in ledger.waiting(endpoint, at)
        )
        is_probed = _has_request(endpoint.requests, at, deadline)
        if endpoint.streak(at) and has_one_to_send and not is_probed:
            yield deadline, f"no request since {format_time(at)}"


@promise
def retry_after_pauses_and_holds_are_obeyed(ledger, endpoint):
    for request in endpoint.requests:
        at = request.at
        is_early = _allowed_from(request.delivery, at - 0.001) > at + 1
        if is_early or ledger.is_stopped(request.delivery, at, at):
            yield at, request


@promise
def a_new_event_waits_only_for_an_endpoint_that_is_down_or_rests(ledger, endpoint):
    """So one event that keeps failing delays no other."""
    probed = [Span(each.since, each.until + MINUTE) for each in _times_probed(ledger, endpoint)]
    for delivery in () if endpoint.is_ordered else endpoint.deliveries:
        period = delivery.published_at, delivery.published_at + MINUTE / 2
        may_wait = overlaps(probed + ledger.proxy_outages, *period)
        may_wait |= ledger.may_wait(delivery, *period)
        if not (may_wait or _has_request(delivery.requests, *period)):
            yield period[1], delivery


# Retry-After on a 429 rests the endpoint


@promise
def a_resting_endpoint_gets_one_probe_a_minute(_, endpoint):
    """Requests may be on their way as the rest begins."""
    rests = _rests(endpoint)
    known = [Span(each.since + JOB_DELAY, each.until) for each in rests]
    for _, later in _hasty_probes(endpoint, rests):
        if overlaps(known, later.at):
            yield later.at, later


@promise
def probes_go_on_while_an_untried_event_waits(ledger, endpoint):
    for earlier, later in () if endpoint.is_ordered else pairwise(endpoint.requests):
        since = later.at - MINUTE * 1.5
        for delivery in ledger.waiting(endpoint, since) if earlier.at < since else ():
            if not (delivery.requests_until(since) or ledger.may_wait(delivery, since, later.at)):
                yield later.at, delivery


@promise
def untried_events_follow_the_end_of_a_rest(ledger, endpoint):
    for at in {each.until for each in _rests(endpoint)}:
        untried = [each for each in ledger.waiting(endpoint, at) if not each.requests_until(at)]
        yield from _left_waiting(ledger, endpoint, untried, at)


# Nothing is given up in silence


def mail_about(ledger, endpoint, says):
    title = re.compile(f"Your webhook endpoint {endpoint.name} ({says})")
    return [each for each in ledger.mail if each.tenant and title.match(each.title)]


def _times_of_loss_mail(ledger, tenant):
    endpoints = [each for each in ledger.endpoints if each.tenant == tenant]
    return sorted({mail.at for each in endpoints for mail in mail_about(ledger, each, _LOSS)})


def _has_incident_told(ledger, endpoint, death, deadline):
    """Whether the customer had heard of a trouble, and not of its end before the death."""
    for mail in mail_about(ledger, endpoint, BLAME):
        ends = [each.at for each in mail_about(ledger, endpoint, "works again")]
        if mail.at <= deadline and not any(mail.at < each < death.at for each in ends):
            return True
    accounts = mail_about(ledger, endpoint, "works again, but")
    return any(death.at < each.at <= deadline for each in accounts)


def _count_mailed_losses(ledger, endpoint, until):
    titles = [each.title for each in mail_about(ledger, endpoint, _LOSS) if each.at <= until]
    return sum(int(re.search(r"(\d+) event", each)[1]) for each in titles)


@promise
def a_customer_is_mailed_about_each_dead_letter(ledger, endpoint):
    messages = _times_of_loss_mail(ledger, endpoint.tenant)
    due = 0
    for death in ledger.deaths(endpoint) if endpoint.tenant in ledger.tenants_with_contacts else ():
        earlier = [at for at in messages if at < death.at + 20 * MINUTE]  # too early to have it
        deadline = max([death.at, *(at + DAY for at in earlier)]) + HOUR
        is_ours = overlaps(ledger.proxy_outages, death.at) or death.delivery.discarded_at < inf
        is_removed = endpoint.removed_at < deadline
        if is_ours or is_removed or _has_incident_told(ledger, endpoint, death, deadline):
            continue
        due += 1
        if _count_mailed_losses(ledger, endpoint, deadline) < due:
            yield deadline, f"{death} at {format_time(death.at)}"


@promise
def mail_counts_a_dead_letter_once_and_after_ten_minutes(ledger, endpoint):
    for mail in mail_about(ledger, endpoint, _LOSS):
        deaths = [each for each in ledger.deaths(endpoint) if each.at <= mail.at - 10 * MINUTE]
        if _count_mailed_losses(ledger, endpoint, mail.at) > len(counted(ledger, deaths, mail.at)):
            yield mail.at, mail


@promise
def dead_letters_bring_one_message_a_day(ledger, endpoint):
    """The earlier message may have left ten minutes late, behind another."""
    for earlier, later in pairwise(_times_of_loss_mail(ledger, endpoint.tenant)):
        if later - earlier < DAY - 10 * MINUTE:
            yield later, f"the last was at {format_time(earlier)}"


def _incidents_of(look, endpoint):
    return [each for each in look.incidents if each.endpoint is endpoint]


@promise
def an_incident_with_dead_letters_is_never_withdrawn(ledger, endpoint):
    """A minute of failures has opened one, unless some belong to an incident that has recovered."""
    deaths = [each for each in ledger.deaths(endpoint) if each.delivery.discarded_at == inf]
    for death, look in product(deaths, ledger.looks):
        if not death.at < look.at < death.at + ledger.retention:
            continue
        incidents = [each.span for each in _incidents_of(look, endpoint)]
        spans = [Span(each.since, each.until + RELAPSE_WITHIN) for each in incidents]
        streak = [each.at for each in endpoint.streak(death.at) if each.delivery is death.delivery]
        if death.follows_an_acceptance:
            continue
        if death.at - streak[0] > MINUTE and not overlaps(spans, streak[0], death.at):
            yield look.at, death


def alerts_about(ledger, endpoint):
    title = re.compile(rf"\d+% of the latest attempts for .*{endpoint.name}")
    return [each for each in ledger.mail if title.match(each.title)]


@promise
def operators_hear_only_of_sustained_trouble(ledger, endpoint):
    failures = [each.at for each in endpoint.requests if not each.is_success]
    for mail in ledger.mail:
        if (
            mail.tenant
            or endpoint.name not in mail.title
            or re.search("paused|blocked", mail.title)
        ):
            continue
        earlier = [at for at in failures if at <= mail.at]
        if len(earlier) < 2 or mail.at - earlier[0] < 10 * MINUTE or _LOSS in mail.title:
            yield mail.at, mail


# Nobody is blamed without evidence


def _has_evidence(ledger, endpoint, at):
    """Whether a failure counts against it that came lately, or since its last success."""
    recent = [each for each in endpoint.requests if at - 6 * MINUTE <= each.at <= at]
    failures = [each for each in recent if not each.is_success] + endpoint.streak(at)
    return bool(counted(ledger, failures, at))


def written_from(ledger, mail):
    """Return the earliest time of its writing: it may have waited behind an earlier message."""
    earlier = [each.at for each in ledger.mail if each.tenant == mail.tenant and each.at < mail.at]
    return earlier[-1] if earlier and mail.at - earlier[-1] < 11 * MINUTE else mail.at


@promise
def our_wrong_events_and_outages_count_against_no_endpoint(ledger, endpoint):
    for mail in mail_about(ledger, endpoint, BLAME) + alerts_about(ledger, endpoint):
        times = written_from(ledger, mail), mail.at
        if not any(_has_evidence(ledger, endpoint, at) for at in times):
            yield mail.at, mail
    for look in ledger.looks:
        is_blocked = overlaps(ledger.proxy_outages, look.at - 6 * MINUTE, look.at)
        is_blocked |= overlaps(endpoint.bans, look.at - 11 * MINUTE, look.at)
        is_blamed = look.health.get(endpoint) == "failing" and not is_blocked
        if is_blamed and not _has_evidence(ledger, endpoint, look.at):
            yield look.at, "its health is failing"


def _time_failing(failures):
    return sum(min(later.at - earlier.at, DAY) for earlier, later in pairwise(failures))


@promise
def only_days_with_a_request_count_toward_a_pause(_, endpoint):
    for at in endpoint.automatic_pauses:
        if (seconds := _time_failing(endpoint.streak(at))) < 5 * DAY - MINUTE:
            yield at, f"it is paused after {seconds / DAY:.1f} days"


@promise
def a_week_of_daily_failures_pauses(_, endpoint):
    for request in endpoint.requests:
        at = request.at
        streak = [
            each for each in endpoint.own_streak(at) if each.status and not each.delivery.is_notice
        ]
        streak = [each for each in streak if not overlaps(endpoint.pauses, each.at, at + MINUTE)]
        if _time_failing(streak) > 7 * DAY - MINUTE:
            yield at, request


# What can never be sent is finished


def _time_of_deletion(ledger, delivery):
    """Return the period in which its retention ends. Workers clean up only before each look."""
    finished_at = noticed_at = ledger.end_of(delivery)
    if not delivery.has_arrived:
        expires_at = finished_at + ledger.dead_letter_retention
        finished_at = min(delivery.discarded_at, delivery.endpoint.removed_at, expires_at)
        noticed_at = min((each.at for each in ledger.looks if each.at > finished_at), default=inf)
    return Span(finished_at + ledger.retention, noticed_at + ledger.retention)


@promise
def retention_deletes_what_is_finished_and_no_more(ledger, endpoint):
    deliveries = [each for other in ledger.endpoints for each in other.deliveries]
    for delivery in endpoint.deliveries:
        of_event = [each for each in deliveries if each.event_id == delivery.event_id]
        spans = [_time_of_deletion(ledger, each) for each in of_event]
        for look in () if delivery.is_notice else ledger.looks:
            if delivery.event_id in look.event_ids:
                if all(look.at > each.until + DAY for each in spans):
                    yield look.at, f"{delivery} is still stored"
            elif any(delivery.published_at < look.at < each.since for each in spans):
                yield look.at, f"{delivery} is deleted"


@promise
def a_counted_event_stays_in_its_incident(ledger, endpoint):
    counts = {}
    for look in ledger.looks:
        for incident in _incidents_of(look, endpoint):
            began_at, count = incident.span.since, incident.account["affected"]
            is_aged = look.at - began_at >= min(ledger.retention, ledger.dead_letter_retention)
            if count < counts.get(began_at, 0) and not is_aged:
                yield look.at, f"{counts[began_at]} before {incident.account}"
            counts[began_at] = count


@promise
def no_incident_claims_that_a_dead_letter_has_arrived(ledger, endpoint):
    deaths = ledger.deaths(endpoint)
    for look in ledger.looks:
        for incident in _incidents_of(look, endpoint):
            has_lost = any(
                overlaps([incident.span], each.at) for each in deaths if each.at < look.at
            )
            arrived = sum(incident.span.since <= at <= look.at for at in endpoint.successes)
            is_reassuring = _REASSURANCE.search(incident.summary)
            if (has_lost and is_reassuring) or incident.account["arrived"] > arrived:
                yield look.at, f"“{incident.summary}”, {incident.account}"


# What it may cost


@promise
def an_event_gets_at_most_twice_the_requests_of_its_schedule(ledger, endpoint):
    for delivery in endpoint.deliveries:
        seen = [each for each in delivery.requests if not overlaps(ledger.proxy_outages, each.at)]
        for request in seen[2 * MOST_ATTEMPTS :]:
            yield request.at, request


@promise
def a_dead_endpoint_with_many_events_gets_three_requests_for_two(ledger, endpoint):
    """With fewer events than one a minute, the probes alone can be more."""
    for down in times_down(ledger, endpoint, surely=True):
        began_at = endpoint.streak(down.since)[0].at
        events = sum(began_at - 1 <= each.published_at < down.until for each in endpoint.deliveries)
        requests = sum(began_at <= each.at < down.until for each in endpoint.requests)
        if events >= max(20, (down.until - began_at) / MINUTE) and requests > 1.5 * events:
            yield down.until, f"{requests} requests for {events} events"


@promise
def nothing_is_mailed_twice(ledger, endpoint):
    for earlier, later in pairwise(mail_about(ledger, endpoint, "")):
        if (earlier.title, earlier.text) == (later.title, later.text):
            yield later.at, later
