"""Repeatedly crashes a server under load, restarts it, and checks that no acknowledged write is
lost.

A killed process loses nothing in the page cache, so this cannot find a missing sync. ``make
power-cuts`` can.
"""

from __future__ import annotations

import contextlib
import random
import subprocess
import time
from collections.abc import Callable
from typing import Any

from harness.grpc_client import HASH_KV, LEASE_LEASES, LEASE_TTL, RANGE, GrpcClient
from harness.history import History, convert_state
from harness.member_process import MemberProcess
from harness.porcupine import require_porcupine
from harness.watch_recorder import WatchRecorder, read_watch
from kvorum.testing.history import Event, Get
from kvorum.testing.kv_model import KeyspaceState
from kvorum.testing.watch_guarantees import Watch
from sim.request_generator import make_resumed_watch
from tests.e2e.crash.history_checks import (
    ExpectedLeases,
    LeaseStatus,
    check_events_unchanged,
    check_leases,
    check_seen_is_durable,
)
from tests.e2e.crash.workload import ClientState, Epoch, make_client_states

ACK_TIMEOUT_SECONDS = 20.0
MAX_ACKS_BEFORE_KILL = 250
"""The maximum number of acknowledged writes to wait for before killing the server. The tests lower
``--snapshot-count`` so that this many writes can trigger a snapshot."""

CrashFunction = Callable[[Epoch], None]


class CrashRunner:
    """Crashes a member under load, and checks its data against the clients' history.

    Pass ``client_states`` to choose the clients. See `make_client_states`.
    """

    def __init__(
        self, member: MemberProcess, seed: int, client_states: list[ClientState] | None = None
    ) -> None:
        require_porcupine()
        self.member = member
        self.rng = random.Random(seed)
        self.client_states = make_client_states(seed) if client_states is None else client_states
        self.acked = 0
        # What the member had at the last check:
        self.state = KeyspaceState()
        self.events: list[Event] = []
        self.leases: set[int] = set()
        self.compacted = 0
        self.last_hash: tuple[int, int, int] | None = None

    def run_crash_cycle(self, crash: CrashFunction) -> None:
        """Run the workload until ``crash`` kills the member, then restart it and run all checks."""
        if not self.member.running:
            self.member.start()
        epoch, start = self._make_epoch(), self.state.revision + 1
        watches = [
            Watch(b"\0", b"\0", start, name="of all keys"),
            Watch(b"k20", b"k40", start, prev=True, name="of a range"),
            Watch(b"k07", b"", start, name="of one key"),
        ]
        with GrpcClient(self.member.endpoint) as client, contextlib.ExitStack() as stack:
            for watch in watches:
                stack.callback(WatchRecorder(client, watch).close)
            stack.callback(epoch.stop_clients)
            for state in self.client_states:
                epoch.start_client(state)
            crash(epoch)
        self.acked += epoch.ack_count
        self.member.start()
        self._verify(epoch, watches)

    def verify_unchanged(self) -> None:
        """Check that the running member has the same data as at the last check."""
        self._verify(self._make_epoch(), [])

    def _make_epoch(self) -> Epoch:
        leases = ExpectedLeases(set(self.leases), set(self.leases))
        return Epoch(
            self.member.endpoint, History(self.state), leases, self.compacted, self.compacted
        )

    def _verify(self, epoch: Epoch, watches: list[Watch]) -> None:
        with GrpcClient(self.member.endpoint) as client:
            violations = self._check_compact_revision(client, epoch)
            violations += self._check_keys(client, epoch.history, watches)
            leases = fetch_lease_statuses(client)
            violations += check_leases(epoch.leases, leases, self.state)
            self.leases = set(leases)
            violations += self._check_hash(client)
        if violations:
            summary = "\n".join(line[:600] for one in violations[:15] for line in one.splitlines())
            raise AssertionError(
                f"{len(violations)} violations:\n{summary}\n{self.member.log_tail()}"
            )

    def _check_compact_revision(self, client: GrpcClient, epoch: Epoch) -> list[str]:
        """Check that the member has the last acknowledged or the last requested compaction."""
        self.compacted = max(client.call(HASH_KV).compact_revision, 0)
        allowed = {epoch.compacted, epoch.compact_requested}
        if self.compacted in allowed:
            return []
        return [f"the compact revision is {self.compacted} instead of one of {allowed}"]

    def _check_keys(self, client: GrpcClient, history: History, watches: list[Watch]) -> list[str]:
        """Read all keys and events, resume the watches, and check these with the history."""
        start = time.monotonic()
        response = client.call(RANGE, key=b"\0", range_end=b"\0")
        history.record("after restart", Get(b"\0", b"\0"), start, response.SerializeToString())
        self.state, checked = convert_state(response), history.initial.revision
        events = read_event_log(client, self.compacted + 1, self.state.revision)
        violations = check_events_unchanged(
            (event for event in self.events if event.kv.mod > self.compacted),
            (event for event in events if event.kv.mod <= checked),
        )
        self.events = events
        replay = Watch(b"\0", b"\0", checked + 1, prev=True, name="after restart")
        watchers = [[self._catch_up(client, replay)]]
        for watch in watches:
            watchers.append([watch, self._catch_up(client, make_resumed_watch(watch))])
        violations += [
            f"watch {watch.name} was canceled"
            for series in watchers
            for watch in series
            if any(response.canceled for response in watch.responses)
        ]
        # Lost writes come first, because the report shows only the first violations.
        lost = check_seen_is_durable(history, watchers, events)
        return lost + violations + history.find_violations(watchers, self.state.revision)

    def _catch_up(self, client: GrpcClient, watch: Watch) -> Watch:
        revisions = (event.kv.mod for event in self.events if watch.matches_event(event))
        return read_watch(client, watch, max(revisions, default=0))

    def _check_hash(self, client: GrpcClient) -> list[str]:
        """Check that the hash for a previously checked revision has not changed. Skip the
        comparison if the store has been compacted since then."""
        violations = []
        if self.last_hash is not None and self.last_hash[1] == self.compacted:
            old, _, revision = self.last_hash
            current = client.call(HASH_KV, revision=revision).hash
            violations = (
                [f"hash of revision {revision} was {old}, is {current}"] if current != old else []
            )
        reply = client.call(HASH_KV)
        self.last_hash = (reply.hash, self.compacted, reply.header.revision)
        return violations

    def kill_at_random_time(self, epoch: Epoch) -> None:
        """Wait for a random number of acknowledged writes, and then send SIGKILL after a short
        random delay.

        Without the delay, the server would always be killed right after sending a response, when it
        has just finished an fsync.
        """
        count = self.rng.randint(1, MAX_ACKS_BEFORE_KILL)
        assert epoch.wait_for_acks(count, ACK_TIMEOUT_SECONDS), self.member.log_tail()
        epoch.stop_event.wait(self.rng.uniform(0.0, 0.01))
        self.member.kill()

    def kill_while_starting(self) -> None:
        """Kill the server at a random time during or just after startup, then restart it and check
        its data."""
        self.member.stop()
        self.member.spawn()
        assert self.member.process is not None
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.member.process.wait(self.rng.uniform(0.0, 0.6))
        self.member.kill()
        self.member.start()
        self.verify_unchanged()


def fetch_lease_statuses(client: GrpcClient) -> dict[int, LeaseStatus]:
    statuses = {}
    for status in client.call(LEASE_LEASES).leases:
        reply: Any = client.call(LEASE_TTL, ID=status.ID, keys=True)
        statuses[status.ID] = LeaseStatus(reply.grantedTTL, reply.TTL, set(reply.keys))
    return statuses


def read_event_log(client: GrpcClient, start: int, until: int) -> list[Event]:
    """Return the events of all keys in the revisions ``start`` to ``until``."""
    watch = Watch(b"\0", b"\0", max(start, 2))  # revision 1 is the empty store
    return list(read_watch(client, watch, until).events())
