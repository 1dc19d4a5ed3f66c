"""A folder that stands for a machine with systemd. ``tests/system/systemd`` has a real one."""

import os
import sys

from support import ROOT

_SITECUSTOMIZE = """
import os, pathlib, sys

if pathlib.Path(sys.orig_argv[1]).name == "fencepost" or sys.orig_argv[2:3] == ["fencepost"]:
    from fencepost.settings import host

    host.ROOT = pathlib.Path(os.environ["ROOT"])
"""
_ENABLE = """
wants="$ROOT/etc/systemd/system/multi-user.target.wants"
[ "$1" != enable ] || for name; do
    case $name in fencepost-*) mkdir -p "$wants" && touch "$wants/$name.service";; esac
done
"""


def make_host(root, environ, *, systemctl=None, patch=""):
    """Return the environment of root's shell there. By default, ``systemctl`` runs the units."""
    for folder in ("etc", "run/systemd/system", "usr/local/bin", "python"):
        (root / folder).mkdir(parents=True, exist_ok=True)
    (root / "python/sitecustomize.py").write_text(_SITECUSTOMIZE + patch)
    imitation = f'exec "{sys.executable}" "{ROOT}/tests/manual/systemctl.py" "$@"'
    for name, script in (
        ("systemctl", _ENABLE + (systemctl or imitation)),
        ("systemd-sysusers", ""),
    ):
        path = root / "usr/local/bin" / name
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)
    return environ | {
        "ROOT": str(root),
        "PATH": f"{root}/usr/local/bin{os.pathsep}{environ['PATH']}",
        "PYTHONPATH": str(root / "python"),
    }


def read_files(root):
    """Return the content and mode of each file in /etc/fencepost."""
    paths = root.glob("etc/fencepost/[!.]*")
    return {path.name: (path.read_text(), path.stat().st_mode & 0o777) for path in paths}
