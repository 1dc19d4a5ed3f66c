"""DnsResolver shares concurrent lookups, limits their number, and briefly caches failures."""

import socket
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

import pytest

from fencepost.errors import FencepostError
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.worker.transport.errors import (
    AddressForbiddenError,
    DnsLookupError,
    WorkerSideError,
)
from fencepost.worker.transport.resolver import DnsResolver
from support.waiting import eventually

RULES = EndpointEgressRules()
PUBLIC = ["1.1.1.1", "2606:4700::1111"]


class Names:
    """Stands in for the system's look-up: answers, fails or hangs by name."""

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.go_on = threading.Event()

    def __call__(self, host: str) -> Sequence[str]:
        self.asked.append(host)
        if host.startswith("hang"):
            self.go_on.wait(30)
        if host.startswith("broken"):
            raise RuntimeError("of the test")
        if host.startswith("none"):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        if host.startswith("memory"):
            raise socket.gaierror(socket.EAI_MEMORY, "Memory allocation failure")
        if host.startswith("long"):
            raise UnicodeError("label too long")
        return PUBLIC


def resolve(resolver: DnsResolver, host: str, port: int, *, within: float) -> tuple[str, ...]:
    """Wait for a lookup as a transport does."""
    lookup, now = resolver.start_lookup(host), time.monotonic()
    lookup.is_answered.wait(min(within, (lookup.started_at or now) + resolver.budget - now))
    return resolver.collect_addresses_if_allowed(lookup, port)


@pytest.fixture
def names() -> Iterator[Names]:
    made = Names()
    yield made
    made.go_on.set()


def test_addresses_are_returned_without_duplicates(names: Names) -> None:
    assert resolve(DnsResolver(RULES, look_up=names), "a.test", 443, within=1) == tuple(PUBLIC)
    twice = DnsResolver(RULES, look_up=lambda _: PUBLIC * 2)
    assert resolve(twice, "a.test", 443, within=1) == tuple(PUBLIC)


def test_successful_lookup_is_not_cached(names: Names) -> None:
    resolver = DnsResolver(RULES, look_up=names)
    for _ in range(3):
        resolve(resolver, "a.test", 443, within=1)
    assert names.asked == ["a.test"] * 3


def test_failed_lookup_is_cached_briefly(names: Names) -> None:
    resolver = DnsResolver(RULES, look_up=names, remember=60)
    for _ in range(3):
        with pytest.raises(DnsLookupError, match="Name or service not known"):
            resolve(resolver, "none.test", 443, within=1)
    assert names.asked == ["none.test"]
    forgetful = DnsResolver(RULES, look_up=names, remember=0)
    for _ in range(3):
        with pytest.raises(DnsLookupError):
            resolve(forgetful, "none.test", 443, within=1)
    assert len(names.asked) == 4


@pytest.mark.parametrize(
    ("host", "error"),
    [
        ("none.test", DnsLookupError),
        ("long.test", DnsLookupError),
        ("broken.test", DnsLookupError),
        ("memory.test", WorkerSideError),
        ("127.0.0.1", AddressForbiddenError),
        ("localhost", AddressForbiddenError),
        ("::1", AddressForbiddenError),
    ],
)
def test_each_kind_of_lookup_failure_raises_the_matching_error(
    names: Names, host: str, error: type[FencepostError]
) -> None:
    with pytest.raises(error):
        resolve(DnsResolver(RULES, look_up=names), host, 443, within=1)


def test_ip_literal_needs_no_lookup(names: Names) -> None:
    assert resolve(DnsResolver(RULES, look_up=names), "1.1.1.1", 443, within=1) == ("1.1.1.1",)
    assert names.asked == []


def test_a_forbidden_answer_names_the_address() -> None:
    resolver = DnsResolver(RULES, look_up=lambda _: ["1.1.1.1", "10.0.0.1"])
    with pytest.raises(AddressForbiddenError, match=r"a\.test leads to 10\.0\.0\.1, a private"):
        resolve(resolver, "a.test", 443, within=1)


def test_concurrent_callers_share_the_lookup_of_a_host(names: Names) -> None:
    resolver = DnsResolver(RULES, look_up=names)
    with ThreadPoolExecutor(8) as pool:
        asking = [pool.submit(resolve, resolver, "hang.test", 443, within=10) for _ in range(8)]
        eventually(lambda: names.asked == ["hang.test"])
        names.go_on.set()
        answers = {future.result() for future in asking}
    assert answers == {tuple(PUBLIC)}
    assert len(names.asked) < 8


def test_hanging_lookup_is_not_started_again(names: Names) -> None:
    resolver = DnsResolver(RULES, look_up=names, budget=0.1)
    for _ in range(50):  # 50 times the budget would be 5 s
        with pytest.raises(DnsLookupError, match="in time"):
            resolve(resolver, "hang.test", 443, within=5)
    assert names.asked == ["hang.test"]


def test_lookups_over_the_limit_wait_for_a_free_thread(names: Names) -> None:
    resolver = DnsResolver(RULES, look_up=names, max_lookups=2, budget=10)
    with ThreadPoolExecutor(3) as pool:
        hanging = [
            pool.submit(resolve, resolver, f"hang{n}.test", 443, within=10) for n in range(2)
        ]
        eventually(lambda: len(names.asked) == 2)
        with pytest.raises(WorkerSideError, match="too many"):
            resolve(resolver, "late.test", 443, within=0.05)
        waiting = pool.submit(resolve, resolver, "a.test", 443, within=10)
        names.go_on.set()
        assert waiting.result() == tuple(PUBLIC)
        for future in hanging:
            future.result()


def test_one_tenants_names_leave_threads_to_other_tenants(names: Names) -> None:
    resolver = DnsResolver(RULES, look_up=names, max_lookups=8)
    lookups = [resolver.start_lookup(f"hang{number}.test", tenant="acme") for number in range(8)]
    assert len(resolver.running) == 2
    assert resolver.start_lookup("a.test", tenant="globex").is_answered.wait(10)
    with pytest.raises(DnsLookupError, match="too many"):
        resolver.collect_addresses_if_allowed(lookups.pop(), 443)
    names.go_on.set()
    assert all(lookup.is_answered.wait(10) for lookup in lookups)


@pytest.mark.slow
def test_names_that_hung_leave_half_of_the_threads_to_others(names: Names) -> None:
    resolver = DnsResolver(RULES, look_up=names, max_lookups=4, budget=0.05, keep=0)
    hosts = [f"hang{number}.test" for number in range(4)]
    for host in hosts:
        with pytest.raises(DnsLookupError):
            resolve(resolver, host, 443, within=1)
    names.go_on.set()
    eventually(lambda: not resolver.running)
    names.go_on.clear()
    for host in hosts:  # known to hang: only two of them may try
        with pytest.raises((DnsLookupError, WorkerSideError)):
            resolve(resolver, host, 443, within=0.05)
    assert len(resolver.running) == 2
    assert resolve(resolver, "a.test", 443, within=1) == tuple(PUBLIC)


def test_start_lookup_calls_back_when_the_result_is_ready(names: Names) -> None:
    resolver, told = DnsResolver(RULES, look_up=names), threading.Event()
    lookup = resolver.start_lookup("a.test", told.set)
    assert told.wait(10)
    assert resolver.collect_addresses_if_allowed(lookup, 443) == tuple(PUBLIC)
    known = resolver.start_lookup("1.1.1.1", told.set)
    assert known.is_answered.is_set()
    assert resolver.collect_addresses_if_allowed(known, 443) == ("1.1.1.1",)


def test_abandoned_queued_lookup_is_never_run(names: Names) -> None:
    resolver = DnsResolver(RULES, look_up=names, max_lookups=1)
    hanging = resolver.start_lookup("hang.test")
    eventually(lambda: names.asked == ["hang.test"])
    left = resolver.start_lookup("left.test")
    stayed = resolver.start_lookup("stayed.test")
    resolver.abandon_lookup(left)
    with pytest.raises(DnsLookupError, match="in time"):
        resolver.collect_addresses_if_allowed(hanging, 443)
    names.go_on.set()
    assert stayed.is_answered.wait(10)
    assert resolver.collect_addresses_if_allowed(stayed, 443) == tuple(PUBLIC)
    assert names.asked == ["hang.test", "stayed.test"]


def test_queued_lookup_fails_when_no_thread_can_be_started(
    names: Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolver, told = DnsResolver(RULES, look_up=names, max_lookups=1), threading.Event()
    resolver.start_lookup("hang.test")
    eventually(lambda: names.asked == ["hang.test"])
    waiting = resolver.start_lookup("late.test", told.set)

    def start(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", start)
    names.go_on.set()
    assert told.wait(10)
    with pytest.raises(WorkerSideError, match="no thread"):
        resolver.collect_addresses_if_allowed(waiting, 443)
