"""A command that meets the schema of an earlier release works, or says to migrate."""

import pytest
from click.testing import CliRunner

from fencepost.cli.root import cli
from support.dumps import RELEASES, Dump
from support.host_app import as_login, run

COMMANDS = """
    compression show
    delivery list
    delivery show {delivery}
    dlq discard --dry-run
    dlq list
    dlq replay --dry-run
    environment show
    event show {event}
    event-type list
    export
    hold list
    incident list
    keys list
    replay list
    search order
    source list
    stats
    subscription list
    subscription show {subscription}
    tenant list
    token list
    user list
    verify
    compression off
    delivery replay {delivery}
    dlq replay --yes
    hold start --reason test
    subscription pause {subscription}
    tenant add new
    tenant show new
    token add new --role viewer
"""


@pytest.fixture
def empty_url(fresh_database):
    with fresh_database("template0") as url:
        yield url


@pytest.mark.slow
@pytest.mark.parametrize("release", [RELEASES[0], RELEASES[-1]])
def test_commands_work_or_say_to_migrate(release, empty_url, environ):
    dump = Dump(release)
    dump.restore(empty_url)
    (delivery,) = run(
        as_login(empty_url, "postgres"),
        "SELECT json_build_object('delivery', id, 'event', event_id, 'subscription',"
        " subscription_id) FROM webhook_deliveries WHERE current_state = 'DELIVERED' LIMIT 1",
    )
    env = environ(empty_url, **dump.record["settings"])
    failures = {}
    for line in COMMANDS.strip().splitlines():
        result = CliRunner().invoke(cli, line.format(**delivery).split(), env=env)
        if result.exit_code and "fencepost migrate" not in result.stderr:
            failures[line.strip()] = result.stderr or result.exception
    assert failures == {}
