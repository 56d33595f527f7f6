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

from kvorum.installed import require_server
from kvorum.testing.processes import Life, MemberError, Template

if TYPE_CHECKING:
    from kvorum.common.config.given import Settings

HOST: Final = "127.0.0.1"

DEFAULTS: Final[dict[str, object]] = {
    "heartbeat_interval": 50,
    "election_timeout": 500,
    "unsafe_no_fsync": True,
}
"""Half of etcd's default intervals, so that a test does not wait long for the next leader. Writes
are not synced, so they survive a kill, but not a power failure."""

OURS: Final = frozenset(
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

AHEAD: Final = 2
"""How many members are started before a test asks for them. One would not be enough: it would not
be ready if the previous test was very short."""

KEPT_PORTS: Final = 100
"""How many ports of former members are kept from being used again. A client that a test has left
running continues to look for its server, and must not find that of another test."""


class Member:
    """An etcd-compatible server for tests. It keeps its address and data when it is restarted.

    Each method returns once it has taken effect. In an asynchronous test, the methods block the
    event loop, usually for a few milliseconds.
    """

    def __init__(
        self, template: Template, folder: Path, name: str, settings: dict[str, object]
    ) -> None:
        self.name = name
        """The member's name, such as ``m1``."""
        self._ports = (_Port(), _Port())
        self._folder = folder
        self._fellows: Sequence[Member] = [self]
        self._template = template
        self._settings = settings
        self._life: Life | None = None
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
        path = self._folder / "log"
        return path.read_text("utf-8", "replace") if path.exists() else ""

    def kill(self) -> None:
        """Kill the member's process, as ``kill -9`` does.

        Its connections are closed, and new ones are refused. Everything that it has acknowledged is
        available again after `restart`.
        """
        life, self._life = self._life, None
        self._paused = self._isolated = False
        if life is not None:
            life.end()

    def restart(self) -> None:
        """Start the member again, with a working disk and network. If it is running, it is killed
        first.

        Wait until the member accepts clients and has received everything written before. If there
        is no majority of running members, return immediately: they accept clients once there is
        one.
        """
        self.kill()
        self._start()
        self._catch_up()

    def pause(self) -> None:
        """Freeze the member's process, as on an overloaded machine.

        Its connections stay open, but nothing responds until you call `resume`.
        """
        if not self._paused:
            self._running().signal(signal.SIGSTOP)
            self._paused = True

    def resume(self) -> None:
        """Let the member continue after `pause`. If there is a majority of members, wait until it
        has received everything written in the meantime."""
        if self._paused:
            self._running().signal(signal.SIGCONT)
            self._paused = False
            self._catch_up()

    def isolate(self) -> None:
        """Cut the member off from the other members. Clients can still reach it.

        Writes to it get no response. If it was the leader, the others elect a new one. `heal`
        reconnects it.
        """
        self._ask("isolate")
        self._isolated = True

    def heal(self) -> None:
        """Reconnect the member to the others after `isolate`. If there is a majority of members,
        wait until it has received everything written in the meantime."""
        self._ask("heal")
        self._isolated = False
        self._catch_up()

    def slow_disk(self, seconds: float = 0.1) -> None:
        """Make every write to the member's disk take this many seconds longer. With 0, the disk is
        as fast as before.

        This applies to all writes that start after the method returns.
        """
        if not 0 <= seconds < 3600:
            raise ValueError(f"seconds must be at least 0 and less than 3600, not {seconds}")
        self._ask("slow_disk", seconds)

    def fill_disk(self) -> None:
        """Leave no space on the member's disk.

        The next write to the disk fails, which stops the member, as it does in etcd. The request
        gets no response. `restart` frees the disk again.
        """
        self._ask("fill_disk")

    def compact(self) -> None:
        """Compact the history, as etcd's automatic compaction does.

        The member then keeps only the current revision of each key. A watch that starts at an
        earlier revision fails.
        """
        self._ask("compact")

    # --- for `Cluster` and `Factory` ------------------------------------------------------------

    @property
    def _peer_url(self) -> str:
        return f"http://{HOST}:{self._ports[1].number}"

    @property
    def _present(self) -> bool:
        """Whether the member can take part in the cluster's decisions."""
        away = self._paused or self._isolated or self._life is None
        return not away and not self._running().ended

    def _start(self) -> None:
        """Start the member's process without waiting for it."""
        own = {
            "name": self.name,
            "data_dir": self._folder / "data",
            "listen_client_urls": self.url,
            "listen_peer_urls": self._peer_url,
            "initial_cluster": ",".join(f"{m.name}={m._peer_url}" for m in self._fellows),
        }
        self._life = Life(self._template, self._folder, DEFAULTS | self._settings | own)

    def _catch_up(self) -> None:
        """Wait until all running members accept clients, and this one has received everything
        written so far. Return immediately if there is no majority from which it could learn that.
        Raises MemberError if the member has stopped."""
        if self._running().ended:
            raise self._death()
        if self._present and self._has_majority():
            for member in self._fellows:
                if member._present:
                    member._wait_ready()
            self._ask("catch_up")

    def _has_majority(self) -> bool:
        return 2 * sum(member._present for member in self._fellows) > len(self._fellows)

    def _running(self) -> Life:
        if self._life is None:
            raise MemberError(f"{self.name} is not running: call restart() first")
        return self._life

    def _wait_ready(self) -> None:
        try:
            self._running().wait_ready()
        except EOFError:
            raise self._death() from None

    def _ask(self, *question: object) -> Any:
        life = self._running()
        if self._paused:
            raise MemberError(f"{self.name} is paused: call resume() first")
        if not (life.ready or self._has_majority()):
            raise MemberError(f"{self.name} is waiting for a majority of the members")
        self._wait_ready()
        try:
            return life.ask(*question)
        except EOFError:
            raise self._death() from None

    def _death(self) -> MemberError:
        self.kill()
        last = "\n".join(self.log.splitlines()[-10:])
        return MemberError(f"{self.name} has stopped. Its last log lines:\n{last}")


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
        present = [member for member in self.members if member._present]
        if 2 * len(present) <= len(self.members):
            raise MemberError(
                "there is no leader, because a majority of the members is unavailable"
            )
        name = present[0]._ask("leader")
        return next(member for member in self.members if member.name == name)


class Factory:
    """Creates members and clusters. Each is new, and is removed at the end of its ``with`` block.

    Use the factory itself in a ``with`` block, too. It always starts some members in advance, so
    that tests need not wait for them. Raises ImportError if the server is not installed, and
    MemberError if members cannot run on this machine.
    """

    def __enter__(self) -> Self:
        require_server("kvorum.testing")
        self._template = Template()
        self._numbers = count(1)
        self._next: deque[Member] = deque()
        self._ports: deque[_Port] = deque()
        return self

    def __exit__(self, *_: object) -> None:
        while self._next:
            self._remove(self._next.popleft())
        while self._ports:
            self._ports.popleft().close()
        self._template.close()

    @contextmanager
    def member(self, **settings: Unpack[Settings]) -> Iterator[Member]:
        """Create a member. The settings are etcd's flags with underscores, such as
        ``quota_backend_bytes=1 << 24``. Raises MemberError if the member cannot run with them, and
        TypeError for settings that the factory needs itself."""
        ready = self._next and not settings
        member = self._next.popleft() if ready else self._started(1, settings)[0]
        try:
            member._catch_up()
            while len(self._next) < AHEAD:
                self._next += self._started(1, {})
            yield member
        finally:
            self._remove(member)

    @contextmanager
    def cluster(self, size: int = 3, **settings: Unpack[Settings]) -> Iterator[Cluster]:
        """Create a cluster of ``size`` members, named m1, m2 and so on. They all get the same
        settings."""
        members = self._started(size, settings)
        try:
            for member in members:
                member._catch_up()
            yield Cluster(members)
        finally:
            for member in members:
                self._remove(member)

    def _started(self, size: int, settings: Settings) -> list[Member]:
        """Start new members, and return them before they are ready."""
        own = settings.keys() & OURS
        if own:
            raise TypeError(f"the factory sets {', '.join(sorted(own))} itself")
        folder = self._template.folder
        members = [
            Member(self._template, folder / str(next(self._numbers)), f"m{1 + i}", dict(settings))
            for i in range(size)
        ]
        # Before any of them starts, because each receives the addresses of all.
        for member in members:
            member._fellows = members
        for member in members:
            member._start()
        return members

    def _remove(self, member: Member) -> None:
        member.kill()
        self._template.ask("remove", member._folder)
        client, peer = member._ports
        peer.close()  # only members of the same cluster use this port, and they are removed, too
        self._ports.append(client)
        if len(self._ports) > KEPT_PORTS:
            self._ports.popleft().close()


class _Port:
    """A free port. On Linux, it stays reserved until `close`, even while its member is down."""

    def __init__(self) -> None:
        self._holder = socket.socket()
        self._holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._holder.bind((HOST, 0))
        self.number: int = self._holder.getsockname()[1]
        # Linux lets two sockets bind the same port as long as only one of them listens. On other
        # systems, the holder would keep the member from using the port.
        if sys.platform != "linux":
            self.close()

    def close(self) -> None:
        self._holder.close()
