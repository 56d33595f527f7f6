"""An etcd and a Kvorum that are asked the same things, each a cluster of its own."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fuzz.case import DIFFERS, WAITS, Case, Wrong, asked
from fuzz.servers import HEALTH, Etcd, Honest, Kvorum, Server, hash_now
from fuzz.world import Means


class Pair:
    """Both servers. One that ends is no fault if it is the reference."""

    def __init__(self, folder: Path, means: Means, **settings: object) -> None:
        self._patience = means.patience
        self.ours = Kvorum(means.template, folder / "kvorum", 0, **settings)
        self._theirs = None if means.reference is None else Etcd(means.reference, folder / "etcd")
        self._both: list[Server] = [self.ours]
        if self._theirs is not None:
            self._both.append(self._theirs)
        self._pool = ThreadPoolExecutor(2)
        list(self._pool.map(lambda server: server.ready(), self._both))
        for server in self._both:
            assert server.client  # connect while it is there
        self._honest = Honest(self.ours.port, (self.ours.pid,), folder / "notes")

    def put(self, case: Case) -> Wrong | None:
        """Ask both, and say what is wrong."""
        answers = list(self._pool.map(case.ask, self._both))
        self.ours.client.raw(HEALTH, b"")  # what the answer left to be done is done before this
        waited = self._honest.waited()
        ended = self.ours.ended()
        if ended:
            return Wrong("the member ends", "", ended)
        if waited > self._patience:
            return Wrong(WAITS, asked(case), f"over {self._patience} s: {waited:.2f} s")
        if self._theirs is None or self._theirs.ended():
            return None
        ours, theirs = answers
        how = case.differs(theirs, ours)
        return Wrong(DIFFERS, how.partition("\n")[0], how) if how else None

    def usable(self) -> bool:
        """Whether both go on, and hold the same."""
        if any(server.ended() for server in self._both):
            return False
        return len({hash_now(server) for server in self._both}) == 1

    def close(self) -> None:
        self._honest.close()
        self._pool.shutdown()
        for server in self._both:
            server.close()
