"""Real workers and a dashboard with KMS-wrapped keys, through a rotation and a KMS outage."""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from psycopg import Connection

from support.commands import Commands
from support.installation import Fencepost
from support.kms import AwsKms
from support.waiting import eventually

KEYS: dict[str, Any] = {"keys": "aws-kms:alias/one", "endpoint_keys": "aws-kms:alias/two"}


def test_running_processes_survive_a_kms_outage_and_a_new_worker_waits(
    kms: AwsKms, db: Connection[Any], db_url: str, environ: Any, tmp_path: Path
) -> None:
    commands, environ_ = Commands(environ, db_url), environ(db_url, lease_seconds=3, **KEYS)
    with ExitStack() as stack:
        fencepost = Fencepost({**environ_, **kms.environ}, tmp_path, db, stack)
        receiver = fencepost.start_receiver("receiver", "200")
        first = fencepost.start_worker("first")
        api = fencepost.open_api(fencepost.start_dashboard())
        api.call("POST", "/subscriptions", json={"name": "a", "url": receiver.url}, status=201)
        sent = 0

        def publish() -> None:
            nonlocal sent
            api.call("POST", "/events/invoice.paid", json={}, status=202)
            sent += 1

        def arrive() -> None:
            eventually(lambda: len(receiver.requests) == sent)

        publish()
        arrive()
        asked = kms.asked.total()
        for _ in range(5):
            publish()
        arrive()
        assert kms.asked.total() == asked, "publishing and sending must not call KMS"

        with ThreadPoolExecutor(1) as pool:
            rotation = pool.submit(commands.run_quietly, "keys", "rotate", **KEYS)
            while not rotation.done():
                publish()
        rotation.result()
        publish()
        arrive()
        eventually(fencepost.is_settled)
        assert not fencepost.rows(
            "SELECT FROM webhook_delivery_attempts WHERE state IN ('RELEASED', 'FAILED', 'DLQ')"
        ), "no delivery may wait for a key during the rotation"

        kms.stop()
        publish()
        arrive()
        first.send(signal.SIGTERM)
        first.wait()
        second = fencepost.start_worker("second")
        publish()
        eventually(lambda: "keys.unavailable" in second.log.read_text())
        eventually(lambda: "AWS KMS" in str(api.call("GET", "/workers")["data"][0]["trouble"]))
        told = commands.run_quietly("doctor", status=1, **KEYS).stdout
        assert "FENCEPOST_KEYS: AWS KMS is unavailable" in told
        assert len(receiver.requests) == sent - 1

        kms.start()
        arrive()
        eventually(fencepost.is_settled)
        assert fencepost.rows("SELECT DISTINCT attempt_count FROM webhook_deliveries") == [(1,)]
    for log in tmp_path.glob("*.log"):
        assert "Traceback" not in log.read_text(), f"{log.name}: {log.read_text()[-4000:]}"
