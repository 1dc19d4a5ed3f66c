"""Builds a Debian disk image with systemd, and with every package that the tests need offline."""

import hashlib
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from support import ROOT
from support.containers import add_micromamba, bootstrap, run_step

SUITE = "trixie"
PACKAGES = (
    "linux-image-cloud-amd64 systemd-sysv udev dbus iproute2 procps ca-certificates openssl curl"
    " sudo postgresql dnsmasq-base nginx-light"
)
INSTALLER = (".python-version", "scripts/install_python.sh", "scripts/needs.sh")


def build() -> Path:
    """Return a folder with ``disk``, ``vmlinuz`` and ``initrd.img``. It is kept in the venv."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    wanted = "\n".join(
        project["build-system"]["requires"]
        + project["project"]["dependencies"]
        + project["project"]["optional-dependencies"]["server"]
    )
    pins = (ROOT / "constraints.txt").read_text()
    guide = (ROOT / "docs/guides/production.md").read_text()
    install_python = re.search(r"## Install\n.*?^\$ (.*?)$", guide, re.DOTALL | re.MULTILINE)[1]
    installer = {name: (ROOT / name).read_text() for name in INSTALLER}
    inputs = f"{SUITE}{PACKAGES}{wanted}{pins}{install_python}{installer}"
    cache = Path(sys.prefix, "systemd")
    folder = cache / hashlib.sha256(inputs.encode()).hexdigest()[:12]
    if (folder / "disk").exists():
        return folder
    shutil.rmtree(cache, ignore_errors=True)
    folder.mkdir(parents=True)
    debian = bootstrap(SUITE, folder / "root")
    debian.at("/srv/wanted.txt").write_text(wanted)
    debian.at("/srv/constraints.txt").write_text(pins)
    debian.at("/srv/scripts").mkdir()
    for name, text in installer.items():
        debian.at(f"/srv/{name}").write_text(text)
    add_micromamba(debian)
    steps = (
        "apt-get update",
        f"apt-get install -y --no-install-recommends {PACKAGES}",
        "apt-get clean",
        f"(cd /srv && {install_python})",
        "python3.14 -m venv /srv/venv",
        "/srv/venv/bin/pip download -d /srv/wheels -r /srv/wanted.txt -c /srv/constraints.txt",
    )
    run_step(debian, " && ".join(steps), {"DEBIAN_FRONTEND": "noninteractive", "HOME": "/root"})
    debian.at("/etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /srv/wheels\n")
    for name in ("vmlinuz", "initrd.img"):
        shutil.copy(debian.at(name), folder)
    subprocess.run(["mkfs.ext4", "-q", "-d", debian.root, folder / "draft", "4G"], check=True)
    shutil.rmtree(debian.root)
    (folder / "draft").rename(folder / "disk")
    return folder
