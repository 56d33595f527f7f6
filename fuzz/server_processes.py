"""Runs real servers on 127.0.0.1, and a canary client that measures their latency."""

from __future__ import annotations

import mmap
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final, Protocol

from fuzz import canary_client
from harness.free_ports import free_port
from harness.grpc_client import GrpcClient
from harness.member_process import FAST_ELECTION_FLAGS, MemberProcess
from kvorum._member.server.event_dispatcher import FAILURE_MESSAGE
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing.fork_server_client import ForkedMemberProcess, ForkServerClient

ETCD_FLAGS: Final = (
    "--bcrypt-cost=4",
    "--unsafe-no-fsync",
    "--log-level=error",
    *FAST_ELECTION_FLAGS,
)
KVORUM_SETTINGS: Final = {
    "bcrypt_cost": 4,
    "unsafe_no_fsync": True,
    "log_level": "error",
    "heartbeat_interval": 10,
    "election_timeout": 100,
}
"""Kvorum's equivalent of `ETCD_FLAGS`."""
HEALTH: Final = "/grpc.health.v1.Health/Check"
HASH: Final = "/etcdserverpb.Maintenance/HashKV"


class Server(Protocol):
    """A running etcd or Kvorum member."""

    port: int
    peer_port: int
    tokens: dict[str, str]
    """Auth tokens by user name."""

    @property
    def client(self) -> Any:
        """A connected gRPC client."""
        ...

    @property
    def ids(self) -> tuple[int, int, int]:
        """The cluster ID, the member ID and the Raft term."""
        ...

    def wait_ready(self) -> None: ...

    def get_failure(self) -> str:
        """Return the reason that the server exited or failed, or an empty string if it is
        healthy."""
        ...

    def close(self) -> None: ...


def fetch_kv_hash(server: Server) -> int:
    """Return a member's current KV hash, or 0 if the member does not respond or requires
    authentication.

    The request specifies the revision explicitly. For the reason, see "Hash after compaction at 0"
    in `known_differences`.
    """
    reply = server.client.call_raw(HASH, b"")
    revision = pb.HashKVResponse.FromString(reply.body).header.revision
    request = pb.HashKVRequest(revision=revision).SerializeToString()
    return int(pb.HashKVResponse.FromString(server.client.call_raw(HASH, request).body).hash)


class _BaseServer:
    """Connection handling shared by the etcd and Kvorum servers."""

    port: int
    peer_port: int

    def __init__(self) -> None:
        self.tokens: dict[str, str] = {}
        self._client: Any = None

    @property
    def client(self) -> Any:
        if self._client is None:
            self._client = GrpcClient(f"127.0.0.1:{self.port}").wait_connected()
        return self._client

    @property
    def ids(self) -> tuple[int, int, int]:
        reply = self.client.call_raw(HASH, b"")
        header = pb.HashKVResponse.FromString(reply.body).header
        return header.cluster_id, header.member_id, header.raft_term

    def _disconnect(self) -> None:
        if self._client is not None:
            self._client.close()


class EtcdServer(_BaseServer):
    """The etcd server that Kvorum is compared with."""

    def __init__(
        self, executable: Path, directory: Path, peer_port: int = 0, flags: tuple[str, ...] = ()
    ) -> None:
        super().__init__()
        self._member = MemberProcess(
            executable, directory, flags=[*ETCD_FLAGS, *flags], name="etcd"
        )
        self._member.peer_port = peer_port or self._member.peer_port
        self.port, self.peer_port = self._member.client_port, self._member.peer_port

    def spawn(self) -> None:
        """Start the process, but do not wait for it. It might not become ready until other members
        have started."""
        self._member.spawn()

    def wait_ready(self) -> None:
        if not self._member.running:
            self._member.spawn()
        self._member.wait_ready()

    def get_failure(self) -> str:
        return "" if self._member.running else self._member.log_tail(30)[:3000] or "process exited"

    def close(self) -> None:
        self._disconnect()
        if self._member.running:
            self._member.kill()
        shutil.rmtree(self._member.directory, ignore_errors=True)


class KvorumServer(_BaseServer):
    """The server under test. It is forked from a process that has already imported Kvorum's
    modules."""

    def __init__(
        self, forkserver: ForkServerClient, directory: Path, peer_port: int = 0, **settings: object
    ) -> None:
        super().__init__()
        self.port, self.peer_port = free_port(), peer_port or free_port()
        client, peer = (f"http://127.0.0.1:{port}" for port in (self.port, self.peer_port))
        addresses = {
            "listen_client_urls": client,
            "advertise_client_urls": client,
            "listen_peer_urls": peer,
            "initial_advertise_peer_urls": peer,
            "initial_cluster": f"kvorum={peer}",
        }
        identity = {"name": "kvorum", "data_dir": str(directory / "data")}
        self.cluster_id = 0
        """Set by the fixtures that need the cluster ID."""
        self._directory = directory
        self._process = ForkedMemberProcess(
            forkserver, directory, {**KVORUM_SETTINGS, **identity, **addresses, **settings}
        )

    @property
    def pid(self) -> int:
        return int(self._process.pid)

    def wait_ready(self) -> None:
        self._process.wait_ready()

    def get_failure(self) -> str:
        log = (self._directory / "log").read_text("utf-8", "replace")
        if FAILURE_MESSAGE in log:
            return next(line for line in log.splitlines() if FAILURE_MESSAGE in line)[:1000]
        return log[-1000:] or "process exited" if self._process.has_exited else ""

    def kill(self) -> None:
        """Kill the process but keep its files."""
        self._disconnect()
        self._process.kill()

    def close(self) -> None:
        self.kill()
        shutil.rmtree(self._directory, ignore_errors=True)


class LatencyProbeClient:
    """A process that repeatedly reads one key and records the latency."""

    def __init__(self, port: int, pids: tuple[int, ...], stats_path: Path, path: str = "") -> None:
        """Start the client. `pids` are the process IDs of the servers. If `path` is set, the client
        fetches that HTTP path instead of reading a key."""
        stats_path.write_bytes(bytes(canary_client.STATS_STRUCT.size))
        with stats_path.open("r+b") as file:
            self._stats = mmap.mmap(file.fileno(), canary_client.STATS_STRUCT.size)
        arguments = [str(port), str(stats_path), path, *map(str, pids)]
        command = [sys.executable, "-IS", canary_client.__file__, *arguments]
        self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL)

    def pop_max_latency(self) -> float:
        """Wait for any pending request to finish, and return the highest latency recorded since the
        previous call. The result is in seconds."""
        sent_at, _, responses = canary_client.STATS_STRUCT.unpack_from(self._stats)
        while self._is_request_pending(sent_at, responses):
            time.sleep(canary_client.REQUEST_INTERVAL_SECONDS / 10)
        current_sent_at, max_latency, current_responses = canary_client.STATS_STRUCT.unpack_from(
            self._stats
        )
        canary_client.STATS_STRUCT.pack_into(
            self._stats, 0, current_sent_at, 0.0, current_responses
        )
        return float(max_latency)

    def _is_request_pending(self, sent_at: float, responses: int) -> bool:
        """Return whether the request sent at `sent_at` is still waiting for its response."""
        current_sent_at, _, current_responses = canary_client.STATS_STRUCT.unpack_from(self._stats)
        return bool(sent_at) and (current_sent_at, current_responses) == (sent_at, responses)

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._stats.close()
