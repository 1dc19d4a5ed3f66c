"""The monthly report on tenants, by API and by command."""

import csv
from datetime import timedelta

import pytest

from fencepost.stats.outcomes import Outcomes, start_of_month
from support.commands import Commands
from support.dashboard import Api
from support.outcomes import add_outcomes

pytestmark = pytest.mark.slow

TICK = timedelta(minutes=1)
COLUMNS = ("tenant", "name", "deliveries", "arrived", "failed", "open", "success_rate")
ACME = dict(zip(COLUMNS, ("acme", "=Åcme", 10, 6, 2, 2, 0.75), strict=True))
IDLE = dict(zip(COLUMNS[1:], (None, 0, 0, 0, 0, None), strict=True))


@pytest.fixture
def last_month(records):
    """Return its start. Acme has deliveries at both of its edges, and just outside them."""
    now = records.value("SELECT fencepost_now()")
    since, until = start_of_month(now, -1), start_of_month(now)
    acme = records.subscription(tenant="acme").id
    records.subscription(tenant="idle")
    records.conn.execute("UPDATE webhook_tenants SET name = '=Åcme' WHERE id = 'acme'")
    records.value("SELECT webhook_publish('invoice.paid', '{}', tenant => 'unregistered')")
    counts = {
        since - TICK: Outcomes(100),
        since: Outcomes(5, 0, 2),
        until - TICK: Outcomes(1, 2),
        until: Outcomes(1000),
    }
    add_outcomes(records.conn, [(acme, at, each) for at, each in counts.items()])
    return since


def report(app, token, query="", status=200):
    path = f"/reports/tenants{query}"
    return Api(app.test_client(), {"admin": token}).call("GET", path, status=status).json


def test_api_and_command_give_every_tenant_for_the_last_whole_month(
    app, records, environ, db_url, last_month
):
    answer = report(app, records.token("viewer"))
    assert (answer["month"], answer["is_whole"]) == (f"{last_month:%Y-%m}", True)
    assert answer["data"] == [ACME, {"tenant": "idle"} | IDLE, {"tenant": "unregistered"} | IDLE]
    fencepost = Commands(environ, db_url)
    assert fencepost.json("tenant", "report", "--month", answer["month"])["data"] == answer["data"]
    assert "75.0%" in fencepost.run("tenant", "report").stdout
    lines = fencepost.run("tenant", "report", "--csv").stdout.splitlines()
    acme, *_ = csv.DictReader(lines)
    assert (acme["\ufefftenant"], acme["name"], acme["success_rate"]) == ("acme", "'=Åcme", "0.75")


def test_what_is_not_known_is_said_and_is_never_zero(app, records, last_month):
    token, known = records.token("viewer"), last_month + timedelta(days=10)
    records.conn.execute("UPDATE webhook_rollup_progress SET outcomes_since = %s", (known,))
    part = report(app, token)
    assert (part["is_whole"], part["known_since"][:10]) == (False, f"{known:%Y-%m-%d}")
    assert part["data"][0]["deliveries"] == 3
    unknown = report(app, token, f"?month={last_month - TICK:%Y-%m}")
    assert {row[name] for row in unknown["data"] for name in COLUMNS[2:]} == {None}


def test_a_bad_or_future_month_is_refused(app, records, environ, db_url):
    token = records.token("viewer")
    for month in ("2099-01", "2026-13", "2026-1", "0000-01", "March"):
        assert report(app, token, f"?month={month}", status=422)["field"] == "month"
        refusal = Commands(environ, db_url).run("tenant", "report", "--month", month, status=2)
        assert "--month" in refusal.stderr


@pytest.mark.usefixtures("last_month")
def test_a_token_gets_only_what_its_tenant_scopes_and_role_allow(app, records):
    assert report(app, records.token("viewer", tenant="acme"))["data"] == [ACME]
    report(app, records.token("viewer", scopes=["tenants"]))
    report(app, records.token("viewer", scopes=["deliveries"]), status=403)
    report(app, records.token("customer", tenant="acme"), status=403)
