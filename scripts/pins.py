"""Check that constraints.txt installs from wheels on every supported system, or rewrite it."""

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from packaging.version import Version
from uv import find_uv_bin

ROOT: Final = Path(__file__).resolve().parents[1]
CONSTRAINTS: Final = ROOT / "constraints.txt"

LINUX: Final = "x86_64-manylinux_2_28"
INTEL_MAC: Final = "x86_64-apple-darwin"
SYSTEMS: Final = (LINUX, "aarch64-manylinux_2_28", INTEL_MAC, "aarch64-apple-darwin")
# The first release of each Python, because a package may require a later patch.
# The CEL library has no other wheel for 3.15.
TARGETS: Final = (*((system, "3.14.0") for system in SYSTEMS), (LINUX, "3.15.0"))

# Intel Macs get pins of their own, so that they hold no other system back.
_ON_INTEL_MAC: Final = "sys_platform == 'darwin' and platform_machine == 'x86_64'"
_ELSEWHERE: Final = "sys_platform != 'darwin' or platform_machine != 'x86_64'"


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


def write(preferred: str) -> None:
    """Pin everything. A package has two lines if Intel Macs need another version."""
    on_intel_mac = common_versions((each for each in TARGETS if each[0] == INTEL_MAC), preferred)
    elsewhere = common_versions((each for each in TARGETS if each[0] != INTEL_MAC), preferred)
    lines = []
    for name, version in sorted((on_intel_mac | elsewhere).items()):
        if on_intel_mac.get(name, version) == version:
            lines.append(f"{name}=={version}")
        else:
            lines.append(f"{name}=={version} ; ({_ELSEWHERE})")
            lines.append(f"{name}=={on_intel_mac[name]} ; ({_ON_INTEL_MAC})")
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
