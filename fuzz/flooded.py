"""A filled member, alone or behind a proxy, whose memory and responsiveness are measured."""

from __future__ import annotations

import math
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from fuzz.case import REFUSED, WAITS, Case, Wrong, asked
from fuzz.filled import Filled
from fuzz.servers import Honest, Kvorum
from fuzz.world import Means
from kvorum.common.config.server import DEFAULT_MEMORY_BUDGET
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.process import anonymous_bytes
from tests.e2e.auth.cases import PASSWORD
from tests.harness.ports import free_port
from tests.harness.rpc import Client

SLACK_BYTES: Final = 100_000_000
"""How far a process may grow beyond its budget during a flood, and stay grown after it."""
RETURN_SECONDS: Final = 10.0
"""How long it may take to return the rest."""
FEW_CONNECTIONS: Final = 3
CROWD_PATIENCE: Final = 8
"""Clients take turns, so beside more connections, one may wait this many times as long."""
SAMPLE_SECONDS: Final = 0.01
LOGIN_SECONDS: Final = 0.1
"""The time between two logins of a well-behaved user."""
LOGIN_TIMEOUT: Final = 5.0
"""Seconds for such a login. It may have to wait for one of each other connection."""
UNTIMED_LOGIN_TIMEOUT: Final = 120.0
"""The same, in a run that does not judge waiting times because the machine is busy."""

KEPT: Final = "memory is not returned"

_AUTHENTICATE: Final = "/etcdserverpb.Auth/Authenticate"
_LOGIN: Final = pb.AuthenticateRequest(name="one", password=PASSWORD).SerializeToString()


class Proxy:
    """A gRPC proxy with a namespace. It has what a flood needs of a `Server`."""

    def __init__(self, member: Kvorum, folder: Path, means: Means) -> None:
        self.port, self.tokens = free_port(), member.tokens
        self._log = folder / "proxy.log"
        flags = [f"--endpoints=127.0.0.1:{member.port}", f"--listen-addr=127.0.0.1:{self.port}"]
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [*means.program("kvorum"), "grpc-proxy", "start", *flags, "--namespace=large"],
                stdin=subprocess.DEVNULL,
                stderr=log,
                env={**os.environ, "KVORUM_PLAIN": "1"} if means.fault else None,
            )
        self.pid = self._process.pid
        self.client = Client(f"127.0.0.1:{self.port}").wait_connected()

    def ended(self) -> str:
        """Return why it has ended or failed; empty if it has not."""
        log = self._log.read_text("utf-8", "replace")
        failed = self._process.poll() is not None or '"level":"error"' in log
        return log[-2000:] or "it ended" if failed else ""

    def close(self) -> None:
        self.client.close()
        self._process.kill()
        self._process.wait()


class Flooded(Filled):
    """Floods go to ``target``. Every process must stay within its memory budget."""

    def __init__(self, folder: Path, means: Means) -> None:
        # Logins of unknown users take long enough to form a queue.
        super().__init__(folder, means, bcrypt_cost=7)
        self._patience = means.patience / 2  # as for any filled member
        self.target: Any = self.ours
        reply = self.ours.client.raw(_AUTHENTICATE, _LOGIN)
        self.ours.cluster_id = pb.AuthenticateResponse.FromString(reply.body).header.cluster_id
        self._before = {"the member": (self.ours.pid, anonymous_bytes(self.ours.pid))}
        self._kept: dict[str, int] = {}
        self._is_spoiled = False

    def put(self, case: Case) -> Wrong | None:
        wrong = self._flood(case)
        # Python cannot return a megabyte in which a single object has survived, but reuses it. So
        # memory counts as lost only if the same flood takes as much again.
        if wrong is not None and wrong.kind == KEPT:
            self._kept = self._growth()
            wrong = self._flood(case)
        self._is_spoiled = wrong is not None
        return wrong

    def _flood(self, case: Case) -> Wrong | None:
        peaks = dict.fromkeys(self._before, 0)
        with ThreadPoolExecutor(2) as pool:
            flood = pool.submit(case.ask, self.target)
            logins = pool.submit(self._log_in_until, flood)
            while not logins.done():
                for name, grown in (self._growth() | self._helpers()).items():
                    peaks[name] = max(peaks.get(name, 0), grown)
                time.sleep(SAMPLE_SECONDS)
            flood.result()
        return self._judge(case, peaks, logins.result())

    def _log_in_until(self, flood: Any) -> str:
        """Log in repeatedly until the flood is over. Return the first error, if any."""
        error = ""
        timeout = LOGIN_TIMEOUT if math.isfinite(self._patience) else UNTIMED_LOGIN_TIMEOUT
        while True:
            is_last = flood.done()
            reply = self.target.client.raw(_AUTHENTICATE, _LOGIN, timeout=timeout)
            error = error or ("" if reply.ok else reply.details)
            if is_last:
                return error
            time.sleep(LOGIN_SECONDS)

    def _growth(self) -> dict[str, int]:
        return {name: anonymous_bytes(pid) - size for name, (pid, size) in self._before.items()}

    def _helpers(self) -> dict[str, int]:
        """Return the memory of the member's child processes, such as the sidecar."""
        children: list[str] = []
        with suppress(OSError):  # a thread has just ended
            for thread in Path(f"/proc/{self.ours.pid}/task").iterdir():
                children += (thread / "children").read_text().split()
        return {"its helpers": sum(anonymous_bytes(int(pid)) for pid in children)}

    def _not_returned(self) -> dict[str, int]:
        growth = self._growth().items()
        return {name: size for name, size in growth if size > self._kept.get(name, 0) + SLACK_BYTES}

    def _judge(self, case: Any, peaks: dict[str, int], refusal: str) -> Wrong | None:
        path = asked(case)
        if ended := self.ours.ended() or self.target.ended():
            return Wrong("the member ends", "", ended)
        for name, peak in peaks.items():
            if peak > DEFAULT_MEMORY_BUDGET + SLACK_BYTES:
                return Wrong("memory exceeds the budget", path, f"{name}: {peak >> 20} MiB more")
        deadline = time.monotonic() + RETURN_SECONDS
        while kept := self._not_returned():
            if time.monotonic() > deadline:
                text = ", ".join(f"{name}: {size >> 20} MiB more" for name, size in kept.items())
                return Wrong(KEPT, path, text)
            time.sleep(SAMPLE_SECONDS)
        patience = self._patience * (CROWD_PATIENCE if case.connections > FEW_CONNECTIONS else 1)
        if (waited := self._honest.waited()) > patience:
            return Wrong(WAITS, path, f"over {patience} s: {waited:.2f} s")
        return Wrong(REFUSED, path, refusal) if refusal else None

    def usable(self) -> bool:
        return not self._is_spoiled


class FloodedProxy(Flooded):
    """Floods and the well-behaved clients go through a proxy."""

    def __init__(self, folder: Path, means: Means) -> None:
        super().__init__(folder, means)
        self.target = proxy = Proxy(self.ours, folder, means)
        self._before["the proxy"] = proxy.pid, anonymous_bytes(proxy.pid)
        self._honest.close()
        self._honest = Honest(proxy.port, (proxy.pid, self.ours.pid), folder / "notes", "/health")

    def close(self) -> None:
        self.target.close()
        super().close()
