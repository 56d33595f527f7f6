"""Run Patroni, a PostgreSQL failover manager, against the JSON gateway of a Kvorum cluster."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.build_cache import ensure_virtualenv
from harness.free_ports import free_port
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.postgres import DROP_PRIVILEGES, find_postgres_bin_dir
from harness.prerequisites import require_prerequisite
from harness.process_cluster import move_leader, start_cluster
from harness.user_project import ROOT

REQUIREMENTS = ROOT / "tests/interop/requirements/patroni.txt"
LEASE_SECONDS = 20
"""How long an unresponsive primary keeps its role. This is the minimum that Patroni allows."""
PSQL_CONNECTION_FAILED = 2
"""The exit code that psql returns when its connection to the server fails."""


class PatroniNode:
    """A Patroni process and the PostgreSQL server that it manages."""

    def __init__(self, name: str, directory: Path, postgres: Path) -> None:
        self.directory = directory / name
        self.directory.mkdir()
        self.log = self.directory / "log"
        self.log.touch()
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.api = f"127.0.0.1:{free_port()}"
        self.settings: dict[str, Any] = {
            "scope": "shop",
            "name": name,
            "restapi": {"listen": self.api, "connect_address": self.api},
            "bootstrap": {
                "dcs": {
                    "ttl": LEASE_SECONDS,
                    "loop_wait": 1,
                    "retry_timeout": 3,
                    # A write is acknowledged only after it has reached both nodes.
                    "synchronous_mode": True,
                },
                "initdb": ["no-sync", {"auth": "trust"}],
            },
            "postgresql": {
                "listen": self.address,
                "connect_address": self.address,
                "data_dir": str(self.directory / "data"),
                "bin_dir": str(postgres),
                "pg_hba": [
                    f"host {database} all 127.0.0.1/32 trust" for database in ("all", "replication")
                ],
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator"},
                },
                "parameters": {"unix_socket_directories": ""},
            },
        }
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, patroni: Path, hosts: list[str]) -> None:
        config = self.directory / "patroni.yml"
        config.write_text(json.dumps(self.settings | {"etcd3": {"hosts": hosts}}))
        command = [patroni, config]
        if os.getuid() == 0:
            shutil.chown(self.directory, "nobody")
            command = [*DROP_PRIVILEGES, *command]
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(
                command, stdout=log, stderr=log, env={"PATH": os.defpath}, cwd=self.directory
            )

    def kill(self) -> None:
        """Kill Patroni and PostgreSQL. PostgreSQL's child processes exit on their own."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            pid, _, _ = (self.directory / "data" / "postmaster.pid").read_text().partition("\n")
            os.kill(int(pid), signal.SIGKILL)

    def fetch_status(self, path: str) -> dict[str, Any] | None:
        """Query Patroni's REST API. Return None on an error status or a connection failure."""
        try:
            with urllib.request.urlopen(f"http://{self.api}/{path}", timeout=5) as reply:
                status: dict[str, Any] = json.load(reply)
                return status
        except (OSError, urllib.error.HTTPError):
            return None


class PatroniCluster:
    """Two Patroni nodes, and a psql client that connects to the primary."""

    def __init__(self, directory: Path, postgres: Path) -> None:
        self.nodes = [PatroniNode(name, directory, postgres) for name in ("p1", "p2")]
        ports = ",".join(str(node.port) for node in self.nodes)
        address = f"host=127.0.0.1,127.0.0.1 port={ports} user=postgres"
        self._psql = [postgres / "psql", f"{address} target_session_attrs=read-write", "-Atc"]

    def run_sql(self, text: str) -> str | None:
        """Run a statement on the current primary. Return its output, or None if there is no
        primary."""
        result = subprocess.run(
            [*self._psql, text], capture_output=True, text=True, timeout=30, check=False
        )
        assert result.returncode in (0, PSQL_CONNECTION_FAILED), result.stderr
        return result.stdout.strip() or None

    def find_primary_and_replica(self) -> tuple[PatroniNode, PatroniNode] | None:
        """Return the primary and the replica, or None if the replica is not in sync yet."""
        for primary, replica in (self.nodes, self.nodes[::-1]):
            if primary.fetch_status("primary") and replica.fetch_status("synchronous"):
                return primary, replica
        return None


@pytest.fixture
def cluster(members: MemberFactory, kvorum: Path) -> list[MemberProcess]:
    return start_cluster([members(kvorum, name=name) for name in "abc"])


@pytest.fixture
def patroni_cluster(cluster: list[MemberProcess], tmp_path: Path) -> Iterator[PatroniCluster]:
    postgres = find_postgres_bin_dir()
    require_prerequisite(
        postgres is not None, "PostgreSQL is not installed (Debian package postgresql)"
    )
    bin_dir, reason = ensure_virtualenv(REQUIREMENTS)
    require_prerequisite(bin_dir is not None, reason)
    assert postgres is not None
    assert bin_dir is not None
    patroni = PatroniCluster(tmp_path, postgres)
    try:
        for node in patroni.nodes:
            node.start(bin_dir / "patroni", [member.endpoint for member in cluster])
        yield patroni
    finally:
        for node in patroni.nodes:
            node.kill()
            print(node.log.read_text()[-5000:])


def test_patroni_survives_member_outage_and_fails_over(
    cluster: list[MemberProcess], patroni_cluster: PatroniCluster
) -> None:
    primary, replica = wait_for(
        patroni_cluster.find_primary_and_replica, "a primary and its replica", timeout=60
    )
    assert patroni_cluster.run_sql("create table orders (number int)")

    move_leader(cluster, cluster[1])
    cluster[1].kill()
    killed_at = time.time()

    def has_outlived_lease() -> bool:
        """Return whether the primary has kept its role for a full lease TTL since the outage."""
        state = primary.fetch_status("primary")
        assert state is not None, "the primary stepped down"
        if "timeline" not in state:
            return False  # Patroni's query has timed out, so PostgreSQL's state is unknown
        assert state["timeline"] == 1, "unexpected failover"
        return bool(state["dcs_last_seen"] > killed_at + LEASE_SECONDS)

    assert patroni_cluster.run_sql("insert into orders values (1)")
    wait_for(has_outlived_lease, "the primary to outlive its lease", timeout=40, interval=0.5)
    cluster[1].start()

    assert wait_for(patroni_cluster.find_primary_and_replica, "the replica to catch up") == (
        primary,
        replica,
    )
    assert patroni_cluster.run_sql("insert into orders values (2)")
    primary.kill()
    wait_for(
        lambda: patroni_cluster.run_sql("insert into orders values (3)"),
        "another primary",
        timeout=60,
    )
    assert patroni_cluster.run_sql("select number from orders order by number") == "1\n2\n3"
