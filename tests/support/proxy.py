"""A real tinyproxy on loopback, which wants a password and opens tunnels to certain ports."""

import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from support.ports import free_port
from support.waiting import eventually


@dataclass
class Tinyproxy:
    port: int
    log: Path

    @property
    def url(self) -> str:
        return f"http://dana:s3cret@127.0.0.1:{self.port}"

    @property
    def targets(self) -> list[str]:
        return re.findall(r"CONNECT (\S+) HTTP", self.log.read_text())


@contextmanager
def tinyproxy(folder: Path, *ports: int, port: int = 0) -> Iterator[Tinyproxy]:
    proxy = Tinyproxy(port or free_port(), folder / "tinyproxy.log")
    lines = [f"Port {proxy.port}", "Listen 127.0.0.1", "Timeout 30", "BasicAuth dana s3cret"]
    lines += ["LogLevel Info", f'LogFile "{proxy.log}"', *(f"ConnectPort {one}" for one in ports)]
    (folder / "tinyproxy.conf").write_text("\n".join(lines) + "\n")
    proxy.log.write_text("")
    with subprocess.Popen(["/usr/bin/tinyproxy", "-d", "-c", folder / "tinyproxy.conf"]) as process:
        try:
            eventually(lambda: "Accepting connections" in proxy.log.read_text())
            yield proxy
        finally:
            process.kill()
