"""Checks whether all members have the same data. There are three checks, as in etcd:

============  ==========================================  =======================================
check         when                                        which member is considered corrupt
============  ==========================================  =======================================
initial       before a member serves requests             this member, which then does not start
periodic      at intervals, by the leader                 the leader, if most have another hash;
                                                          else the first that differs from it
compact hash  at intervals, by the leader, for each       all that differ from the majority; or the
              compaction whose hash is remembered         whole cluster, if there is no majority
============  ==========================================  =======================================

Two hashes are comparable only if they were computed at the same revision, and after the same
compaction. If a member is considered corrupt, the CORRUPT alarm is raised for it, and all members
then refuse requests. A member that does not respond is not considered corrupt.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

from kvorum._common import errors
from kvorum._common.log import get_logger
from kvorum._common.types import MemberID, Revision
from kvorum._member.membership import RaftCluster
from kvorum._member.mvcc.hash import KeyValueHash
from kvorum._member.mvcc.store import Store
from kvorum._member.server.cluster.peer_hashes import (
    ClusterIDMismatchError,
    PeerHashClient,
    PeerHashResult,
)
from kvorum._member.server.consensus.awaitable_requests import wait_for_read_index
from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum._member.server.consensus.proposer import NullCaller, Proposer
from kvorum._member.server.consensus.raftnode import RaftNode
from kvorum._member.server.errors import CorruptMemberError
from kvorum._wire.pb import etcdserverpb as pb

WHOLE_CLUSTER_ID: Final = MemberID(0)
"""The member id in the alarm if the corrupt members cannot be identified."""

_PEER_ERROR_LOG_MESSAGES: Final[Sequence[tuple[type[Exception], str]]] = (
    (errors.FutureRev, "cannot fetch hash from slow remote peer"),
    (errors.Compacted, "cannot fetch hash from remote peer; local member is behind"),
    (ClusterIDMismatchError, "cluster ID mismatch"),
)
"""Log messages for the reasons why a member may refuse to return a hash. `PeerHashClient` logs all
other failures."""

lg = get_logger()


def _find_majority_hash(counts: Mapping[int, int], member_count: int) -> int | None:
    """Return the hash that a majority of all members has, counting those that did not respond. As
    in etcd, and unlike in `compare_with_majority`, learners count."""
    return next((value for value, count in counts.items() if count > member_count // 2), None)


@dataclass(eq=False, repr=False, kw_only=True)
class CorruptionCheckDependencies:
    """The member's store, peers and Raft components, as used by the checks. Tests replace this with
    a fake."""

    cluster: RaftCluster
    store: Store
    raft: RaftNode
    proposer: Proposer
    reads: LinearizableReadQueue
    peers: PeerHashClient

    async def wait_for_read_index(self) -> None:
        """Wait until all entries that were committed at the time of the call have been applied.
        Raises EtcdError."""
        await wait_for_read_index(self.reads)

    def raise_corrupt_alarm(self, member: MemberID) -> None:
        """Propose the CORRUPT alarm for a member."""
        # It may have been removed during the check, to resolve an earlier alarm.
        if member in self.cluster.removed:
            return
        alarm = pb.AlarmRequest(memberID=member, action=pb.AlarmRequest.ACTIVATE, alarm=pb.CORRUPT)
        self.proposer.propose("alarm", alarm, NullCaller())


class CorruptionChecker:
    """The three checks. `initial_check` is called before the member serves requests, and `start`
    starts the other two.

    ``interval`` (of the periodic check) and ``compact_interval`` (of the compact hash check) are in
    seconds. 0 disables a check.
    """

    def __init__(
        self, member: CorruptionCheckDependencies, *, interval: float, compact_interval: float
    ) -> None:
        self._member = member
        self.raise_alarm = member.raise_corrupt_alarm
        self._local_id_hex = f"{member.cluster.local:x}"
        self._interval = interval
        self._compact_interval = compact_interval
        self._verified_revision = 0
        """The revision of the latest compaction for which all members have the same hash."""
        self._postponed_revision = 0
        """The revision of a compaction for which the members differ, while too few of them
        responded in time to identify the corrupt one."""

    def start(self, spawn: Callable[[Coroutine[Any, Any, None]], object]) -> None:
        """Start the periodic checks. ``spawn`` runs a coroutine until the server stops."""
        if self._interval:
            lg.info(
                "enabled corruption checking",
                local_member_id=self._local_id_hex,
                interval=timedelta(seconds=self._interval),
            )
            # On every member, because each of them may become the leader.
            spawn(self._run_periodically_on_leader(self._interval, self.periodic_check))
        if self._compact_interval:
            spawn(self._run_periodically_on_leader(self._compact_interval, self.compact_hash_check))

    async def _run_periodically_on_leader(
        self, interval: float, check: Callable[[], Awaitable[None]]
    ) -> None:
        while True:
            await asyncio.sleep(interval)
            # It is enough if one member compares all of them.
            if not self._member.raft.is_leader:
                continue
            try:
                await check()
            except Exception as error:
                # A member may be down, or the leader may have changed. The check runs again at the
                # next interval.
                lg.warn("failed to check hash KV", error=str(error) or type(error).__name__)

    # Initial check

    async def initial_check(self) -> None:
        """Compare this member's data with that of all running members.

        Raises:
            CorruptMemberError: another member has different data.
        """
        member = self._member
        timeout = timedelta(seconds=member.peers.timeout)
        lg.info(
            "starting initial corruption check", local_member_id=self._local_id_hex, timeout=timeout
        )
        # Hash the latest revision. A member that lags behind is compared at the revision that it
        # has.
        local_hash, _ = await member.store.hash_kv()
        peers = await member.peers.fetch_all(local_hash.rev)
        # Not any(), which would stop at the first difference: each one is logged.
        if sum(self._has_hash_mismatch(local_hash, peer) for peer in peers):
            raise CorruptMemberError(f"{self._local_id_hex} found data inconsistency with peers")
        lg.info(
            "initial corruption checking passed; no corruption", local_member_id=self._local_id_hex
        )

    def _has_hash_mismatch(self, local_hash: KeyValueHash, peer: PeerHashResult) -> bool:
        """Whether the hash of another member is comparable with this member's, and different."""
        fields = {
            "local_member_id": self._local_id_hex,
            "local_member_revision": local_hash.rev,
            "local_member_compact_revision": local_hash.compact_rev,
            "local_member_hash": local_hash.hash,
            "remote_peer_id": f"{peer.member:x}",
            "remote_peer_endpoints": peer.urls,
        }
        peer_hash = peer.hash
        if peer_hash is None:
            for error_type, message in _PEER_ERROR_LOG_MESSAGES:
                if isinstance(peer.error, error_type):
                    lg.warn(message, **fields, error=str(peer.error))
            return False
        fields |= {
            "remote_peer_revision": peer.revision,
            "remote_peer_compact_revision": peer_hash.compact_rev,
            "remote_peer_hash": peer_hash.hash,
        }
        if local_hash.hash == peer_hash.hash:
            return False
        # A hash covers what a compaction has left. After different compactions, equal data have
        # different hashes.
        if local_hash.compact_rev == peer_hash.compact_rev:
            lg.warn("found different hash values from remote peer", **fields)
            return True
        lg.warn("found different compact revision values from remote peer", **fields)
        return False

    # Periodic check

    async def periodic_check(self) -> None:
        """Compare the data of all members, and raise the alarm for the first one that is corrupt.

        The leader keeps writing during the check, so it computes its own hash twice. The first hash
        is computed before the other members are queried, at the revision for which they are
        queried. The second one is computed once the leader has applied everything that was
        committed by the time of the responses. No follower can have a newer state than that.

        Raises:
            EtcdError, RequestFailedError: the check could not be completed, and has no result.
        """
        member = self._member
        first, _ = await member.store.hash_kv()
        peers = await member.peers.fetch_all(first.rev)
        await member.wait_for_read_index()
        second, revision = await member.store.hash_kv()
        corrupt = self._check_local_hash_consistency(first, second)
        responses = [(peer, peer.hash) for peer in peers if peer.hash is not None]
        # If the leader itself is corrupt, every correct follower differs from it.
        if not corrupt and self._differs_from_majority(
            first, [h for _, h in responses], len(peers) + 1
        ):
            corrupt.append(member.cluster.local)
        for peer, peer_hash in responses:
            if self._is_peer_corrupt(peer, peer_hash, first, second, revision):
                corrupt.append(peer.member)
        # As in etcd, one alarm is enough, because it stops the whole cluster.
        if corrupt:
            member.raise_corrupt_alarm(corrupt[0])
        lg.info("finished peer corruption check", number_of_peers_checked=len(responses))

    def _check_local_hash_consistency(
        self, first: KeyValueHash, second: KeyValueHash
    ) -> list[MemberID]:
        """Return this member if it has two different hashes for the same revisions. Otherwise,
        return an empty list."""
        # If something was written in between, the revisions differ, and the hashes may differ as
        # well.
        if first.hash == second.hash or first[1:] != second[1:]:
            return []
        lg.warn(
            "found hash mismatch",
            revision_1=first.rev,
            compact_revision_1=first.compact_rev,
            hash_1=first.hash,
            revision_2=second.rev,
            compact_revision_2=second.compact_rev,
            hash_2=second.hash,
        )
        return [self._member.cluster.local]

    def _differs_from_majority(
        self, local_hash: KeyValueHash, others: list[KeyValueHash], member_count: int
    ) -> bool:
        """Whether a majority of the ``member_count`` have the same hash, and this leader has a
        different one. (etcd always trusts the leader, and reports one of the others.)"""
        comparable = (other.hash for other in others if other.compact_rev == local_hash.compact_rev)
        majority = _find_majority_hash(Counter(comparable), member_count)
        if majority is None or majority == local_hash.hash:
            return False
        lg.warn(
            "the leader's hash differs from that of the majority",
            revision=local_hash.rev,
            compact_revision=local_hash.compact_rev,
            leader_id=self._local_id_hex,
            leader_hash=local_hash.hash,
            majority_hash=majority,
        )
        return True

    def _is_peer_corrupt(
        self,
        peer: PeerHashResult,
        peer_hash: KeyValueHash,
        first: KeyValueHash,
        second: KeyValueHash,
        revision: Revision,
    ) -> bool:
        """Whether the response of another member is impossible. ``first`` is the leader's hash
        before the query, ``second`` its hash after the responses, and ``revision`` its latest
        revision at that time."""
        peer_id = f"{peer.member:x}"
        if peer.revision > revision:
            lg.warn(
                "revision from follower must be less than or equal to leader's",
                leader_revision=revision,
                follower_revision=peer.revision,
                follower_peer_id=peer_id,
            )
            return True
        fields = {
            "leader_compact_revision": second.compact_rev,
            "follower_compact_revision": peer_hash.compact_rev,
            "follower_peer_id": peer_id,
        }
        # No member can have applied a compaction that the leader has not.
        if peer_hash.compact_rev > second.compact_rev:
            lg.warn(
                "compact revision from follower must be less than or equal to leader's", **fields
            )
            return True
        # Compared with the first hash, which was computed at the revision for which the peer was
        # queried.
        if peer_hash.compact_rev == first.compact_rev and peer_hash.hash != first.hash:
            lg.warn(
                "same compact revision then hashes must match",
                **fields,
                leader_hash=first.hash,
                follower_hash=peer_hash.hash,
            )
            return True
        return False

    # Compact hash check

    async def compact_hash_check(self) -> None:
        """Compare the hashes that all members compute when they apply a compaction.

        Start with the latest compaction that the leader remembers, and go back until one is found
        for which all members have a hash.
        """
        member = self._member
        lg.info(
            "starting compact hash check",
            local_member_id=self._local_id_hex,
            timeout=timedelta(seconds=member.peers.timeout),
        )
        count = 0
        for local_hash in sorted(member.store.hashes, key=lambda h: h.rev, reverse=True):
            # All members had equal hashes for this compaction, and thus for everything before it.
            if local_hash.rev <= self._verified_revision:
                break
            count += 1
            peers = await member.peers.fetch_all(local_hash.rev)
            if peers and self._check_compaction_hashes(local_hash, peers):
                break
        lg.info("finished compaction hash check", number_of_hashes_checked=count)

    def _check_compaction_hashes(
        self, local_hash: KeyValueHash, peers: list[PeerHashResult]
    ) -> bool:
        """Compare the hashes of one compaction. Return True if older compactions need not be
        checked, because all members agree or a mismatch was found."""
        groups, response_count = self._group_members_by_hash(local_hash, peers)
        if len(groups) > 1:
            quorum = (len(peers) + 1) // 2 + 1
            is_inconclusive = max(map(len, groups.values())) < quorum and response_count < len(
                peers
            )
            # For example, one of three members is slow, and the other two differ. Unlike etcd,
            # Kvorum waits for the slow one until the next check. Otherwise, the whole cluster would
            # be reported as corrupt because of one member.
            if is_inconclusive and self._postponed_revision != local_hash.rev:
                self._postponed_revision = local_hash.rev
                lg.warn(
                    "members have different hashes, and some did not respond in time",
                    revision=local_hash.rev,
                )
                return True
            self._raise_mismatch_alarms(local_hash, groups, member_count=len(peers) + 1)
            return True
        fields = {
            "number_of_peers_checked": response_count,
            "revision": local_hash.rev,
            "compact_revision": local_hash.compact_rev,
        }
        if response_count < len(peers):
            lg.warn(
                "skipped revision in compaction hash check; was not able to check all peers",
                number_of_peers=len(peers),
                **fields,
            )
            return False
        lg.info("successfully checked hash on whole cluster", **fields)
        self._verified_revision = max(self._verified_revision, local_hash.rev)
        return True

    def _group_members_by_hash(
        self, local_hash: KeyValueHash, peers: list[PeerHashResult]
    ) -> tuple[dict[int, list[MemberID]], int]:
        """Return the members, including the leader, grouped by their hash for this compaction, and
        the number of other members that have one."""
        groups: dict[int, list[MemberID]] = defaultdict(list)
        groups[local_hash.hash].append(self._member.cluster.local)
        response_count = 0
        for peer in peers:
            # The peer's hash may have been computed after a different compaction than the leader's,
            # so it cannot be compared.
            if peer.hash is not None and peer.hash.compact_rev == local_hash.compact_rev:
                groups[peer.hash.hash].append(peer.member)
                response_count += 1
                continue
            reason = "no response"
            if peer.hash is not None:
                reason = (
                    f"the peer's CompactRevision {peer.hash.compact_rev} doesn't match leader's"
                    f" CompactRevision {local_hash.compact_rev}"
                )
            lg.warn(
                "Skipped peer's hash",
                number_of_peers=len(peers),
                leader_id=self._local_id_hex,
                peer_id=f"{peer.member:x}",
                reason=reason,
            )
        return groups, response_count

    def _raise_mismatch_alarms(
        self, local_hash: KeyValueHash, groups: dict[int, list[MemberID]], *, member_count: int
    ) -> None:
        """Raise the alarm for all members whose hash is not that of the majority, or for the whole
        cluster if there is no majority. ``member_count`` is the total number of members.

        Example: with the hashes a a a b c, the alarm is raised for the members with b and c. With a
        a b b c, it is raised for the whole cluster.
        """
        assert len(groups) > 1, groups
        assert sum(map(len, groups.values())) <= member_count, (groups, member_count)
        fields = {
            "leader_id": self._local_id_hex,
            "leader_revision": local_hash.rev,
            "leader_compact_revision": local_hash.compact_rev,
            "leader_hash": local_hash.hash,
        }
        majority = _find_majority_hash({h: len(ids) for h, ids in groups.items()}, member_count)
        if majority is None:
            lg.error(
                "Detected compaction hash mismatch but cannot identify the corrupted members,"
                " so intentionally set the memberID as 0",
                **fields,
            )
            # For example, if one of two members differs, it is impossible to tell which one is
            # right.
            self._member.raise_corrupt_alarm(WHOLE_CLUSTER_ID)
        for hash_value, ids in groups.items():
            if hash_value == majority:
                continue
            if majority is not None:
                for member in ids:
                    self._member.raise_corrupt_alarm(member)
            lg.error(
                "Detected compaction hash mismatch",
                **fields,
                peer_hash=hash_value,
                peer_ids=", ".join(f"{member:x}" for member in ids),
                quorum_exist=majority is not None,
            )
