"""What the benchmark runs on, and the CPU time and memory of its processes."""

import os
import platform
import ssl
from collections.abc import Iterable, Mapping
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, Final, Literal

from fencepost import __version__

_PACKAGES_IN_VERSION_REPORT: Final = ("psycopg", "requests", "urllib3", "cryptography")
_PROC_DIR: Final = Path("/proc")
# Indexes of fields in /proc/PID/stat, counted from after the process name.
_PROC_STAT_PPID_INDEX: Final = 1
_PROC_STAT_OWN_CPU_SLICE: Final = slice(11, 13)
_PROC_STAT_CHILD_CPU_SLICE: Final = slice(13, 15)


def describe_machine() -> dict[str, Any]:
    """Describe the hardware and operating system."""
    total_memory = _read_proc_value_by_key("/proc/meminfo", "MemTotal") or "0 kB"
    return {
        "system": platform.platform(terse=True),
        "processor": _read_proc_value_by_key("/proc/cpuinfo", "model name") or platform.processor(),
        "cores": os.cpu_count(),
        "memory_mb": int(total_memory.split()[0]) // 1024,
    }


def software_versions() -> dict[str, str]:
    """Return the versions of Fencepost, Python and the libraries that affect the result."""
    values = {
        "fencepost": __version__,
        "python": platform.python_version(),
        "openssl": ssl.OPENSSL_VERSION.split()[1],
    }
    for package in _PACKAGES_IN_VERSION_REPORT:
        with suppress(PackageNotFoundError):
            values[package] = version(package)
    return values


# CPU time and memory, from Linux's /proc


def process_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and its reaped children, or 0 if it has exited."""
    stat = _read_proc_stat(pid)
    if stat is None:
        return 0.0
    ticks = (*stat[_PROC_STAT_OWN_CPU_SLICE], *stat[_PROC_STAT_CHILD_CPU_SLICE])
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def cpu_seconds_with_children(parent: int) -> float:
    """Return the CPU time of a process and all its children, running or exited."""
    return sum(map(process_cpu_seconds, pid_and_child_pids(parent)))


def cpu_seconds_per_1000_events(
    before: Mapping[str, float], after: Mapping[str, float], events: int
) -> dict[str, float]:
    """Return each program's CPU seconds for 1,000 events, given two readings."""
    return {name: (after[name] - before[name]) / events * 1000 for name in after}


def largest_rss_mb(pids: Iterable[int], *, peak: bool = False) -> float | None:
    """Return the largest current or peak RSS among these processes, or None if unknown."""
    field_name = "VmHWM:" if peak else "VmRSS:"
    sizes = (_read_proc_value_by_key(f"/proc/{pid}/status", field_name) for pid in pids)
    return max((int(size.split()[0]) / 1024 for size in sizes if size), default=None)


def total_memory_mb(pids: Iterable[int], kind: Literal["Rss", "Pss"]) -> float | None:
    """Return the combined memory of these processes, or None if unknown."""
    sizes = (_read_proc_value_by_key(f"/proc/{pid}/smaps_rollup", f"{kind}:") for pid in pids)
    return sum(int(size.split()[0]) / 1024 for size in sizes if size) or None


def pid_and_child_pids(pid: int) -> list[int]:
    """Return the ids of a process and its running children."""
    return [pid, *child_pids(pid)]


def child_pids(pid: int) -> list[int]:
    """Return the ids of a process's running children."""
    pids: list[int] = []
    for path in _PROC_DIR.glob(f"{pid}/task/*/children"):
        with suppress(OSError):  # the thread has exited
            pids += map(int, path.read_text(encoding="utf-8").split())
    return pids


def postmaster_pid(backend: int) -> int | None:
    """Return the postmaster's pid for a backend's pid, or None if the server is remote."""
    try:
        title = (_PROC_DIR / str(backend) / "cmdline").read_bytes()
    except OSError:
        return None
    stat = _read_proc_stat(backend)
    if stat is None or not title.startswith(b"postgres:"):
        return None
    return int(stat[_PROC_STAT_PPID_INDEX])


def has_proc_filesystem() -> bool:
    """Return whether this system has /proc."""
    return (_PROC_DIR / "self" / "stat").exists()


def _read_proc_stat(pid: int) -> list[str] | None:
    try:
        text = (_PROC_DIR / str(pid) / "stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    return text.rpartition(")")[2].split()


def _read_proc_value_by_key(path: str, name: str) -> str | None:
    try:
        lines = Path(path).read_text(encoding="utf-8").splitlines()
    except OSError:
        return None
    values = (line.partition(":")[2].strip() for line in lines if line.startswith(name))
    return next(values, None)
