"""Members of a cluster as the test sees them: processes, and what they say of themselves."""

from __future__ import annotations

import http.client
import time
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from kvorum.common.errors import Code
from kvorum.common.h2.core import RpcError
from tests.e2e.chaos.serving import LifecycleLog, WatchAttribution
from tests.harness.binaries import get_etcd_full_version, is_kvorum_binary
from tests.harness.channels import GrpcChannel
from tests.harness.member import MemberProcess
from tests.harness.network import NamespaceHost, make_netns_command
from tests.harness.rpc import RpcMethod

RPC_TIMEOUT_SECONDS = 0.4
MAX_LIFECYCLE_EVENTS = 1000


class ChaosMember(MemberProcess):
    """A member on a network of namespaces, or without one on the loopback address."""

    def __init__(
        self,
        binary: Path,
        directory: Path,
        *,
        number: int,
        name: str,
        netns_host: NamespaceHost | None = None,
        flags: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(binary, directory, flags=flags, env=env, name=name)
        self.number = number
        self.netns_host = netns_host
        self.failpoint_port = 0
        self.lifecycle: LifecycleLog = deque(maxlen=MAX_LIFECYCLE_EVENTS)
        self._log_start = 0
        self._channel: GrpcChannel | None = None

    @property
    def host(self) -> str:
        return self.netns_host.client_ip if self.netns_host else "127.0.0.1"

    @property
    def endpoint(self) -> str:
        return f"{self.host}:{self.client_port}"

    @property
    def peer_url(self) -> str:
        return (
            f"http://{self.netns_host.peer_ip if self.netns_host else '127.0.0.1'}:{self.peer_port}"
        )

    def build_command(self) -> list[str]:
        args = super().build_command()
        return make_netns_command(self.netns_host.namespace, args) if self.netns_host else args

    def enable_failpoint_endpoint(self, port: int) -> None:
        """Have it listen for them; before it starts."""
        self.failpoint_port = port
        self.env["GOFAIL_HTTP"] = f"{self.host}:{port}"

    def set_failpoint(self, name: str, term: str) -> bool:
        """Whether the member took it."""
        connection = http.client.HTTPConnection(self.host, self.failpoint_port, timeout=2.0)
        try:
            connection.request("PUT", f"/{name}", term)
            accepted = connection.getresponse().status == 204
        except OSError:
            return False
        finally:
            connection.close()
        if accepted:
            self._record_lifecycle_event(f"is told {name}={term}")
        return accepted

    # Life

    def _record_lifecycle_event(self, event: str) -> None:
        self.lifecycle.append((time.monotonic(), event))

    def pause(self) -> None:
        self._record_lifecycle_event("is paused")
        super().pause()

    def resume(self) -> None:
        self._record_lifecycle_event("is resumed")
        super().resume()

    def crash(self) -> int:
        """SIGKILL, also of one that is paused."""
        self.paused = False
        self._record_lifecycle_event("is killed")
        return self.kill()

    def stop(self) -> int:
        self._record_lifecycle_event("is stopped")
        return super().stop()

    def spawn(self, extra_env: Mapping[str, str] | None = None) -> None:
        self._record_lifecycle_event("starts")
        self._log_start = self._get_log_size()
        super().spawn(extra_env)

    def is_serving_peers(self) -> bool:
        """Whether it has come so far since it was started."""
        with self.log_path.open("rb") as log:
            log.seek(self._log_start)
            return b"serving peer traffic" in log.read()

    def _get_log_size(self) -> int:
        return self.log_path.stat().st_size if self.log_path.exists() else 0

    def start_watch_attribution(self) -> WatchAttribution:
        """What is known of it from now on, while it serves a watch."""
        return WatchAttribution(
            self.name,
            get_etcd_full_version(self.binary),
            is_kvorum_binary(self.binary),
            self.log_path,
            self.lifecycle,
            started_at=time.monotonic(),
            log_start=self._get_log_size(),
        )

    # Asking

    def open_channel(self) -> GrpcChannel:
        """A connection of a client's own."""
        channel = GrpcChannel(self.host, self.client_port)
        channel.max_backoff = 0.3
        return channel

    async def try_call(
        self, rpc: RpcMethod, *, timeout: float = RPC_TIMEOUT_SECONDS, **fields: Any
    ) -> Any | None:  # noqa: ASYNC109
        """The parsed reply, or None if there was none in time."""
        if not self.serving:
            return None
        if self._channel is None:
            self._channel = self.open_channel()
        try:
            return await self._channel.call(rpc, timeout=timeout, **fields)
        except RpcError as error:
            if error.code == Code.UNIMPLEMENTED:
                raise
            return None

    async def close(self) -> None:
        if self._channel is not None:
            await self._channel.close()
            self._channel = None
