"""Incident pages and their send-missing action, and the matching API routes and commands."""

import html
import re
from contextlib import closing
from functools import partial

import pytest

from fencepost.producer import Producer
from fencepost.store.configuration import tenants
from fencepost.store.configuration.subscriptions import pause_subscription, rotate_signing_secret
from fencepost.store.health import mail
from fencepost.store.history import events
from fencepost.store.sending import discards
from fencepost.worker.jobs.health import send_notices
from fencepost.worker.loop import ReconnectingDbConnection
from support.commands import Commands
from support.dashboard import Api, assert_nothing_internal, matches, portal_client
from support.factories import pass_time
from support.transitions import make_failing, roll, track, tracker


def text(page, testid, end="</div>"):
    found = re.search(rf'data-testid="{testid}"[^>]*>(.*?){end}', page, re.DOTALL)
    return found and " ".join(html.unescape(re.sub("<[^>]+>", " ", found[1])).split())


def account(page):
    found = re.findall(
        r'"account-(\w+)">.*?class="value"(?: href="([^"]*)")?>([\d,+]+)', page, re.DOTALL
    )
    return {name: (int(count), html.unescape(url)) for name, url, count in found}


def counts(page):
    return {name: count for name, (count, _) in account(page).items()}


@pytest.fixture
def sub(records):
    return records.subscription("erp", tenant="acme").id


@pytest.fixture
def incident(records, sub):
    """Three dead letters and a retry. The endpoint lacks an older dead letter too."""
    pass_time(records.conn, -7200)
    records.dead(sub, 1)
    pass_time(records.conn, -7100)
    records.send(records.deliveries(sub)[0], 200)
    pass_time(records.conn, -1200)
    for dead in records.dead(sub, 3):
        records.answer(dead, 1, b"no such <b>route", status=404)
    pass_time(records.conn, -1190)
    found = make_failing(records, sub)
    pass_time(records.conn, 0)
    return found


def test_next_attempt_is_given_in_the_readers_zone(viewer, records, incident):
    viewer.set_cookie("fencepost_zone", "Asia/Tokyo")
    due = records.value(
        "UPDATE webhook_deliveries SET next_attempt_at = fencepost_now() + '1 hour'"
        " WHERE next_attempt_at IS NOT NULL RETURNING next_attempt_at AT TIME ZONE 'Asia/Tokyo'"
    )
    assert f"is due at {due:%Y-%m-%d %H:%M}" in viewer.get(f"/incidents/{incident}").text


def deliver_what_is_due(records):
    records.requeue()
    due = "SELECT id FROM webhook_deliveries WHERE next_attempt_at < fencepost_now() + '1 minute'"
    for (id_,) in records.conn.execute(due).fetchall():
        records.send(id_, 200)
    records.requeue()
    track(records.conn)


def test_send_missing_replays_all_missing_events_and_settles_the_incident(
    operator, post, records, incident
):
    page = operator.get(url := f"/incidents/{incident}").text
    assert text(page, "headline", "</h1>") == "acme/erp is failing"
    assert counts(page) == {"touched": 4, "arrived": 0, "waiting": 1, "dead": 3}
    assert '<blockquote class="mono">no such &lt;b&gt;route<' in page
    assert text(page, "send-missing", "</button>") == "Replay 4 events"

    for _ in range(2):  # a double click
        assert post(operator, f"{url}/send-missing", count="4", apart="1").location == url
    assert records.value("SELECT count(*) FROM webhook_replays WHERE state <> 'DRAFT'") == 1
    deliver_what_is_due(records)

    page = operator.get(f"/_f{url}").text
    assert text(page, "headline", "</h1>") == "Nothing is missing"
    assert counts(page) == {"touched": 5, "arrived": 5, "waiting": 0, "dead": 0}
    kinds = ["first_failure", "last_failure", "replay", "recovered", "settled"]
    assert re.findall(r'data-kind="(\w+)"', page) == kinds
    assert "send-missing" not in page
    assert records.value("SELECT count(*) FROM webhook_deliveries WHERE dead_at IS NOT NULL") == 0


def test_an_older_dead_letter_is_named_apart_and_stays_unless_it_is_ticked(
    app, operator, post, records, incident
):
    older, day = records.conn.execute(
        "SELECT id, (dead_at AT TIME ZONE 'UTC')::date FROM webhook_deliveries ORDER BY id"
    ).fetchone()
    post(operator, f"{(url := f'/incidents/{incident}')}/send-missing", count="4")
    deliver_what_is_due(records)
    dead = "SELECT array_agg(id) FROM webhook_deliveries WHERE current_state <> 'DELIVERED'"
    assert records.value(dead) == [older]

    for client, root, noun in (
        (operator, "", "dead letter"),
        (portal_client(app, records), "/portal", "event"),
    ):
        page = client.get(root + url).text
        assert text(page, "headline", "</h1>") == "This outage lost nothing"
        assert counts(page) == {"touched": 4, "arrived": 4, "waiting": 0, "dead": 0}
        assert text(page, "apart", "</p>").endswith(f"lacks 1 older {noun} from {day} .")
        link = re.search(r'data-testid="apart".*?href="([^"]+)"', page, re.DOTALL)[1]
        assert matches(client, html.unescape(link)) == "1"
        assert re.search(r'name="apart"\s+value="1" required', page)
    assert text(operator.get("/overview").text, "unsettled") is None
    api = Api(app.test_client(), {"admin": records.token("admin")})
    assert api.get(url)["account"]["dead"] == 1

    post(operator, f"{url}/discard-missing", count="0")
    assert records.value("SELECT count(*) FROM webhook_discards") == 0
    assert api.post(f"{url}/send-missing", json={})["replay"]["eligible"] == 1


@pytest.mark.parametrize("button", ["send-missing", "discard-missing"])
def test_an_event_that_dies_after_its_incident_stays_in_it(
    app, operator, post, records, sub, incident, button
):
    def find(condition):
        return records.value(
            f"SELECT array_agg(id ORDER BY id) FROM webhook_deliveries WHERE {condition}"
        )

    older, replayed, discarded, _ = find("dead_at IS NOT NULL")
    (retried,) = find("current_state = 'RETRIED'")
    pass_time(records.conn, -1180)
    records.send(records.deliveries(sub)[0], 200)
    for seconds in (-1100, -60):
        pass_time(records.conn, seconds)
        track(records.conn)
    assert records.value("SELECT closed_at FROM webhook_incidents WHERE id = %s", incident)
    api = Api(app.test_client(), {"admin": records.token("admin")})
    affected = api.get(url := f"/incidents/{incident}")["account"]["affected"]

    pass_time(records.conn, 0)
    records.send_again(replayed)
    records.send(replayed, 404)
    records.discard(retried)
    records.discard(discarded)
    (later,) = records.dead(sub, 1)
    assert api.get(url)["account"]["affected"] == affected
    for client, root in ((operator, ""), (portal_client(app, records), "/portal")):
        page = client.get(root + url).text
        assert counts(page).items() >= {"touched": affected, "dead": 2, "discarded": 2}.items()
        for count, link in account(page).values():
            assert not count or matches(client, link) == str(count), link
        links = re.findall(r'href="([^"]*part=(?:older|later)[^"]*)"', page)
        assert [matches(client, html.unescape(link)) for link in links] == ["1", "1"]

    post(operator, f"{url}/{button}", count="2")
    records.requeue()
    with records.conn.transaction():
        while running := discards.lock_running_discard(records.conn):
            discards.run_discard_batch(records.conn, running)
    assert find("dead_at IS NOT NULL AND discarded_at IS NULL") == [older, later]


def test_a_settled_incident_keeps_an_event_that_is_sent_again(
    app, operator, post, records, incident
):
    def check(arrived, discarded):
        for client, root in ((operator, ""), (portal_client(app, records), "/portal")):
            page = client.get(root + url).text
            assert not re.search("discarded|cancelled", text(page, "headline", "</h1>"))
            expected = {"touched": 5, "arrived": arrived, "waiting": 0, "dead": 0}
            assert counts(page) == expected | ({"discarded": discarded} if discarded else {})
            for count, link in account(page).values():
                assert not count or matches(client, link) == str(count), link

    url = f"/incidents/{incident}"
    older, resent, discarded, _ = records.value(
        "SELECT array_agg(id ORDER BY id) FROM webhook_deliveries WHERE dead_at IS NOT NULL"
    )
    records.discard(discarded)
    post(operator, f"{url}/send-missing", count="3", apart="1")
    deliver_what_is_due(records)
    for seconds in (100, 1100):
        pass_time(records.conn, seconds)
        track(records.conn)
    assert records.value(
        "SELECT settled_at < closed_at FROM webhook_incidents WHERE id = %s", incident
    )

    pass_time(records.conn, 1200)
    for id_ in (older, resent, discarded):
        records.send_again(id_)
    # A later bulk replay would take the delivery over.
    records.conn.execute("UPDATE webhook_deliveries SET replay_id = NULL WHERE id = %s", (older,))
    check(arrived=4, discarded=1)
    records.send(older, 200)
    records.send(resent, 404)
    records.discard(resent)
    records.send(discarded, 200)
    check(arrived=5, discarded=0)


def test_each_count_opens_exactly_its_deliveries(app, viewer, records, incident):
    dead = "SELECT id FROM webhook_deliveries WHERE dead_at IS NOT NULL ORDER BY id DESC OFFSET %s"
    records.discard(records.value(dead, 0))
    records.send_again(arrived := records.value(dead, 1))
    records.send(arrived, 200)
    expected = {"touched": 4, "arrived": 1, "waiting": 1, "dead": 1, "discarded": 1}
    for client, root in ((viewer, ""), (portal_client(app, records), "/portal")):
        page = client.get(f"{root}/incidents/{incident}").text
        assert counts(page) == expected
        for count, url in account(page).values():
            assert matches(client, url) == str(count), url


def test_dashboard_and_portal_pages_link_to_the_incident(app, viewer, records, sub, incident):
    link = f"/incidents/{incident}"
    for path in ("/overview", "/incidents", f"/subscriptions/{sub}", "/tenants/acme"):
        assert link in viewer.get(path).text, path
    assert viewer.get(f"/incidents/latest?sub={sub}").location == f"{link}?sub={sub}"
    customer = portal_client(app, records)
    for path in ("/portal/subscriptions", f"/portal/subscriptions/{sub}", "/portal/incidents"):
        assert link in customer.get(path).text, path


def test_a_recovered_incident_needs_attention_until_nothing_is_missing(
    viewer, records, sub, incident
):
    records.send(records.deliveries(sub)[0], 200)
    pass_time(records.conn, 1000)
    track(records.conn)
    assert "events are still missing" in text(viewer.get("/overview").text, "unsettled", "</li>")
    page = viewer.get(f"/incidents/{incident}").text
    assert text(page, "headline", "</h1>") == "acme/erp works again, but has missed 4 events"
    assert "send-missing" not in page  # viewers have no button
    missing = "SELECT id FROM webhook_deliveries WHERE current_state <> 'DELIVERED'"
    for (id_,) in records.conn.execute(missing).fetchall():
        records.discard(id_)
    track(records.conn)
    assert text(viewer.get("/overview").text, "unsettled") is None


def test_timeline_shows_edits_notices_and_mail(
    app, viewer, records, sub, db_url, keyring, endpoint_keyring
):
    db = records.conn
    with db.transaction():
        tenants.create_tenant(db, "acme", {"contacts": ["ops@acme.test"]}, actor="test")
        rotate_signing_secret(db, endpoint_keyring, sub, actor="user hidden-dana")
    records.subscription("other", tenant="acme", event_types=["fencepost.endpoint.*"])
    incident = make_failing(records, sub)
    pass_time(db, 700)
    with closing(ReconnectingDbConnection(db_url, name="test")) as link:
        send_notices(link, Producer(keyring), incidents=tracker(link), operators=())
    db.execute("UPDATE webhook_mail SET attempts = 1, last_error = 'hidden-relay said no'")
    with db.transaction():
        pause_subscription(db, sub, actor="user hidden-dana", reason="hidden-reason")
    track(db)

    story = text(viewer.get(f"/incidents/{incident}").text, "story", "</ol>")
    for said in (
        "User hidden-dana rotated the signing secret.",
        "A notice went to acme's other endpoint.",
        "An e-mail to ops@acme.test has not left yet, and is tried again.",
        "Hidden-relay said no.",
        "User hidden-dana paused it.",
    ):
        assert said in story
    page = portal_client(app, records).get(f"/portal/incidents/{incident}").text
    assert_nothing_internal(page, "idden-")
    story = text(page, "story", "</ol>")
    for said in ("your server answered 503", "ops@acme.test has not left yet", "We paused it."):
        assert said in story


@pytest.mark.parametrize("role", ["viewer", "operator", "admin"])
def test_only_admins_see_an_alerts_mail_recipients(app, as_role, records, incident, role):
    item = {"title": "erp is failing", "is_good": False, "incident_id": str(incident)}
    mail.queue_mail_for_operators(records.conn, ["oncall@a.test", "oncall@b.test"], [item])
    records.conn.execute("UPDATE webhook_mail SET last_error = '450 <oncall@a.test> is busy'")
    reader, api = as_role(role), {"Authorization": f"Bearer {records.token(role)}"}
    for answer in (
        reader.get(f"/incidents/{incident}"),
        reader.get(f"/_f/incidents/{incident}"),
        app.test_client().get(f"/api/v1/incidents/{incident}", headers=api),
    ):
        assert ("oncall@" in answer.text) == (role == "admin")
        assert ("to the operators has not left" in answer.text) == (role != "admin")


def test_incident_page_says_when_the_tenant_was_not_notified(viewer, incident, db_url, keyring):
    with closing(ReconnectingDbConnection(db_url, name="test")) as link:
        send_notices(link, Producer(keyring), incidents=tracker(link))
    assert "Nobody at acme was told" in viewer.get(f"/incidents/{incident}").text


def test_customer_can_send_missing_events_only_for_its_own_incident(app, records, sub, incident):
    records.send(records.deliveries(sub)[0], 410)
    track(records.conn)
    (held,) = records.deliveries(sub)
    url = f"/portal/incidents/{incident}"
    stranger = portal_client(app, records, records.subscription(tenant="globex").tenant)
    assert stranger.get(url).status_code == stranger.post(f"{url}/send-missing").status_code == 404
    assert str(incident) not in stranger.get("/portal/incidents").text
    assert matches(stranger, f"/portal/events?incident={incident}") == "0"

    customer = portal_client(app, records)
    assert text(customer.get(url).text, "send-missing", "</button>") == "Resume and replay 6 events"
    assert customer.post(f"{url}/send-missing").status_code == 303
    deliver_what_is_due(records)
    assert text(customer.get(url).text, "headline", "</h1>") == "Nothing is missing"
    assert (
        records.value("SELECT current_state FROM webhook_deliveries WHERE id = %s", held)
        == "DELIVERED"
    )


def test_send_missing_gets_409_if_all_events_were_erased(operator, post, records, sub):
    records.dead(sub, 2)
    track(records.conn)
    with records.conn.transaction():
        for (event,) in records.conn.execute("SELECT id FROM webhook_events").fetchall():
            events.erase_event(records.conn, event, actor="test")
    url = operator.get("/incidents/latest").location
    refused = post(operator, f"{url}/send-missing")
    assert (refused.status_code, "2 events were erased" in refused.text) == (409, True)


def test_incident_api_and_command_return_the_same_data(
    app, records, sub, incident, environ, db_url
):
    api, command = (
        Api(app.test_client(), {"admin": records.token("admin")}),
        Commands(environ, db_url),
    )
    listed = api.get(f"/incidents?sub={sub}&unsettled=1")["data"]
    assert listed == command.json("incident", "list", "--tenant", "acme")["data"]
    assert [(each["id"], each["stage"], each["cause"]) for each in listed] == [
        (str(incident), "failing", "http_5xx")
    ]
    assert (
        api.get("/incidents?tenant=globex")["data"] == api.get("/incidents?from=-5m")["data"] == []
    )
    shown = api.get(f"/incidents/{incident}")
    assert shown == command.json("incident", "show", incident)
    assert (shown["account"]["dead"], shown["summary"]) == (4, "acme/erp is failing")
    assert "4 events and 1 from other times" in command.run("incident", "list").stdout
    assert "First failure" in command.run("incident", "show", incident).stdout

    narrow = {"Authorization": f"Bearer {records.token('operator', scopes=['incidents'])}"}
    send = partial(api.call, "POST", f"/incidents/{incident}/send-missing")
    assert "replays" in send(headers=narrow, status=403).json["detail"]
    sent = send(status=200).json
    assert (sent["resumed"], sent["replay"]["eligible"]) == (False, 5)
    assert command.json("incident", "send-missing", incident) == sent


def test_a_replay_can_take_the_dead_letters_of_an_incidents_account(app, records, incident):
    api = Api(app.test_client(), {"admin": records.token("admin")})
    scope = {"incident": str(incident), "account": "dead"}
    assert api.post("/replays", json={"filter": scope}, status=201)["eligible"] == 4


def test_a_replay_that_fails_again_is_on_the_timeline(operator, post, records, incident):
    url = f"/incidents/{incident}"
    post(operator, f"{url}/send-missing")
    assert "send-missing" not in operator.get(url).text
    records.conn.execute("UPDATE webhook_replays SET failed = 3 WHERE state = 'RUNNING'")
    assert "3 failed again." in operator.get(url).text


@pytest.mark.usefixtures("incident")
def test_the_navigation_counts_the_readers_open_incidents(app, viewer, records, sub):
    def shown(client, path):
        return re.findall(r", open: ?</span>(\d+)", client.get(path).text)

    make_failing(records, records.subscription(tenant="globex").id)
    customer = portal_client(app, records)
    for path in ("/replays", "/_f/nav/incidents"):
        assert shown(viewer, path) == ["2"]
        assert shown(customer, f"/portal{path}") == ["1"]
    records.send(records.deliveries(sub)[0], 200)
    pass_time(records.conn, 60)
    track(records.conn)
    assert shown(viewer, "/replays") == ["1"]
    assert shown(customer, "/portal/replays") == []


def test_each_count_by_type_and_cause_opens_exactly_its_rows(app, viewer, records, sub, incident):
    *refunds, silent, _untried = records.deliveries(sub, 5, event_type="refund.created")
    pass_time(records.conn, 1)  # an untried delivery counts once it has waited
    for id_ in refunds:
        records.send(id_, 404)
    records.send_again(refunds[0])
    records.send(refunds[0], 200)
    records.conn.execute(
        "UPDATE webhook_deliveries SET last_error = 'timeout' WHERE id = %s", [silent]
    )
    records.dead(records.subscription("other", tenant="acme").id, 1)
    for client, root in ((viewer, ""), (portal_client(app, records), "/portal")):
        page = client.get(f"{root}/incidents/{incident}").text
        assert text(page, "by-type", "</table>").endswith("1 2 2 invoice.paid \N{EN DASH} 1 3")
        assert "404" in text(page, "by-cause", "</table>")
        links = re.findall(r'href="([^"]*(?:type|code)=[^"]*)">(\d+)<', page)
        assert len(links) == 8
        for url, count in links:
            assert matches(client, html.unescape(url)) == count, url


def test_the_chart_shows_only_its_endpoint(app, viewer, records, incident):
    records.dead(records.subscription("other", tenant="acme").id, 1)
    records.conn.execute("UPDATE webhook_rollup_progress SET begun_at = 'epoch'")
    roll(records.conn)
    page = viewer.get(f"/incidents/{incident}").text
    assert "; 3 became dead letters" in page
    (url,) = set(re.findall(r'href="([^"]*counted=dead)"', page))
    assert matches(viewer, html.unescape(url)) == "3"
    page = portal_client(app, records).get(f"/portal/incidents/{incident}").text
    assert "; 3 failed for good" in page
    assert_nothing_internal(page, "counted=", "/discards")


@pytest.mark.parametrize("role", ["viewer", "operator", "admin"])
def test_full_url_and_buttons_depend_on_the_role(as_role, records, role):
    sub = records.subscription(url="https://erp.example.test/in?token=hidden-token").id
    records.dead(sub, 1)
    page = as_role(role).get(f"/_f/incidents/{make_failing(records, sub)}").text
    assert "erp.example.test" in text(page, "address")
    for part in ("hidden-token", f"{sub}/edit"):
        assert (part in page) == (role == "admin")
    for part in ("/confirm/test", "/discard-missing", "discard-waiting"):
        assert (part in page) == (role != "viewer")


def test_discard_waiting_button_drafts_only_the_incidents_waiting_deliveries(
    operator, post, records, incident
):
    records.deliveries(records.subscription("other").id)
    page = operator.get(f"/incidents/{incident}").text
    (scope,) = re.findall(r'name="filter" value="([^"]*)"', page)
    post(operator, "/discards", all="1", filter=html.unescape(scope))
    assert records.value("SELECT eligible FROM webhook_discards") == 1


def test_incident_list_counts_missing_and_erased_events(
    app, viewer, records, sub, incident, monkeypatch
):
    def lacks(client, root=""):
        return text(client.get(f"{root}/incidents").text, f"lacks-{incident}", "</td>")

    assert lacks(viewer) == "4 events and 1 from other times"
    api = Api(app.test_client(), {"admin": records.token("admin")})
    api.post(f"/subscriptions/{sub}/pause", json={"off": True})
    records.conn.execute("SELECT webhook_publish_json('invoice.paid', '{}', tenant => 'acme')")
    with records.conn.transaction():
        event = records.value("SELECT event_id FROM webhook_deliveries ORDER BY id LIMIT 1")
        events.erase_event(records.conn, event, actor="test")
    assert (
        lacks(viewer)
        == lacks(portal_client(app, records), "/portal")
        == "5 events and 1 from other times"
    )
    monkeypatch.setattr("fencepost.store.history.deliveries.QUICK_COUNT_CAP", 0)
    assert lacks(viewer) == "5 events and 1 from other times"
    monkeypatch.setattr("fencepost.store.history.deliveries.MAX_ROWS_COUNTED", 0)
    assert lacks(viewer) == "at least 2 events"
