"""Measures the memory use and latency of a populated member during floods, with or without a
proxy."""

from __future__ import annotations

import math
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from fuzz.case import CANARY_DELAYED, CANARY_REJECTED, FuzzCase, Violation, get_request_path
from fuzz.filled import PopulatedMemberFixture
from fuzz.servers import CanaryClient, KvorumServer
from fuzz.world import FixtureConfig
from kvorum.common.config.server import DEFAULT_MEMORY_BUDGET_BYTES
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.process import read_anonymous_memory_bytes
from tests.e2e.auth.cases import PASSWORD
from tests.harness.ports import free_port
from tests.harness.rpc import GrpcClient

SLACK_BYTES: Final = 100_000_000
"""How far a process may exceed its memory budget during a flood, or its baseline afterward."""
RELEASE_TIMEOUT_SECONDS: Final = 10.0
"""How long a process may take to release memory after a flood."""
FEW_CONNECTIONS: Final = 3
MANY_CONNECTIONS_LATENCY_FACTOR: Final = 8
"""Multiplies the latency limit above `FEW_CONNECTIONS`, because clients are served round robin."""
SAMPLE_INTERVAL_SECONDS: Final = 0.01
LOGIN_INTERVAL_SECONDS: Final = 0.1
"""The time between two logins of a well-behaved user."""
LOGIN_TIMEOUT_SECONDS: Final = 5.0
"""Timeout for the well-behaved user's login, which may queue behind one login per connection."""
UNTIMED_LOGIN_TIMEOUT_SECONDS: Final = 120.0
"""The login timeout for runs that do not check latency because the machine is busy."""

MEMORY_RETAINED: Final = "memory is not released"

_AUTHENTICATE: Final = "/etcdserverpb.Auth/Authenticate"
_LOGIN_REQUEST: Final = pb.AuthenticateRequest(name="one", password=PASSWORD).SerializeToString()


class GrpcProxyProcess:
    """A gRPC proxy with a namespace. Implements the part of `Server` that floods use."""

    def __init__(self, member: KvorumServer, directory: Path, config: FixtureConfig) -> None:
        self.port, self.tokens = free_port(), member.tokens
        self._log = directory / "proxy.log"
        flags = [f"--endpoints=127.0.0.1:{member.port}", f"--listen-addr=127.0.0.1:{self.port}"]
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [
                    *config.build_command("kvorum"),
                    "grpc-proxy",
                    "start",
                    *flags,
                    "--namespace=large",
                ],
                stdin=subprocess.DEVNULL,
                stderr=log,
                env={**os.environ, "KVORUM_PLAIN": "1"} if config.mutation else None,
            )
        self.pid = self._process.pid
        self.client = GrpcClient(f"127.0.0.1:{self.port}").wait_connected()

    def get_failure(self) -> str:
        """Return the end of the log if the proxy has exited or logged an error, or else ""."""
        log = self._log.read_text("utf-8", "replace")
        failed = self._process.poll() is not None or '"level":"error"' in log
        return log[-2000:] or "process exited" if failed else ""

    def close(self) -> None:
        self.client.close()
        self._process.kill()
        self._process.wait()


class MemberFloodFixture(PopulatedMemberFixture):
    """Floods go to ``target``. Every process must stay within its memory budget."""

    def __init__(self, directory: Path, config: FixtureConfig) -> None:
        # Raise the bcrypt cost so that logins of unknown users are slow enough to queue up.
        super().__init__(directory, config, bcrypt_cost=7)
        self._max_latency = config.max_latency / 2  # same limit as in the base class
        self.target: Any = self.kvorum
        reply = self.kvorum.client.call_raw(_AUTHENTICATE, _LOGIN_REQUEST)
        self.kvorum.cluster_id = pb.AuthenticateResponse.FromString(reply.body).header.cluster_id
        self._baselines = {
            "the member": (self.kvorum.pid, read_anonymous_memory_bytes(self.kvorum.pid))
        }
        self._retained: dict[str, int] = {}
        self._had_violation = False

    def run_case(self, case: FuzzCase) -> Violation | None:
        violation = self._run_flood(case)
        # Python cannot release an arena that still holds a live object, but does reuse it. So only
        # report a leak if repeating the flood grows the process again.
        if violation is not None and violation.kind == MEMORY_RETAINED:
            self._retained = self._measure_memory_growth()
            violation = self._run_flood(case)
        self._had_violation = violation is not None
        return violation

    def _run_flood(self, case: FuzzCase) -> Violation | None:
        peaks = dict.fromkeys(self._baselines, 0)
        with ThreadPoolExecutor(2) as pool:
            flood = pool.submit(case.run, self.target)
            logins = pool.submit(self._log_in_during_flood, flood)
            while not logins.done():
                for name, growth in (
                    self._measure_memory_growth() | self._measure_child_memory()
                ).items():
                    peaks[name] = max(peaks.get(name, 0), growth)
                time.sleep(SAMPLE_INTERVAL_SECONDS)
            flood.result()
        return self._find_violation(case, peaks, logins.result())

    def _log_in_during_flood(self, flood: Any) -> str:
        """Log in repeatedly until the flood is over. Return the first error, if any."""
        error = ""
        timeout = (
            LOGIN_TIMEOUT_SECONDS
            if math.isfinite(self._max_latency)
            else UNTIMED_LOGIN_TIMEOUT_SECONDS
        )
        while True:
            is_last = flood.done()
            reply = self.target.client.call_raw(_AUTHENTICATE, _LOGIN_REQUEST, timeout=timeout)
            error = error or ("" if reply.ok else reply.details)
            if is_last:
                return error
            time.sleep(LOGIN_INTERVAL_SECONDS)

    def _measure_memory_growth(self) -> dict[str, int]:
        return {
            name: read_anonymous_memory_bytes(pid) - size
            for name, (pid, size) in self._baselines.items()
        }

    def _measure_child_memory(self) -> dict[str, int]:
        """Return the memory of the member's child processes, such as the sidecar."""
        children: list[str] = []
        with suppress(OSError):  # a thread has just ended
            for thread in Path(f"/proc/{self.kvorum.pid}/task").iterdir():
                children += (thread / "children").read_text().split()
        return {"its subprocesses": sum(read_anonymous_memory_bytes(int(pid)) for pid in children)}

    def _measure_retained_memory(self) -> dict[str, int]:
        growth = self._measure_memory_growth().items()
        return {
            name: size for name, size in growth if size > self._retained.get(name, 0) + SLACK_BYTES
        }

    def _find_violation(
        self, case: Any, peaks: dict[str, int], login_error: str
    ) -> Violation | None:
        path = get_request_path(case)
        if failure := self.kvorum.get_failure() or self.target.get_failure():
            return Violation("the member ends", "", failure)
        for name, peak in peaks.items():
            if peak > DEFAULT_MEMORY_BUDGET_BYTES + SLACK_BYTES:
                return Violation(
                    "memory exceeds the budget", path, f"{name}: {peak >> 20} MiB more"
                )
        deadline = time.monotonic() + RELEASE_TIMEOUT_SECONDS
        while retained := self._measure_retained_memory():
            if time.monotonic() > deadline:
                text = ", ".join(
                    f"{name}: {size >> 20} MiB more" for name, size in retained.items()
                )
                return Violation(MEMORY_RETAINED, path, text)
            time.sleep(SAMPLE_INTERVAL_SECONDS)
        max_latency = self._max_latency * (
            MANY_CONNECTIONS_LATENCY_FACTOR if case.connections > FEW_CONNECTIONS else 1
        )
        if (latency := self._canary.pop_max_latency()) > max_latency:
            return Violation(CANARY_DELAYED, path, f"over {max_latency} s: {latency:.2f} s")
        return Violation(CANARY_REJECTED, path, login_error) if login_error else None

    def is_usable(self) -> bool:
        return not self._had_violation


class ProxyFloodFixture(MemberFloodFixture):
    """Floods and the well-behaved clients go through a proxy."""

    def __init__(self, directory: Path, config: FixtureConfig) -> None:
        super().__init__(directory, config)
        self.target = proxy = GrpcProxyProcess(self.kvorum, directory, config)
        self._baselines["the proxy"] = proxy.pid, read_anonymous_memory_bytes(proxy.pid)
        self._canary.close()
        self._canary = CanaryClient(
            proxy.port, (proxy.pid, self.kvorum.pid), directory / "notes", "/health"
        )

    def close(self) -> None:
        self.target.close()
        super().close()
