"""A Kvorum and an etcd in one cluster: what the one writes into the log, the other has to read."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

from fuzz.case import SILENT, Case, Wrong, asked
from fuzz.servers import HASH, HEALTH, Etcd, Kvorum, Server
from fuzz.world import Means
from kvorum.common.pb import etcdserverpb as pb
from tests.harness.ports import free_port

LAST_WORDS: Final = 3.0
"""Seconds between a member's last answer and its end."""
RANGE: Final = "/etcdserverpb.KV/Range"
EVERYTHING: Final = pb.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)


def ended_soon(server: Server) -> str:
    """Why it has ended. One that gives no answer may take a moment for that."""
    until = time.monotonic() + LAST_WORDS
    while not server.ended() and time.monotonic() < until:
        if server.client.raw(HEALTH, b"", timeout=LAST_WORDS).ok:
            break
        time.sleep(0.01)
    return server.ended()


class Mixed:
    """Requests go to Kvorum. Without an etcd the other member is a Kvorum, too."""

    def __init__(self, folder: Path, means: Means) -> None:
        ports = free_port(), free_port()
        names = ("kvorum", "other" if means.reference is None else "etcd")
        pairs = zip(names, ports, strict=True)
        cluster = ",".join(f"{name}=http://127.0.0.1:{port}" for name, port in pairs)
        self.ours = Kvorum(means.template, folder / "kvorum", ports[0], initial_cluster=cluster)
        self._other: Server
        if means.reference is None:
            settings = {"name": "other", "initial_cluster": cluster}
            self._other = Kvorum(means.template, folder / "other", ports[1], **settings)
        else:
            flag = f"--initial-cluster={cluster}"
            self._other = Etcd(means.reference, folder / "etcd", ports[1], (flag,))
            self._other.spawn()
        self._both = (self.ours, self._other)
        for server in self._both:
            server.ready()
            assert server.client

    def put(self, case: Case) -> Wrong | None:
        case.ask(self.ours)
        hashes = self._hashes()
        if None in hashes and self.usable():
            return Wrong(SILENT, asked(case), "")
        (ours, our_compaction), (others, other_compaction) = (found or (0, 0) for found in hashes)
        # Hashes compare only if they are of the same compaction, which each ends in its own time.
        alike = ours == others or our_compaction != other_compaction
        if alike and self.usable():
            return None
        for name, server in (("the member", self.ours), ("the other member", self._other)):
            if ended_soon(server):
                return Wrong(f"{name} ends", "", server.ended())
        return Wrong("members differ", "", f"{ours} / {others}")

    def usable(self) -> bool:
        return not any(server.ended() for server in self._both)

    def _hashes(self) -> list[tuple[int, int] | None]:
        """Return the hash of each at the same revision, and the last compaction before it. None
        stands for a member that does not answer."""
        everything = EVERYTHING.SerializeToString()
        replies = [server.client.raw(RANGE, everything) for server in self._both]
        revisions = [pb.RangeResponse.FromString(reply.body).header.revision for reply in replies]
        request = pb.HashKVRequest(revision=min(revisions)).SerializeToString()
        replies = [server.client.raw(HASH, request) for server in self._both]
        found = [pb.HashKVResponse.FromString(reply.body) for reply in replies]
        pairs = zip(replies, found, strict=True)
        return [(one.hash, one.compact_revision) if reply.ok else None for reply, one in pairs]

    def close(self) -> None:
        for server in self._both:
            server.close()
