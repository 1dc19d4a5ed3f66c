"""Check that constraints.txt installs from wheels on every supported system, or rewrite it."""

import argparse
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import product
from pathlib import Path
from typing import Final

from packaging.version import Version
from uv import find_uv_bin

ROOT: Final = Path(__file__).resolve().parents[1]
CONSTRAINTS: Final = ROOT / "constraints.txt"

LINUX: Final = "x86_64-manylinux_2_28"
INTEL_MAC: Final = "x86_64-apple-darwin"
SYSTEMS: Final = (LINUX, "aarch64-manylinux_2_28", INTEL_MAC, "aarch64-apple-darwin")
# The first release of each, because a package may require a later patch.
PYTHONS: Final = ("3.11.0", "3.12.0", "3.13.0", "3.14.0")
# The CEL library has no other wheel for 3.15.
TARGETS: Final = (*product(SYSTEMS, PYTHONS), (LINUX, "3.15.0"))

# These get pins of their own, so that they hold no other target back.
_ON_INTEL_MAC: Final = "sys_platform == 'darwin' and platform_machine == 'x86_64'"
_ELSEWHERE: Final = "sys_platform != 'darwin' or platform_machine != 'x86_64'"
_ON_OLDEST_PYTHON: Final = "python_version < '3.12'"
_ON_LATER_PYTHON: Final = "python_version >= '3.12'"


class UnresolvableError(Exception):
    """No set of wheels satisfies the requirements."""


def resolve(system: str, python: str, *options: str) -> dict[str, str]:
    """Return the version of each package that all extras install."""
    command = [find_uv_bin(), "pip", "compile", "pyproject.toml", "--all-extras", *options]
    command += ["--python-platform", system, "--python-version", python, "--python", sys.executable]
    command += ["--only-binary", ":all:", "--no-header", "--no-annotate", "--system-certs"]
    environ = os.environ | {"MACOSX_DEPLOYMENT_TARGET": "14.0"}
    done = subprocess.run(  # noqa: S603  # uv, with our own arguments
        command, cwd=ROOT, env=environ, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise UnresolvableError(f"{system}, Python {python}: {done.stderr}")
    return dict(line.split("==") for line in done.stdout.splitlines())


def check() -> list[str]:
    """Return a message for each target on which the pins do not install, or are incomplete."""
    pinned = {line.partition("==")[0] for line in CONSTRAINTS.read_text().splitlines()}
    problems = []
    for system, python in TARGETS:
        try:
            versions = resolve(system, python, "--constraints", CONSTRAINTS.name)
        except UnresolvableError as error:
            problems.append(str(error))
            continue
        if unpinned := ", ".join(sorted(versions.keys() - pinned)):
            problems.append(f"{system}, Python {python}: not pinned: {unpinned}")
    return problems


def common_versions(targets: Iterable[tuple[str, str]], preferred: str) -> dict[str, str]:
    """Return the lowest version that any of the targets takes of each package."""
    lowest: dict[str, str] = {}
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder, "pins.txt")
        for system, python in targets:
            output.write_text(preferred)  # uv keeps the versions in its output file if it can
            for name, version in resolve(system, python, "--output-file", str(output)).items():
                lowest[name] = min(version, lowest.get(name, version), key=Version)
    return lowest


def markers_of(system: str, python: str) -> tuple[str, str]:
    """Return the markers of the target's group: one for the system and one for Python."""
    return (
        _ON_INTEL_MAC if system == INTEL_MAC else _ELSEWHERE,
        _ON_OLDEST_PYTHON if python == PYTHONS[0] else _ON_LATER_PYTHON,
    )


def pins_of(name: str, versions: Mapping[tuple[str, ...], str]) -> list[str]:
    """Return a package's lines, with the fewest markers that tell its versions apart."""
    pins: dict[tuple[str, ...], str] = {}
    for part in (slice(0), slice(1), slice(1, 2), slice(2)):
        pins = {group[part]: version for group, version in versions.items()}
        if all(pins[group[part]] == version for group, version in versions.items()):
            break
    lines = []
    for markers, version in pins.items():
        condition = " and ".join(f"({each})" for each in markers)
        lines.append(f"{name}=={version} ; {condition}" if condition else f"{name}=={version}")
    return lines


def write(preferred: str) -> None:
    """Pin everything, for each group of targets."""
    versions: dict[str, dict[tuple[str, ...], str]] = defaultdict(dict)
    for markers in sorted({markers_of(*each) for each in TARGETS}):
        group = (each for each in TARGETS if markers_of(*each) == markers)
        for name, version in common_versions(group, preferred).items():
            versions[name][markers] = version
    lines = (line for name in sorted(versions) for line in pins_of(name, versions[name]))
    CONSTRAINTS.write_text("".join(f"{line}\n" for line in lines))


def main() -> None:
    """Rewrite the pins if asked to, then check them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true", help="pin what is new; keep other pins")
    parser.add_argument("--upgrade", action="store_true", help="pin the newest versions")
    arguments = parser.parse_args()
    if arguments.upgrade:
        write(preferred="")
    elif arguments.write:
        write(preferred=CONSTRAINTS.read_text())
    if problems := check():
        sys.exit("\n".join(problems))
    sys.stdout.write(f"The pins resolve from wheels on all {len(TARGETS)} targets.\n")


if __name__ == "__main__":
    main()
