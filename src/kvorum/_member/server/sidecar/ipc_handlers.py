"""Handles the sidecar's requests for information that only the server has."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import islice
from math import isfinite
from typing import Final

from kvorum._common import log
from kvorum._common.current_process import read_resident_bytes
from kvorum._common.metrics.definitions import BackupMetrics, MemberMetricGroups
from kvorum._common.types import LeaseID, MemberID
from kvorum._member.config import ServerConfig
from kvorum._member.ipc import to_server
from kvorum._member.ipc.connection import Handler
from kvorum._member.ipc.key_truncation import MAX_LABEL_CHARS, MAX_PREFIX_BYTES
from kvorum._member.ipc.peer_sidecar_requests import classify_error, describe_request_error
from kvorum._member.ipc.sidecar_messages import ServerStatus
from kvorum._member.mvcc.index.file_manager import MAX_UNFLUSHED_CHANGES
from kvorum._member.peer.handshake import CLUSTER_ID_HEADER
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.server.cluster.peer_hashes import PeerHashClient
from kvorum._member.server.components import ServerComponents
from kvorum._member.server.consensus.awaitable_requests import (
    RequestFailedError,
    wait_for_read_index,
)
from kvorum._member.server.repair.health import HealthState

WATCHES_PER_STEP: Final = 1000
"""Number of watches to count before yielding to the event loop."""
MAX_COUNTED_WATCHES: Final = 100_000
"""Maximum number of watches to count. If there are more, the result is extrapolated."""
MAX_WATCH_ROWS: Final = 5000
"""Maximum number of different watches to report. Further ones are reported without their keys."""
MAX_RESPONSE_BYTES: Final = 4 << 20
"""Maximum size of another member's response in bytes."""


@dataclass(eq=False, repr=False)
class SidecarIpcHandlers:
    """The functions that the sidecar can call. ``clock`` returns the event loop's time, and
    ``unix_time`` seconds since 1970. ``open_in_sidecar`` makes the sidecar open the member's
    database."""

    components: ServerComponents
    config: ServerConfig
    http: HttpClient
    telemetry: MemberMetricGroups
    clock: Callable[[], float]
    unix_time: Callable[[], float]
    open_in_sidecar: Callable[[], Awaitable[None]]
    encode_autopilot_report: Callable[[], bytes]

    def __post_init__(self) -> None:
        self._metrics: BackupMetrics | None = None

    def get_handlers(self) -> list[Handler]:
        """Return the functions that the sidecar may call."""
        return [
            to_server.STATUS.bind(lambda: tuple(self.get_status())),
            to_server.COMMIT.bind(self.components.state.backend.wait_until_committed),
            to_server.WAIT_FOR_INDEX.bind(self.wait_for_index_file),
            to_server.COMPACTED_REVISION.bind(lambda: int(self.components.state.store.intact_rev)),
            to_server.WAIT_UNTIL_UP_TO_DATE.bind(self.wait_until_up_to_date),
            to_server.OPEN_FILES.bind(self.open_database_in_sidecar),
            to_server.PEER_REQUEST.bind(self.send_peer_request),
            to_server.HASHES.bind(self.get_member_hashes),
            to_server.USER_IDLE_TIMES.bind(self.components.authn.authenticator.get_user_idle_times),
            to_server.LEASE_TIMES.bind(self.get_remaining_lease_times),
            to_server.WATCHES.bind(self.count_watches),
            to_server.LOG.bind(_forward_log_line),
            to_server.BACKUP_METRICS.bind(self.set_backup_metrics),
        ]

    async def wait_for_index_file(self) -> None:
        """Wait until a large delete is in the index file. The sidecar has to load whatever the file
        lacks, which would take it seconds and hundreds of megabytes."""
        store = self.components.state.store
        while store.index.frozen_changes > 2 * MAX_UNFLUSHED_CHANGES:
            await store.index_manager.flush()

    def clear_stale_readers(self) -> None:
        """Free the pages that the sidecar was reading when it ended."""
        self.components.state.backend.clear_stale_readers()
        self.components.state.backend.index_file.clear_stale_readers()

    def get_status(self) -> ServerStatus:
        state, consensus = self.components.state, self.components.consensus
        raft = consensus.raft
        return ServerStatus(
            leader=raft.leader,
            is_leader=raft.is_leader,
            term=raft.term,
            committed=raft.committed,
            applied=consensus.applier.index,
            revision=state.store.rev,
            match_indexes={
                id: progress.match for id, progress in raft.progress().items() if progress.match
            },
            alarms=[(alarm.memberID, int(alarm.alarm)) for alarm in state.alarms.get()],
            size=state.backend.size(),
            used=state.backend.size_in_use(),
            quota=state.quota.limit,
            is_quota_reduced=state.quota.is_reduced,
            compacted=state.store.compact_rev,
            memory=read_resident_bytes(),
            # The first tick may have come right after the write began, so it does not count.
            wal_stall_seconds=max(0, raft.wal_wait_ticks - 1) * self.config.tick_seconds,
            exit_reports=self.components.peers.exit_reports.encode_reports(),
            last_entry=raft.inbox.last_term_and_index,
            contacts={id: self._get_peer_connectivity(id) for id in state.cluster.members},
            integrity=self._encode_integrity_status(),
            autopilot=self.encode_autopilot_report(),
        )

    def _encode_integrity_status(self) -> bytes:
        from kvorum._wire.pb import insightpb  # not needed at startup

        repair = self.components.repair
        manifest_data = repair.health.manifest.data
        faults: dict[str, insightpb.Integrity.Fault.ValueType] = {
            HealthState.UNVERIFIED: insightpb.Integrity.DAMAGED_DATABASE,
            HealthState.SUSPECT: insightpb.Integrity.DAMAGED_DATABASE,
            HealthState.DIVERGED: insightpb.Integrity.DIVERGED,
        }
        return insightpb.Integrity(
            agreed=round(repair.divergence.last_agreed_at * 1000) or None,
            scrubbed=round(manifest_data.last_scrub * 1000) or None,
            outliers=sorted(repair.divergence.get_outliers()),
            disputed=repair.health.state is HealthState.DISPUTED,
            damaged=len(repair.record_repairer.corrupt_revisions),
            blocked=repair.health.state is HealthState.BLOCKED,
            last_fault=faults.get(manifest_data.last_fault, insightpb.Integrity.NONE),
            last_repair=round(manifest_data.last_repair * 1000) or None,
            former_members=repair.former_members.get_urls(),
            failed_scrubs=repair.scrubber.consecutive_failures,
        ).SerializeToString()

    def _get_peer_connectivity(self, member: MemberID) -> tuple[bool, float]:
        raft = self.components.consensus.raft
        connected = raft.transport.active_since(member) is not None
        return connected, raft.inbox.ticks_since_contact(member) * self.config.tick_seconds

    async def wait_until_up_to_date(self) -> str:
        """Wait until this member is up to date. Return an error message, or "" on success."""
        try:
            await wait_for_read_index(self.components.consensus.reads)
        except RequestFailedError as error:
            return str(error)
        return ""

    async def open_database_in_sidecar(self) -> None:
        """Let the sidecar open the database. If the file were replaced at the same time, LMDB would
        not know of its reader."""
        async with self.components.state.backend.prevent_file_replacement():
            await self.open_in_sidecar()

    async def send_peer_request(
        self, url: str, path: str, body: bytes, timeout_seconds: float
    ) -> tuple[int, bytes, str, int]:
        """Send an HTTP request to another member: a POST if it has a body. Return the status and
        the body of the response, or the reason and its cause if there is no response within
        ``timeout_seconds``."""
        method, headers = (
            "POST" if body else "GET",
            {CLUSTER_ID_HEADER: f"{self.components.state.cluster.id:x}"},
        )
        try:
            response = await self.http.request(
                method,
                url,
                path,
                headers=headers,
                body=body,
                timeout=timeout_seconds,
                max_body=MAX_RESPONSE_BYTES,
            )
        except (OSError, ValueError) as error:
            return 0, b"", describe_request_error(error, timeout_seconds), classify_error(error)
        return response.status, response.body, "", 0

    async def get_member_hashes(self, revision: int) -> list[tuple[int, int, int]]:
        """Return the hashes that the members have at a revision, this one's first: the hash, the
        compacted revision and the revision."""
        local_hash, _ = await self.components.state.store.hash_kv(revision)
        cluster, timeout = self.components.state.cluster, self.config.request_timeout
        others = await PeerHashClient(cluster, self.http, timeout).fetch_all(revision)
        hashes = [local_hash, *(other.hash for other in others if other.hash is not None)]
        return [(kv_hash.hash, int(kv_hash.compact_rev), int(kv_hash.rev)) for kv_hash in hashes]

    def get_remaining_lease_times(self, ids: list[int]) -> list[tuple[float, bool] | None]:
        """Return for each lease how many seconds are left, and whether a client has renewed it.
        None means that this is unknown, because only the leader knows it."""
        lessor, now = self.components.state.lessor, self.clock()
        leases = (lessor.get(LeaseID(id)) for id in ids)
        return [
            (lease.expiry - now, lease.renewed)
            if lessor.primary and lease is not None and isfinite(lease.expiry)
            else None
            for lease in leases
        ]

    async def count_watches(self) -> tuple[int, int, to_server.WatchCounts]:
        """Return the number of open watches, how many of them were counted, and their numbers by
        user, address and key."""
        hub = self.components.state.hub
        counts: Counter[tuple[str, str, bytes]] = Counter()
        total, counted, yield_at = hub.watcher_total, 0, WATCHES_PER_STEP
        # Iterate over copies, here and below, because watches can start and end while this yields.
        for stream in list(hub.streams):
            # Locks and elections watch keys within the member, and not through a client's call.
            call = getattr(stream.sink, "call", None)
            if call is None or counted >= MAX_COUNTED_WATCHES:
                continue
            user = call.principal.user[:MAX_LABEL_CHARS]
            address = call.peer.rpartition(":")[0].strip("[]")[:MAX_LABEL_CHARS]
            for watcher in list(islice(stream.watchers.values(), MAX_COUNTED_WATCHES - counted)):
                key = watcher.key[: MAX_PREFIX_BYTES + 1] if len(counts) < MAX_WATCH_ROWS else b""
                counts[user, address, key] += 1
                counted += 1
                if counted >= yield_at:
                    yield_at = counted + WATCHES_PER_STEP
                    await asyncio.sleep(0)
        return total, counted, list(counts.items())

    def set_backup_metrics(
        self, pending: dict[str, float], times: dict[str, float], errors: int
    ) -> None:
        """Set the metrics of this member's backups. ``times`` are Unix times, so that the ages grow
        even if the sidecar has failed."""
        if self._metrics is None:
            self._metrics = BackupMetrics(self.telemetry.registry)
        self._metrics.errors.value = float(errors)
        self._metrics.pending_bytes.set_function(
            lambda: {(kind,): size for kind, size in pending.items()}
        )
        self._metrics.ages.set_function(
            lambda: {(label,): max(0.0, self.unix_time() - time) for label, time in times.items()}
        )


def _forward_log_line(line: bytes) -> None:
    """Write one of the sidecar's log lines to the member's log."""
    fields = json.loads(line)
    level, _, caller, msg = (fields.pop(name) for name in ("level", "ts", "caller", "msg"))
    shared = log.get_log_core()
    if shared.level <= log.LEVELS[level]:
        # The names have been converted already: see `kvorum._common.log.to_log_field_name`.
        escaped = {name.replace("_", "__"): value for name, value in fields.items()}
        shared.write(log.LEVELS[level], caller, msg, escaped)
