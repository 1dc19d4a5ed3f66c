"""The list of deliveries as the one log: events that were not sent, and what a search forgives."""

import html
import re

import pytest

from fencepost.dashboard.ui import unsent
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.history import event_log, events
from support import factories
from support.dashboard import Api, portal_client


@pytest.fixture
def api(app, records):
    return Api(app.test_client(), {"admin": records.token("admin")})


@pytest.fixture
def send(records, keyring):
    """Publish an event, a second after the last one, and return its id."""
    clock = iter(range(-3000, 0))

    def send(event_type, tenant="acme", *, waits=False, order=None, key=None):
        conn = records.conn
        factories.pass_time(conn, next(clock))
        with conn.transaction():
            if order:
                refs, producer = {"order": order}, Producer(keyring=keyring)
                id_ = publish(conn, event_type, {}, tenant=tenant, refs=refs, producer=producer)
            else:
                query = "SELECT webhook_publish(%s, '{}', tenant => %s, idempotency_key => %s)"
                id_ = records.value(query, event_type, tenant, key)
            if not waits:
                factories.fan_out(conn)
                events.index_refs_for_search(conn, keyring, [id_])
        factories.pass_time(conn, 0)
        return str(id_)

    return send


def read(client, url):
    answer = client.get(html.unescape(url), follow_redirects=True)
    assert answer.status_code == 200
    return answer.text


def lines(records, page):
    """Return each row's event, and why it was not sent, or None for a delivery."""
    found = []
    for kind, id_, row in re.findall(r'<tr id="(row|event)-(.{36})(.*?)</tr>', page, re.DOTALL):
        if kind == "row":
            event = records.value("SELECT event_id FROM webhook_deliveries WHERE id = %s", id_)
            found.append((str(event), None))
        else:
            found.append((id_, html.unescape(re.findall(r'"strip muted">([^<]*)', row)[0])))
    return found


def walk(client, records, url, link):
    pages = []
    while url:
        page = read(client, url)
        pages.append([id_ for id_, _ in lines(records, page)])
        url = next(iter(re.findall(rf'href="([^"]+)"[^>]*>{link}<', page)), None)
    return pages


def test_events_that_went_nowhere_stand_among_deliveries_and_say_why(viewer, api, records, send):
    api.post("/event-types", json={"name": "invoice.beta", "feature": "beta"}, status=201)
    factories.pass_time(records.conn, -4000)
    records.subscription(tenant="acme", event_types=["invoice.*"])
    expected = [
        (send("order.created"), "No subscription of acme had chosen this type"),
        (send("invoice.paid"), None),
        (send("invoice.paid", "globex"), "There was no subscription of globex"),
        (send("invoice.beta"), "Its type is private, and was not open to acme"),
        (send("invoice.paid", waits=True), "It waits for a worker to create its deliveries"),
    ][::-1]
    assert lines(records, read(viewer, "/deliveries")) == expected
    assert lines(records, read(viewer, "/deliveries?unsent=1")) == [e for e in expected if e[1]]
    assert lines(records, read(viewer, "/deliveries?type=invoice.*&tenant=globex")) == [expected[2]]
    assert lines(records, read(viewer, "/deliveries?state=encrypted")) == [expected[3]]
    api.call("PATCH", "/event-types/invoice.beta", json={"feature": None}, status=200)
    assert 'data-routing="private_type"' in viewer.get(f"/events/{expected[1][0]}").text
    assert viewer.get("/deliveries?type=a%20b").status_code == 422


def test_paging_in_both_directions_meets_each_line_once(viewer, records, send):
    factories.pass_time(records.conn, -4000)
    records.subscription(tenant="acme", event_types=["sent"])
    kinds = ["sent"] * 27 + ["lost", "sent"] * 4 + ["lost"] * 27
    newest_first = [send(kind) for kind in kinds][::-1]
    forward = walk(viewer, records, "/deliveries?limit=25", "Older")
    assert forward == [newest_first[:25], newest_first[25:50], newest_first[50:]]
    backward = walk(viewer, records, "/deliveries?limit=25&before=end", "Newer")
    assert backward == [newest_first[-25:], newest_first[-50:-25], newest_first[:-50]]


def test_a_page_says_when_it_has_not_looked_at_all_events(viewer, records, send, monkeypatch):
    monkeypatch.setattr(unsent, "SCAN_LIMIT_AMONG_DELIVERIES", 3)
    monkeypatch.setattr(event_log, "TYPE_FILTER_SCAN_LIMIT", 3)
    factories.pass_time(records.conn, -4000)
    records.subscription(tenant="acme", event_types=["sent"])
    lost, *sent = (send(kind) for kind in ["lost"] + ["sent"] * 7)
    page = read(viewer, "/deliveries")
    assert [id_ for id_, _ in lines(records, page)] == sent[::-1]
    (further,) = re.findall(r'href="([^"]+)">Search further for them', page)
    assert walk(viewer, records, further, "Search further back") == [[], [], [lost]]


def test_the_log_announces_an_unsent_event_and_updates_one_that_waited(viewer, records, send):
    factories.pass_time(records.conn, -4000)
    records.subscription(tenant="acme", event_types=["sent"])
    waited = send("sent", waits=True)
    page = read(viewer, "/deliveries")
    news, rows = re.findall(r'hx-get="(/_f/deliveries/[^"]+)"', page)
    assert "new, show" not in read(viewer, news)
    records.value("SELECT webhook_publish('lost', '{}')")
    factories.fan_out(records.conn)
    assert "2 new, show" in read(viewer, news)
    assert lines(records, read(viewer, rows)) == [(waited, "It has deliveries now")]


def test_one_search_gives_the_outcome_at_each_subscription(app, viewer, api, records, send):
    factories.pass_time(records.conn, -4000)
    _, picky, off = (records.subscription(name, tenant="acme").id for name in "abc")
    api.post(f"/subscriptions/{off}/pause", json={"off": True})
    api.call("PATCH", f"/subscriptions/{picky}", json={"event_types": ["other"]})
    event = send("a.b", order="4711")
    records.conn.execute("INSERT INTO webhook_filtered VALUES (%s, %s, 'n > 1')", (event, picky))
    filtered, passed = "Filtered out: n > 1 is false", "The subscription was turned off"
    found = lines(records, read(viewer, "/search?q=4711"))
    assert sorted(found, key=str) == [(event, filtered), (event, passed), (event, None)]
    assert lines(records, read(viewer, f"/deliveries?sub={off}&unsent=1")) == [(event, passed)]
    assert lines(records, read(viewer, f"/deliveries?sub={picky}&unsent=1")) == [(event, filtered)]
    assert re.search("It was turned off.*Filtered out", read(viewer, f"/events/{event}"), re.DOTALL)
    assert "The endpoint was turned off" in read(
        portal_client(app, records), "/portal/events?q=%234711"
    )


@pytest.mark.parametrize(
    ("pasted", "tenants"),
    [
        ("#INV-9001", "ag"),
        ("inv-9001", "ag"),
        ("order “INV-9001”.", "ag"),
        ("Globex Corp #inv-9001", "g"),
        ("inv-9001 globex9", "g"),
        ("lob INV-9001", "ag"),
        ("INV-900", ""),
    ],
)
def test_search_forgives_what_people_paste(viewer, records, send, pasted, tenants):
    records.subscription(tenant="globex9-corp", event_types=["other"])
    sent = {name[0]: send("a.b", name, order="INV-9001") for name in ("acme", "globex9-corp")}
    page = viewer.get("/search", query_string={"q": pasted}, follow_redirects=True).text
    assert {id_ for id_, _ in lines(records, page)} == {sent[each] for each in tenants}
    assert re.search("this shows <q>(order:)?INV-9001" if tenants else "Try a whole ref", page)


def test_a_search_drops_no_word_in_silence(app, viewer, records, send):
    def found(text):
        page = read(viewer, f"/search?q={text}")
        return {id_ for id_, _ in lines(records, page)}, 'data-testid="left-out"' in page

    factories.pass_time(records.conn, -4000)
    records.subscription(tenant="acme")
    order, invoice = send("a.b", order="4713"), send("a.b", key="invoice-4713-sent")
    send("a.b", key="invoice-47130-sent")
    assert found("order+4713") == ({order}, False)
    for text in ("invoice+4713", "4713+Invoice", "acme+invoice+%234713"):
        assert found(text) == ({invoice}, False)
    assert found("refund+4713") == ({order}, True)
    customer = portal_client(app, records)
    page = read(customer, "/portal/events?q=invoice+4713")
    assert page.count('data-testid="line"') == 1
    assert "this shows <q>invoice-4713-sent</q>" in page
    assert 'data-testid="left-out"' in read(customer, "/portal/events?q=refund+4713")
    paid = send("a.b", key="invoice-4713-paid")
    assert found("invoice+4713")[0] >= {invoice, paid}
    assert "the key invoice-4713-paid" in read(viewer, "/dlq?q=invoice+4713")


def test_dead_letters_are_searched_by_the_reading_that_finds_some(viewer, records, send):
    sub = records.subscription(tenant="acme").id
    records.subscription(tenant="404")
    send("a.b", order="404")
    (refused,) = records.deliveries(sub)
    records.send(refused, 404)
    for path in ("/dlq?q=404", "/dlq?q=404&group=none"):
        assert "is the status 404" in " ".join(read(viewer, path).split())
    assert f"row-{refused}" in read(viewer, "/dlq?q=404&group=none")
    records.send(records.value("SELECT id FROM webhook_deliveries WHERE event_type = 'a.b'"), 404)
    assert f"row-{refused}" not in read(viewer, "/dlq?q=404&group=none")


def test_a_reference_that_exists_as_typed_is_not_respelled(viewer, records, send):
    lower, _ = (send("a.b", order=each) for each in ("inv-1", "INV-1"))
    assert [id_ for id_, _ in lines(records, read(viewer, "/search?q=inv-1"))] == [lower]


def test_a_part_of_a_key_finds_its_events_with_their_outcomes(viewer, records, send):
    factories.pass_time(records.conn, -4000)
    records.subscription(tenant="acme", event_types=["paid"])
    paid, shipped = (send(kind, key=f"order-4711-{kind}") for kind in ("paid", "shipped"))
    send("paid", key="order-4712-paid")
    page = read(viewer, "/search?q=%234711")
    assert [id_ for id_, _ in lines(records, page)] == [shipped, paid]
    (rows,) = re.findall(r'hx-get="(/_f/deliveries/rows[^"]+)"', page)
    assert "No longer matches" not in read(viewer, rows)


def test_an_endpoints_host_or_url_finds_its_deliveries(viewer, records):
    sub = records.subscription(url="https://hooks.acme.test/in?token=1").id
    longer = records.subscription("longer", url="https://hooks.acme.test.example/in").id
    (wanted,), _ = records.deliveries(sub), records.deliveries(longer)
    for pasted in ("Hooks.Acme.test", "https://hooks.acme.test/in?token=1"):
        page = viewer.get("/search", query_string={"q": pasted}, follow_redirects=True).text
        assert re.findall(r'<tr id="row-([^"]+)', page) == [str(wanted)]


def test_search_says_that_the_named_customer_has_no_such_event(viewer, records, send):
    records.subscription(tenant="oakline-dental")
    send("a.b", order="4711")
    for path in ("/search?", "/dlq?", "/dlq?group=none&"):
        assert "None of these is of oakline-dental." in read(viewer, f"{path}q=4711+oakline")


def test_a_customers_log_has_an_event_that_only_our_own_subscription_got(viewer, records, send):
    factories.pass_time(records.conn, -4000)
    records.subscription("archive", tenant="*")
    records.subscription(tenant="acme", event_types=["other"])
    expected = [(send("a.b", order="4711"), "Only subscriptions for every tenant got it")]
    for url in ("/search?q=acme+4711", "/deliveries?tenant=acme"):
        assert lines(records, read(viewer, url)) == expected
