"""Our two transports and curl behind one interface, for requests to ``support.web_servers``."""

import hashlib
import os
import random
import subprocess
import uuid
from dataclasses import dataclass
from pathlib import Path

from fencepost.models import AttemptResult
from fencepost.worker.transport.resolver import DnsResolver
from support.transports import RULES, TRANSPORTS, Client
from support.waiting import eventually

NAMES = [*TRANSPORTS, "curl"]
SMALL = b'{"invoice": 7}'
AT_THE_LIMIT = random.Random(1).randbytes(256 * 1024)


@dataclass
class Result:
    reply: AttemptResult
    digest: str
    report: Path

    def arrived_whole(self):
        """Wait for the receiver's digest, and compare it with that of the body."""
        reported = eventually(lambda: self.report.exists() and self.report.read_text(), within=15)
        return reported == self.digest


class Sender:
    def __init__(self, name, *, trusted, reports, **options):
        self._trusted = trusted
        self._reports = reports
        self._client = None
        if name != "curl":
            resolver = DnsResolver(RULES, look_up=lambda _: ["127.0.0.1"])
            self._client = Client(TRANSPORTS[name](resolver, RULES, 15, 15, 1, trusted, **options))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self._client:
            self._client.close()

    @property
    def pool(self):
        return self._client.transport._pool  # noqa: SLF001

    def post(
        self, server, behaviour="read", body=SMALL, *, via=None, host="a.hooks.test", **options
    ):
        report = self._reports / uuid.uuid4().hex
        scheme = "https" if server.tls else "http"
        url = f"{scheme}://{host}:{(via or server).port}/{behaviour}/{report.name}"
        if self._client:
            reply = self._client.start(url, body=body, **options).reply()
        else:
            reply = self._curl(url, body)
        return Result(reply, hashlib.sha256(body).hexdigest(), report)

    def _curl(self, url, body):
        command = [
            *("curl", "--disable", "--silent", "--show-error", "--http1.1", "--max-time", "15"),
            *("--connect-to", "::127.0.0.1:", "--cacert", self._trusted),
            *("--header", "Content-Type: application/json", "--header", "Expect:"),
            *("--data-binary", "@-", "--output", os.devnull, "--write-out", "%{http_code}", url),
        ]
        environment = {"PATH": os.environ["PATH"], "OPENSSL_CONF": os.devnull}
        done = subprocess.run(
            command, input=body, env=environment, capture_output=True, check=False
        )
        return AttemptResult(int(done.stdout) or None, message=done.stderr.decode() or None)
