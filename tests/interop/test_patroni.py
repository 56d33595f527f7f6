"""Patroni keeps a PostgreSQL available, and agrees by the JSON gateway of a cluster of ours."""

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

from tests.harness.cached import environment
from tests.harness.cluster import move_leader, start_cluster
from tests.harness.member import Member, MemberFactory
from tests.harness.need import need
from tests.harness.ports import free_port
from tests.harness.project import ROOT
from tests.harness.wait import wait_for

REQUIREMENTS = ROOT / "tests/interop/requirements/patroni.txt"
LEASE_SECONDS = 20
"""After which a primary that says nothing has lost its office: the least that Patroni takes."""
NO_CONNECTION = 2
"""psql's exit code."""

# PostgreSQL refuses to run as root. This user may read what root has installed and made for it.
NOT_ROOT = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
NOT_ROOT += ["--inh-caps=+dac_override", "--ambient-caps=+dac_override"]


def postgres_folder() -> Path | None:
    """Where its programs are. Debian has them beside the path, by version."""
    found = shutil.which("postgres")
    if found:
        return Path(found).resolve().parent
    return max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)


class Node:
    """A machine with Patroni, and the PostgreSQL that it starts."""

    def __init__(self, name: str, folder: Path, postgres: Path) -> None:
        self.folder = folder / name
        self.folder.mkdir()
        self.log = self.folder / "log"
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
                    "synchronous_mode": True,  # what was acknowledged is on both
                },
                "initdb": ["no-sync", {"auth": "trust"}],
            },
            "postgresql": {
                "listen": self.address,
                "connect_address": self.address,
                "data_dir": str(self.folder / "data"),
                "bin_dir": str(postgres),
                "pg_hba": [
                    f"host {what} all 127.0.0.1/32 trust" for what in ("all", "replication")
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
        config = self.folder / "patroni.yml"
        config.write_text(json.dumps(self.settings | {"etcd3": {"hosts": hosts}}))
        command = [patroni, config]
        if os.getuid() == 0:
            shutil.chown(self.folder, "nobody")
            command = [*NOT_ROOT, *command]
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(
                command, stdout=log, stderr=log, env={"PATH": os.defpath}, cwd=self.folder
            )

    def kill(self) -> None:
        """All of it at once. What PostgreSQL has started ends with it."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            first, _, _ = (self.folder / "data" / "postmaster.pid").read_text().partition("\n")
            os.kill(int(first), signal.SIGKILL)

    def ask(self, path: str) -> dict[str, Any] | None:
        """What Patroni says of itself; None if the answer is no, or there is none."""
        try:
            with urllib.request.urlopen(f"http://{self.api}/{path}", timeout=5) as reply:
                found: dict[str, Any] = json.load(reply)
                return found
        except (OSError, urllib.error.HTTPError):
            return None


class Shop:
    """Two nodes, and a client that wants to write."""

    def __init__(self, folder: Path, postgres: Path) -> None:
        self.nodes = [Node(name, folder, postgres) for name in ("p1", "p2")]
        ports = ",".join(str(node.port) for node in self.nodes)
        address = f"host=127.0.0.1,127.0.0.1 port={ports} user=postgres"
        self._psql = [postgres / "psql", f"{address} target_session_attrs=read-write", "-Atc"]

    def sql(self, text: str) -> str | None:
        """What the primary answers, whichever node it is; None if there is none."""
        done = subprocess.run(
            [*self._psql, text], capture_output=True, text=True, timeout=30, check=False
        )
        assert done.returncode in (0, NO_CONNECTION), done.stderr
        return done.stdout.strip() or None

    def roles(self) -> tuple[Node, Node] | None:
        """The primary, and the replica once it has all that is acknowledged."""
        for primary, replica in (self.nodes, self.nodes[::-1]):
            if primary.ask("primary") and replica.ask("synchronous"):
                return primary, replica
        return None


@pytest.fixture
def cluster(members: MemberFactory, kvorum: Path) -> list[Member]:
    return start_cluster([members(kvorum, name=name) for name in "abc"])


@pytest.fixture
def shop(cluster: list[Member], tmp_path: Path) -> Iterator[Shop]:
    postgres = postgres_folder()
    need(postgres is not None, "there is no PostgreSQL (Debian package postgresql)")
    programs, why = environment(REQUIREMENTS)
    need(programs is not None, why)
    assert postgres is not None
    assert programs is not None
    made = Shop(tmp_path, postgres)
    try:
        for node in made.nodes:
            node.start(programs / "patroni", [each.endpoint for each in cluster])
        yield made
    finally:
        for node in made.nodes:
            node.kill()
            print(node.log.read_text()[-5000:])


def test_an_outage_and_a_failover(cluster: list[Member], shop: Shop) -> None:
    primary, replica = wait_for(shop.roles, "a primary and its replica", timeout=60)
    assert shop.sql("create table orders (number int)")

    move_leader(cluster, cluster[1])
    cluster[1].kill()
    outage = time.time()

    def outlived() -> bool:
        """Whether the primary holds an office that was renewed since: the one it had has ended."""
        state = primary.ask("primary")
        assert state is not None, "the primary has given up"
        if "timeline" not in state:
            return False  # Patroni's query has timed out, so PostgreSQL's state is unknown
        assert state["timeline"] == 1, "there was another one meanwhile"
        return bool(state["dcs_last_seen"] > outage + LEASE_SECONDS)

    assert shop.sql("insert into orders values (1)")
    wait_for(outlived, "the primary to outlive its lease", timeout=40, every=0.5)
    cluster[1].start()

    assert wait_for(shop.roles, "the replica to have all") == (primary, replica)
    assert shop.sql("insert into orders values (2)")
    primary.kill()
    wait_for(lambda: shop.sql("insert into orders values (3)"), "another primary", timeout=60)
    assert shop.sql("select number from orders order by number") == "1\n2\n3"
