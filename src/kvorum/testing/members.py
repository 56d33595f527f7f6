"""Members for tests, which you can kill, pause and isolate, and the factory that creates them. Each
member is a separate process on 127.0.0.1, and is removed with its data after its test."""

from __future__ import annotations

import signal
import socket
import sys
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self, Unpack

from kvorum.testing.fork_server_client import ForkedMemberProcess, ForkServerClient, MemberError

if TYPE_CHECKING:
    from kvorum._member.config.typed_kwargs import Settings

HOST: Final = "127.0.0.1"

DEFAULT_SETTINGS: Final[dict[str, object]] = {
    "heartbeat_interval": 50,
    "election_timeout": 500,
    "unsafe_no_fsync": True,
}
"""Half of etcd's default intervals, so that a test does not wait long for the next leader. Writes
are not synced, so they survive a kill, but not a power failure."""

RESERVED_SETTINGS: Final = frozenset(
    {
        "name",
        "data_dir",
        "wal_dir",
        "initial_cluster",
        "initial_cluster_state",
        "listen_client_urls",
        "listen_peer_urls",
        "advertise_client_urls",
        "initial_advertise_peer_urls",
    }
)
"""Settings that tests cannot choose, because the factory needs them."""

PRESTARTED_MEMBERS: Final = 2
"""How many members are started before a test asks for them. One would not be enough: it would not
be ready if the previous test was very short."""

MAX_RETIRED_PORTS: Final = 100
"""Number of ports of removed members that stay reserved. A client that a test left running keeps
reconnecting, and must not reach another test's server."""


class Member:
    """An etcd-compatible server for tests. It keeps its address and data when it is restarted.

    Each method returns once it has taken effect. In an asynchronous test, the methods block the
    event loop, usually for a few milliseconds.

    A member starts at revision 1. Its election timeout is half a second instead of etcd's one. It
    does not sync its files, so acknowledged writes survive a kill, but not a power failure.
    """

    def __init__(
        self, fork_server: ForkServerClient, directory: Path, name: str, settings: dict[str, object]
    ) -> None:
        self.name = name
        """The member's name, such as ``m1``."""
        self._ports = (_PortReservation(), _PortReservation())
        self._directory = directory
        self._cluster_members: Sequence[Member] = [self]
        self._fork_server = fork_server
        self._settings = settings
        self._process: ForkedMemberProcess | None = None
        self._paused = self._isolated = False

    def __repr__(self) -> str:
        return f"<Member {self.name} at {self.endpoint}>"

    @property
    def host(self) -> str:
        """The address of the member: ``127.0.0.1``."""
        return HOST

    @property
    def port(self) -> int:
        """The port for clients."""
        return self._ports[0].number

    @property
    def endpoint(self) -> str:
        """``host:port``, which most clients expect."""
        return f"{HOST}:{self.port}"

    @property
    def url(self) -> str:
        """``http://host:port``, for other clients and for JSON over HTTP."""
        return f"http://{self.endpoint}"

    @property
    def log(self) -> str:
        """Everything that the server has logged so far."""
        path = self._directory / "log"
        return path.read_text("utf-8", "replace") if path.exists() else ""

    def kill(self) -> None:
        """Kill the member's process, as ``kill -9`` does.

        Its connections are closed, and new ones are refused. Everything that it has acknowledged is
        available again after `restart`.
        """
        process, self._process = self._process, None
        self._paused = self._isolated = False
        if process is not None:
            process.kill()

    def restart(self) -> None:
        """Start the member again, with a working disk and network. If it is running, it is killed
        first.

        Wait until the member accepts clients and has received everything written before. If there
        is no majority of running members, return immediately: they accept clients once there is
        one.
        """
        self.kill()
        self._start()
        self._wait_until_caught_up()

    def pause(self) -> None:
        """Freeze the member's process, as on an overloaded machine.

        Its connections stay open, but nothing responds until you call `resume`.
        """
        if not self._paused:
            self._require_process().send_signal(signal.SIGSTOP)
            self._paused = True

    def resume(self) -> None:
        """Let the member continue after `pause`. If there is a majority of members, wait until it
        has received everything written in the meantime."""
        if self._paused:
            self._require_process().send_signal(signal.SIGCONT)
            self._paused = False
            self._wait_until_caught_up()

    def isolate(self) -> None:
        """Cut the member off from the other members. Clients can still reach it.

        Writes to it get no response. If it was the leader, the others elect a new one. `heal`
        reconnects it.
        """
        self._send_command("isolate")
        self._isolated = True

    def heal(self) -> None:
        """Reconnect the member to the others after `isolate`. If there is a majority of members,
        wait until it has received everything written in the meantime."""
        self._send_command("heal")
        self._isolated = False
        self._wait_until_caught_up()

    def slow_disk(self, seconds: float = 0.1) -> None:
        """Make every write to the member's disk take this many seconds longer. With 0, the disk is
        as fast as before.

        This applies to all writes that start after the method returns. Linearizable reads may wait
        for those writes.
        """
        if not 0 <= seconds < 3600:
            raise ValueError(f"seconds must be at least 0 and less than 3600, not {seconds}")
        self._send_command("slow_disk", seconds)

    def fill_disk(self) -> None:
        """Leave no space on the member's disk.

        The next write to the disk fails, which stops the member, as it does in etcd. The request
        gets no response. `restart` frees the disk again.
        """
        self._send_command("fill_disk")

    def compact(self) -> None:
        """Compact the history, as etcd's automatic compaction does.

        The member then keeps only the current revision of each key. A watch that starts at an
        earlier revision fails.
        """
        self._send_command("compact")

    # --- for `Cluster` and `Factory` ------------------------------------------------------------

    @property
    def _peer_url(self) -> str:
        return f"http://{HOST}:{self._ports[1].number}"

    @property
    def _is_available(self) -> bool:
        """Whether the member can take part in the cluster's decisions."""
        unavailable = self._paused or self._isolated or self._process is None
        return not unavailable and not self._require_process().has_exited

    def _start(self) -> None:
        """Start the member's process without waiting for it."""
        managed = {
            "name": self.name,
            "data_dir": self._directory / "data",
            "listen_client_urls": self.url,
            "listen_peer_urls": self._peer_url,
            "initial_cluster": ",".join(f"{m.name}={m._peer_url}" for m in self._cluster_members),
        }
        self._process = ForkedMemberProcess(
            self._fork_server, self._directory, DEFAULT_SETTINGS | self._settings | managed
        )

    def _wait_until_caught_up(self) -> None:
        """Wait until all running members accept clients, and this one has received everything
        written so far. Return immediately if there is no majority from which it could learn that.
        Raises MemberError if the member has stopped."""
        if self._require_process().has_exited:
            raise self._reap_and_build_error()
        if self._is_available and self._has_majority():
            for member in self._cluster_members:
                if member._is_available:
                    member._wait_ready()
            self._send_command("catch_up")

    def _has_majority(self) -> bool:
        return 2 * sum(member._is_available for member in self._cluster_members) > len(
            self._cluster_members
        )

    def _require_process(self) -> ForkedMemberProcess:
        if self._process is None:
            raise MemberError(f"{self.name} is not running: call restart() first")
        return self._process

    def _wait_ready(self) -> None:
        try:
            self._require_process().wait_ready()
        except EOFError:
            raise self._reap_and_build_error() from None

    def _send_command(self, *command: object) -> Any:
        process = self._require_process()
        if self._paused:
            raise MemberError(f"{self.name} is paused: call resume() first")
        if not (process.ready or self._has_majority()):
            raise MemberError(f"{self.name} is waiting for a majority of the members")
        self._wait_ready()
        try:
            return process.send_command(*command)
        except EOFError:
            raise self._reap_and_build_error() from None

    def _reap_and_build_error(self) -> MemberError:
        self.kill()
        log_tail = "\n".join(self.log.splitlines()[-10:])
        return MemberError(f"{self.name} has stopped. Its last log lines:\n{log_tail}")


class Cluster:
    """Several members. You can make each of them fail separately, as in
    ``cluster.members[0].kill()``."""

    def __init__(self, members: Sequence[Member]) -> None:
        self.members = tuple(members)
        """All members, in the order of their names."""

    @property
    def endpoints(self) -> list[str]:
        """``host:port`` of each member."""
        return [member.endpoint for member in self.members]

    def leader(self) -> Member:
        """Return the leader. If the cluster has just lost its leader, wait for the next one.

        Raises MemberError if too few members are available to elect one.
        """
        available = [member for member in self.members if member._is_available]
        if 2 * len(available) <= len(self.members):
            raise MemberError(
                "there is no leader, because a majority of the members is unavailable"
            )
        name = available[0]._send_command("leader")
        return next(member for member in self.members if member.name == name)


class Factory:
    """Creates members and clusters. Each is new, and is removed at the end of its ``with`` block.

    Use the factory itself in a ``with`` block, too. It always starts some members in advance, so
    that tests need not wait for them. Raises MemberError if members cannot run on this machine.
    """

    def __enter__(self) -> Self:
        self._fork_server = ForkServerClient()
        self._directory_ids = count(1)
        self._prestarted: deque[Member] = deque()
        self._retired_ports: deque[_PortReservation] = deque()
        return self

    def __exit__(self, *_: object) -> None:
        while self._prestarted:
            self._destroy_member(self._prestarted.popleft())
        while self._retired_ports:
            self._retired_ports.popleft().close()
        self._fork_server.close()

    @contextmanager
    def member(self, **settings: Unpack[Settings]) -> Iterator[Member]:
        """Create a member. The settings are etcd's flags with underscores, such as
        ``quota_backend_bytes=1 << 24``. Raises MemberError if the member cannot run with them, and
        TypeError for settings that the factory needs itself."""
        ready = self._prestarted and not settings
        member = self._prestarted.popleft() if ready else self._start_members(1, settings)[0]
        try:
            member._wait_until_caught_up()
            while len(self._prestarted) < PRESTARTED_MEMBERS:
                self._prestarted += self._start_members(1, {})
            yield member
        finally:
            self._destroy_member(member)

    @contextmanager
    def cluster(self, size: int = 3, **settings: Unpack[Settings]) -> Iterator[Cluster]:
        """Create a cluster of ``size`` members, named m1, m2 and so on. They all get the same
        settings."""
        members = self._start_members(size, settings)
        try:
            for member in members:
                member._wait_until_caught_up()
            yield Cluster(members)
        finally:
            for member in members:
                self._destroy_member(member)

    def _start_members(self, size: int, settings: Settings) -> list[Member]:
        """Start new members, and return them before they are ready."""
        reserved = settings.keys() & RESERVED_SETTINGS
        if reserved:
            raise TypeError(f"the factory sets {', '.join(sorted(reserved))} itself")
        directory = self._fork_server.directory
        members = [
            Member(
                self._fork_server,
                directory / str(next(self._directory_ids)),
                f"m{1 + i}",
                dict(settings),
            )
            for i in range(size)
        ]
        # Do this before any member starts, because each needs the addresses of all.
        for member in members:
            member._cluster_members = members
        for member in members:
            member._start()
        return members

    def _destroy_member(self, member: Member) -> None:
        member.kill()
        self._fork_server.send_command("remove", member._directory)
        client, peer = member._ports
        peer.close()  # only members of the same cluster use this port, and they are removed, too
        self._retired_ports.append(client)
        if len(self._retired_ports) > MAX_RETIRED_PORTS:
            self._retired_ports.popleft().close()


class _PortReservation:
    """A free port. On Linux, it stays reserved until `close`, even while its member is down."""

    def __init__(self) -> None:
        self._socket = socket.socket()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._socket.bind((HOST, 0))
        self.number: int = self._socket.getsockname()[1]
        # Linux lets two sockets bind the same port as long as only one of them listens. On other
        # systems, this socket would keep the member from using the port.
        if sys.platform != "linux":
            self.close()

    def close(self) -> None:
        self._socket.close()
