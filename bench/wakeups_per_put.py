"""Measure the wake-ups, CPU time and system calls per put in a three-member cluster.

``python -m bench.wakeups_per_put`` sends one request at a time from a single client. Unlike
throughput, these numbers are barely affected by other processes, so they can be used to evaluate a
change on a busy machine.
"""

from __future__ import annotations

import argparse
import re
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from bench.cluster import Cluster
from bench.loadgen.grpc_client import PUT, GrpcClient
from bench.server_process import MemberProcess, ServerExecutable
from kvorum.pb import etcdserverpb as pb

WARM_UP_PUTS: Final = 50
"""The number of puts to send before counting starts."""
MAX_SYSCALLS_SHOWN: Final = 9
"""How many of the most frequent system calls to list for each member."""
_SYSCALL_PATTERN: Final = re.compile(r"^(?:\[?(?:pid +)?\d+\]? +)?(\w+)\(", re.MULTILINE)


class ProcessUsage(NamedTuple):
    """The cumulative resource usage of a process. ``wakeups`` is the number of voluntary context
    switches."""

    wakeups: int
    cpu_seconds: float


def read_process_usage(member: MemberProcess) -> ProcessUsage:
    """Return a member's resource usage, summed over all of its threads."""
    statuses = [path.read_text() for path in Path(f"/proc/{member.pid}/task").glob("*/status")]
    matches = [
        re.search(r"^voluntary_ctxt_switches:\s+(\d+)", status, re.MULTILINE) for status in statuses
    ]
    return ProcessUsage(sum(int(match[1]) for match in matches if match), member.cpu_seconds())


def send_sequential_puts(port: int, count: int) -> None:
    """Send ``count`` puts, one at a time."""
    client = GrpcClient(port)
    request = pb.PutRequest(key=b"wakeups", value=b"v" * 256)
    try:
        for _ in range(count):
            client.call(PUT, request, pb.PutResponse)
    finally:
        client.close()


def count_syscalls(members: Sequence[MemberProcess], port: int, puts: int, root: Path) -> list[str]:
    """Return a summary of each member's system calls. Tracing makes members several times
    slower."""
    outputs = [root / f"{member.name}.calls" for member in members]
    tracers = [
        subprocess.Popen(["strace", "-f", "-qq", "-o", out, "-p", str(member.pid)])
        for member, out in zip(members, outputs, strict=True)
    ]
    try:
        send_sequential_puts(port, WARM_UP_PUTS)  # give strace time to attach
        for out in outputs:
            out.write_bytes(b"")
        send_sequential_puts(port, puts)
    finally:
        for tracer in tracers:
            tracer.send_signal(signal.SIGINT)
            tracer.wait()
    return [_format_syscall_counts(out.read_text(errors="replace"), puts) for out in outputs]


def _format_syscall_counts(trace: str, puts: int) -> str:
    names = [match[1] for match in _SYSCALL_PATTERN.finditer(trace)]
    most_frequent = sorted(set(names), key=names.count, reverse=True)[:MAX_SYSCALLS_SHOWN]
    return ", ".join(f"{name} {names.count(name) / puts:.1f}" for name in most_frequent)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.wakeups_per_put", description=__doc__)
    parser.add_argument("--program", default="kvorum", help="the kvorum or etcd binary")
    parser.add_argument("--puts", type=int, default=500)
    parser.add_argument("--follower", action="store_true", help="put through a follower")
    parser.add_argument("--calls", action="store_true", help="also count system calls (strace)")
    options = parser.parse_args()
    program = ServerExecutable("the server", (shutil.which(options.program) or options.program,))
    with tempfile.TemporaryDirectory(prefix="wakeups-") as root:
        cluster = Cluster(program, Path(root))
        try:
            cluster.start()
            cluster.wait_until_stable()
            report_cost_per_put(cluster, options.puts, Path(root), options)
        finally:
            cluster.stop_and_delete()


def report_cost_per_put(
    cluster: Cluster, puts: int, root: Path, options: argparse.Namespace
) -> None:
    """Print one line per member, starting with the leader."""
    members = [cluster.leader, *cluster.followers]
    port = members[1 if options.follower else 0].port
    send_sequential_puts(port, WARM_UP_PUTS)
    before = [read_process_usage(member) for member in members]
    send_sequential_puts(port, puts)
    after = [read_process_usage(member) for member in members]
    calls = count_syscalls(members, port, puts, root) if options.calls else [""] * len(members)
    for role, old, new, names in zip(
        ("leader", "follower", "follower"), before, after, calls, strict=True
    ):
        wakeups, micros = new.wakeups - old.wakeups, 1e6 * (new.cpu_seconds - old.cpu_seconds)
        print(f"{role:9} {wakeups / puts:5.2f} wake-ups {micros / puts:6.0f} us of CPU  {names}")


if __name__ == "__main__":
    main()
