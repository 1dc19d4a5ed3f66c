"""An overview on which nothing happens causes at most 200 statements a minute."""

import html
import re

import psycopg
import pytest

from fencepost.dashboard.live import _QUIET_EXTRA_INTERVALS, PollTargets
from fencepost.dashboard.views.live import _MAX_TICK_INTERVAL_SECONDS
from support.transitions import roll

POLL_SECONDS = 0.5 * (1 + _QUIET_EXTRA_INTERVALS)
PER_TRANSACTION = 3  # the pool's ping, BEGIN and the end


@pytest.fixture
def statements(monkeypatch):
    made, execute = [], psycopg.Cursor.execute

    def note(cursor, query, *args, **options):
        made.append(query)
        return execute(cursor, query, *args, **options)

    monkeypatch.setattr(psycopg.Cursor, "execute", note)
    return made


def test_polls_and_ticks_stay_within_the_budget(viewer, records, source, statements):
    records.beat()
    records.send(records.deliveries(records.subscription().id)[0], 200)
    roll(records.conn)
    page = viewer.get("/overview").text
    url, digest = re.search(r'hx-get="([^"]+)"[^>]*data-digest="([^"]+)"', page).groups()
    source.poll_changes(PollTargets())

    statements.clear()
    assert not source.poll_changes(PollTargets()).ticked
    of_poll = len(statements)
    statements.clear()
    tiles = viewer.get(html.unescape(url)).text
    of_tick = len(statements) + 3 * PER_TRANSACTION

    assert f'data-digest="{digest}"' in tiles, "the other regions would be refreshed too"
    assert 0 < 60 * (of_poll / POLL_SECONDS + of_tick / _MAX_TICK_INTERVAL_SECONDS) <= 200
