"""PostgreSQL's disk fills up, and no acknowledged event is lost."""

import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest

from fencepost.encryption.keyring import Keyring
from fencepost.errors import DatabaseUnavailableError
from fencepost.local.postgres import EmbeddedServer
from fencepost.store.installation.migration import migrate
from support.factories import subscribe
from support.invariants import check
from support.postgres import Producer
from support.programs import Program
from support.receiver import Receiver
from support.waiting import eventually

WAL = {"min_wal_size": "32MB", "max_wal_size": "32MB"}
"""The smallest WAL size, so that PostgreSQL soon needs more disk space."""


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    folder = tmp_path / "disk"
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=300m", "tmpfs", folder], check=True)
    yield folder
    subprocess.run(["umount", "--lazy", folder], check=True)


def fill(folder: Path) -> Path:
    """Fill the disk with one file, and return its path."""
    greedy = folder / "greedy"
    with suppress(OSError), greedy.open("wb") as file:
        while True:
            file.write(bytes(1 << 16))
    return greedy


def test_acknowledged_events_are_delivered_after_the_disk_was_full(
    small_disk: Path, environ: Any, endpoint_keyring: Keyring, tmp_path: Path
) -> None:
    with EmbeddedServer(small_disk / "home", configuration=WAL) as server, Receiver() as receiver:
        url = server.url()
        migrate(url, "public")
        with psycopg.connect(server.superuser_url(), autocommit=True) as conn:
            subscribe(conn, endpoint_keyring, receiver.url)
        with (
            Program(environ(url, lease_seconds=2), tmp_path / "a.log", name="a") as worker,
            Producer(url) as producer,
        ):
            receiver.wait_for(50, timeout=30)
            greedy = fill(small_disk)
            eventually(lambda: producer.refused > 5, within=60)
            greedy.unlink()

            def is_back() -> bool:
                with suppress(DatabaseUnavailableError):
                    server.start()  # in case it did not restart by itself
                    return True
                return False

            eventually(is_back)
            before = len(producer.acknowledged)
            eventually(lambda: len(producer.acknowledged) > before + 50, within=60)
            producer.stop()
            with psycopg.connect(server.superuser_url(), autocommit=True) as conn:
                eventually(
                    lambda: (
                        conn.execute(
                            "SELECT NOT EXISTS (SELECT FROM webhook_tenant_outbox)"
                            " AND NOT EXISTS (SELECT"
                            " FROM webhook_deliveries WHERE current_state <> 'DELIVERED')"
                        ).fetchone()
                        == (True,)
                    ),
                    within=60,
                )
                check(conn, receiver.requests)
                delivered = {
                    str(row[0]) for row in conn.execute("SELECT event_id FROM webhook_deliveries")
                }
            assert worker.is_running
    assert set(producer.acknowledged) <= delivered
    assert {got.header("webhook-id") for got in receiver.requests} == delivered
