"""A test oracle that writes continuously and records the expected state at each revision."""

from __future__ import annotations

import threading
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import count
from math import inf
from typing import Any, Final, NamedTuple, TypeVar

from harness.grpc_client import LEASE_GRANT, LEASE_REVOKE, PUT, RpcMethod
from harness.grpc_client import GrpcClient as RpcClient
from harness.polling import wait_for
from harness.random_seeds import make_rng
from kvorum.client import Client
from kvorum.client.errors import Error

FAILOVER_TOLERANCE_SECONDS: Final = 60
"""While backups are failing over to another member, the leases and auth data in a backup are
allowed to be this many seconds out of date."""
WRITE_INTERVAL_SECONDS: Final = 0.02
"""The delay between writes. It is short enough that a write is usually in flight when a fault
occurs, but long enough to avoid saturating the CPU."""
MAX_LIVE_RESOURCES: Final = 6
"""The workload keeps this many leases and this many roles at a time."""

NameT = TypeVar("NameT")
KeyspaceState = dict[bytes, tuple[bytes, int]]
"""Maps each key to a (value, lease ID) pair."""


class LeaseOrRoleLifetime(NamedTuple):
    """Records when a lease or role existed. The fields are the revisions observed just before and
    after it was created, and just before and after it was deleted.

    If a request received no response, the corresponding ``after_*`` field is infinity.
    """

    before_create: int
    after_create: float
    before_delete: float = inf
    after_delete: float = inf


class StateRecordingWorkload:
    """Makes random writes, and watches all keys to learn the state at each revision.

    Also creates and deletes a lease and a role every ``churn_interval`` seconds.
    """

    def __init__(self, endpoints: Sequence[str], churn_interval: float) -> None:
        self._client = Client(endpoints)
        self._rpc_clients = [RpcClient(endpoint) for endpoint in endpoints]
        self._stopped = threading.Event()
        self._rng = make_rng()
        self._churn_interval = churn_interval
        self.changes: list[tuple[int, bytes, tuple[bytes, int] | None]] = []
        """The changes so far, as (revision, key, state) tuples. ``state`` is a (value, lease ID)
        pair, or None if the key was deleted."""
        self._change_times: list[float] = []
        self.leases: dict[int, LeaseOrRoleLifetime] = {}
        self.roles: dict[str, LeaseOrRoleLifetime] = {}
        # Watch from a fixed revision, because the first writes might happen before the watch is
        # created.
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
                continue  # if the write was applied anyway, the watch reports it

    def _churn_leases(self) -> None:
        """Keep granting and revoking leases, each with one attached key."""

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
        """Try a request on each member in turn until it succeeds."""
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
        lifetimes: dict[NameT, LeaseOrRoleLifetime],
        create: Callable[[NameT], None],
        delete: Callable[[NameT], None],
    ) -> None:
        live_names: deque[NameT] = deque()
        while not self._stopped.wait(self._churn_interval):
            name = next(names)
            lifetimes[name] = LeaseOrRoleLifetime(*self._run_with_revision_bounds(create, name))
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
        """Run an operation, and return the revisions observed before and after it."""
        before = self.changes[-1][0] if self.changes else 0
        try:
            operation(name)
            return before, self._client.revision()
        except Error:
            return before, inf

    def stop(self) -> None:
        """Stop writing, and wait until the watch has received all writes."""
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
        """Return the value and lease of each key at each of the given revisions."""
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
        """Return the first and last revisions that were written within `FAILOVER_TOLERANCE_SECONDS`
        of the given revision."""
        changed_at = self._change_times[bisect_left(self.changes, (revision,))]
        first, last = (
            bisect_left(self._change_times, changed_at + delta)
            for delta in (-FAILOVER_TOLERANCE_SECONDS, FAILOVER_TOLERANCE_SECONDS)
        )
        return self.changes[first][0], self.changes[min(last, len(self.changes) - 1)][0]

    def get_lag_seconds(self, revision: int) -> float:
        """Return how many seconds have passed since the first change after ``revision``, or 0 if
        nothing has changed since that revision."""
        index = bisect_left(self.changes, (revision + 1,))
        return time.time() - self._change_times[index] if index < len(self._change_times) else 0.0


def find_certainly_existing(
    lifetimes: Mapping[NameT, LeaseOrRoleLifetime], first: int, last: int
) -> set[NameT]:
    """Return the leases or roles that definitely existed at every revision from ``first`` to
    ``last``."""
    return {
        name
        for name, lifetime in lifetimes.items()
        if lifetime.after_create <= first and last < lifetime.before_delete
    }


def find_possibly_existing(
    lifetimes: Mapping[NameT, LeaseOrRoleLifetime], first: int, last: int
) -> set[NameT]:
    """Return the leases or roles that may have existed at some point in a range of revisions."""
    return {
        name
        for name, lifetime in lifetimes.items()
        if lifetime.before_create <= last and first <= lifetime.after_delete
    }
