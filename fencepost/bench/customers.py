"""The customers of a benchmark: a tenant, a subscription and a host for each."""

import json
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, Final

from fencepost.bench import hosts
from fencepost.bench.certificates import issue_certificate
from fencepost.bench.database import BenchmarkDatabase, RunningSubprocesses
from fencepost.bench.plan import BenchmarkPlan
from fencepost.bench.receivers import ReceiverError, find_unused_port
from fencepost.bench.responder import REALISTIC_RESPONSE_HEADERS
from fencepost.local.processes import argv_exiting_with_parent

_FIRST_RECEIVER_IP: Final = IPv4Address("127.16.0.1")
_ADDRESSES_PER_CERTIFICATE: Final = 100  # simulated receivers share them, as behind a CDN
_BASE_WEBHOOK_TIMEOUT_SECONDS: Final = 180.0  # the shortest timeout when waiting for all webhooks


@dataclass(frozen=True, slots=True, kw_only=True)
class TrafficProfile:
    """The number of customers, their event rate, and how their servers behave."""

    tenants: int = 100
    is_tls: bool = False
    latency: tuple[float, float] = (0, 0)  # min and max response time in seconds, log-uniform
    failing: float = 0.0  # the fraction of first attempts that get a 503
    idle_seconds: Sequence[float] = (75,)  # keep-alive timeouts, given to the receivers in turn
    is_zipf: bool = False  # the nth tenant gets 1/n as many events as the first tenant
    rate: float | None = None  # events per second, or None for full speed


HTTPS_TRAFFIC_PROFILE: Final = TrafficProfile(is_tls=True, latency=(0.1, 0.1))


@dataclass(frozen=True, slots=True)
class CustomerServers:
    """The process with the customers' servers. The workers of ``db`` trust its certificates."""

    process: subprocess.Popen[str]
    tenants: Sequence[str]
    db: BenchmarkDatabase

    def exchange_json_line(self, value: object) -> str:
        """Send a line of JSON to the hosts process, and return its reply."""
        assert self.process.stdin  # noqa: S101 - stdin and stdout are pipes
        assert self.process.stdout  # noqa: S101
        print(json.dumps(value), file=self.process.stdin, flush=True)
        if not (response := self.process.stdout.readline()):
            raise ReceiverError("the receivers ended; they need all of 127.0.0.0/8, as Linux has")
        return response

    def read_webhook_stats(self, since: int | None = None) -> Any:  # noqa: ANN401
        """Return the hosts' counters, and the delay of each event from number ``since`` on."""
        return json.loads(self.exchange_json_line(since))

    def wait_for_webhooks(
        self, events: int, programs: RunningSubprocesses, *, seconds: float
    ) -> None:
        """Wait for a total of ``events``. The timeout grows with the ``seconds`` of publishing."""
        programs.wait_until(
            f"{events} webhooks",
            lambda: self.read_webhook_stats()["events"] >= events,
            timeout=_BASE_WEBHOOK_TIMEOUT_SECONDS + 20 * seconds,
        )


@contextmanager
def running_customer_servers(
    db: BenchmarkDatabase,
    plan: BenchmarkPlan,
    name: str,
    traffic: TrafficProfile = HTTPS_TRAFFIC_PROFILE,
) -> Iterator[CustomerServers]:
    """Start the hosts, and subscribe the tenants ``NAME-0``, ``NAME-1`` and so on."""
    if sys.platform != "linux":
        raise ReceiverError("this part needs Linux, which has a loopback address for every tenant")
    port = find_unused_port()
    addresses = [str(_FIRST_RECEIVER_IP + n) for n in range(plan.tenants or traffic.tenants)]
    files: dict[str, str] = {}
    scheme = "http"
    if traffic.is_tls:
        root = db.folder / "root.pem"
        files = _write_certificates(addresses, root)
        db = replace(db, environ={**db.environ, "SSL_CERT_FILE": str(root)})
        scheme = "https"
    urls = {
        f"{name}-{n}": f"{scheme}://{address}:{port}/webhooks"
        for n, address in enumerate(addresses)
    }
    subscribe_tenants(db, urls, max_attempts=5, backoff_base_seconds=1)
    idle = traffic.idle_seconds
    config = {
        "port": port,
        "latency": traffic.latency,
        "failing": traffic.failing,
        "headers": REALISTIC_RESPONSE_HEADERS,
        "hosts": [
            (address, files.get(address), idle[n % len(idle)])
            for n, address in enumerate(addresses)
        ],
    }
    argv = argv_exiting_with_parent([sys.executable, "-I", "-S", hosts.__file__])
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe, text=True) as process:  # noqa: S603 - our own program
        servers = CustomerServers(process, list(urls), db)
        servers.exchange_json_line(config)
        yield servers


def subscribe_tenants(db: BenchmarkDatabase, urls: Mapping[str, str], **options: object) -> None:
    """Give each tenant a subscription with its URL."""
    entries = [
        {"name": "receiver", "tenant": tenant, "url": url, **options}
        for tenant, url in urls.items()
    ]
    path = db.folder / "subscriptions.yaml"
    path.write_text(json.dumps({"subscriptions": entries}, indent=0), encoding="utf-8")
    db.run_fencepost_cli("apply", "-f", str(path))


def _write_certificates(addresses: Sequence[str], root_file: Path) -> dict[str, str]:
    """Write all certificates, and return the path of each address's key and chain."""
    root = issue_certificate("Benchmark root")
    root_file.write_bytes(root.certificate_pem)
    intermediate = issue_certificate("Benchmark intermediate", root)
    files: dict[str, str] = {}
    for first in range(0, len(addresses), _ADDRESSES_PER_CERTIFICATE):
        group = addresses[first : first + _ADDRESSES_PER_CERTIFICATE]
        leaf = issue_certificate("Receiver", intermediate, group)
        path = root_file.with_name(f"host-{first}.pem")
        path.write_bytes(leaf.key_pem + leaf.certificate_pem + intermediate.certificate_pem)
        files |= dict.fromkeys(group, str(path))
    return files
