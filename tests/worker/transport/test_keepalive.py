"""How long an idle connection is kept."""

import pytest

from fencepost.worker.transport.head import parse_keep_alive_seconds
from fencepost.worker.transport.pool import IdleConnectionPool


@pytest.mark.parametrize(
    ("keep_alive", "seconds"),
    [
        (None, None),
        ("max=100", None),
        ("timeout=rubbish", None),
        ("timeout=0", 0),
        ("timeout=1", 0.5),
        ("timeout=5", 4),
        ('max=100, Timeout = "75"', 74),
    ],
)
def test_idle_limit_is_shorter_than_the_keep_alive_timeout(
    keep_alive: str | None, seconds: float | None
) -> None:
    assert parse_keep_alive_seconds(keep_alive) == seconds


def pool_of(**since):
    pool = IdleConnectionPool()
    for name, at in since.items():
        pool.add(name, "host", at, announced=None, until=1000)
    return pool


@pytest.mark.parametrize(("pause", "taken"), [(1.4, "a"), (1.6, None), (30, None)])
def test_connection_to_an_unknown_host_is_reused_only_briefly(pause, taken):
    assert pool_of(a=0).take_reusable_connection("host", pause) == taken


def test_idle_limit_grows_when_another_connection_stayed_open_longer():
    pool = pool_of(old=0, young=10)
    assert [
        pool.take_reusable_connection("other", 30),
        pool.take_reusable_connection("host", 30),
    ] == [None, "young"]
    assert pool.take_reusable_connection("host", 30) is None
    assert pool.expired_connections(56) == ["old"]
    pool.remove("old", 56)
    pool.add("next", "host", 100, announced=None, until=1000)
    assert pool.take_reusable_connection("host", 150) == "next"


@pytest.mark.parametrize(("closed_after", "safe"), [(5, 4), (1, 0.5)])
def test_close_by_the_host_sets_its_idle_limit(closed_after, safe):
    pool = pool_of(first=0)
    pool.remove("first", closed_after, by_host=True)
    pool.add("next", "host", 100, announced=None, until=1000)
    assert [pool.take_reusable_connection("host", 100 + safe + gap) for gap in (0.1, -0.1)] == [
        None,
        "next",
    ]


def test_connection_expires_at_its_keep_alive_timeout_or_maximum_age():
    pool = IdleConnectionPool()
    pool.add("told", "a", 0, announced=4, until=1000)
    pool.add("aged", "b", 0, announced=None, until=1)
    assert [
        pool.take_reusable_connection("b", 1),
        pool.take_reusable_connection("a", 4),
        pool.take_reusable_connection("a", 3.9),
    ] == [None, None, "told"]


def survives(pool, pause, *, announced=None, at=100):
    pool.pop_all_for_host("host")
    pool.add("next", "host", at, announced=announced, until=at + 120)
    return pool.find_reusable_connection("host", at + pause) is not None


def test_observed_close_overrides_the_keep_alive_header():
    pool = IdleConnectionPool()
    assert survives(pool, 3, announced=4)
    pool.remove("next", 101, by_host=True)
    assert [survives(pool, pause, announced=4) for pause in (0.4, 0.6)] == [True, False]


def test_close_during_reuse_lowers_the_idle_limit_unless_barely_idle():
    pool = IdleConnectionPool()
    pool.record_closed_by_host("host", 0.001)
    assert survives(pool, 3, announced=4)
    pool.record_closed_by_host("host", 1)
    assert [survives(pool, pause, announced=4) for pause in (0.4, 0.6)] == [True, False]


def test_idle_limit_is_capped_at_55_seconds():
    assert [survives(IdleConnectionPool(), pause, announced=599) for pause in (54, 56)] == [
        True,
        False,
    ]


def test_early_reuse_does_not_lower_the_announced_idle_limit():
    pool = IdleConnectionPool()
    pool.add("first", "host", 0, announced=50, until=1000)
    assert pool.take_reusable_connection("host", 3) == "first"
    assert survives(pool, 40, announced=50)


def test_timeout_after_reuse_caps_the_idle_limit_for_an_hour():
    pool = pool_of(forgotten_by_a_firewall=0)
    pool.record_timeout_after_reuse("host", 40, now=0)
    pool.remove("forgotten_by_a_firewall", 55)
    assert [survives(pool, pause) for pause in (19, 21)] == [True, False]
    assert survives(pool, 40, at=3600)
