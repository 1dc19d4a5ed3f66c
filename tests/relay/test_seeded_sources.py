"""Seeded faults around a source: no row is lost, and a row that waits a minute is reported."""

import os
import random
import tempfile
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import patch

import psycopg
import pytest

from support.relay import Relaying
from support.servers import new_server
from support.source_judge import ALERT_SECONDS, MINUTE, SourceJudge
from support.source_world import TENANTS, TICK_SECONDS, SourceWorld, SteppedThread
from support.switchover import set_read_only

pytestmark = pytest.mark.slow

FIRST_SEED = int(os.environ.get("TEST_SEED", "0"))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("TEST_SOURCES", "4")))
UNREADABLE = [
    "away", "login_refused", "read_only", "locked", "row_security", "rights_revoked", "paused",
    "all_shut_out", "all_stuck", "all_frozen",
]  # fmt: skip
SURVIVABLE = ["one_shut_out", "one_stuck", "one_frozen", "one_killed", "held"]
"""During a long fault of these kinds, relaying must resume before the fault ends."""
FAULTS = [*UNREADABLE, *SURVIVABLE, "second_reader"]
_DISCONNECT = "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity WHERE usename = %s"


def draw_faults(seed):
    """Return a seed's faults. Seeds 0 to 3 cover all faults, as does each later group of four."""
    return random.Random(seed // 4).sample(FAULTS, len(FAULTS))[seed % 4 :: 4]


@contextmanager
def changed(conn, change, repair, *, disconnect=None):
    conn.execute(change)
    conn.execute(_DISCONNECT, (disconnect,))
    yield
    conn.execute(repair)


class Story:
    def __init__(self, world, rng, new_installation):
        self.world, self.simulation, self.rng = world, world.simulation, rng
        self.judge = SourceJudge(world)
        self.new_installation = new_installation
        self.source = world.app.conn
        self.keep_seconds = rng.choice([0, 0, 30, 3600])
        world.add_source(self.keep_seconds)
        self.recover()

    def write(self):
        world, rng = self.world, self.rng
        tenant = rng.choice(TENANTS)
        if rng.random() < 0.4:
            world.end_late_transaction(commits=rng.random() < 0.8)
        match rng.choices(["none", "late", "invalid", "shared", "burst"], [10, 6, 3, 3, 1])[0]:
            case "late":
                world.insert(tenant, is_late=True)
                world.insert(rng.choice(TENANTS))
            case "invalid":
                world.insert(tenant, is_json=False)
            case "shared":
                first = world.insert(tenant)
                if arrived := list(world.receivers.arrivals):
                    world.insert(rng.choice(TENANTS), event_id=rng.choice(arrived))
                world.insert(tenant, event_id=first.event_id, is_json=rng.random() < 0.7)
            case "burst" if len(world.rows) < 900:
                for n in range(900):
                    world.insert(tenant, is_wanted=n % 300 == 0)
                world.insert(rng.choice(TENANTS))

    def tick(self, unreadable_seconds=0):
        self.world.tick()
        self.judge.check_tick(unreadable_seconds)

    def suffer(self, fault):
        world, rng = self.world, self.rng
        seconds = rng.choice([30, MINUTE + 10, ALERT_SECONDS])
        if fault == "one_shut_out":  # so that any four seeds need a lease to be given up
            seconds = ALERT_SECONDS
        print(f"{fault} for {seconds} s, with rows kept for {self.keep_seconds} s")
        self.write()
        self.tick()
        world.end_late_transaction()
        # An empty table makes no statement fail. The lock blocks only writes, so it needs a row.
        begins_idle = fault == "read_only" or (fault != "locked" and rng.random() < 0.25)
        if begins_idle:
            self.tick()
        else:
            world.insert(rng.choice(TENANTS))
        with getattr(self, fault)():
            for passed in range(TICK_SECONDS, seconds + 1, TICK_SECONDS):
                self.tick(passed if fault in UNREADABLE else 0)
                if begins_idle and passed == 30:
                    world.insert(rng.choice(TENANTS))
                if fault != "locked" and not (begins_idle and passed < 30):
                    self.write()
            world.end_late_transaction()
            if fault in SURVIVABLE and seconds == ALERT_SECONDS:
                assert self.judge.said["state"] == "relaying", self.judge.said

    def recover(self):
        for _ in range(3 * MINUTE // TICK_SECONDS):
            self.tick()
            said = self.judge.said
            is_well = (said["state"], said["backlog"]) == ("relaying", 0)
            if is_well and not self.world.waiting_rows() and not self.judge.alerts:
                self.judge.check_arrivals()
                return
        pytest.fail(f"not well after the repair: {said}, {self.judge.alerts}")

    @property
    def holder(self):
        id_ = self.judge.said["worker_id"]
        return next(each for each in self.simulation.workers if each.worker_id == id_)

    # Faults of the source

    def away(self):
        limit = "ALTER DATABASE billing CONNECTION LIMIT"
        return changed(self.source, f"{limit} 0", f"{limit} -1", disconnect="outbox_relay")

    def login_refused(self):
        role = "ALTER ROLE outbox_relay"
        return changed(self.source, f"{role} NOLOGIN", f"{role} LOGIN", disconnect="outbox_relay")

    @contextmanager
    def read_only(self):
        set_read_only(self.world.source_server, "on")
        try:
            yield
        finally:
            set_read_only(self.world.source_server, "off")

    @contextmanager
    def locked(self):
        with psycopg.connect(self.world.app.url) as conn:
            conn.execute("LOCK fencepost_outbox IN EXCLUSIVE MODE")
            yield

    def row_security(self):
        alter = "ALTER TABLE fencepost_outbox {} ROW LEVEL SECURITY"
        return changed(self.source, alter.format("ENABLE"), alter.format("DISABLE"))

    def rights_revoked(self):
        right = f"{self.rng.choice(['SELECT', 'UPDATE', 'DELETE'])} ON fencepost_outbox"
        revoke = f"REVOKE {right} FROM outbox_relay"
        return changed(self.source, revoke, f"GRANT {right} TO outbox_relay")

    @contextmanager
    def second_reader(self):
        """A second installation reads the table. SourceJudge reports any row it takes as lost."""
        with self.new_installation() as other:
            other.add(self.world.source_url)
            relay = other.relay()

            def read():
                other.clock.skipped += TICK_SECONDS
                self.world.insert(TENANTS[0])
                other.drain(relay)
                other.report(relay)

            self.world.rivals.append(read)
            yield
            self.world.rivals.clear()
            assert other.source().problem

    # Faults of Fencepost's workers and database

    def one_shut_out(self, worker=None):
        login = (worker or self.holder).login
        limit = f"ALTER ROLE {login} CONNECTION LIMIT"
        return changed(self.world.our_admin, f"{limit} 0", f"{limit} -1", disconnect=login)

    @contextmanager
    def all_shut_out(self):
        first, second = self.simulation.workers
        with self.one_shut_out(first), self.one_shut_out(second):
            yield

    @contextmanager
    def one_stuck(self):
        thread = self.holder.threads[-1]
        thread.is_stuck = True
        yield
        thread.is_stuck = False

    def all_stuck(self):
        return patch.object(SteppedThread, "turn")

    def one_frozen(self):
        return patch.object(self.world, "frozen", [self.holder])

    def all_frozen(self):
        return patch.object(self.world, "frozen", self.simulation.workers)

    @contextmanager
    def one_killed(self):
        self.simulation.crash(self.holder)
        yield

    @contextmanager
    def paused(self):
        self.world.api.post("/sources/billing/pause")
        yield
        self.world.api.post("/sources/billing/resume")

    @contextmanager
    def held(self):
        receivers = self.world.receivers
        receivers.hold("*")
        before = len(receivers.requests)
        yield
        assert receivers.requests[before:] == []
        receivers.release_holds()


@pytest.fixture(scope="module")
def source_server():
    with tempfile.TemporaryDirectory() as folder, new_server(Path(folder) / "home") as server:
        yield server


@pytest.fixture
def world(db_url, settings, endpoint_keyring, server, source_server):
    servers = {"our_server": server, "source_server": source_server}
    with (
        patch("fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0),
        closing(SourceWorld(db_url, settings, endpoint_keyring, **servers)) as world,
    ):
        yield world


@pytest.fixture
def new_installation(fresh_database, keyring, endpoint_keyring):
    @contextmanager
    def make():
        with fresh_database() as url, Relaying(url, keyring, endpoint_keyring) as other:
            yield other

    return make


@pytest.mark.parametrize("seed", SEEDS)
def test_random_faults_lose_no_rows_and_every_delay_is_reported(world, new_installation, seed):
    story = Story(world, random.Random(seed), new_installation)
    for fault in draw_faults(seed):
        story.suffer(fault)
        story.recover()
    world.simulation.check()
