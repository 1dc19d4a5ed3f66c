"""Counts a small installation's alerts and mail against the troubles that its history injected.

These promises join those of ``small_judge``. Nothing of the product is imported.
"""

import re
from itertools import pairwise, product
from math import inf

from support.small_judge import (
    BLAME,
    alerts_about,
    counted,
    mail_about,
    promise,
    recognised_outages,
    times_down,
    written_from,
)
from support.small_ledger import DAY, MINUTE, Span, overlaps

TOLD_WITHIN = 35 * MINUTE  # ten minutes, and the wait behind an earlier message
LATEST_EVENTS = 10

_SUSPECT = re.compile("may be on our side|may be down|is on our side")
_UNKNOWN = re.compile("cannot rule out|Nothing shows yet")
_ENDED = "(Resolved|Closed) after [^:]+: "
_KNOWN_ALERTS = re.compile(
    f"({_ENDED})?(\\d+% of the latest attempts|Deliveries of .* are blocked|\\S+ is paused)"
)


# Whose failure a request is


def _do_most_events_fail(ledger, endpoint, since, at):
    last = [
        each.requests_until(at)[-1]
        for each in endpoint.deliveries
        if each.requests_until(at) and not each.is_notice and each.discarded_at > at
        if ledger.end_of(each) > since
    ]
    latest = [each for each in last if each.is_success or not ledger.is_final(each)]
    latest = latest[-LATEST_EVENTS:]
    return 2 * sum(each.is_success for each in latest) < len(latest)


def _may_be_a_relapse(ledger, request, *, surely):
    """Whether its event waited for an outage, and no event from after that has been accepted."""
    endpoint = request.delivery.endpoint
    downs = times_down(ledger, endpoint, surely=surely)
    rests = [Span(each.at) for each in endpoint.requests if each.retry_after and each.status == 429]
    starts = [each.since for each in downs + ([] if surely else rests) if each.since <= request.at]
    since = max(starts, default=inf)
    accepted = [each for each in endpoint.acceptances if since <= each.at <= request.at]
    ended_at = accepted[0].at if accepted else request.at
    if since == inf or (surely and request.delivery.published_at > ended_at):
        return False
    return not any(each.delivery.published_at > ended_at for each in accepted)


def _is_the_endpoints(ledger, request, *, surely):
    """Whether a failure surely counts toward an incident, or whether it may."""
    if not request.follows_an_acceptance:
        return True
    endpoint = request.delivery.endpoint
    # Retention may have deleted the oldest, and requests leave together.
    periods = product((-inf, request.at - ledger.retention), (request.at - 0.001, request.at))
    do_most_fail = (all if surely else any)(
        _do_most_events_fail(ledger, endpoint, *each) for each in periods
    )
    return do_most_fail or _may_be_a_relapse(ledger, request, surely=surely)


def _failures_behind(ledger, endpoint, mail):
    """Return the failures that a message may be about."""
    since = written_from(ledger, mail)
    recent = [each for each in endpoint.requests if since - 6 * MINUTE <= each.at <= mail.at]
    failures = endpoint.streak(since) + [each for each in recent if not each.is_success]
    return [each for each in failures if _is_the_endpoints(ledger, each, surely=False)]


def _beginnings_and_ends(ledger, endpoint):
    """Yield them for the customer, and then for the operator."""
    yield mail_about(ledger, endpoint, "keeps failing"), mail_about(ledger, endpoint, "works again")
    end = re.compile(rf"{_ENDED}\d+% of the latest attempts for \S*{endpoint.name} ")
    yield alerts_about(ledger, endpoint), [each for each in ledger.mail if end.match(each.title)]


# Each trouble is told once


def _occasion(ledger, request, at):
    """Return what may be told once: a trouble, anew after a resume or a correction of whose it is.

    A relapse, and an endpoint that fails for most of its events, are told after each acceptance.
    """
    endpoint = request.delivery.endpoint
    resumes = sum(each.until <= at for each in endpoint.pauses)
    corrections = sum(each.since <= at for each in recognised_outages(ledger))
    accepted = [each for each in endpoint.acceptances if each.at <= request.at]
    is_repeated = request.follows_an_acceptance or request.trouble.words == "most events fail"
    return request.trouble, resumes, corrections, len(accepted) if is_repeated else None


@promise
def each_beginning_has_a_trouble_of_its_own(ledger, endpoint):
    for beginnings, _ in _beginnings_and_ends(ledger, endpoint):
        told = set()
        for mail in beginnings:
            failures = _failures_behind(ledger, endpoint, mail)
            occasions = (_occasion(ledger, each, mail.at) for each in failures)
            if untold := [each for each in occasions if each not in told]:
                told.add(untold[0])
            else:
                yield mail.at, mail


@promise
def each_end_has_a_beginning_of_its_own(ledger, endpoint):
    """If a trouble ends before its message has left, the end takes that message's place."""
    for beginnings, ends in _beginnings_and_ends(ledger, endpoint):
        for earlier, later in pairwise([None, *ends]):
            since = earlier.at if earlier else -inf
            has_waited = written_from(ledger, later) < later.at
            if not (has_waited or any(since <= each.at <= later.at for each in beginnings)):
                yield later.at, later


def _is_first_sign_of_a_queue(ledger, mail):
    """Events may wait in order behind one that was asked to wait, before there is an incident."""
    asked = [each for each in ledger.requests if each.retry_after and each.at < mail.at]
    return "has been due" in mail.title and any(
        each.delivery.endpoint.is_ordered and each.is_first for each in asked
    )


@promise
def the_operator_gets_no_other_alert(ledger, endpoint):
    """Our own trouble brings one alert and its end."""
    if endpoint is not ledger.endpoints[0]:
        return
    alerts = [each for each in ledger.mail if not each.tenant]
    for mail in alerts:
        if not (_KNOWN_ALERTS.match(mail.title) or _is_first_sign_of_a_queue(ledger, mail)):
            yield mail.at, mail
    ours = recognised_outages(ledger) + [ban for each in ledger.endpoints for ban in each.bans]
    blocked = [each for each in alerts if each.title.startswith("Deliveries of")]
    for count, mail in enumerate(blocked, 1):
        if count > sum(each.since < mail.at for each in ours):
            yield mail.at, mail


# Each lasting trouble is told


def _lasting_failures(ledger, endpoint):
    """Yield the deadline of each time in which it surely kept failing for long enough."""
    for request in endpoint.requests:
        at = request.at
        deadline = at + TOLD_WITHIN
        is_interrupted = any(at <= each <= deadline for each in endpoint.successes)
        if is_interrupted or overlaps([*endpoint.pauses, *ledger.holds], at - MINUTE, deadline):
            continue
        if endpoint.removed_at < deadline or overlaps(recognised_outages(ledger), at, deadline):
            continue
        failures = [
            each.at
            for each in counted(ledger, endpoint.streak(at), deadline)
            if not (each.delivery.is_notice or ledger.is_final(each))
            if not overlaps(endpoint.pauses + recognised_outages(ledger), each.at, at)
            if each.at > at - 12 * MINUTE and _is_the_endpoints(ledger, each, surely=True)
        ]
        if failures and failures[-1] == at and at - failures[0] > MINUTE:
            yield deadline


@promise
def a_lasting_trouble_is_told(ledger, endpoint):
    customers, operators = _beginnings_and_ends(ledger, endpoint)
    has_contacts = endpoint.tenant in ledger.tenants_with_contacts
    for deadline in _lasting_failures(ledger, endpoint):
        of_day = {
            each.at
            for each in ledger.mail
            if each.tenant == endpoint.tenant and deadline - DAY < each.at <= deadline
        }
        can_be_mailed = has_contacts and len(of_day) < 6
        for beginnings, ends in [operators, customers] if can_be_mailed else [operators]:
            told_at = max((each.at for each in beginnings if each.at <= deadline), default=None)
            if told_at is None or any(told_at < each.at <= deadline for each in ends):
                yield deadline, "nobody knows" if told_at is None else "it is said to be over"


@promise
def the_operator_is_told_of_our_own_trouble(ledger, endpoint):
    alerts = [each for each in ledger.mail if each.title.startswith("Deliveries of")]
    for ban in endpoint.bans:
        told = [each for each in alerts if overlaps([ban], each.at)]
        is_lasting = ban.until - ban.since > 14 * MINUTE and not overlaps(
            endpoint.pauses, ban.since
        )
        if is_lasting and not any("FENCEPOST_ALLOW_HTTP=1" in each.title for each in told):
            yield ban.until, "no alert names the setting"
    for outage in recognised_outages(ledger) if endpoint is ledger.endpoints[0] else ():
        is_lasting = outage.until - outage.since > 30 * MINUTE
        if is_lasting and not any(overlaps([outage], each.at) for each in alerts):
            yield outage.until, "no alert is about our outage"


# No message claims more than the evidence showed


def _readings(ledger, endpoint, at):
    """Return what the requests up to this time allow to be said of whose outage it is."""
    answers = [each.at for each in ledger.requests if each.status and each.at <= at]
    answered_at = max(answers, default=-inf)

    def went_silent_at(other, *, surely):
        failures = counted(ledger, other.streak(at), at)
        failures = [each for each in failures if _is_the_endpoints(ledger, each, surely=not surely)]
        if not failures or failures[-1].status:
            return None
        since = max([failures[0].at, *(each.at for each in failures if each.status)])
        if since < answered_at or (surely and since == answered_at):
            # After an old rejection or the end of an incident, a failure is a new beginning.
            return None if surely else _new_beginning(ledger, other, failures, answered_at)
        is_over = ledger.end_of(failures[-1].delivery) <= at or overlaps(other.pauses, at)
        return None if surely and is_over else since

    def count_customers(*, surely):
        since = {each: went_silent_at(each, surely=surely) for each in ledger.endpoints}
        wait = MINUTE + (1 if surely else -1)
        silent = [each for each, began in since.items() if began and began <= at - wait]
        return len({each.tenant or each for each in silent if each.removed_at > at})

    readings = set()
    if went_silent_at(endpoint, surely=True) is None:
        readings.add("theirs")
    if went_silent_at(endpoint, surely=False) is not None:
        if count_customers(surely=False) > 1:
            readings.add("suspect")
        if count_customers(surely=True) < 2:
            readings.add("unknown")
    return readings


def _new_beginning(ledger, endpoint, failures, answered_at):
    earlier = [each for each in failures if each.at <= answered_at]
    later = [each.at for each in failures if each.at > answered_at]
    is_unrelated = all(ledger.is_final(each) or each.follows_an_acceptance for each in earlier)
    return later[0] if later and (is_unrelated or mail_about(ledger, endpoint, "works")) else None


@promise
def a_message_shows_the_doubt_that_we_have(ledger, endpoint):
    for mail in mail_about(ledger, endpoint, BLAME) + alerts_about(ledger, endpoint):
        said = f"{mail.title} {mail.text}"
        word = (
            "suspect" if _SUSPECT.search(said) else "unknown" if _UNKNOWN.search(said) else "theirs"
        )
        since = written_from(ledger, mail)
        if overlaps(recognised_outages(ledger), since, mail.at) and word == "suspect":
            continue
        times = [
            since,
            mail.at,
            *(each.at for each in ledger.requests if since < each.at < mail.at),
        ]
        if not any(word in _readings(ledger, endpoint, at) for at in times):
            yield mail.at, mail


@promise
def an_end_is_told_only_once_events_arrive(ledger, endpoint):
    for beginnings, ends in _beginnings_and_ends(ledger, endpoint):
        for mail in (each for each in ends if not each.title.startswith("Closed")):
            since = max((each.at for each in beginnings if each.at < mail.at), default=-inf)
            if not any(since - 11 * MINUTE < at <= mail.at for at in endpoint.successes):
                yield mail.at, mail


@promise
def nothing_is_resolved_while_our_outage_is_known(ledger, endpoint):
    for outage in recognised_outages(ledger) if endpoint is ledger.endpoints[0] else ():
        alerts = [each for each in ledger.mail if overlaps([outage], each.at) and not each.tenant]
        known_at = min((each.at for each in alerts if "are blocked" in each.title), default=inf)
        for mail in alerts:
            if mail.title.startswith("Resolved") and written_from(ledger, mail) >= known_at:
                yield mail.at, mail


@promise
def an_outage_is_not_charged_with_an_older_loss(ledger, endpoint):
    for mail in mail_about(ledger, endpoint, "works again, but has missed"):
        began_at = ledger.minute_of(re.search("began to fail at (.+) UTC", mail.text)[1])
        lacked = [
            each
            for each in endpoint.deliveries
            if each.published_at <= mail.at and ledger.end_of(each) >= began_at
            if not any(
                one.is_success for one in each.requests_until(written_from(ledger, mail) - 1)
            )
        ]
        if int(re.search(r"(\d+) event", mail.title)[1]) > len(lacked):
            yield mail.at, mail
