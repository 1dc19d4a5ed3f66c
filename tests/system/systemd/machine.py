"""Debian in QEMU, without a network, and root's shell on its second serial port."""

import base64
import os
import re
import select
import subprocess
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support import ROOT

_KVM = ("-accel", "kvm", "-cpu", "host", "-smp", "2")
# The clock counts instructions, so that a slow host trips no timeout in the machine.
_EMULATION = ("-accel", "tcg", "-icount", "shift=0,sleep=on", "-rtc", "clock=vm")
_KERNEL = (
    "root=/dev/vda rw console=ttyS0 mitigations=off"
    " systemd.debug_shell=ttyS1 systemd.journald.forward_to_console=1"
)
_KVM_BOOT_SECONDS = 60
_SILENCE_SECONDS = 3600


class Machine:
    def __init__(self, qemu: subprocess.Popen[bytes]) -> None:
        self._qemu = qemu

    def run(self, script: str) -> str:
        """Type a script and return its output. Each of its commands must succeed."""
        self.type(base64.b64encode(script.encode()).decode())
        status, output = self.expect(r"@(\d+) (\S*)\n").groups()
        text = base64.b64decode(output).decode()
        assert status == "0", f"{script}\nexited with {status}:\n{text}"
        return text.strip()

    def eventually(self, script: str) -> str:
        """Repeat a command until it succeeds."""
        return self.run(f"eventually \"$(cat <<'END'\n{script}\nEND\n)\"")

    def reboot(self) -> None:
        self.type(base64.b64encode(b"systemctl reboot").decode())
        self.expect("# ")
        self.start_shell()

    def start_shell(self) -> None:
        self.type("tar xf /dev/vdb -C /root; exec bash /root/*/tests/system/systemd/shell.sh")
        self.expect("@ready\n")
        self.eventually("systemctl is-active basic.target")

    def type(self, line: str) -> None:
        os.write(self._qemu.stdin.fileno(), f"{line}\n".encode())

    def expect(self, pattern: str, seconds: float = _SILENCE_SECONDS) -> re.Match[str]:
        shown = ""
        while not (found := re.search(pattern, shown)):
            if not select.select([self._qemu.stdout], [], [], seconds)[0]:
                raise TimeoutError(shown)
            if not (more := os.read(self._qemu.stdout.fileno(), 65536)):
                raise EOFError(shown)
            shown += more.decode(errors="replace")
        return found


@contextmanager
def boot(image: Path, folder: Path) -> Iterator[Machine]:
    """Start a machine that has this clone in ``/root/fencepost``. Its disk is not changed.

    The machine's journal goes to ``console.log`` in ``folder``.
    """
    _pack_clone(folder / "clone.tar")
    for accelerator, seconds in ((_KVM, _KVM_BOOT_SECONDS), (_EMULATION, _SILENCE_SECONDS)):
        with _start(image, folder, accelerator) as machine:
            try:
                machine.expect("# ", seconds)
            except TimeoutError, EOFError:
                continue  # KVM is missing, or opens and does not work, as in some virtual machines
            machine.start_shell()
            machine.eventually("systemctl is-active multi-user.target")
            yield machine
            return
    raise AssertionError(f"Debian did not boot; see {folder / 'console.log'}")


def _pack_clone(target: Path) -> None:
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=ROOT, text=True).split("\0")[:-1]
    with tarfile.open(target, "w") as archive:
        for name in filter(lambda name: os.path.lexists(ROOT / name), names):
            archive.add(ROOT / name, f"fencepost/{name}", recursive=False)


@contextmanager
def _start(image: Path, folder: Path, accelerator: tuple[str, ...]) -> Iterator[Machine]:
    command = [
        "qemu-system-x86_64", *accelerator, "-m", "2G", "-nodefaults",
        "-nic", "none", "-display", "none", "-device", "virtio-rng-pci",
        "-kernel", image / "vmlinuz", "-initrd", image / "initrd.img", "-append", _KERNEL,
        "-drive", f"file={image / 'disk'},format=raw,if=virtio,snapshot=on",
        "-drive", f"file={folder / 'clone.tar'},format=raw,if=virtio,readonly=on",
        "-serial", f"file:{folder / 'console.log'}", "-serial", "stdio",
    ]  # fmt: skip
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as qemu:
        try:
            yield Machine(qemu)
        finally:
            qemu.kill()
