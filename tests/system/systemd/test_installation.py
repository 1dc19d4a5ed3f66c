"""The manual's installation, on a Debian in QEMU. Its commands come from the pages."""

import json
import re
import shlex
import textwrap

import pytest

from fencepost.receiver import verify
from system.systemd import image
from system.systemd.machine import boot

SECRET = "what-the-dots-stand-for"
SURROUNDINGS = "bash tests/system/systemd/surroundings.sh"
WORKERS = "fencepost-worker@1 fencepost-worker@2"
CA = "/etc/ssl/fencepost/ca.pem"
SITE = "https://fencepost.example.com"
PSQL = "runuser -u postgres -- env -C / psql -Atv ON_ERROR_STOP=1 app"
CURL = f"curl -sS --fail-with-body --cacert {CA} -b /run/cookies -c /run/cookies"


def blocks(heading, page="production"):
    """Return the code blocks of a section."""
    text = (image.ROOT / f"docs/guides/{page}.md").read_text().replace("…", SECRET)
    section = re.search(rf"^#+ {heading}\n(.*?)(?=^##|\Z)", text, re.MULTILINE | re.DOTALL)[1]
    return [textwrap.dedent(code) for code in re.findall(r"```\w+\n(.*?) *```", section, re.DOTALL)]


def append(path, text):
    return f"cat >>{path} <<'END'\n{text}\nEND\n"


def psql(statements):
    return f"{PSQL} <<'END'\n{statements}\nEND\n"


def on_a_terminal(command, *answers):
    """Type each answer once its prompt has appeared."""
    return f"python3.14 tests/system/systemd/typist.py {shlex.join([command, *answers])}"


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    readme = (image.ROOT / "README.md").read_text()
    section = re.search(r"under systemd\.\*\*.*?```console\n(.*?)```", readme, re.DOTALL)[1]
    install, setup = re.findall(r"^\$ (.*)", section, re.MULTILINE)
    (_, trust), (send,) = blocks("Prepare the database"), blocks("Send an event")
    ports, _ = blocks("Prometheus", "monitoring")
    secret, sign_on, restart = blocks("Set it up", "single-sign-on")
    client_id = re.search(r"CLIENT_ID=(\w+)", sign_on)[1]
    url = f"postgresql://owner:{SECRET}@db/app?sslmode=verify-full&sslrootcert=/etc/ssl/db-ca.pem"
    with boot(image.build(), tmp_path_factory.mktemp("machine")) as machine:
        machine.run(f"cd ~/fencepost && {SURROUNDINGS} {SECRET}")
        machine.run(trust.removeprefix("$ ").replace(" db-ca.pem", " ~/db-ca.pem"))
        machine.run(f"(umask 027; {install.replace('sudo ', '')})")
        refusal = machine.run(f"! {setup} && ! test -e /etc/fencepost")
        machine.run(re.search(r"chmod .*", refusal)[0])
        machine.run(neighbours(client_id))
        machine.setup_output = machine.run(on_a_terminal(setup, url, "production"))
        # What this network asks for: private addresses, its own CA, and nginx.
        machine.run(
            secret
            + f"cp {CA} /usr/local/share/ca-certificates/network.crt && update-ca-certificates\n"
            + append(
                "/etc/fencepost/fencepost.conf",
                "export FENCEPOST_ALLOW_NETWORKS=10.0.0.4/32  # the receiver\n"
                f"FENCEPOST_PROXY_HOPS=1\nFENCEPOST_TRUSTED_HOSTS=fencepost.example.com\n{sign_on}",
            )
        )
        machine.run(f"systemctl edit --stdin fencepost-worker@.service <<'END'\n{ports}END")
        machine.run(restart)
        machine.run(f"{CURL} {SITE}/readyz")
        machine.run(send)
        machine.run("fencepost subscription reveal-secret orders >/srv/secret")
        machine.run("TOKEN=$(fencepost token add tests --role admin --json | grep -o 'fp_[^\"]*')")
        yield machine


def neighbours(client_id):
    return (
        "systemd-run -u neighbours -E PYTHONPATH=$PWD/tests /opt/fencepost/bin/python"
        f" -m system.systemd.neighbours {client_id} {SECRET}"
    )


def api(machine, path, body):
    headers = '-H "Authorization: Bearer $TOKEN" -H "Content-Type: application/json"'
    return machine.run(f"{CURL} {headers} {SITE}/api/v1/{path} -d @- <<'END'\n{body}\nEND")


def publish(machine, text):
    api(machine, "events/invoice.paid", f'{{"text": "{text}"}}')


def received(machine, text, times=1):
    machine.eventually(f"test $(grep -c '{text}' /srv/received) = {times}")


def wait_until_all_are_delivered(machine):
    unfinished = (
        "SELECT count(*) FROM webhooks.webhook_deliveries WHERE current_state <> 'DELIVERED'"
    )
    machine.eventually(f'{PSQL} -c "{unfinished}" | grep -x 0')


def show(machine, unit, name):
    return machine.run(f"systemctl show -P {name} fencepost-{unit}")


def assert_signed(machine, text):
    received(machine, text)
    request = json.loads(machine.run(f"grep {text} /srv/requests"))
    secret = machine.run("cat /srv/secret")
    verify(request["body"], request["headers"], secret, now=request["at"])


def test_setup_warns_of_nothing_and_prints_a_link_but_no_secret(machine):
    assert not re.search("^(warning|problem)", machine.setup_output, re.MULTILINE)
    for secret in (SECRET, *machine.run("cd /etc/fencepost; cat *keys *key; cd ~-").split()):
        assert secret not in machine.setup_output
    link = re.search(r"/login/\S+", machine.setup_output)[0]
    machine.run(f"curl -fsS --cacert {CA} {SITE}{link}")


def test_the_manuals_event_is_delivered_and_signed(machine):
    assert_signed(machine, "4200")


def test_the_database_is_reached_by_name_over_tls(machine):
    sessions = machine.run(
        psql(
            "SELECT DISTINCT split_part(application_name, ' ', 2), ssl FROM pg_stat_activity"
            " JOIN pg_stat_ssl USING (pid) WHERE usename = 'fencepost_login'"
        )
    )
    assert set(sessions.split()) == {"web|t", "worker|t"}


def test_each_worker_serves_its_metrics(machine):
    machine.run("curl -fsS 127.0.0.1:9101/metrics 127.0.0.1:9102/metrics --fail-early")


def test_expressions_run_under_the_system_call_filter(machine):
    api(
        machine,
        "subscriptions",
        '{"name": "shaped", "url": "https://example.com/shaped", "event_types": ["order.*"],'
        ' "filter": "payload.total > 100", "transform": "{\'doubled\': payload.total * 2}"}',
    )
    for total in (7, 333):
        api(machine, "events/order.placed", f'{{"total": {total}}}')
    received(machine, "doubled.*666")
    wait_until_all_are_delivered(machine)
    received(machine, "doubled")


def test_a_source_is_relayed_with_rights_on_its_table_alone(machine):
    create, grant = blocks("Add a source", "relay")
    (insert,) = blocks("Publish", "relay")
    machine.run(
        "runuser -u postgres -- env -C / createdb billing\n"
        'psql() { shift; runuser -u postgres -- env -C / psql -v ON_ERROR_STOP=1 billing "$@"; }\n'
        + create.replace("-f ", "<")
        + grant.replace("db.internal/billing", f"db/billing?sslmode=verify-full&sslrootcert={CA}")
        + insert.replace("'acme'", "NULL").replace("7", '"relayed"')
        + "unset -f psql"
    )
    received(machine, "relayed")
    machine.eventually("fencepost source list | grep '^billing  *relaying  *0 '")


def test_single_sign_on_logs_in(machine):
    machine.eventually(f"{CURL} https://example.okta.com/jwks_uri")
    provider = machine.run(f"{CURL} -o /dev/null -w '%{{redirect_url}}' {SITE}/login/sso")
    assert provider.startswith("https://example.okta.com/")
    assert "robin" in machine.run(f"{CURL} -L -d sub=u1 '{provider}' | grep -o robin")
    assert machine.run(f"{CURL} -o /dev/null -w '%{{http_code}}' {SITE}/settings") == "200"


def test_an_upgrade_restarts_cleanly(machine):
    (upgrade,) = blocks("Upgrade", "maintenance")
    before = show(machine, "worker@1", "MainPID")
    machine.run(f"cd ~/fencepost\n{upgrade}")
    assert show(machine, "worker@1", "MainPID") != before
    publish(machine, "upgraded")  # no wait: the restart returns once the dashboard has loaded
    received(machine, "upgraded")
    machine.run("journalctl -u fencepost-worker@1 -g worker.stopped")
    assert show(machine, "dashboard", "StatusText") == "Serving on 127.0.0.1:8080"


def test_a_request_that_kill_9_cuts_off_is_sent_again(machine):
    machine.run("touch /srv/hold")
    publish(machine, "killed")
    received(machine, "killed")
    machine.run(f"kill -9 $(systemctl show -P MainPID {WORKERS} fencepost-dashboard); rm /srv/hold")
    received(machine, "killed", times=2)
    wait_until_all_are_delivered(machine)
    for unit in ("worker@1", "worker@2", "dashboard"):
        machine.eventually(f"systemctl is-active fencepost-{unit}")


def test_the_watchdog_replaces_a_frozen_worker(machine):
    frozen, other = (show(machine, unit, "MainPID") for unit in ("worker@1", "worker@2"))
    machine.run(f"kill -STOP {frozen}")
    machine.eventually(f"! kill -0 {frozen} && systemctl is-active fencepost-worker@1")
    machine.run("journalctl -u fencepost-worker@1 -g 'Watchdog timeout'")
    assert show(machine, "worker@2", "MainPID") == other


def test_an_outage_shows_in_the_status_and_among_the_warnings(machine):
    status = "systemctl show -P StatusText fencepost-worker@1"
    machine.run("systemctl stop postgresql@$(ls /etc/postgresql)-main")
    try:
        machine.eventually(f"{status} | grep '^Waiting: .*10.0.0.2'")
        unready = machine.run(f"{CURL} {SITE}/readyz || true")
    finally:
        machine.run("systemctl start postgresql@$(ls /etc/postgresql)-main")
    assert '"The database cannot be reached right now."' in unready
    machine.eventually(f"{status} | grep '^Delivering as'")
    warnings = machine.run("journalctl -p warning -u 'fencepost-*' -o cat")
    assert "database.away" in warnings
    assert "web.unavailable" in warnings
    assert "level=info" not in warnings


def test_unreadable_ca_certificate_is_named_in_the_journal(machine):
    machine.run("chmod 600 /etc/ssl/db-ca.pem")
    try:
        machine.run("if systemctl start fencepost-migrate; then false; fi")
    finally:
        machine.run("chmod 644 /etc/ssl/db-ca.pem")
    machine.eventually("journalctl -p err -u fencepost-migrate -g 'db-ca.pem cannot be read'")


def test_the_status_fails_within_two_minutes_of_stopping_every_worker(machine):
    machine.eventually(f"{CURL} {SITE}/statusz")
    machine.run(f"stopped=$SECONDS; systemctl stop {WORKERS}")
    machine.eventually(f"{CURL} {SITE}/statusz | grep no_worker")
    assert int(machine.run("echo $((SECONDS - stopped))")) <= 120
    machine.run(f"systemctl start {WORKERS}")
    machine.eventually(f"{CURL} {SITE}/statusz")


def test_a_signed_event_is_delivered_after_a_reboot(machine):
    machine.reboot()
    machine.run(f"cd ~/fencepost && {SURROUNDINGS} && {neighbours('client')}")
    machine.run("""fencepost publish invoice.paid --data '"rebooted"'""")
    assert_signed(machine, "rebooted")
