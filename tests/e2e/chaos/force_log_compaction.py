"""Makes a leader compact its Raft log, so that it must send a snapshot to a lagging member."""

from __future__ import annotations

import asyncio

from harness.grpc_client import STATUS
from kvorum._wire.pb import etcdserverpb as pb
from sim import history_proto_conversion
from tests.e2e.chaos.chaos_cluster import SnapshotSettings, has_catchup_entries_flag
from tests.e2e.chaos.chaos_member import ChaosMember

NOOP_DELETE_REQUEST = pb.DeleteRangeRequest(key=b"nothing").SerializeToString()
"""This request adds a log entry without changing any keys, so it does not need to be recorded in
the history."""


async def force_raft_log_compaction(leader: ChaosMember, settings: SnapshotSettings) -> None:
    """Send no-op writes until the leader has compacted away all of its current log entries."""
    status = await leader.try_call(STATUS, timeout=5.0)
    assert status is not None
    async with leader.open_channel() as channel, asyncio.timeout(60.0):
        while _get_compacted_log_index(leader, settings) <= status.raftIndex:
            await asyncio.gather(
                *(
                    channel.unary(
                        history_proto_conversion.DELETE, NOOP_DELETE_REQUEST, timeout=20.0
                    )
                    for _ in range(200)
                )
            )


def _get_compacted_log_index(member: ChaosMember, settings: SnapshotSettings) -> int:
    """Return a lower bound on how far the member's Raft log has been compacted.

    Kvorum and newer etcd releases finish compacting before they take the next snapshot, so the
    index can be derived from their snapshots. etcd 3.5 compacts in the background and can take more
    snapshots in the meantime, so the index has to be read from its log messages.
    """
    if has_catchup_entries_flag(member.binary):
        return get_last_snapshot_indexes(member)[-2] - settings.catchup_entries
    indexes = (entry.get("compact-index", 0) for entry in member.log_entries())
    return max(indexes, default=0)


def get_last_snapshot_indexes(member: ChaosMember) -> list[int]:
    """Return the indexes of the member's two newest snapshots. If there are fewer than two, pad the
    start of the list with zeros.

    The indexes are parsed from the snapshots' file names.
    """
    paths = member.snap_dir().glob("0*-*.snap")
    return [0, 0, *sorted(int(path.stem[17:], 16) for path in paths)][-2:]
