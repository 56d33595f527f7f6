"""A cluster of one Kvorum and one etcd member, in which etcd must apply what Kvorum proposes."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

from fuzz.case import MEMBER_UNRESPONSIVE, FuzzCase, Violation, get_request_path
from fuzz.servers import HASH, HEALTH, EtcdServer, KvorumServer, Server
from fuzz.world import FixtureConfig
from kvorum.common.pb import etcdserverpb as pb
from tests.harness.ports import free_port

EXIT_TIMEOUT_SECONDS: Final = 3.0
"""How long a failing member may take to exit after its last response."""
RANGE: Final = "/etcdserverpb.KV/Range"
COUNT_ALL_REQUEST: Final = pb.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)


def wait_for_failure(server: Server) -> str:
    """Return why a server failed, or "" if it has not. Give an unresponsive server time to exit."""
    deadline = time.monotonic() + EXIT_TIMEOUT_SECONDS
    while not server.get_failure() and time.monotonic() < deadline:
        if server.client.call_raw(HEALTH, b"", timeout=EXIT_TIMEOUT_SECONDS).ok:
            break
        time.sleep(0.01)
    return server.get_failure()


class MixedClusterFixture:
    """Sends requests to the Kvorum member. If etcd is unavailable, both members run Kvorum."""

    def __init__(self, directory: Path, config: FixtureConfig) -> None:
        ports = free_port(), free_port()
        names = ("kvorum", "other" if config.etcd_path is None else "etcd")
        pairs = zip(names, ports, strict=True)
        cluster = ",".join(f"{name}=http://127.0.0.1:{port}" for name, port in pairs)
        self.kvorum = KvorumServer(
            config.forkserver, directory / "kvorum", ports[0], initial_cluster=cluster
        )
        self._other: Server
        if config.etcd_path is None:
            settings = {"name": "other", "initial_cluster": cluster}
            self._other = KvorumServer(config.forkserver, directory / "other", ports[1], **settings)
        else:
            flag = f"--initial-cluster={cluster}"
            self._other = EtcdServer(config.etcd_path, directory / "etcd", ports[1], (flag,))
            self._other.spawn()
        self._servers = (self.kvorum, self._other)
        for server in self._servers:
            server.wait_ready()
            assert server.client

    def run_case(self, case: FuzzCase) -> Violation | None:
        case.run(self.kvorum)
        hashes = self._fetch_kv_hashes()
        if None in hashes and self.is_usable():
            return Violation(MEMBER_UNRESPONSIVE, get_request_path(case), "")
        (kvorum_hash, kvorum_compaction), (other_hash, other_compaction) = (
            result or (0, 0) for result in hashes
        )
        # Hashes are only comparable at the same compaction revision, and members compact
        # independently.
        consistent = kvorum_hash == other_hash or kvorum_compaction != other_compaction
        if consistent and self.is_usable():
            return None
        for name, server in (("the member", self.kvorum), ("the other member", self._other)):
            if wait_for_failure(server):
                return Violation(f"{name} ends", "", server.get_failure())
        return Violation("members differ", "", f"{kvorum_hash} / {other_hash}")

    def is_usable(self) -> bool:
        return not any(server.get_failure() for server in self._servers)

    def _fetch_kv_hashes(self) -> list[tuple[int, int] | None]:
        """Return each member's hash and compaction revision at a common revision, or None for a
        member that does not respond."""
        count_all = COUNT_ALL_REQUEST.SerializeToString()
        replies = [server.client.call_raw(RANGE, count_all) for server in self._servers]
        revisions = [pb.RangeResponse.FromString(reply.body).header.revision for reply in replies]
        request = pb.HashKVRequest(revision=min(revisions)).SerializeToString()
        replies = [server.client.call_raw(HASH, request) for server in self._servers]
        responses = [pb.HashKVResponse.FromString(reply.body) for reply in replies]
        pairs = zip(replies, responses, strict=True)
        return [
            (response.hash, response.compact_revision) if reply.ok else None
            for reply, response in pairs
        ]

    def close(self) -> None:
        for server in self._servers:
            server.close()
