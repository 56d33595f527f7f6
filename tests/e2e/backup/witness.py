"""A client that writes all the time, and knows afterwards what there was at each revision."""

from __future__ import annotations

import threading
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import count
from math import inf
from typing import Any, Final, NamedTuple, TypeVar

from kvorum.client import Client
from kvorum.client.errors import Error
from tests.harness.rpc import LEASE_GRANT, LEASE_REVOKE, PUT, Rpc
from tests.harness.rpc import Client as Calls
from tests.harness.seeds import new_random
from tests.harness.wait import wait_for

ROUND: Final = 60
"""Seconds. While another member takes over, leases that have ended may still be there, and users
are known as they were before."""
PAUSE: Final = 0.02
"""Seconds between two writes. One is mostly under way while something fails, and the machine has
time for more than them."""
LIVING: Final = 6
"""So many leases and roles are there at a time."""

N = TypeVar("N")
Pairs = dict[bytes, tuple[bytes, int]]
"""Value and lease of each key."""


class Life(NamedTuple):
    """When there was a lease or a role, by the revisions that were known before and after each
    request. Nobody knows the later one if there was no answer."""

    asked: int
    there: float
    ending: float = inf
    gone: float = inf


class Witness:
    """Writes at random, and is told of all that is written: what there was at each revision. A
    lease and a role come and go with each ``rest`` in seconds."""

    def __init__(self, endpoints: Sequence[str], rest: float) -> None:
        self._client = Client(endpoints)
        self._calls = [Calls(endpoint) for endpoint in endpoints]
        self._ended = threading.Event()
        self._chance = new_random()
        self._rest = rest
        self.changes: list[tuple[int, bytes, tuple[bytes, int] | None]] = []
        """Revision and key, with value and lease if it was not deleted."""
        self._times: list[float] = []
        self.leases: dict[int, Life] = {}
        self.roles: dict[str, Life] = {}
        # After a revision, as the first writes may come before the watch has begun.
        self._watch = self._client.watch(prefix="", after=self._client.revision())
        works = (self._see, self._write, self._lease, self._admit)
        self._threads = [threading.Thread(target=work) for work in works]
        for thread in self._threads:
            thread.start()

    def _see(self) -> None:
        for change in self._watch:
            entry = change.entry
            self._times.append(time.time())
            found = None if entry is None else (bytes(entry.value), entry.lease)
            self.changes.append((change.revision, change.key.encode(), found))

    def _write(self) -> None:
        while not self._ended.wait(PAUSE):
            key = f"k{self._chance.randrange(50)}"
            try:
                if self._chance.random() < 0.2:
                    self._client.delete(key)
                else:
                    self._client.put(key, self._chance.randbytes(200))
            except Error:
                continue  # it may have been done: the watch tells

    def _lease(self) -> None:
        """Each lease has a key."""

        def grant(id: int) -> None:
            self._ask(LEASE_GRANT, ID=id, TTL=3600)
            self._ask(PUT, key=b"held/%d" % id, lease=id)

        self._live(count(1), self.leases, grant, lambda id: self._ask(LEASE_REVOKE, ID=id))

    def _admit(self) -> None:
        names = (f"role{number:04d}" for number in count())
        auth = self._client.auth
        self._live(names, self.roles, auth.add_role, auth.delete_role)

    def _ask(self, rpc: Rpc, **fields: Any) -> None:
        """Ask the members in turn until one has done it."""
        for _ in range(9):
            for calls in self._calls:
                reply = calls.raw(rpc.path, rpc.request(**fields).SerializeToString(), timeout=5)
                if reply.ok or "lease already exists" in reply.details:
                    return
                if rpc is LEASE_REVOKE and "lease not found" in reply.details:
                    return
        raise Error(reply.details)

    def _live(
        self,
        names: Iterator[N],
        lives: dict[N, Life],
        begin: Callable[[N], None],
        end: Callable[[N], None],
    ) -> None:
        living: deque[N] = deque()
        while not self._ended.wait(self._rest):
            name = next(names)
            lives[name] = Life(*self._when(begin, name))
            living.append(name)
            if len(living) > LIVING:
                name = living.popleft()
                ending, gone = self._when(end, name)
                lives[name] = lives[name]._replace(ending=ending, gone=gone)

    def _when(self, work: Callable[[N], None], name: N) -> tuple[int, float]:
        """Do something, between these revisions."""
        before = self.changes[-1][0] if self.changes else 0
        try:
            work(name)
            return before, self._client.revision()
        except Error:
            return before, inf

    def end(self) -> None:
        """Write no more, and hear of all that was written."""
        self._ended.set()
        for thread in self._threads[1:]:
            thread.join()
        last = self._client.put("end", b"", retry=True)
        wait_for(lambda: self.changes[-1][0] >= last, "the watch")
        self._watch.close()
        self._client.close()

    @property
    def last(self) -> int:
        return self.changes[-1][0]

    def states(self, wanted: set[int]) -> dict[int, Pairs]:
        """Value and lease of each key at these revisions."""
        state: Pairs = {}
        found = {}
        for revision, key, value in self.changes:
            if value is None:
                state.pop(key, None)
            else:
                state[key] = value
            if revision in wanted:
                found[revision] = dict(state)
        return found

    def around(self, revision: int) -> tuple[int, int]:
        """The first and the last revision of the time around one."""
        then = self._times[bisect_left(self.changes, (revision,))]
        first, last = (bisect_left(self._times, then + more) for more in (-ROUND, ROUND))
        return self.changes[first][0], self.changes[min(last, len(self.changes) - 1)][0]

    def age(self, revision: int) -> float:
        """For how many seconds there have been changes after a revision."""
        at = bisect_left(self.changes, (revision + 1,))
        return time.time() - self._times[at] if at < len(self._times) else 0.0


def there(lives: Mapping[N, Life], first: int, last: int) -> set[N]:
    """What was there all the time from one revision to another."""
    return {name for name, one in lives.items() if one.there <= first and last < one.ending}


def perhaps(lives: Mapping[N, Life], first: int, last: int) -> set[N]:
    """What may have been there at some time between them."""
    return {name for name, one in lives.items() if one.asked <= last and first <= one.gone}
