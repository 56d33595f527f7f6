"""Tests for the environment that `tests.harness.pytest_plugin` sets up."""

from __future__ import annotations

import os
from pathlib import Path

from tests.harness.forkserver import ForkedProcess
from tests.harness.free_ports import free_port
from tests.harness.grpc_client import STATUS, GrpcClient


def test_grpcio_starts_no_threads_in_a_forked_child() -> None:
    with GrpcClient(f"127.0.0.1:{free_port()}") as client:
        assert client.call_raw(STATUS.path, b"").code == "UNAVAILABLE"
        if not (pid := os.fork()):
            os._exit(len(list(Path("/proc/self/task").iterdir())))
        assert ForkedProcess(pid, []).wait() == 1
