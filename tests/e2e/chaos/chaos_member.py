"""A member process for chaos tests. Tests can query it, pause it, kill it and set its
failpoints."""

from __future__ import annotations

import http.client
import time
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from harness.async_grpc_client import GrpcChannel
from harness.grpc_client import RpcMethod
from harness.member_process import MemberProcess
from harness.network_namespaces import NamespaceHost, make_netns_command
from harness.server_binaries import get_etcd_full_version, is_kvorum_binary
from kvorum._common.errors import Code
from kvorum._wire.http2.core import RpcError
from tests.e2e.chaos.watch_attribution import LifecycleLog, WatchServingMember

RPC_TIMEOUT_SECONDS = 0.4
MAX_LIFECYCLE_EVENTS = 1000


class ChaosMember(MemberProcess):
    """A member that runs in a network namespace, or on the loopback address if no namespace is
    given."""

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
        """Enable the HTTP endpoint for failpoints. Call this before starting the member."""
        self.failpoint_port = port
        self.env["GOFAIL_HTTP"] = f"{self.host}:{port}"

    def set_failpoint(self, name: str, term: str) -> bool:
        """Set a failpoint, and return whether the member accepted it."""
        connection = http.client.HTTPConnection(self.host, self.failpoint_port, timeout=2.0)
        try:
            connection.request("PUT", f"/{name}", term)
            accepted = connection.getresponse().status == 204
        except OSError:
            return False
        finally:
            connection.close()
        if accepted:
            self._record_lifecycle_event(f"gets failpoint {name}={term}")
        return accepted

    # Lifecycle

    def _record_lifecycle_event(self, event: str) -> None:
        self.lifecycle.append((time.monotonic(), event))

    def pause(self) -> None:
        self._record_lifecycle_event("is paused")
        super().pause()

    def resume(self) -> None:
        self._record_lifecycle_event("is resumed")
        super().resume()

    def crash(self) -> int:
        """Kill the member with SIGKILL, even if it is paused."""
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
        """Return whether the member has begun serving peer traffic since its last start."""
        with self.log_path.open("rb") as log:
            log.seek(self._log_start)
            return b"serving peer traffic" in log.read()

    def _get_log_size(self) -> int:
        return self.log_path.stat().st_size if self.log_path.exists() else 0

    def start_watch_attribution(self) -> WatchServingMember:
        """Return a record that tracks what happens to this member while it serves a watch."""
        return WatchServingMember(
            self.name,
            get_etcd_full_version(self.binary),
            is_kvorum_binary(self.binary),
            self.log_path,
            self.lifecycle,
            started_at=time.monotonic(),
            log_start=self._get_log_size(),
        )

    # Requests

    def open_channel(self) -> GrpcChannel:
        """Open a new channel for the exclusive use of one client."""
        channel = GrpcChannel(self.host, self.client_port)
        channel.backoff.maximum = 0.3
        return channel

    async def try_call(
        self,
        rpc: RpcMethod,
        *,
        timeout: float = RPC_TIMEOUT_SECONDS,  # noqa: ASYNC109
        **fields: Any,
    ) -> Any | None:
        """Make an RPC and return the response. Return None if the call fails or times out."""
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
