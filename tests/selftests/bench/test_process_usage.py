"""Test that the benchmark accounts for a server's child processes."""

from __future__ import annotations

import subprocess
import sys

from bench.process_usage import read_cpu_usage, read_memory_usage, wait_until_idle

SERVER = """
import subprocess, sys
work = "import time\\nwhile time.process_time() < 0.25: pass\\n"
subprocess.run([sys.executable, "-c", work])
sidecar = f"print(flush=True)\\n{work}data = b'x' * (50 << 20)\\nopen(0).read()"
subprocess.run([sys.executable, "-c", sidecar, "kvorum.sidecar"])
"""


def test_exited_children_and_deferred_work_are_counted() -> None:
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", SERVER], stdin=pipe, stdout=pipe) as server:
        assert server.stdout is not None
        server.stdout.readline()
        wait_until_idle([server.pid])
        cpu, memory = read_cpu_usage(server.pid), read_memory_usage(server.pid)
    assert cpu.sidecar >= 0.25
    assert cpu.other_processes > 0.2  # rounded down to clock ticks
    assert memory.anonymous > memory.children > 50
