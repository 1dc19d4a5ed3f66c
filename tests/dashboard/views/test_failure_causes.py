"""Pages show which subscriptions fail, since when, and whether sender or receiver is at fault."""

import html
import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import psycopg
import pytest

from fencepost.deliveries.dead_letters import DeadGroups, DeadLetterTally
from fencepost.deliveries.explanation import describe_trail_row
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import Cause, State
from fencepost.health.causes import causes_from_tallies
from fencepost.health.incidents import FAILURES_TO_OPEN_INCIDENT
from fencepost.models import ErrorClass
from fencepost.store.configuration.tenants import get_tenant, read_health_and_erasure
from fencepost.store.connections import confine_to_tenant
from fencepost.store.history.timelines import read_detailed_delivery
from fencepost.store.sending.settlements import LeaseOutcome, record_lease_outcomes
from fencepost.store.sending.workers import read_endpoint_slowdowns
from fencepost.store.statistics import endpoints
from fencepost.worker.worker import Worker
from support.dashboard import assert_nothing_internal, matches, portal_client
from support.factories import publish, subscribe
from support.receiver import Answer, Receiver
from support.transitions import make_failing, roll, track
from support.waiting import eventually
from support.workers import WorkerThread

pytestmark = pytest.mark.slow


def part(page, testid):
    found = re.search(rf'<(\w+)[^>]* data-testid="{testid}"[^>]*>(.*?)</\1>', page, re.DOTALL)
    return found[2] if found else ""


def words(markup):
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", markup)).split())


def names(page):
    return re.findall(r"<a data-main [^>]*>(?:<bdi>)?([^<]*)", page)


def fail(records, sub, error, *, is_dead=False, is_sent=True):
    (id_,) = records.deliveries(sub)
    lease = records.claim(id_)
    if is_sent:
        records.attempt(lease)
    state = State.ATTEMPTED if is_sent else State.LEASED
    if is_dead:
        cause = Cause.REJECT if is_sent else Cause.REFUSE
        outcome = LeaseOutcome(lease, state, cause, error=error, reason=error)
    else:
        outcome = LeaseOutcome(lease, state, Cause.RETRY, error=error, delay=timedelta(hours=1))
    record_lease_outcomes(records.conn, [outcome], worker_id=lease.worker_id)
    track(records.conn)
    return id_


def time_out(records, sub):
    fail(records, sub, ErrorClass.TIMEOUT)
    records.beat()
    records.conn.execute(
        "INSERT INTO webhook_slowdowns (subscription_id, worker_id, since, share, error)"
        " VALUES (%s, 'worker-a', fencepost_now(), 1, 'timeout')",
        (sub,),
    )


def test_a_receiver_that_times_out_is_shown_as_slowed_down_and_failing(
    viewer, records, db_url, settings, endpoint_keyring
):
    with Receiver(Answer(hold=True)) as receiver:
        sub, _ = subscribe(records.conn, endpoint_keyring, receiver.url, deadline_seconds=1)
        publish(records.conn, "order.paid", 200)
        with WorkerThread(Worker(settings(db_url))):

            def row():
                text = words(part(viewer.get("/subscriptions").text, f"row-{sub}"))
                return re.search("Failing began ", text) and read_endpoint_slowdowns(
                    records.conn, [sub]
                )

            eventually(row)
            page = viewer.get(f"/subscriptions/{sub}").text
            settings_page = viewer.get(f"/subscriptions/{sub}?tab=settings").text
            with psycopg.connect(db_url) as holder:  # the lock keeps the worker from claiming it
                ((untried,),) = holder.execute(
                    "SELECT id FROM webhook_deliveries WHERE current_state = 'ENCRYPTED'"
                    " LIMIT 1 FOR UPDATE"
                )
                delivery = words(viewer.get(f"/deliveries/{untried}").text)
            receiver.release()
    assert re.search(r"No answer in time.* Backlog: 200, ", words(part(page, "slowed")))
    assert words(part(settings_page, "limits")).endswith("in flight per worker for now")
    assert words(part(page, "last-success")) == "none known"
    assert re.search(r"slowed down to \d in flight .* because of timeout. Backlog: 200", delivery)
    assert "free slot" not in delivery


def test_a_customer_learns_why_a_delivery_waits(app, records):
    sub = records.subscription(tenant="acme").id
    time_out(records, sub)
    waiting, _ = records.deliveries(sub, 2)
    customer = portal_client(app, records)
    for path in (f"deliveries/{waiting}", f"subscriptions/{sub}"):
        page = customer.get(f"/portal/{path}").text
        assert_nothing_internal(page)
        assert re.search(r"did not answer in time, so .* Backlog: 3", words(page))
    for _ in range(FAILURES_TO_OPEN_INCIDENT):
        fail(records, sub, ErrorClass.TIMEOUT)
    page = customer.get(f"/portal/subscriptions/{sub}").text
    link = html.unescape(re.search(r'href="([^"]+)">deliveries since it began', page)[1])
    assert str(waiting) in customer.get(link, follow_redirects=True).text


def test_each_failure_cause_is_one_row_that_lists_and_replays_its_deliveries(
    operator, post, records
):
    for number in range(4):
        sub = records.subscription(f"s{number}", url=f"https://h{number}.example.test/").id
        fail(records, sub, ErrorClass.DNS)
        if number:
            fail(records, sub, ErrorClass.DNS, is_dead=True)
    fail(records, sub, ErrorClass.TLS)
    page = operator.get("/dlq").text
    row = part(page, "cause-dns-0")
    assert re.match(
        r"The host name was not found Unclear\. Nothing shows yet [^.]+\."
        r" 4 subscriptions on 4 hosts have 3 dead letters \. 4 are still being tried",
        words(row),
    )
    assert words(part(page, "cause-tls-0")).startswith(
        "The secure connection failed Unclear. Nothing shows yet"
    )
    *_, dead, retrying = (html.unescape(url) for url in re.findall(r'href="([^"]+)', row))
    assert (matches(operator, retrying), matches(operator, dead)) == ("4", "3")
    for scope in re.findall(r'name="filter" value="([^"]+)', row):
        post(operator, "/replays", all="1", choose="dead", filter=html.unescape(scope))
    assert records.value("SELECT array_agg(eligible ORDER BY created_at) FROM webhook_replays") == [
        4,
        3,
    ]
    answers = words(operator.get(f"/subscriptions/{sub}").text)
    assert "The host name was not found 2 The secure connection failed 1" in answers


@pytest.mark.parametrize(
    ("error", "status", "hosts", "minutes_apart", "verdict"),
    [
        ("timeout", 0, "abcde", 1, "Unclear"),
        ("timeout", 0, "abcde", 60, "Likely them"),
        ("timeout", 0, "aaaaa", 1, "Likely them"),
        ("http_5xx", 500, "abc", 1, "Likely them"),
        ("http_4xx", 403, "abcde", 1, "Unclear"),
        ("crash_loop", 0, "a", 1, "Us"),
        ("filter_failed", 0, "abc", 1, "Settings"),
    ],
)
def test_blame_depends_on_the_error_hosts_and_timing(error, status, hosts, minutes_apart, verdict):
    origins = {uuid4(): f"https://{host}.test:{8000 + n}" for n, host in enumerate(hosts)}
    start, step = datetime(2026, 1, 1, tzinfo=UTC), timedelta(minutes=minutes_apart)
    tallies = [
        DeadLetterTally(id_, error, status, 1, start + n * step, start + n * step)
        for n, id_ in enumerate(origins)
    ]
    (cause,) = causes_from_tallies(tallies, [], origins)
    assert (cause.blame_and_hint[0], cause.first_failure_at) == (verdict, start)


def test_a_test_event_is_not_the_last_success(records):
    sub = records.subscription(tenant="acme").id
    records.send(*records.deliveries(sub, event_type="fencepost.test"), 200)
    roll(records.conn)
    assert endpoints.read_failure_streaks(records.conn, [sub])[sub].last_success_at is None
    assert (
        read_health_and_erasure(records.conn, get_tenant(records.conn, "acme")).last_success_at
        is None
    )


def test_the_success_of_an_old_delivery_after_an_incident_is_known_to_the_second(records):
    conn, sub = records.conn, records.subscription(tenant="acme").id
    (old,) = records.deliveries(sub)
    make_failing(records, sub)
    records.deliveries(sub, 1000)
    records.send(old, 200)
    track(conn)
    exact = records.value("SELECT updated_at FROM webhook_deliveries WHERE id = %s", old)
    for found in (
        endpoints.read_failure_streaks(conn, [sub])[sub].last_success_at,
        read_health_and_erasure(conn, get_tenant(conn, "acme")).last_success_at,
    ):
        assert found
        assert abs(exact - found) < timedelta(seconds=0.1)


def test_a_last_success_is_found_behind_many_newer_deliveries(viewer, records):
    sub, idle = records.subscription(tenant="acme").id, records.subscription("idle").id
    (first,) = records.deliveries(sub)
    records.send(first, 200)
    exact = records.value("SELECT updated_at FROM webhook_deliveries")
    streaks = endpoints.read_failure_streaks(records.conn, [sub, idle])
    assert (streaks[sub].last_success_at, streaks[idle].last_success_at) == (exact, None)
    for _ in range(FAILURES_TO_OPEN_INCIDENT):
        fail(records, sub, ErrorClass.TLS)
    records.deliveries(sub, endpoints.LAST_RESULT_SCAN_LIMIT)
    roll(records.conn)
    found = endpoints.read_failure_streaks(records.conn, [sub])[sub].last_success_at
    assert timedelta() <= exact - found < timedelta(minutes=2)
    row = part(viewer.get("/tenants").text, "tenant")
    assert re.search('data-testid="failing-since">[^<]*<time', row)
    assert re.search('data-label="Last success"[^>]*><time', row)


def test_lists_sort_by_backlog_and_search_by_substring(viewer, records):
    for name, count in (("a-shop", 1), ("b-100%", 0), ("c-Shop-eu", 3)):
        records.deliveries(records.subscription(name, tenant=name.rstrip("%")).id, count)
    for path, field, full in (("subscriptions", "q", "b-100%"), ("tenants", "find", "b-100")):
        assert names(viewer.get(f"/{path}?sort=waiting").text) == ["c-Shop-eu", "a-shop", full]
        assert names(viewer.get(f"/{path}?{field}=SHO").text) == ["a-shop", "c-Shop-eu"]
        assert names(viewer.get(f"/{path}?{field}=_").text) == []
        assert viewer.get(f"/{path}?{field}=%00").status_code == 422


def test_bound_caller_sees_only_its_tenants_failure_causes(records):
    for tenant in ("acme", "globex"):
        fail(records, records.subscription(tenant=tenant).id, ErrorClass.DNS)
    with records.conn.transaction():
        confine_to_tenant(records.conn, "acme")
        everything = DeliveryFilter(is_bound=True)
        (cause,) = endpoints.read_ranked_failure_causes(
            records.conn, everything, DeadGroups([])
        ).rows
    assert (cause.subscription_count, cause.retrying) == (1, 1)


def test_filter_failure_is_explained_as_no_request_sent(records):
    sub = records.subscription().id
    id_ = fail(records, sub, ErrorClass.FILTER_FAILED, is_dead=True, is_sent=False)
    causes = read_detailed_delivery(records.conn, id_).explanation.causes
    assert causes[0] == "No request was sent because of filter_failed."
    end = replace(
        read_detailed_delivery(records.conn, id_).timeline.rows[-1], detail={"reason": "filtered"}
    )
    assert describe_trail_row(end) == "Closed without a request, which is not a failure"


@pytest.mark.parametrize("home", ["", "/portal"])
def test_rotation_with_zero_overlap_expires_every_old_secret(app, admin, post, records, home):
    sub = records.subscription(tenant="acme").id
    customer = portal_client(app, records)
    path = f"{home}/subscriptions/{sub}"
    assert (
        "If it has leaked"
        in (customer if home else admin).get(f"{path}/confirm/rotate-secret").text
    )
    for seconds, valid in (("86400", 2), ("3600", 3), ("0", 1)):
        if home:
            customer.post(f"{path}/rotate-secret", data={"overlap_seconds": seconds})
        else:
            post(admin, f"{path}/rotate-secret", overlap_seconds=seconds)
        signing = "SELECT count(*) FROM webhook_signing_secrets WHERE "
        signing += "(expires_at <= fencepost_now()) IS NOT TRUE"
        assert records.value(signing) == valid
