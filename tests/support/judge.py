"""Checks what the product reports against the ledger: counts, health, stages, headlines and mail.

Like the ledger, it imports nothing of the product. It reads the API and the pages as people do.
Where the manual leaves a choice, such as whether one failure is an incident, both answers pass.
"""

import html
import re
from collections import Counter
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import pairwise
from urllib.parse import parse_qsl, urlencode, urlsplit

from support.ledger import (
    DAY,
    HOUR,
    MINUTE,
    PAUSE_AFTER,
    RETENTION,
    SECOND,
    Snapshot,
    require,
)

ALERTS_EVERY = 20 * SECOND
TOLD_AFTER = 10 * MINUTE
RELAPSE_WITHIN = 15 * MINUTE
CALM_AFTER = 22 * MINUTE  # the time for a relapse, and that over which failures are counted

_PLACES = ("arrived", "waiting", "held", "dead", "discarded", "filtered", "erased", "passed_by")
_NOTHING_AT_ALL = re.compile(r"[Nn]othing is missing")
_REASSURANCE = re.compile(rf"{_NOTHING_AT_ALL.pattern}|No event was lost|outage lost nothing")
_NUMBER = r"(\d+|an)(?: later)?(?: events?)?"
_CLAIMS = {
    "missing": re.compile(rf"missed (?:up to )?{_NUMBER}"),
    "on_hold": re.compile(rf"{_NUMBER} (?:is|are) on hold"),
    "discarded": re.compile(rf"{_NUMBER} (?:was|were) (?:discarded|cancelled)"),
    "erased": re.compile(rf"{_NUMBER} (?:was|were) erased"),
}
_ROW = re.compile(r"<tr\b.*?</tr>", re.DOTALL)
_TILE = re.compile(r'"account-(\w+)">.*?class="value"(?: href="([^"]*)")?>([\d,]+)', re.DOTALL)


def text_of(page, testid, end):
    found = re.search(rf'data-testid="{testid}"[^>]*>(.*?)</{end}>', page, re.DOTALL)
    return found and " ".join(html.unescape(re.sub("<[^>]+>", " ", found[1])).split())


def _time(text):
    return text and datetime.fromisoformat(text)


@dataclass
class Incident:
    """An incident as the API lists it."""

    id: str
    stage: str
    pause_cause: str | None
    began_at: datetime
    recovered_at: datetime | None
    settled_at: datetime | None
    first: datetime  # when the event of its first failure was queued

    @classmethod
    def from_json(cls, found, endpoint):
        times = [_time(found[name]) for name in ("began_at", "recovered_at", "settled_at")]
        queued = (owed.since for owed in endpoint.owed.values() if times[0] in owed.failures)
        first = min(queued, default=times[0])
        return cls(found["id"], found["stage"], found["pause_cause"], *times, first)

    def is_over_at(self, at):
        return bool(self.recovered_at) and at > self.recovered_at + RELAPSE_WITHIN

    def was_queued_later(self, owed):
        return self.is_over_at(owed.queued_at or owed.since)

    def is_apart(self, owed):
        """Whether it is from after the incident, or failed before it and has not ended in it."""
        if self.was_queued_later(owed) or (owed.died_at and owed.died_at < self.began_at):
            return True
        had_failed = any(at < self.began_at for at in owed.failures) and owed.since < self.first
        ends = [*owed.earlier_ends, *([("dead", owed.died_at)] if owed.died_at else [])]
        return had_failed and not any(
            at >= self.began_at and (state == "arrived" or not self.is_over_at(at))
            for state, at in ends
        )

    def was_given_up_apart(self, entry):
        return bool(entry.owed) and self.is_apart(replace(entry.owed, died_at=entry.died_at))


class Judge:
    """``screens`` has ``api(path)``, ``operator`` and ``customer(tenant)``, which read pages."""

    def __init__(self, ledger, screens):
        self._ledger = ledger
        self._screens = screens
        self.incidents = {}  # by endpoint, newest first
        self._judged = Counter()  # how many of each list of messages
        self._told_deaths = Counter()  # by endpoint
        self._affected = Counter()  # by incident, as last seen

    @property
    def _endpoints(self):
        gone = self._ledger.removed_tenants
        return [each for each in self._ledger.endpoints if each.tenant not in gone]

    def trouble_since(self, endpoint, incident=None):
        """When the oldest incident began that was unsettled along with this one, or is now."""
        then = incident.began_at if incident else self._ledger.now
        listed = self.incidents.get(endpoint, ())
        starts = [each.began_at for each in listed if not each.settled_at or each.settled_at > then]
        return min([then, *starts])

    def missing(self, endpoint):
        """Return the events that the endpoint lacks and that can still be sent."""
        ledger = self._ledger
        passed = ledger.to_fetch(endpoint, self.trouble_since(endpoint))
        return [*ledger.at(endpoint, "waiting", "held", "dead"), *passed]

    def take_snapshots(self):
        """Note what each endpoint lacks, since mail that is written now may leave much later."""
        ledger = self._ledger
        for endpoint in self._endpoints:
            late, on_hold = set(ledger.late(endpoint)), set(ledger.on_hold(endpoint))
            places = Counter(to_fetch=len(ledger.to_fetch(endpoint, self.trouble_since(endpoint))))
            unsent = []
            for owed in endpoint.owed.values():
                place = ledger.place(endpoint, owed)
                counts = Counter(
                    [place],
                    late=owed in late,
                    on_hold=owed in on_hold and not owed.is_erased,
                    to_close=place == "erased" and owed.is_closed is False,
                )
                places.update(counts)
                if owed.state in {"waiting", "dead"}:
                    unsent.append((replace(owed, event=replace(owed.event)), counts))
            endpoint.snapshots.append(Snapshot(ledger.now, places, unsent))

    # States, health and stages

    def check_states(self):
        self.follow_retention()
        said = {each["id"]: each for each in self._screens.api("/subscriptions")["data"]}
        self.read_incidents()
        self.take_snapshots()
        for endpoint in self._endpoints:
            require((endpoint.id in said) != bool(endpoint.removed_at), "state", endpoint.name)
            if not endpoint.removed_at:
                state = said[endpoint.id]["state"]
                require(state == endpoint.state, "state", f"{endpoint.name} is {state}")
                self._check_health(endpoint, said[endpoint.id]["health"])
            for incident in self.incidents[endpoint]:
                self._check_stage(endpoint, incident)

    def read_incidents(self):
        listed = self._screens.api("/incidents?limit=100")["data"]
        self.incidents = {
            endpoint: [
                Incident.from_json(each, endpoint)
                for each in listed
                if each["subscription_id"] == endpoint.id
            ]
            for endpoint in self._endpoints
        }

    def follow_retention(self):
        ledger = self._ledger
        old = [each for each in ledger.events.values() if ledger.now - each.at > RETENTION - DAY]
        if old:
            until = (old[-1].at + DAY).strftime("%Y-%m-%dT%H:%M:%SZ")
            kept = {each["id"] for each in self._screens.api_list(f"/events?to={until}")}
            for event in old:
                if event.id not in kept:
                    ledger.expire(event)

    def _current_streak(self, endpoint):
        """The endpoint's own failures since its last success and its last incident."""
        listed = self.incidents.get(endpoint, ())
        ends = [each.recovered_at + RELAPSE_WITHIN for each in listed if each.recovered_at]
        ends = [end for end in ends if end <= self._ledger.now]
        streak = [at for at in endpoint.failure_streak if at in endpoint.sure_failures]
        return [at for at in streak if at >= max(ends, default=at)]

    def _is_down(self, endpoint):
        """Whether the endpoint has failed so much that it must have an open incident."""
        if self._ledger.is_excused(endpoint):
            return False
        since = endpoint.successes[-1] + 2 * SECOND if endpoint.successes else None
        streak = [at for at in self._current_streak(endpoint) if not since or at > since]
        if stop := next((each for each in endpoint.stops[::-1] if each.state == "off"), None):
            streak = [at for at in streak if stop.until and at > stop.until]
        return len(streak) >= 10 or (streak and streak[-1] - streak[0] >= MINUTE)

    def _works(self, endpoint, for_at_least=0 * SECOND):
        """Whether a new event has arrived, that long ago, since a failure over a minute ago."""
        ledger = self._ledger
        if not endpoint.failures:
            return True
        failed_at = endpoint.failures[-1]
        after = max(failed_at + 2 * SECOND, endpoint.resumed_at or failed_at)
        successes = endpoint.successes
        if failed_at in endpoint.filter_failures:
            arrived = [owed for owed in ledger.at(endpoint, "arrived") if owed.since > after]
            successes = [owed.changed_at for owed in arrived if not owed.event.is_addressed]
        is_calm = ledger.now - failed_at > MINUTE
        return is_calm and any(after < at <= ledger.now - for_at_least for at in successes)

    def _check_health(self, endpoint, health):
        ledger = self._ledger
        details = f"{endpoint.name} is {health}"
        require((health == "paused") == ledger.is_held(endpoint), "health", details)
        if health == "paused":
            return
        if self._is_down(endpoint):
            require(health == "failing", "health", details)
        if ledger.is_excused(endpoint):
            require(health != "failing", "wrong events count against no endpoint", details)
        is_behind = any(owed.state == "waiting" for owed in endpoint.owed.values())
        if self._works(endpoint) and not is_behind:
            require(health != "failing", "health", details)
        lacks = endpoint.filter_failures and ledger.at(endpoint, "dead", "erased", "passed_by")
        if self._works(endpoint, CALM_AFTER) and not (is_behind or lacks):
            require(health == "healthy", "health", details)
        if self._is_down(endpoint):
            is_open = any(not each.recovered_at for each in self.incidents[endpoint][:1])
            require(is_open, "an outage has an incident", endpoint.name)

    def _check_stage(self, endpoint, incident):
        ledger = self._ledger
        details = f"{endpoint.name}: {incident}"
        require(incident.began_at in endpoint.failures, "it begins with a failure", details)
        if incident.recovered_at:
            require(incident.recovered_at in endpoint.successes, "a success recovers", details)
        if incident.stage in {"failing", "told"}:
            is_over = endpoint.stop or endpoint.removed_at or self._works(endpoint)
            require(not is_over or ledger.is_held(endpoint) > bool(endpoint.stop), "stage", details)
        if incident.stage == "paused":
            require(endpoint.stop, "stage", details)
        if endpoint.removed_at:
            return
        lacks = [places for at, places, _ in endpoint.snapshots if at >= incident.began_at]
        if incident.stage == "settled":
            require(incident.recovered_at, "settled means that nothing is left to do", details)
            if ledger.now - incident.settled_at < 3 * SECOND:
                left = [lacks[-1][name] for name in ("dead", "held", "to_fetch", "to_close")]
                require(not any(left), "settled means that nothing is left to do", details)
        if incident.stage == "recovered":
            is_done = [
                not any(places[name] for name in ("waiting", "held", "dead", "erased", "to_fetch"))
                for at, places, _ in endpoint.snapshots
                if at >= ledger.now - 3 * MINUTE
            ]
            is_long_done = len(is_done) > 5 and all(is_done)
            require(endpoint.state == "off" or not is_long_done, "it settles", details)

    # An incident's account and headline

    def check_incident(self, endpoint, incident, *, as_customer):
        ledger = self._ledger
        found = self._screens.api(f"/incidents/{incident.id}")
        account = found["account"]
        self._check_account(endpoint, incident, account)
        self._check_headline(endpoint, incident, found["summary"])
        self._check_timeline(endpoint, incident, found["timeline"])
        person = self._screens.person(endpoint.customer if as_customer else None)
        page = person.read(f"/incidents/{incident.id}")
        self.check_banner(person, page)
        self._check_headline(endpoint, incident, text_of(page, "headline", "h1"))
        apart = self._count_apart(endpoint, incident)
        self._check_count_stays(endpoint, incident, account)
        # Whether the account has a later event that arrived depends on how it was sent.
        arrived_later = sum(map(incident.was_queued_later, ledger.at(endpoint, "arrived")))
        for name, url, count in _TILE.findall(page):
            most = account[name] - apart[name]
            may_be_apart = account.get("erased", 0) if name in {"touched", "erased"} else 0
            may_be_apart += arrived_later if name in {"touched", "arrived"} else 0
            fresh = len(ledger.at(endpoint, "waiting")) - account["waiting"]  # in neither count
            slack = fresh if name in {"touched", "waiting"} and apart["waiting"] else 0
            is_right = most - may_be_apart <= int(count) <= most + slack
            if incident.settled_at:  # its history ends at a time that the ledger does not know
                is_right = 0 <= account[name] - int(count) <= may_be_apart
                is_right |= name in {"touched", "discarded", "erased"}
            is_right &= name != "touched" or int(count) == account["affected"]
            require(is_right, "page and API agree", f"{name} {count} {account} {apart}")
            if int(count) and name != "touched":
                self._check_rows(endpoint, incident, name, html.unescape(url), int(count), person)

    def _check_count_stays(self, endpoint, incident, account):
        """Only retention and a removal take events from an incident.

        What passes the endpoint by later is counted only until it has a delivery.
        """
        passed_by = self._ledger.at(endpoint, "passed_by")
        later = 0 if incident.settled_at else sum(map(incident.was_queued_later, passed_by))
        is_aged = self._ledger.now - incident.began_at >= RETENTION
        details = f"{self._affected[incident.id]} before {account}"
        is_kept = account["affected"] >= self._affected[incident.id]
        is_excused = is_aged or endpoint.removed_at
        require(is_kept or is_excused, "a counted event stays in its incident", details)
        self._affected[incident.id] = account["affected"] - later

    def _count_apart(self, endpoint, incident):
        """Count by place what the API's account includes, and the page names apart."""
        ledger = self._ledger
        lacking = [] if incident.settled_at else ledger.at(endpoint, "dead", "waiting", "held")
        closed = ledger.at(endpoint, "discarded", "erased")
        closed = [owed for owed in closed if owed.changed_at >= incident.began_at]
        apart = [owed for owed in lacking + closed if incident.is_apart(owed)]
        return Counter((ledger.place(endpoint, owed) for owed in apart), touched=len(apart))

    def _check_account(self, endpoint, incident, account):
        ledger = self._ledger
        details = f"{endpoint.name} has {dict(endpoint.snapshots[-1].places)}, not {account}"
        total = sum(account.get(name, 0) for name in _PLACES)
        require(account["touched"] == total, "each event is in one place", account)
        if incident.settled_at and not endpoint.removed_at:
            left = [account.get(name, 0) for name in ("waiting", "held", "dead")]
            require(not any(left), "a settled incident lacks nothing", details)
            return
        if endpoint.removed_at and incident.recovered_at:
            return
        for name in ("held", "dead"):
            require(account.get(name, 0) == len(ledger.at(endpoint, name)), name, details)
        waiting = len(ledger.at(endpoint, "waiting"))
        least = len(ledger.late(endpoint))
        require(least <= account["waiting"] <= waiting, "waiting", details)
        passed = ledger.passed_by(endpoint, self.trouble_since(endpoint, incident))
        require(account.get("passed_by", 0) == len(passed), "passed by", details)
        discarded = ledger.at(endpoint, "discarded")
        since_then = [owed for owed in discarded if owed.changed_at >= incident.began_at]
        require(account["discarded"] == len(since_then), "discarded", details)
        erased = ledger.at(endpoint, "erased")
        surely = [owed for owed in erased if owed.is_closed is False]
        require(len(surely) <= account.get("erased", 0) <= len(erased), "erased", details)
        cured = [
            owed
            for owed in ledger.at(endpoint, "arrived")
            if owed.failed_at and incident.began_at <= owed.since <= _end_of(incident, ledger)
        ]
        require(len(cured) <= account["arrived"], "arrived", details)

    def _check_rows(self, endpoint, incident, name, url, count, person):
        """Check that a count links to a list of exactly the rows that it counts."""
        require(url, "a figure opens its rows", f"{name} has no link")
        page = person.open(url)
        rows = self._screens.api_list(_in_api(url))
        ids = [row.get("event_id", row["id"]) for row in rows]
        places = Counter()
        for owed in (endpoint.owed[id_] for id_ in ids):
            # A settled incident keeps the former place of an event that is sent again.
            is_kept = incident.settled_at and name in dict(owed.earlier_ends)
            places[name if is_kept else self._ledger.place(endpoint, owed)] += 1
        require(places == {name: count}, "a figure opens its rows", f"{url} has {places}")
        shown = {id_ for row in rows if (id_ := row["id"]) in page}
        require(len(shown) >= min(count, 25), "a figure opens its rows", f"{url} shows {shown}")

    def _check_headline(self, endpoint, incident, words):
        ledger = self._ledger
        details = f"{endpoint.name}: “{words}”"
        if re.search("works again|answering again", words) or _REASSURANCE.search(words):
            is_failing = self._is_down(endpoint) or endpoint.state == "removed"
            require(not is_failing, "headline", details)
        if "is paused" in words:
            require(ledger.is_held(endpoint), "headline", details)
        if "is failing" in words:
            require(not self._works(endpoint), "headline", details)
        events = ledger.passed_by(endpoint, self.trouble_since(endpoint, incident))
        if passed := re.search(r"(\d+) events? passed it by", words):
            require(int(passed[1]) == len(events), "headline", details)
        if _REASSURANCE.search(words):
            settled_at = incident.settled_at or ledger.now
            require(all(owed.since > settled_at for owed in events), "headline", details)
        if endpoint.removed_at:
            return
        until = ledger.now
        if incident.settled_at:
            until = max(incident.settled_at, _end_of(incident, ledger) + RELAPSE_WITHIN)
        is_over = bool(incident.recovered_at) and not self._is_down(endpoint)
        given_up = _given_up(endpoint, incident, until, ledger.now)
        fault = _fault_in_words(words, endpoint.snapshots[-1], incident, given_up, is_over)
        require(not fault, "headline", f"{details}: {fault}")

    def _check_timeline(self, endpoint, incident, timeline):
        if incident.settled_at:
            return
        lines = " ".join(entry["summary"] for entry in timeline)
        told = sum(map(int, re.findall(r"discarded (\d+) event", lines)))
        given_up = _given_up(endpoint, incident, self._ledger.now)
        require(told >= given_up["discarded"], "the timeline has each discard", lines)

    # Other pages

    def check_banner(self, person, page):
        """Check that operators see each active hold's author and reason, and customers do not."""
        banners = re.findall(r'data-testid="hold-banner">(.*?)</p>', page, re.DOTALL)
        if person.role == "customer":
            is_told = banners or any(hold.reason in page for hold in self._ledger.holds)
            require(not is_told, "customers do not see a hold", banners)
            return
        standing = self._ledger.standing_holds
        require(len(banners) == len(standing), "pages show each hold", banners)
        for hold, banner in zip(standing, banners, strict=True):
            require(hold.reason in banner and hold.by in banner, "pages show each hold", banner)

    def check_pages(self, endpoint):
        """Check the operator's lists and the portal's list against the ledger."""
        ledger = self._ledger
        operator = self._screens.person(None)
        self.check_banner(operator, operator.read("/deliveries"))
        for row in _ROW.findall(operator.read("/subscriptions")):
            has_failure = "/deliveries/" in row.partition('"Current failure"')[2]
            require(not (has_failure and "Healthy" in row), "healthy has no current failure", row)
        outlook = text_of(operator.read("/dlq"), "outlook", "p") or ""
        if ready := re.search(r"(\d+) (?:is|are) ready to replay", outlook):
            sendable = [each for each in self._endpoints if not each.removed_at]
            dead = sum(len(ledger.at(each, "dead")) for each in sendable)
            require(int(ready[1]) <= dead, "ready to replay", f"“{outlook}”, of {dead}")
        if endpoint.customer and not endpoint.removed_at:
            customer = self._screens.person(endpoint.customer)
            page = customer.read("/subscriptions")
            self.check_banner(customer, page)
            row = text_of(page, f"row-{endpoint.id}", "li")
            failed = re.search(r"(\d+) events? failed", row)
            dead = len(ledger.at(endpoint, "dead"))
            require(int(failed[1] if failed else 0) == dead, "the portal's count", f"“{row}”")

    def check_overview(self):
        ledger = self._ledger
        operator = self._screens.person(None)
        page = operator.read("/")
        self.check_banner(operator, page)
        words = f"{text_of(page, 'verdict', 'h1')} {text_of(page, 'sentence', 'p')}"
        if verdict := text_of(page, "verdict", "h1"):  # there is none before the first event
            names_hold = "on hold" in verdict
            require(names_hold == bool(ledger.standing_holds), "a hold leads the overview", words)
        sending = [each for each in self._endpoints if not each.removed_at]
        if any(self._is_down(each) and not ledger.is_held(each) for each in sending):
            is_named = "failing" in words and "None of" not in words
            require(is_named, "the overview names an outage", f"“{words}”")
        paused = re.search(r"(\d+) (?:is|are) paused", words)
        held = [each for each in sending if ledger.is_held(each) and each.state != "off"]
        require(int(paused[1] if paused else 0) >= len(held), "the overview's pauses", words)

    # Notices, alerts and mail

    def check_messages(self):
        ledger = self._ledger
        for at, notice in self._new("notices", ledger.notices):
            self._check_notice(at, notice)
        for at, alert in self._new("alerts", ledger.alerts):
            self._check_alert(at, alert)
        for tenant, items in ledger.mail.items():
            for at, title, text in self._new(tenant, items):
                if tenant is None:
                    summaries = [alert["summary"] for _, alert in ledger.alerts]
                    is_known = title in summaries or "will be paused" in title
                    require(is_known, "operators are mailed their alerts", title)
                elif tenant not in ledger.removed_tenants:
                    self._check_mail(at, title, text)
        for endpoint in self._endpoints:
            if not endpoint.removed_at:
                self._check_that_stop_was_told(endpoint)
                self._check_that_outage_was_told(endpoint)
                self._check_that_dead_letters_were_told(endpoint)
        for hold in ledger.holds:
            self._check_alerts_of(hold)

    def _check_alerts_of(self, hold):
        ledger = self._ledger
        states = [each["state"] for _, each in ledger.alerts if hold.reason in each["summary"]]
        lasted = (hold.until or ledger.now) - hold.at
        least, most = lasted > HOUR + MINUTE, lasted >= HOUR
        details = f"{hold}: {states}"
        require(least <= states.count("open") <= most, "a forgotten hold alerts once", details)
        if not hold.until:
            require("closed" not in states, "a hold's alert ends with it", details)
        elif states and ledger.now - hold.until > MINUTE:
            require(states == ["open", "closed"], "a hold's alert ends with it", details)

    def _new(self, name, messages):
        seen, self._judged[name] = self._judged[name], len(messages)
        return messages[seen:]

    def _hear_of_stop(self, endpoint, channel, at, state, causes, details):
        stops = [
            each
            for each in endpoint.stops
            if each.at <= at and each.state == state and each.cause in causes
        ]
        require(stops, f"each {channel} is true", details)
        untold = [each for each in stops if not each.heard[channel]]
        require(untold, f"each {channel} comes once", details)
        untold[-1].heard[channel] += 1

    def _check_still_fails(self, endpoint, at, details):
        failures = [each for each in endpoint.failures if each <= at]
        require(failures and at - failures[0] >= TOLD_AFTER, "keeps failing", details)
        is_cured = failures[-1] not in endpoint.filter_failures and any(
            failures[-1] + 2 * SECOND < each < at - 20 * SECOND for each in endpoint.successes
        )
        require(not is_cured, "keeps failing", details)
        resumes = [stop.until for stop in endpoint.stops if stop.until and stop.until < at - SECOND]
        require(failures[-1] >= max(resumes, default=failures[-1]), "keeps failing", details)

    def _check_notice(self, at, notice):
        endpoint = self._ledger.endpoint(notice["endpoint"]["id"])
        details = notice["summary"]
        if notice["type"].endswith("failing"):
            self._check_still_fails(endpoint, at, details)
            resumes = [stop.until for stop in endpoint.stops if stop.until and stop.until < at]
            gaps = pairwise(each for each in endpoint.failures if each < at)
            after_idle_days = [later for earlier, later in gaps if later - earlier > DAY]
            restarts = [*resumes, *after_idle_days, *filter(None, [endpoint.excused_at])]
            alike = [
                then
                for then in self._times_told_failing(notice["incident_id"])
                if max((each for each in restarts if each < at), default=then) <= then <= at
            ]
            require(len(alike) == 1, "each notice comes once", details)
            return
        state, *causes = {
            "gone": ("paused", "gone"),
            "failing": ("paused", "failing"),
            "manual": ("paused", "operator"),
            "off": ("off", "gone", "operator"),
        }[notice["reason"]]
        self._hear_of_stop(endpoint, "notice", at, state, causes, details)

    def _times_told_failing(self, incident_id):
        return [
            at
            for at, each in self._ledger.notices
            if each["type"].endswith("failing") and each["incident_id"] == incident_id
        ]

    def _check_alert(self, at, alert):
        details = alert["summary"]
        require(alert["kind"] != "job.failing", "no job fails", details)
        if (alert["kind"], alert["state"]) == ("queue.old", "open"):
            is_on_hold = any(hold.at < at for hold in self._ledger.standing_holds)
            has_failed = any(each.failures for each in self._ledger.endpoints)
            require(has_failed or not is_on_hold, "a hold is no old queue", details)
        if alert["subscription_id"] is None:
            return
        endpoint = self._ledger.endpoint(alert["subscription_id"])
        if alert["kind"] == "subscription.off":
            self._hear_of_stop(endpoint, "alert", at, "off", {"gone"}, details)
        elif alert["state"] == "closed":
            return
        elif alert["kind"] == "subscription.paused":
            causes = {"gone", "failing", "operator", "customer"}
            self._hear_of_stop(endpoint, "alert", at, "paused", causes, details)
        else:
            self._check_still_fails(endpoint, at, details)

    def _check_mail(self, at, title, text):
        name, says = re.fullmatch(r"Your webhook endpoint (\S+) (.*)", title).groups()
        endpoint = next(each for each in self._ledger.endpoints if each.name == name)
        details = f"“{title}. {text}”"
        names_hold = any(hold.reason in text for hold in self._ledger.holds)
        has_own_cause = endpoint.failures or endpoint.stops
        require(has_own_cause and not names_hold, "no customer is mailed for a hold", details)
        stops = {
            "was paused": ("paused", {"gone"}),
            "was paused by our team": ("paused", {"operator"}),
            "was paused because it kept failing": ("paused", {"failing"}),
            "was turned off": ("off", {"gone", "operator"}),
        }
        if says in stops:
            self._hear_of_stop(endpoint, "mail", at, *stops[says], details)
        elif says == "was resumed":
            require(endpoint.resumed_at, "each mail is true", details)
        elif says == "will be paused":
            recent = [each for each in endpoint.successes if DAY < at - each < PAUSE_AFTER - DAY]
            require(not recent, "each mail is true", details)
        elif says == "keeps failing":
            require(at - endpoint.failures[0] >= TOLD_AFTER, "each mail is true", details)
        elif says.startswith("has missed"):
            self._check_dead_letter_mail(endpoint, at, says, details)
        else:
            self._check_recovery_mail(endpoint, at, f"{says}. {text}", details)

    def _check_dead_letter_mail(self, endpoint, at, words, details):
        self._told_deaths[endpoint] += int(re.search(r"\d+", words)[0])
        deaths = sum(at - each >= TOLD_AFTER for each in endpoint.deaths)
        require(self._told_deaths[endpoint] <= deaths, "a dead letter is mailed once", details)

    def _check_recovery_mail(self, endpoint, at, words, details):
        """The words must have been true at some moment while the mail was written or waited."""
        faults = ["it has not recovered"]
        for incident in self.incidents[endpoint]:
            for snapshot in endpoint.snapshots if incident.recovered_at else ():
                then = snapshot.at
                if max(incident.recovered_at + RELAPSE_WITHIN, at - 2 * DAY) <= then <= at + MINUTE:
                    given_up = _given_up(endpoint, incident, then)
                    faults.append(
                        _fault_in_words(words, snapshot, incident, given_up, is_over=True)
                    )
        is_forgotten = not self.incidents[endpoint] or at < self._ledger.now - RETENTION
        require(is_forgotten or None in faults, "each mail is true", f"{details}: {faults[-1]}")

    def _is_mail_overdue(self, tenant, since):
        """Mail may wait for ten minutes, or for a day after six messages."""
        ledger = self._ledger
        messages = {at for at, _, _ in ledger.mail[tenant] if at > since - DAY}
        return ledger.now - since > (DAY if len(messages) >= 6 else 0 * DAY) + 30 * MINUTE

    def _is_alert_open(self, endpoint, kind):
        alerts = [each for _, each in self._ledger.alerts if each["subscription_id"] == endpoint.id]
        return [each["state"] for each in alerts if each["kind"] == kind][-1:] == ["open"]

    def _has_just_failed_during_hold(self, endpoint):
        """Whether its first failure since a hold began is too new for notices and alerts."""
        starts = [hold.at for hold in self._ledger.standing_holds]
        failures = [at for at in endpoint.failures if at > max(starts, default=at)]
        return bool(failures) and self._ledger.now - failures[0] < ALERTS_EVERY

    def _has_just_failed_again(self, endpoint):
        """Whether its first failure since a hold's release is too new for the alerts."""
        releases = [hold.until for hold in self._ledger.holds if hold.until]
        failures = [at for at in endpoint.failures if at > max(releases, default=at)]
        return bool(failures) and self._ledger.now - failures[0] < ALERTS_EVERY

    def _check_that_stop_was_told(self, endpoint):
        stop = endpoint.stop
        if stop is None or self._ledger.now - stop.at < MINUTE:
            return
        details = f"{endpoint.name}: {stop}"
        if stop.state == "paused":
            is_open = self._is_alert_open(endpoint, "subscription.paused")
            require(is_open, "the operator hears of a pause", details)
        elif stop.cause == "gone":
            require(stop.heard["alert"], "the operator hears of an automatic change", details)
        if endpoint.customer and stop.cause != "customer":
            require(stop.heard["notice"], "the customer gets a notice", details)
            is_overdue = self._is_mail_overdue(endpoint.customer, stop.at)
            require(stop.heard["mail"] or not is_overdue, "the customer is mailed", details)

    def _check_that_dead_letters_were_told(self, endpoint):
        """The small installation's judge has the exact times and counts."""
        ledger = self._ledger
        mail = [each for each in ledger.mail[endpoint.customer] if f" {endpoint.name} " in each[1]]
        for owed in ledger.at(endpoint, "dead") if endpoint.customer else ():
            was_on_hold = any(owed.event.matches(hold.types) for hold in ledger.holds)
            if owed.event.is_addressed or was_on_hold:
                continue
            if self._is_mail_overdue(endpoint.customer, owed.changed_at + DAY + HOUR):
                is_told = any(
                    at > owed.changed_at or "missed" not in title for at, title, _ in mail
                )
                require(is_told, "nothing is given up in silence", f"{endpoint.name}: {owed}")

    def _check_that_outage_was_told(self, endpoint):
        ledger = self._ledger
        if not self.incidents[endpoint]:
            return
        incident = self.incidents[endpoint][0]
        details = f"{endpoint.name}: {incident}"
        lost = [owed for owed in endpoint.owed.values() if not owed.event.is_addressed]
        lost = [owed for owed in lost if owed.failed_at and owed.failed_at >= incident.began_at]
        streak = [at for at in self._current_streak(endpoint) if at >= (endpoint.resumed_at or at)]
        is_lasting = lost and streak and ledger.now - streak[0] > TOLD_AFTER + 2 * MINUTE
        if is_lasting and streak[-1] in endpoint.filter_failures:
            is_lasting = endpoint.has_filter
        is_lasting = is_lasting and not ledger.was_hold_in_the_way(endpoint)
        if is_lasting and self._is_down(endpoint) and not ledger.is_held(endpoint):
            if self._has_just_failed_during_hold(endpoint):
                return
            require(incident.stage == "told", "an outage is told", details)
            is_open = self._is_alert_open(endpoint, "subscription.failing")
            require(is_open or self._has_just_failed_again(endpoint), "an outage is told", details)
            if endpoint.stops and (stop := endpoint.stops[-1]).heard["notice"]:
                is_told = any(at > stop.at for at in self._times_told_failing(incident.id))
                require(is_told, "a pause is not the last word on an outage", details)
        if not (endpoint.customer and incident.recovered_at and lost):
            return
        about = [
            title
            for at, title, _ in ledger.mail[endpoint.customer]
            if at >= incident.began_at and f" {endpoint.name} " in title
        ]
        quiet_since = max(incident.recovered_at, endpoint.failures[-1]) + CALM_AFTER
        if about and self._is_mail_overdue(endpoint.customer, quiet_since):
            is_left_worried = about[-1].endswith(("keeps failing", "will be paused"))
            require(not is_left_worried, "a recovery is mailed", details)


def _in_api(url):
    """Return the API's address of the list on a page."""
    parts = urlsplit(url)
    things = parts.path.rpartition("/")[2]
    query = dict(parse_qsl(parts.query))
    query.pop("picked", None)
    if query.pop("unsent", None):
        things, query["passed_by"] = "events", query.pop("sub")
    if things == "events" and "passed_by" not in query:  # the portal's log
        things = "deliveries"
    if query.pop("show", None) == "failed":
        query |= {"state": "dlq", "discarded": "0"}
    return f"/{things}?{urlencode(query)}"


def _end_of(incident, ledger):
    return incident.recovered_at or ledger.now


def _given_up(endpoint, incident, until, now=None):
    """Count what an incident has given up, and had not been sent again by ``now``.

    After retention only the timeline's numbers are left, which include other troubles' events.
    """
    now = now or until
    entries = [each for each in endpoint.given_up if incident.began_at <= each.at <= until]
    is_aged = any(now - each.at > RETENTION for each in entries)
    return Counter(
        each.how
        for each in entries
        if is_aged or not incident.was_given_up_apart(each)
        if not each.taken_back_at or each.taken_back_at > now
    )


def _fault_in_words(words, snapshot, incident, given_up, is_over):
    """Return what is untrue in a sentence about what an endpoint lacks, or None."""
    apart = sum((counts for owed, counts in snapshot.unsent if incident.is_apart(owed)), Counter())
    places = snapshot.places - (Counter() if incident.settled_at else apart)
    if _NOTHING_AT_ALL.search(words) and apart.keys() - {"erased"}:
        return "it lacks the events of other troubles"
    surely = places["late"] + places["held"] + places["dead"] + places["to_fetch"]
    at_most = surely + places["waiting"] - places["late"]
    said = {
        name: sum(1 if number == "an" else int(number) for number in claim.findall(words))
        for name, claim in _CLAIMS.items()
    }
    if _REASSURANCE.search(words) and (surely or places["to_close"] or given_up):
        return f"it lacks {dict(places)}, and {dict(given_up)} were given up"
    if said["on_hold"] not in {0, places["on_hold"]}:
        return f"{places['on_hold']} are on hold"
    missing = said["missing"] or said["on_hold"]
    if (missing or is_over) and not surely <= missing <= at_most:
        return f"it has missed {surely}"
    if (said["discarded"] or is_over) and said["discarded"] != given_up["discarded"]:
        return f"{given_up['discarded']} were discarded"
    return None
