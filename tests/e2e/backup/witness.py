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
from tests.harness.rpc import LEASE_GRANT, LEASE_REVOKE, PUT, RpcMethod
from tests.harness.rpc import GrpcClient as RpcClient
from tests.harness.seeds import make_rng
from tests.harness.wait import wait_for

FAILOVER_TOLERANCE_SECONDS: Final = 60
"""Seconds. While another member takes over, leases that have ended may still be there, and users
are known as they were before."""
WRITE_INTERVAL_SECONDS: Final = 0.02
"""Seconds between two writes. One is mostly under way while something fails, and the machine has
time for more than them."""
MAX_LIVE_RESOURCES: Final = 6
"""So many leases and roles are there at a time."""

NameT = TypeVar("NameT")
KeyspaceState = dict[bytes, tuple[bytes, int]]
"""Value and lease of each key."""


class ResourceLifetime(NamedTuple):
    """When there was a lease or a role, by the revisions that were known before and after each
    request. Nobody knows the later one if there was no answer."""

    before_create: int
    after_create: float
    before_delete: float = inf
    after_delete: float = inf


class HistoryOracle:
    """Writes at random, and is told of all that is written: what there was at each revision. A
    lease and a role come and go with each ``churn_interval`` in seconds."""

    def __init__(self, endpoints: Sequence[str], churn_interval: float) -> None:
        self._client = Client(endpoints)
        self._rpc_clients = [RpcClient(endpoint) for endpoint in endpoints]
        self._stopped = threading.Event()
        self._rng = make_rng()
        self._churn_interval = churn_interval
        self.changes: list[tuple[int, bytes, tuple[bytes, int] | None]] = []
        """Revision and key, with value and lease if it was not deleted."""
        self._change_times: list[float] = []
        self.leases: dict[int, ResourceLifetime] = {}
        self.roles: dict[str, ResourceLifetime] = {}
        # After a revision, as the first writes may come before the watch has begun.
        self._watch = self._client.watch(prefix="", after=self._client.revision())
        targets = (
            self._record_changes,
            self._write_random_keys,
            self._churn_leases,
            self._churn_roles,
        )
        self._threads = [threading.Thread(target=target) for target in targets]
        for thread in self._threads:
            thread.start()

    def _record_changes(self) -> None:
        for change in self._watch:
            entry = change.entry
            self._change_times.append(time.time())
            value = None if entry is None else (bytes(entry.value), entry.lease)
            self.changes.append((change.revision, change.key.encode(), value))

    def _write_random_keys(self) -> None:
        while not self._stopped.wait(WRITE_INTERVAL_SECONDS):
            key = f"k{self._rng.randrange(50)}"
            try:
                if self._rng.random() < 0.2:
                    self._client.delete(key)
                else:
                    self._client.put(key, self._rng.randbytes(200))
            except Error:
                continue  # it may have been done: the watch tells

    def _churn_leases(self) -> None:
        """Each lease has a key."""

        def grant_lease_with_key(id: int) -> None:
            self._call_any_member(LEASE_GRANT, ID=id, TTL=3600)
            self._call_any_member(PUT, key=b"held/%d" % id, lease=id)

        self._churn_resources(
            count(1),
            self.leases,
            grant_lease_with_key,
            lambda id: self._call_any_member(LEASE_REVOKE, ID=id),
        )

    def _churn_roles(self) -> None:
        names = (f"role{number:04d}" for number in count())
        auth = self._client.auth
        self._churn_resources(names, self.roles, auth.add_role, auth.delete_role)

    def _call_any_member(self, rpc: RpcMethod, **fields: Any) -> None:
        """Ask the members in turn until one has done it."""
        for _ in range(9):
            for client in self._rpc_clients:
                reply = client.call_raw(
                    rpc.path, rpc.request(**fields).SerializeToString(), timeout=5
                )
                if reply.ok or "lease already exists" in reply.details:
                    return
                if rpc is LEASE_REVOKE and "lease not found" in reply.details:
                    return
        raise Error(reply.details)

    def _churn_resources(
        self,
        names: Iterator[NameT],
        lifetimes: dict[NameT, ResourceLifetime],
        create: Callable[[NameT], None],
        delete: Callable[[NameT], None],
    ) -> None:
        live_names: deque[NameT] = deque()
        while not self._stopped.wait(self._churn_interval):
            name = next(names)
            lifetimes[name] = ResourceLifetime(*self._run_with_revision_bounds(create, name))
            live_names.append(name)
            if len(live_names) > MAX_LIVE_RESOURCES:
                name = live_names.popleft()
                before_delete, after_delete = self._run_with_revision_bounds(delete, name)
                lifetimes[name] = lifetimes[name]._replace(
                    before_delete=before_delete, after_delete=after_delete
                )

    def _run_with_revision_bounds(
        self, operation: Callable[[NameT], None], name: NameT
    ) -> tuple[int, float]:
        """Do something, between these revisions."""
        before = self.changes[-1][0] if self.changes else 0
        try:
            operation(name)
            return before, self._client.revision()
        except Error:
            return before, inf

    def stop(self) -> None:
        """Write no more, and hear of all that was written."""
        self._stopped.set()
        for thread in self._threads[1:]:
            thread.join()
        last = self._client.put("end", b"", retry=True)
        wait_for(lambda: self.changes[-1][0] >= last, "the watch")
        self._watch.close()
        self._client.close()

    @property
    def last_revision(self) -> int:
        return self.changes[-1][0]

    def get_states_at(self, revisions: set[int]) -> dict[int, KeyspaceState]:
        """Value and lease of each key at these revisions."""
        state: KeyspaceState = {}
        states = {}
        for revision, key, value in self.changes:
            if value is None:
                state.pop(key, None)
            else:
                state[key] = value
            if revision in revisions:
                states[revision] = dict(state)
        return states

    def get_revision_window(self, revision: int) -> tuple[int, int]:
        """The first and the last revision of the time around one."""
        changed_at = self._change_times[bisect_left(self.changes, (revision,))]
        first, last = (
            bisect_left(self._change_times, changed_at + delta)
            for delta in (-FAILOVER_TOLERANCE_SECONDS, FAILOVER_TOLERANCE_SECONDS)
        )
        return self.changes[first][0], self.changes[min(last, len(self.changes) - 1)][0]

    def get_lag_seconds(self, revision: int) -> float:
        """For how many seconds there have been changes after a revision."""
        index = bisect_left(self.changes, (revision + 1,))
        return time.time() - self._change_times[index] if index < len(self._change_times) else 0.0


def find_certainly_existing(
    lifetimes: Mapping[NameT, ResourceLifetime], first: int, last: int
) -> set[NameT]:
    """What was there all the time from one revision to another."""
    return {
        name
        for name, lifetime in lifetimes.items()
        if lifetime.after_create <= first and last < lifetime.before_delete
    }


def find_possibly_existing(
    lifetimes: Mapping[NameT, ResourceLifetime], first: int, last: int
) -> set[NameT]:
    """What may have been there at some time between them."""
    return {
        name
        for name, lifetime in lifetimes.items()
        if lifetime.before_create <= last and first <= lifetime.after_delete
    }
