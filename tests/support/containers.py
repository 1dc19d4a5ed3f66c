"""Builds and runs images without a container engine: Debian roots, chroot and namespaces."""

import json
import os
import re
import select
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from string import Template

from support.programs import Running

SUITES = {"debian:13-slim": "trixie"}
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass(frozen=True)
class Image:
    """A root folder and how to run programs in it."""

    root: Path
    env: Mapping[str, str] = field(default_factory=lambda: {"PATH": PATH})
    user: str = "0:0"
    workdir: str = "/"
    entrypoint: Sequence[str] = ()
    mounts: Mapping[str, Path] = field(default_factory=dict)
    """Files and folders of the host, by their path in the container."""
    tmpfs: Sequence[str] = ()
    is_read_only: bool = False

    def copy(self, root: Path) -> Image:
        subprocess.run(["cp", "-a", self.root, root], check=True)
        return replace(self, root=root)

    def at(self, path: str) -> Path:
        return self.root / Path(self.workdir, path).relative_to("/")

    def argv(self, command: Sequence[str]) -> list[str]:
        """Return a command that runs ``command`` as process 1. Its mounts end with it."""
        steps = [["mount", "--bind", self.root, self.root]]
        if self.is_read_only:
            steps.append(["mount", "-o", "remount,bind,ro", self.root])
        steps.append(["mount", "-t", "proc", "proc", self.at("/proc")])
        steps += [["mount", "-t", "tmpfs", "-o", "mode=1777", "tmpfs", self.at(path)]
                  for path in ("/dev/shm", *self.tmpfs)]  # noqa: S108  # fmt: skip
        for path, source in self.mounts.items():
            target = self.at(path)
            target.parent.mkdir(parents=True, exist_ok=True)
            target.mkdir(exist_ok=True) if source.is_dir() else target.touch()
            steps.append(["mount", "--bind", source, target])
        variables = [f"{name}={value}" for name, value in self.env.items()]
        enter = ["chroot", f"--userspec={self.user}", self.root, "env", "-i", "-C", self.workdir]
        steps.append(["exec", *enter, *variables, *command])
        script = " && ".join(shlex.join(map(str, step)) for step in steps)
        return ["unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", script]

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command without the entrypoint, as ``docker exec`` does."""
        argv = self.argv(command)
        return subprocess.run(argv, capture_output=True, text=True, check=False, timeout=300)

    def output(self, *command: str) -> str:
        done = self.run(*command)
        assert done.returncode == 0, (command, done.stdout, done.stderr)
        return done.stdout

    def answer(self, command: Sequence[str], *answers: str) -> None:
        """Run a command on a terminal, and type an answer at each of its prompts."""
        ours, theirs = os.openpty()
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
        process = subprocess.Popen(self.argv(command), start_new_session=True, **streams)
        os.close(theirs)
        with process, os.fdopen(ours, "r+b", buffering=0) as terminal:
            for answer in answers:
                shown = b""
                while not shown.endswith(b": "):
                    assert select.select([terminal], [], [], 120)[0], shown
                    shown += terminal.read(1000)
                terminal.write(f"{answer}\n".encode())
            assert process.wait(120) == 0


class Container(Running):
    """An image's entrypoint, running."""

    def __init__(self, image: Image, arguments: Sequence[str], log: Path) -> None:
        super().__init__(image.argv([*image.entrypoint, *arguments]), {"PATH": PATH}, log)

    def send(self, number: signal.Signals) -> None:
        """Signal the container's process 1."""
        os.kill(int(Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text()), number)


def download(command: Sequence[str]) -> None:
    """Run a command that uses a mirror, which may fail for a moment."""
    for _ in range(3):
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=900)
        if done.returncode == 0:
            return
    raise AssertionError(done.stdout + done.stderr)


def bootstrap(suite: str, root: Path) -> Image:
    """Install a minimal Debian from this machine's mirror."""
    sources = subprocess.check_output(
        ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"], text=True
    ).split()
    assert sources, "apt knows no Debian mirror: run apt-get update"
    options = subprocess.check_output(["apt-config", "dump", "Acquire"], text=True).splitlines()
    kept = [f"--aptopt={line}" for line in options if re.search("::(Proxy|Check-)", line)]
    command = ["mmdebstrap", "--mode=root", "--variant=minbase", *kept, suite, root, sources[0]]
    script = 'rm -rf --one-file-system "$0" && exec "$@"'
    download(["unshare", "--mount", "sh", "-c", script, root, *command])
    return Image(root)


def online(image: Image) -> Image:
    """Give an image this machine's DNS, proxy, package index and CA certificates."""
    pip = subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], text=True)
    env = {name: value for name, value in os.environ.items() if name.lower().endswith("_proxy")}
    for name, value in re.findall(r"\.(index-url|trusted-host|proxy)='(.*)'", pip):
        env[f"PIP_{name.upper().replace('-', '_')}"] = value
    mounts = {path: Path(path) for path in ("/etc/hosts", "/etc/resolv.conf")}
    if authorities := os.environ.get("PIP_CERT") or ssl.get_default_verify_paths().cafile:
        env["PIP_CERT"] = env["MAMBA_SSL_VERIFY"] = "/run/mirror.pem"
        mounts[env["PIP_CERT"]] = Path(authorities)
    return replace(image, env={**env, **image.env}, mounts={**mounts, **image.mounts})


def add_micromamba(image: Image, path: str = "/usr/local/bin/micromamba") -> None:
    """Give an image this machine's micromamba, which is a single file."""
    shutil.copy(shutil.which("micromamba"), image.at(path))


def run_step(image: Image, script: str, arguments: Mapping[str, str]) -> None:
    """Run a build step, which may download."""
    building = replace(image, env={**arguments, **image.env})
    download(online(building).argv(["sh", "-c", script]))


def instructions(containerfile: Path) -> Iterator[list[str]]:
    text = re.sub(r"^#.*\n", "", containerfile.read_text(), flags=re.MULTILINE).replace("\\\n", "")
    return (line.split(maxsplit=1) for line in text.splitlines() if line)


def copy_context(clone: Path, target: Path) -> None:
    """Copy what ``.dockerignore`` lets through. It must list the names to include."""
    first, *names, last = re.findall(
        r"^[^#\n].*", (clone / ".dockerignore").read_text(), re.MULTILINE
    )
    assert first == "*"
    included = [clone / name.removeprefix("!") for name in names]
    ignored = shutil.ignore_patterns(last.removeprefix("**/"))

    def ignore(folder: str, found: list[str]) -> set[str]:
        below = [path.relative_to(folder) for path in included if Path(folder) in path.parents]
        return set(found) - {path.parts[0] for path in below} if below else ignored(folder, found)

    shutil.copytree(clone, target, symlinks=True, ignore=ignore, dirs_exist_ok=True)


def build(clone: Path, folder: Path) -> dict[str, Image]:  # noqa: C901 - a case per instruction
    """Run each instruction of the Containerfile. Return the stages; the last is named ""."""
    stages: dict[str, Image] = {}
    name, arguments = "", {}
    for instruction, rest in instructions(clone / "Containerfile"):
        image = stages.get(name)
        match [instruction, *shlex.split(rest)]:
            case ["FROM", base, *alias]:
                name, arguments = alias[-1] if alias else "", {}
                root = folder / (name or "image")
                image = stages[base].copy(root) if base in stages else bootstrap(SUITES[base], root)
            case ["RUN", *_]:
                run_step(image, rest, arguments)
            case ["ARG", pair]:
                arguments = arguments | dict([pair.split("=")])
            case ["WORKDIR", path]:
                image.at(path).mkdir(exist_ok=True)
                image = replace(image, workdir=path)
            case ["COPY", ".", target]:
                copy_context(clone, image.at(target))
            case ["COPY", "--from=mambaorg/micromamba:2", "/bin/micromamba", target]:
                add_micromamba(image, target)
            case ["COPY", records, source, target]:
                origin = stages[records.removeprefix("--from=")]
                shutil.copytree(origin.at(source), image.at(target), symlinks=True)
            case ["ENV", *pairs]:
                added = dict(Template(pair).substitute(image.env).split("=") for pair in pairs)
                image = replace(image, env=image.env | added)
            case ["USER", user]:
                image = replace(image, user=user)
            case ["ENTRYPOINT", *_]:
                image = replace(image, entrypoint=json.loads(rest))
            case _:
                assert instruction in {"LABEL", "EXPOSE", "CMD"}, f"unknown: {instruction} {rest}"
        stages[name] = image
    return stages
