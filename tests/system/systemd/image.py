"""Builds a Debian disk image with systemd, and with every package that the tests need offline."""

import hashlib
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from support import ROOT
from support.containers import bootstrap, run_step

SUITE = "trixie"
PACKAGES = (
    "linux-image-cloud-amd64 systemd-sysv udev dbus iproute2 procps ca-certificates openssl curl"
    " python3-venv sudo postgresql dnsmasq-base nginx-light"
)


def build() -> Path:
    """Return a folder with ``disk``, ``vmlinuz`` and ``initrd.img``. It is kept in the venv."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    wanted = "\n".join(
        project["build-system"]["requires"]
        + project["project"]["dependencies"]
        + project["project"]["optional-dependencies"]["server"]
    )
    pins = (ROOT / "constraints.txt").read_text()
    cache = Path(sys.prefix, "systemd")
    folder = cache / hashlib.sha256(f"{SUITE}{PACKAGES}{wanted}{pins}".encode()).hexdigest()[:12]
    if (folder / "disk").exists():
        return folder
    shutil.rmtree(cache, ignore_errors=True)
    folder.mkdir(parents=True)
    debian = bootstrap(SUITE, folder / "root")
    debian.at("/srv/wanted.txt").write_text(wanted)
    debian.at("/srv/constraints.txt").write_text(pins)
    steps = (
        "apt-get update",
        f"apt-get install -y --no-install-recommends {PACKAGES}",
        "apt-get clean",
        "python3 -m venv /srv/venv",
        "/srv/venv/bin/pip download -d /srv/wheels -r /srv/wanted.txt -c /srv/constraints.txt",
    )
    run_step(debian, " && ".join(steps), {"DEBIAN_FRONTEND": "noninteractive"})
    debian.at("/etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /srv/wheels\n")
    for name in ("vmlinuz", "initrd.img"):
        shutil.copy(debian.at(name), folder)
    subprocess.run(["mkfs.ext4", "-q", "-d", debian.root, folder / "draft", "4G"], check=True)
    shutil.rmtree(debian.root)
    (folder / "draft").rename(folder / "disk")
    return folder
