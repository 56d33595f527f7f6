"""Answers the sidecar's questions about what only the server knows."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from itertools import islice
from math import isfinite
from typing import Any, Final

from kvorum.common import errors, log
from kvorum.common.config import ServerConfig
from kvorum.common.process import resident_bytes
from kvorum.common.telemetry import BackupMetrics, Telemetry
from kvorum.common.types import LeaseID, MemberID
from kvorum.member.ipc.connection import Function
from kvorum.member.ipc.names import MAX_LABEL, MAX_PREFIX
from kvorum.member.ipc.peers import reason
from kvorum.member.peer.handshake import CLUSTER_ID
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.cluster.peer_hashes import PeerHashes
from kvorum.member.server.consensus.awaited import RequestFailed, until_fresh
from kvorum.member.server.parts import ServerParts
from kvorum.member.server.repair.manifest import Fault

PIECE: Final = 1000
"""Number of watches to count before other tasks get a turn."""
MAX_COUNTED: Final = 100_000
"""Maximum number of watches to count. If there are more, the result is extrapolated."""
MAX_ROWS: Final = 5000
"""Maximum number of different watches to report. Further ones are reported without their keys."""
MAX_REPLY: Final = 4 << 20
"""Maximum size of another member's response in bytes."""


@dataclass(eq=False, repr=False)
class Questions:
    """``clock`` returns the event loop's time, and ``unix_time`` seconds since 1970. ``open_there``
    makes the sidecar open the member's database."""

    parts: ServerParts
    config: ServerConfig
    http: HttpClient
    telemetry: Telemetry
    clock: Callable[[], float]
    unix_time: Callable[[], float]
    open_there: Callable[[], Awaitable[Any]]

    def __post_init__(self) -> None:
        self._metrics: BackupMetrics | None = None

    def handlers(self) -> Mapping[str, Function]:
        """Return the functions that the sidecar may call, by name."""
        return {
            "status": self.status,
            "commit": self.parts.state.backend.until_committed,
            "compacted": lambda: int(self.parts.upkeep.compactions.deleted),
            "process": lambda: (os.getpid(), os.getppid(), sys.argv),
            "fresh": self.fresh,
            "open files": self.open_files,
            "http": self.request,
            "hashes": self.hashes,
            "silences": self.parts.users.callers.silences,
            "lease times": self.lease_times,
            "watches": self.watches,
            "log": _write_log,
            "backup metrics": self.show_metrics,
        }

    def forget_readers(self) -> None:
        """Free the pages that the sidecar was reading when it ended."""
        self.parts.state.backend.forget_dead_readers()
        self.parts.state.backend.derived.forget_dead_readers()

    def status(self) -> tuple[Any, ...]:
        """Return a `kvorum.member.ipc.observed.Status`."""
        state, consensus = self.parts.state, self.parts.consensus
        raft = consensus.raft
        return (
            int(raft.leader),
            raft.is_leader,
            int(raft.term),
            int(raft.committed),
            int(consensus.applier.index),
            int(state.store.rev),
            {int(id): int(one.match) for id, one in raft.progress().items() if one.match},
            [(alarm.memberID, int(alarm.alarm)) for alarm in state.alarms.get()],
            state.backend.size(),
            state.backend.size_in_use(),
            state.quota.limit,
            int(state.store.compact_rev),
            resident_bytes(),
            # The first tick may have come right after the write began, so it does not count.
            max(0, raft.log_waits - 1) * self.config.tick,
            self.parts.peers.departures.encoded(),
            raft.intake.last_entry,
            {int(id): self._contact(id) for id in state.cluster.members},
            self._integrity(),
        )

    def _integrity(self) -> bytes:
        from kvorum.common.pb import insightpb  # a start does not need it

        repair = self.parts.repair
        facts = repair.manifest.facts
        faults: dict[str, insightpb.Integrity.Fault.ValueType] = {
            Fault.DAMAGED: insightpb.Integrity.DAMAGED_DATABASE,
            Fault.SUSPECT: insightpb.Integrity.DAMAGED_DATABASE,
            Fault.DIVERGED: insightpb.Integrity.DIVERGED,
            Fault.LOG_LOST: insightpb.Integrity.LOST_LOG,
        }
        return insightpb.Integrity(
            agreed=round(repair.agreed * 1000) or None,
            scrubbed=round(facts.last_scrub * 1000) or None,
            outliers=sorted(repair.outliers()),
            disputed=repair.refusal is errors.Corrupt,
            damaged=len(repair.records.damaged),
            blocked=repair.refusal is errors.Repairing,
            last_fault=faults.get(facts.last_fault, insightpb.Integrity.NONE),
            last_repair=round(facts.last_repair * 1000) or None,
        ).SerializeToString()

    def _contact(self, member: MemberID) -> tuple[bool, float]:
        raft = self.parts.consensus.raft
        connected = raft.transport.active_since(member) is not None
        return connected, raft.intake.quiet(member) * self.config.tick

    async def fresh(self) -> str:
        """Wait until this member is up to date. Return why that is impossible, if it is."""
        try:
            await until_fresh(self.parts.consensus.reads)
        except RequestFailed as error:
            return str(error)
        return ""

    async def open_files(self) -> None:
        """Let the sidecar open the database. If the file were replaced at the same time, LMDB would
        not know of its reader."""
        async with self.parts.state.backend.staying():
            await self.open_there()

    async def request(
        self, url: str, path: str, body: bytes, seconds: float
    ) -> tuple[int, bytes, str]:
        """Send an HTTP request to another member: a POST if it has a body. Return the status and
        the body of its response. If there is none in so many ``seconds``, return the reason
        instead."""
        method, headers = (
            "POST" if body else "GET",
            {CLUSTER_ID: f"{self.parts.state.cluster.id:x}"},
        )
        try:
            reply = await self.http.request(
                method, url, path, headers=headers, body=body, timeout=seconds, max_body=MAX_REPLY
            )
        except (OSError, ValueError) as error:
            return 0, b"", reason(error, seconds)
        return reply.status, reply.body, ""

    async def hashes(self, revision: int) -> list[tuple[int, int, int]]:
        """Return the hashes that the members have at a revision, this one's first: the hash, the
        compacted revision and the revision."""
        own, _ = await self.parts.state.store.hash_kv(revision)
        cluster, timeout = self.parts.state.cluster, self.config.request_timeout
        others = await PeerHashes(cluster, self.http, timeout).ask(revision)
        found = [own, *(other.hash for other in others if other.hash is not None)]
        return [(one.hash, int(one.compact_rev), int(one.rev)) for one in found]

    def lease_times(self, ids: list[int]) -> list[tuple[float, bool] | None]:
        """Return for each lease how many seconds are left, and whether a client has renewed it.
        None means that this is unknown, because only the leader knows it."""
        lessor, now = self.parts.state.lessor, self.clock()
        leases = (lessor.peek(LeaseID(id)) for id in ids)
        return [
            (lease.expiry - now, lease.renewed)
            if lessor.primary and lease is not None and isfinite(lease.expiry)
            else None
            for lease in leases
        ]

    async def watches(self) -> tuple[int, int, list[tuple[tuple[str, str, bytes], int]]]:
        """Return the number of open watches, how many of them were counted, and their numbers by
        user, address and key."""
        hub = self.parts.state.hub
        found: Counter[tuple[str, str, bytes]] = Counter()
        total, seen, pause = hub.watcher_total, 0, PIECE
        # Copies, here and below, because watches can start and end during a pause.
        for stream in list(hub.streams):
            # Locks and elections watch keys within the member, and not through a client's call.
            call = getattr(stream.sink, "call", None)
            if call is None or seen >= MAX_COUNTED:
                continue
            user = call.principal.user[:MAX_LABEL]
            address = call.peer.rpartition(":")[0].strip("[]")[:MAX_LABEL]
            for watcher in list(islice(stream.watchers.values(), MAX_COUNTED - seen)):
                key = watcher.key[: MAX_PREFIX + 1] if len(found) < MAX_ROWS else b""
                found[user, address, key] += 1
                seen += 1
                if seen >= pause:
                    pause = seen + PIECE
                    await asyncio.sleep(0)
        return total, seen, list(found.items())

    def show_metrics(self, waiting: dict[str, float], times: dict[str, float]) -> None:
        """Set the metrics of this member's backups. ``times`` are Unix times, so that the ages grow
        even if the sidecar has failed."""
        if self._metrics is None:
            self._metrics = BackupMetrics(self.telemetry.registry)
        self._metrics.waiting.follow(lambda: {(kind,): size for kind, size in waiting.items()})
        self._metrics.ages.follow(
            lambda: {(of,): max(0.0, self.unix_time() - time) for of, time in times.items()}
        )


def _write_log(line: bytes) -> None:
    """Write a line of the sidecar to the member's log."""
    fields = json.loads(line)
    level, _, caller, msg = (fields.pop(name) for name in ("level", "ts", "caller", "msg"))
    shared = log.shared()
    if shared.level <= log.LEVELS[level]:
        # The names have been converted already: see `kvorum.common.log.field_name`.
        named = {name.replace("_", "__"): value for name, value in fields.items()}
        shared.write(log.LEVELS[level], caller, msg, named)
