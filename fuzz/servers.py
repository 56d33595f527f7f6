"""Real servers on 127.0.0.1, and an honest client beside the one under test."""

from __future__ import annotations

import mmap
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final, Protocol

from fuzz import honest
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.server.reactions import FAILURE_MESSAGE
from kvorum.testing.processes import Life, Template
from tests.harness.member import QUICK, Member
from tests.harness.ports import free_port
from tests.harness.rpc import Client

ETCD_FLAGS: Final = ("--bcrypt-cost=4", "--unsafe-no-fsync", "--log-level=error", *QUICK)
SETTINGS: Final = {
    "bcrypt_cost": 4,
    "unsafe_no_fsync": True,
    "log_level": "error",
    "heartbeat_interval": 10,
    "election_timeout": 100,
}
"""The same for a member of ours."""
HEALTH: Final = "/grpc.health.v1.Health/Check"
HASH: Final = "/etcdserverpb.Maintenance/HashKV"


class Server(Protocol):
    """One member."""

    port: int
    peer_port: int
    tokens: dict[str, str]
    """Of its users, by their names."""

    @property
    def client(self) -> Any:
        """A connection for gRPC."""
        ...

    @property
    def ids(self) -> tuple[int, int, int]:
        """Of the cluster and of the member, and raft's term."""
        ...

    def ready(self) -> None: ...

    def ended(self) -> str:
        """Why it does not go on; empty if it does."""
        ...

    def close(self) -> None: ...


def hash_now(server: Server) -> int:
    """The hash of all that a member has applied; 0 if it does not answer, or there are users.

    The revision is named, see "a hash at 0" in `wanted`."""
    reply = server.client.raw(HASH, b"")
    revision = pb.HashKVResponse.FromString(reply.body).header.revision
    request = pb.HashKVRequest(revision=revision).SerializeToString()
    return int(pb.HashKVResponse.FromString(server.client.raw(HASH, request).body).hash)


class _Connected:
    """What both kinds have."""

    port: int
    peer_port: int

    def __init__(self) -> None:
        self.tokens: dict[str, str] = {}
        self._client: Any = None

    @property
    def client(self) -> Any:
        if self._client is None:
            self._client = Client(f"127.0.0.1:{self.port}").wait_connected()
        return self._client

    @property
    def ids(self) -> tuple[int, int, int]:
        reply = self.client.raw(HASH, b"")
        header = pb.HashKVResponse.FromString(reply.body).header
        return header.cluster_id, header.member_id, header.raft_term

    def _disconnect(self) -> None:
        if self._client is not None:
            self._client.close()


class Etcd(_Connected):
    """The reference."""

    def __init__(
        self, program: Path, folder: Path, peer_port: int = 0, flags: tuple[str, ...] = ()
    ) -> None:
        super().__init__()
        self._member = Member(program, folder, flags=[*ETCD_FLAGS, *flags], name="etcd")
        self._member.peer_port = peer_port or self._member.peer_port
        self.port, self.peer_port = self._member.client_port, self._member.peer_port

    def spawn(self) -> None:
        """Start, and do not wait: the other members may be needed for it."""
        self._member.spawn()

    def ready(self) -> None:
        if not self._member.running:
            self._member.spawn()
        self._member.wait_ready()

    def ended(self) -> str:
        return "" if self._member.running else self._member.log_tail(30)[:3000] or "it ended"

    def close(self) -> None:
        self._disconnect()
        if self._member.running:
            self._member.kill()
        shutil.rmtree(self._member.folder, ignore_errors=True)


class Kvorum(_Connected):
    """The server under test, forked from a process that has everything imported."""

    def __init__(
        self, template: Template, folder: Path, peer_port: int = 0, **settings: object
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
        named = {"name": "kvorum", "data_dir": str(folder / "data")}
        self.cluster_id = 0
        """Set by a world that needs it."""
        self._folder = folder
        self._life = Life(template, folder, {**SETTINGS, **named, **addresses, **settings})

    @property
    def pid(self) -> int:
        return int(self._life.pid)

    def ready(self) -> None:
        self._life.wait_ready()

    def ended(self) -> str:
        said = (self._folder / "log").read_text("utf-8", "replace")
        if FAILURE_MESSAGE in said:
            return next(line for line in said.splitlines() if FAILURE_MESSAGE in line)[:1000]
        return said[-1000:] or "it ended" if self._life.ended else ""

    def kill(self) -> None:
        """Its files stay."""
        self._disconnect()
        self._life.end()

    def close(self) -> None:
        self.kill()
        shutil.rmtree(self._folder, ignore_errors=True)


class Honest:
    """A process that reads one key over and over, and notes how long it waits."""

    def __init__(self, port: int, pids: tuple[int, ...], notes: Path, page: str = "") -> None:
        """``pids`` are the servers' processes. With a ``page``, that is read instead of a key."""
        notes.write_bytes(bytes(honest.NOTES.size))
        with notes.open("r+b") as file:
            self._notes = mmap.mmap(file.fileno(), honest.NOTES.size)
        arguments = [str(port), str(notes), page, *map(str, pids)]
        command = [sys.executable, "-IS", honest.__file__, *arguments]
        self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL)

    def waited(self) -> float:
        """Return its longest wait since the last look, in seconds. If it is waiting now, let it get
        its response first."""
        asked, _, answers = honest.NOTES.unpack_from(self._notes)
        while self._has(asked, answers):
            time.sleep(honest.GAP / 10)
        present, longest, now = honest.NOTES.unpack_from(self._notes)
        honest.NOTES.pack_into(self._notes, 0, present, 0.0, now)
        return float(longest)

    def _has(self, asked: float, answers: int) -> bool:
        """Whether it still waits for the same answer."""
        present, _, now = honest.NOTES.unpack_from(self._notes)
        return bool(asked) and (present, now) == (asked, answers)

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._notes.close()
