"""Tests for the environment that `harness.pytest_plugin` sets up."""

from __future__ import annotations

import gc
import os
import subprocess
import sys
import weakref
from pathlib import Path

from harness.forkserver import ForkedProcess
from harness.free_ports import free_port
from harness.grpc_client import STATUS, GrpcClient
from harness.user_project import ROOT


def test_grpcio_starts_no_threads_in_a_forked_child() -> None:
    # Use a new process, because earlier tests may have left other libraries' fork handlers here.
    program = f"import runpy; runpy.run_path({__file__!r})['check_forked_child_has_one_thread']()"
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)


def test_forked_child_leaves_inherited_garbage_alone() -> None:
    class Channel:
        def __init__(self) -> None:
            self.cycle = self

    channel = Channel()
    reference = weakref.ref(channel)
    if not (pid := os.fork()):
        del channel
        gc.collect()
        os._exit(reference() is None)
    assert ForkedProcess(pid, []).wait() == 0


def check_forked_child_has_one_thread() -> None:
    with GrpcClient(f"127.0.0.1:{free_port()}") as client:
        assert client.call_raw(STATUS.path, b"").code == "UNAVAILABLE"
        if not (pid := os.fork()):
            os._exit(len(list(Path("/proc/self/task").iterdir())))
        assert ForkedProcess(pid, []).wait() == 1
