"""Repeatedly crashes a server under load, restarts it, and checks that no acknowledged write is
lost."""

from __future__ import annotations

import contextlib
import random
import subprocess
from collections import defaultdict
from collections.abc import Callable
from typing import Any

from tests.e2e.crash import history_checks
from tests.e2e.crash.client_history import (
    HistoryRecorder,
    KeyState,
    RequestOutcome,
    StoreEvent,
    WatchHistory,
)
from tests.e2e.crash.history_checks import LeaseStatus, StoreModel
from tests.e2e.crash.workload import (
    ClientState,
    WatchRecorder,
    WorkloadBetweenCrashes,
    convert_key_value,
    make_client_states,
    make_watch_histories,
)
from tests.harness.grpc_client import HASH_KV, LEASE_LEASES, LEASE_TTL, RANGE, GrpcClient
from tests.harness.member_process import MemberProcess

WATCH_TIMEOUT_SECONDS = 60.0
ACK_TIMEOUT_SECONDS = 20.0
MAX_ACKS_BEFORE_KILL = 250
"""The maximum number of acknowledged writes to wait for before killing the server. The tests lower
``--snapshot-count`` so that this many writes can trigger a snapshot."""

CrashFunction = Callable[[WorkloadBetweenCrashes], None]


class CrashRunner:
    """Crashes a member under load, and checks its data against the clients' history.

    Pass ``client_states`` to choose the clients. See `make_client_states`.
    """

    def __init__(
        self, member: MemberProcess, seed: int, client_states: dict[str, ClientState] | None = None
    ) -> None:
        self.member = member
        self.rng = random.Random(seed)
        self.client_states = make_client_states(seed) if client_states is None else client_states
        self.watches = make_watch_histories()
        self.model = StoreModel()
        self.previous_events: dict[int, list[StoreEvent]] = {}
        self.compacted = 0
        self.compact_requested = 0
        self.last_hash: tuple[int, int, int] | None = None
        self.acked = 0

    def run_crash_cycle(self, crash: CrashFunction) -> None:
        """Run the workload until ``crash`` kills the member, then restart it and run all checks."""
        if not self.member.running:
            self.member.start()
        recorder = HistoryRecorder()
        recorder.compact_requested = self.compact_requested
        epoch = WorkloadBetweenCrashes(self.member.endpoint, recorder, self.model.revision)
        epoch.start(self.client_states, self.watches)
        try:
            crash(epoch)
        finally:
            epoch.join()
        self.acked += recorder.ack_count
        self.member.start()
        self.verify_history(recorder)

    def verify_history(self, recorder: HistoryRecorder) -> None:
        """Check the member's data against the recorded history, and raise AssertionError if they do
        not match. The member must be running and idle."""
        with GrpcClient(self.member.endpoint) as client:
            violations = self._check_compact_revision(client, recorder)
            violations += self._run_history_checks(client, recorder)
            violations += self._check_hash(client)
        if violations:
            summary = "\n".join(str(line)[:600] for line in violations[:15])
            raise AssertionError(
                f"{len(violations)} violations:\n{summary}\n{self.member.log_tail()}"
            )

    def _check_compact_revision(self, client: GrpcClient, recorder: HistoryRecorder) -> list[str]:
        """Check that the member's compact revision matches either the last acknowledged compaction
        or the last requested one. Save the revision for later checks."""
        acked = max(self.compacted, recorder.compacted)
        self.compact_requested = max(self.compact_requested, recorder.compact_requested)
        actual = max(client.call(HASH_KV).compact_revision, 0)
        self.compacted = actual
        if actual in (acked, self.compact_requested):
            return []
        return [
            f"compact revision {actual}; acknowledged {acked}, requested {self.compact_requested}"
        ]

    def _run_history_checks(self, client: GrpcClient, recorder: HistoryRecorder) -> list[str]:
        response = client.call(RANGE, key=b"\0", range_end=b"\0")
        revision = response.header.revision
        events = self.read_event_log(revision)
        new_events = [event for event in events if event.revision > self.model.revision]
        violations = history_checks.check_history_unchanged(
            self.previous_events, events, self.compacted
        )
        violations += history_checks.replay_events(self.model, new_events)
        violations += history_checks.check_writes(self.model, recorder.ops, new_events)
        violations += history_checks.check_real_time_order(recorder.ops)
        violations += history_checks.check_reads(self.model, recorder.reads, recorder.ops)
        live: dict[bytes, KeyState] = {kv.key: convert_key_value(kv) for kv in response.kvs}
        violations += history_checks.check_final_state(self.model, live, revision)
        revokes = [op for op in recorder.ops if op.revokes]
        statuses = fetch_lease_statuses(client)
        violations += history_checks.check_leases(self.model, recorder.grants, revokes, statuses)
        violations += self._check_watches(new_events, revision)
        self._remember_events(events)
        return violations

    def read_event_log(self, revision: int) -> list[StoreEvent]:
        """Return all uncompacted events up to ``revision``."""
        history = WatchHistory("log", b"\0", b"\xff" * 4, self.compacted + 1)
        if revision <= max(1, self.compacted):
            return []
        watcher = WatchRecorder(self.member.endpoint, history)
        watcher.wait_for_revision(revision, WATCH_TIMEOUT_SECONDS)
        watcher.close()
        return history.events

    def _check_watches(self, new_events: list[StoreEvent], revision: int) -> list[str]:
        """Resume each watch, wait until it catches up, and check its events."""
        violations = []
        for history in self.watches:
            expected_count = sum(history.covers_key(event.key) for event in new_events)
            watcher = WatchRecorder(self.member.endpoint, history)
            watcher.wait_for_event_count(expected_count, WATCH_TIMEOUT_SECONDS)
            watcher.close()
            violations += (
                [f"watch {history.name}: {watcher.cancel_reason}"] if watcher.cancel_reason else []
            )
            violations += history_checks.check_watch_events(history, new_events)
            history.events = []
            history.next_revision = revision + 1
        return violations

    def _remember_events(self, events: list[StoreEvent]) -> None:
        self.previous_events = defaultdict(list)
        for event in events:
            self.previous_events[event.revision].append(event)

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

    def kill_at_random_time(self, epoch: WorkloadBetweenCrashes) -> None:
        """Wait for a random number of acknowledged writes, and then send SIGKILL after a short
        random delay.

        Without the delay, the server would always be killed right after sending a response, when it
        has just finished an fsync.
        """
        count = self.rng.randint(1, MAX_ACKS_BEFORE_KILL)
        assert epoch.recorder.wait_for_acks(count, ACK_TIMEOUT_SECONDS), self.member.log_tail()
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
        self.verify_history(HistoryRecorder())


def fetch_lease_statuses(client: GrpcClient) -> dict[int, LeaseStatus]:
    statuses = {}
    for status in client.call(LEASE_LEASES).leases:
        reply: Any = client.call(LEASE_TTL, ID=status.ID, keys=True)
        statuses[status.ID] = LeaseStatus(reply.grantedTTL, reply.TTL, set(reply.keys))
    return statuses


def count_unknown_outcomes(recorder: HistoryRecorder) -> int:
    return sum(op.outcome is RequestOutcome.UNKNOWN for op in recorder.ops)
