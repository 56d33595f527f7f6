"""Read the CPU time and memory usage of a process and all of its descendants from /proc."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from bench.loadgen.socket_loop import LoadError

TICKS_PER_SECOND: Final = os.sysconf("SC_CLK_TCK")
CPU_CLOCK: Final = 2
"""The clock type for the CPU time of all threads in a process. It is combined with a PID to form a
clock ID, as in clock_getcpuclockid(3)."""
IDLE_CORES: Final = 0.05
"""A member that uses less than this fraction of a core is considered idle."""
IDLE_SAMPLE_SECONDS: Final = 0.15
"""This is longer than the 100 ms for which the servers delay a database commit."""
IDLE_TIMEOUT_SECONDS: Final = 60.0
SIDECAR_REPORT_SECONDS: Final = 1.0
"""How long a member can take to pass work to its sidecar."""


class CpuUsage(NamedTuple):
    """User and system time in seconds. Kvorum's event loop runs in the main thread.
    ``other_processes`` includes all children that have exited."""

    main_thread: float = 0.0
    other_threads: float = 0.0
    sidecar: float = 0.0
    other_processes: float = 0.0

    def since(self, earlier: CpuUsage) -> CpuUsage:
        return CpuUsage(*(new - old for new, old in zip(self, earlier, strict=True)))


class MemoryUsage(NamedTuple):
    """Resident memory in MiB: current, peak, and anonymous (not backed by files). ``children`` is
    the part of the anonymous memory that belongs to child processes."""

    resident: float = 0.0
    peak: float = 0.0
    anonymous: float = 0.0
    children: float = 0.0


def sum_cpu_usage(usages: Iterable[CpuUsage]) -> CpuUsage:
    return CpuUsage(*map(sum, zip(*usages, strict=True)))


def sum_memory_usage(usages: Iterable[MemoryUsage]) -> MemoryUsage:
    """Add up memory usage. The individual peaks may have occurred at different times."""
    return MemoryUsage(*map(sum, zip(*usages, strict=True)))


def _read_proc_file(pid: int, name: str) -> str:
    """Return the contents of a file, or an empty string if the process or thread has exited."""
    try:
        return Path(f"/proc/{pid}/{name}").read_text(errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return ""


def _read_stat_fields(pid: int) -> list[str]:
    """Return the fields of proc_pid_stat(5), starting with the state."""
    return _read_proc_file(pid, "stat").rpartition(")")[2].split()


def list_descendants(pid: int) -> list[int]:
    descendants = []
    with suppress(FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            for child in map(int, _read_proc_file(pid, f"task/{thread.name}/children").split()):
                descendants += [child, *list_descendants(child)]
    return descendants


def _is_sidecar(pid: int) -> bool:
    return "\0kvorum.sidecar" in _read_proc_file(pid, "cmdline")


def get_process_cpu_seconds(pid: int) -> float:
    """Return the user and system time of a process, including threads that have exited."""
    try:
        return time.clock_gettime(~pid << 3 | CPU_CLOCK)
    except OSError as error:
        raise LoadError(f"process {pid} is gone: {error}") from error


def _get_reaped_cpu_seconds(pid: int) -> float:
    return sum(map(int, _read_stat_fields(pid)[13:15])) / TICKS_PER_SECOND


def read_cpu_usage(pid: int) -> CpuUsage:
    """Return the CPU time of a process tree. Raises LoadError if the process does not exist."""
    descendants = list_descendants(pid)
    main_thread = int(_read_proc_file(pid, "schedstat").partition(" ")[0] or 0) / 1e9
    other_threads = get_process_cpu_seconds(pid) - main_thread
    usages = [CpuUsage(main_thread, other_threads, 0.0, _get_reaped_cpu_seconds(pid))]
    for child in descendants:
        try:
            seconds = _get_reaped_cpu_seconds(child) + get_process_cpu_seconds(child)
        except LoadError:  # the child's time has just moved to its parent
            return read_cpu_usage(pid)
        usages.append(
            CpuUsage(sidecar=seconds) if _is_sidecar(child) else CpuUsage(other_processes=seconds)
        )
    return sum_cpu_usage(usages)


def read_memory_usage(pid: int) -> MemoryUsage:
    """Return the memory usage of a process tree. Shared pages count once for each process."""
    children = sum_memory_usage(map(_read_process_memory, list_descendants(pid)))
    total = sum_memory_usage([_read_process_memory(pid), children])
    return total._replace(children=children.anonymous)


def _read_process_memory(pid: int) -> MemoryUsage:
    lines = _read_proc_file(pid, "status").splitlines()
    sizes = {line.split(":")[0]: int(line.split()[1]) for line in lines if line.endswith(" kB")}
    return MemoryUsage(*(sizes.get(name, 0) / 1024 for name in ("VmRSS", "VmHWM", "RssAnon")))


def wait_for_deferred_work(pids: Sequence[int]) -> None:
    """Wait until the members have finished all work that earlier requests caused."""
    if any(_is_sidecar(child) for pid in pids for child in list_descendants(pid)):
        time.sleep(SIDECAR_REPORT_SECONDS)
    wait_until_idle(pids)


def wait_until_idle(pids: Sequence[int]) -> None:
    """Wait until the process trees are idle. Raises LoadError if that takes too long."""
    deadline = time.monotonic() + IDLE_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        before = sum_cpu_usage(map(read_cpu_usage, pids))
        time.sleep(IDLE_SAMPLE_SECONDS)
        used = sum(sum_cpu_usage(map(read_cpu_usage, pids)).since(before))
        if used < IDLE_CORES * IDLE_SAMPLE_SECONDS * len(pids) and not any(map(_has_work, pids)):
            return
    raise LoadError(f"the server is still busy after {IDLE_TIMEOUT_SECONDS:g} s without requests")


def _has_work(pid: int) -> bool:
    """Return whether a process in the tree is running, or waiting for a core or the disk."""
    return any(_read_stat_fields(p)[:1] in (["R"], ["D"]) for p in (pid, *list_descendants(pid)))


def get_machine_cpu_seconds() -> float:
    """Return the machine's non-idle CPU time since boot, summed over all cores."""
    fields = [int(field) for field in Path("/proc/stat").read_text().split(maxsplit=9)[1:9]]
    idle = fields[3] + fields[4]
    return (sum(fields) - idle) / TICKS_PER_SECOND
