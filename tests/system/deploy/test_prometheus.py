"""A Prometheus that scrapes a real Fencepost has data for every panel, and pages in an outage."""

import math
import os
import re
import signal
from contextlib import ExitStack
from dataclasses import replace
from string import Template
from types import SimpleNamespace

import psycopg
import pytest
import requests
import yaml

from support import ROOT
from support.grafana import DASHBOARD, QUERIES
from support.installation import Fencepost
from support.ports import free_port
from support.programs import Running
from support.waiting import eventually

MANUAL = (ROOT / "docs/guides/monitoring.md").read_text(encoding="utf-8")
RULES = (ROOT / "deploy/prometheus/fencepost.rules.yml").read_text(encoding="utf-8")


@pytest.fixture
def fencepost(db_url, superuser_url, environ, tmp_path):
    with psycopg.connect(superuser_url, autocommit=True) as db, ExitStack() as stack:
        yield Fencepost(environ(db_url), tmp_path, db, stack)


@pytest.fixture
def programs(fencepost):
    """A worker and a dashboard, each with its address. The dashboard's stack ends it."""
    worker = f"127.0.0.1:{free_port()}"
    with ExitStack() as stack:
        url = replace(fencepost, stack=stack).start_dashboard()
        yield SimpleNamespace(
            # Its settings forbid the receivers to tenants, which blocks their deliveries.
            worker=fencepost.start_worker(
                "one", worker_bind=worker, lease_seconds=3, tenant_allow_networks="127.0.0.2/32"
            ),
            dashboard=stack,
            addresses=(url.removeprefix("http://"), worker),
        )


@pytest.fixture
def query(fencepost, programs, tmp_path):
    """Start a Prometheus with the manual's configuration, and the rules without their waits."""
    address = f"127.0.0.1:{free_port()}"
    create_token = re.search(r"`fencepost (token add prometheus.*?)`", MANUAL)[1]
    (tmp_path / "fencepost-token").write_text(fencepost.run(*create_token.split()))
    text = re.search(r"```yaml\n(scrape_configs.*?)```", MANUAL, re.DOTALL)[1]
    config = yaml.safe_load(text)
    for job, target in zip(config["scrape_configs"], programs.addresses, strict=True):
        job.update(static_configs=[{"targets": [target]}], scrape_interval="2s")
    (tmp_path / "rules.yml").write_text(re.sub(r"for: \w+", "for: 0s", RULES))
    config |= {"rule_files": ["rules.yml"], "global": {"evaluation_interval": "1s"}}
    (tmp_path / "prometheus.yml").write_text(yaml.safe_dump(config))
    command = [
        "prometheus",
        f"--config.file={tmp_path}/prometheus.yml",
        f"--storage.tsdb.path={tmp_path}/data",
        f"--web.listen-address={address}",
    ]
    log = tmp_path / "prometheus.log"
    with Running(command, {"PATH": os.environ["PATH"]}, log), requests.Session() as session:
        session.trust_env = False
        eventually(lambda: "ready to receive" in log.read_text())

        def run(expression):
            answer = session.get(f"http://{address}/api/v1/query", params={"query": expression})
            assert answer.ok, (expression, answer.text)
            return answer.json()["data"]["result"]

        yield run


def test_every_panel_has_data(fencepost, query):
    receiver = fencepost.start_receiver("orders", "200")
    fencepost.run("subscription", "add", "orders", receiver.url, "--event-type", "invoice.*")
    variables = {"__rate_interval": "1m"}
    for variable in DASHBOARD["templating"]["list"][1:]:
        metric, label = re.fullmatch(r"label_values\((\w+), (\w+)\)", variable["query"]).groups()
        (series,) = eventually(lambda: query(metric))  # noqa: B023
        variables[variable["name"]] = series["metric"][label]
    empty = [Template(each).substitute(variables) for each in QUERIES]

    def all_have_data():
        fencepost.rows("SELECT webhook_publish('invoice.paid', '{}')")
        empty[:] = [
            each
            for each in empty
            if not any(math.isfinite(float(series["value"][1])) for series in query(each))
        ]
        return not empty

    try:
        eventually(all_have_data, within=180)
    finally:
        print("Without data:", *empty, sep="\n")


def test_a_rule_pages_when_the_database_all_workers_or_all_dashboards_are_gone(
    fencepost, programs, query, server
):
    def pages_for(*expected):
        def firing():
            return {each["metric"]["alertname"] for each in query('ALERTS{severity="page"}')}

        eventually(lambda: firing() == set(expected), within=90)

    eventually(lambda: query("fencepost_workers > 0") and query("fencepost_worker_ready"))
    pages_for()
    assert len(query('max by (health) (fencepost_subscriptions{health!="healthy"})')) == 4
    name = fencepost.db.info.dbname
    with psycopg.connect(server.superuser_url("postgres"), autocommit=True) as postgres:
        postgres.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
        postgres.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE datname = %s AND pid <> %s",
            (name, fencepost.db.info.backend_pid),
        )
        pages_for("FencepostDown", "FencepostWorkersCutOff")
        postgres.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
    pages_for()
    receiver = fencepost.start_receiver("shop", "200")
    fencepost.run("subscription", "add", "shop", receiver.url, "--tenant", "acme")
    fencepost.rows("SELECT webhook_publish('invoice.paid', '{}', tenant => 'acme')")
    pages_for("FencepostDeliveriesBlocked")
    fencepost.run("subscription", "remove", "shop", "--tenant", "acme", "--yes")
    programs.worker.send(signal.SIGTERM)
    pages_for("FencepostNoWorker")
    programs.dashboard.close()
    pages_for("FencepostDown")
