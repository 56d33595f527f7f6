"""A leader that no longer has what somebody who was away needs, and has to send a snapshot."""

from __future__ import annotations

import asyncio

from kvorum.common.pb import etcdserverpb as pb
from sim import words
from tests.e2e.chaos.cluster import SnapshotSettings, has_catchup_entries_flag
from tests.e2e.chaos.members import ChaosMember
from tests.harness.rpc import STATUS

NOOP_DELETE_REQUEST = pb.DeleteRangeRequest(key=b"nothing").SerializeToString()
"""An entry that changes nothing: of these a history need not know."""


async def force_raft_log_compaction(leader: ChaosMember, settings: SnapshotSettings) -> None:
    """Have the leader forget all that it has logged by now."""
    status = await leader.try_call(STATUS, timeout=5.0)
    assert status is not None
    async with leader.open_channel() as channel, asyncio.timeout(60.0):
        while _get_compacted_log_index(leader, settings) <= status.raftIndex:
            await asyncio.gather(
                *(
                    channel.unary(words.DELETE, NOOP_DELETE_REQUEST, timeout=20.0)
                    for _ in range(200)
                )
            )


def _get_compacted_log_index(member: ChaosMember, settings: SnapshotSettings) -> int:
    """The index up to which its log surely is cut.

    Etcd 3.5 cuts in the background, in any order with the snapshots that come after, and tells so.
    Later etcds and ours cut before they take a snapshot of a later entry.
    """
    if has_catchup_entries_flag(member.binary):
        return get_last_snapshot_indexes(member)[-2] - settings.catchup_entries
    indexes = (entry.get("compact-index", 0) for entry in member.log_entries())
    return max(indexes, default=0)


def get_last_snapshot_indexes(member: ChaosMember) -> list[int]:
    """The indexes of its two newest, of which files are named after term and index once they are
    whole; 0 for those that are not there."""
    paths = member.snap_dir().glob("0*-*.snap")
    return [0, 0, *sorted(int(path.stem[17:], 16) for path in paths)][-2:]
