"""Sends the same requests to a standalone etcd and a standalone Kvorum, and compares the
responses."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fuzz.case import CANARY_DELAYED, RESPONSES_DIFFER, FuzzCase, Violation, get_request_path
from fuzz.servers import HEALTH, CanaryClient, EtcdServer, KvorumServer, Server, fetch_kv_hash
from fuzz.world import FixtureConfig


class ServerPairFixture:
    """A Kvorum server and an optional etcd server. A crash of etcd is not a violation."""

    def __init__(self, directory: Path, config: FixtureConfig, **settings: object) -> None:
        self._max_latency = config.max_latency
        self.kvorum = KvorumServer(config.forkserver, directory / "kvorum", 0, **settings)
        self._etcd = (
            None if config.etcd_path is None else EtcdServer(config.etcd_path, directory / "etcd")
        )
        self._servers: list[Server] = [self.kvorum]
        if self._etcd is not None:
            self._servers.append(self._etcd)
        self._pool = ThreadPoolExecutor(2)
        list(self._pool.map(lambda server: server.ready(), self._servers))
        for server in self._servers:
            assert server.client  # connect now, before a case can crash the server
        self._canary = CanaryClient(self.kvorum.port, (self.kvorum.pid,), directory / "notes")

    def run_case(self, case: FuzzCase) -> Violation | None:
        """Run a case on both servers and return the violation, if any."""
        responses = list(self._pool.map(case.run, self._servers))
        self.kvorum.client.call_raw(HEALTH, b"")  # let work deferred by the request finish
        latency = self._canary.pop_max_latency()
        failure = self.kvorum.get_failure()
        if failure:
            return Violation("the member ends", "", failure)
        if latency > self._max_latency:
            return Violation(
                CANARY_DELAYED,
                get_request_path(case),
                f"over {self._max_latency} s: {latency:.2f} s",
            )
        if self._etcd is None or self._etcd.get_failure():
            return None
        actual, expected = responses
        mismatch = case.describe_mismatch(expected, actual)
        return (
            Violation(RESPONSES_DIFFER, mismatch.partition("\n")[0], mismatch) if mismatch else None
        )

    def is_usable(self) -> bool:
        """Return whether both servers are still running and hold the same data."""
        if any(server.get_failure() for server in self._servers):
            return False
        return len({fetch_kv_hash(server) for server in self._servers}) == 1

    def close(self) -> None:
        self._canary.close()
        self._pool.shutdown()
        for server in self._servers:
            server.close()
