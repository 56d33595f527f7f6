"""Shortens the first election timeout of a starting member (``--initial-election-tick-advance``).

Without this, a member of a cluster without a leader would wait for a whole election timeout before
it campaigns. With it, the member waits only until it is connected to more than one other member,
and then for two ticks, so that a leader's heartbeat can arrive. etcd does the same.
"""

from __future__ import annotations

import asyncio
from typing import Final

from kvorum._common.log import get_logger
from kvorum._member.membership import RaftCluster
from kvorum._member.server.consensus.raftnode import RaftNode

POLL_INTERVAL_SECONDS: Final = 0.05
"""Seconds between two checks of the connections."""
CONNECT_TIMEOUT_SECONDS: Final = 5.0
"""Maximum time to wait for the connections, in seconds. After that, the member waits for the whole
election timeout, as in etcd."""

REMAINING_TICKS: Final = 2
"""Number of ticks that are not skipped, so that a leader's heartbeat can arrive."""

lg = get_logger()


async def advance_initial_election_ticks(
    raft: RaftNode, cluster: RaftCluster, election_ticks: int
) -> None:
    """Skip ticks once the other members are connected. If there is a leader, or if the connections
    are not established in time, return without skipping any."""
    lg.info("starting initial election tick advance", election_ticks=election_ticks)
    for _ in range(round(CONNECT_TIMEOUT_SECONDS / POLL_INTERVAL_SECONDS)):
        await asyncio.sleep(POLL_INTERVAL_SECONDS)
        active = sum(
            raft.transport.active_since(m.id) is not None for m in cluster.remote_members()
        )
        # As in etcd, a member with only one other member waits for the whole timeout.
        if active > 1 or raft.leader:
            break
    else:
        return
    if raft.leader:
        return
    # With the default settings, this is 8 of 10 ticks, or 0.8 seconds.
    ticks = election_ticks - REMAINING_TICKS
    lg.info(
        "initialized peer connections; fast-forwarding election ticks",
        local_member_id=f"{cluster.local:x}",
        forward_ticks=ticks,
        election_ticks=election_ticks,
        active_remote_members=active,
    )
    raft.advance_ticks(ticks)
