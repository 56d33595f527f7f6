"""ReadIndex: how a member finds out which entry it must have applied before it serves a read.

This makes the read linearizable without adding an entry to the log (thesis, section 6.4).

Normally, the leader confirms with heartbeats that it still leads. A follower puts its term into its
request, and the leader responds at once if:

1. that term is its own, which also means that the follower has asked it directly;
2. there are exactly three voters, it and the follower are two of them, and no change of membership
   is pending;
3. it has committed an entry in its term, and replicates to the follower without probes or
   snapshots.

This is safe for the following reason. Let T be the term. The follower was in T when it sent the
request, and the leader was in T when it received it. Both happened after the read began, and terms
never decrease, so neither had voted in a later term when the read began. The first leader after T
is elected by these three voters, or by a configuration that differs by one member, and such a
majority overlaps with this one. So there was no later leader when the read began, and every write
that had been acknowledged by then was committed in T or earlier. By condition 3, the leader's
commit index covers all of them. The follower also ignores the response if it has entered a later
term.

The request only proves the follower's term at some unknown time before it arrived. That is enough
for a read that is older than the request, but not for anything that the leader has started. So it
does not count as a confirmation for other reads or for leases.

etcd members send no term, and an etcd leader ignores it. As the third voter, an etcd member only
has to follow Raft's rules for elections.
"""

from __future__ import annotations

from typing import Final

from kvorum._common.types import Index, MemberID
from kvorum._member.raft.core import Raft
from kvorum._member.raft.heartbeat import broadcast_heartbeat
from kvorum._member.raft.progress import ProgressState
from kvorum._member.raft.read_only import ReadOnlyOption
from kvorum._member.raft.types import NONE, Entry, Message, MsgType, ReadState

MAX_WAITING_READS: Final = 1 << 14
"""The maximum number of reads that can wait for a leader's confirmation. Each server has one
request in flight at a time, so only a faulty member reaches this limit. Further requests are
dropped, and servers retry requests that get no response."""


def make_read_request(r: Raft, context: bytes) -> Message:
    """Return this member's request for a read index. etcd ignores the term in it."""
    term = _encode_term(r) if r.config.confirms_own_reads else b""
    return Message(MsgType.READ_INDEX, entries=[Entry(data=context)], context=term)


def _encode_term(r: Raft) -> bytes:
    return r.term.to_bytes(8, "little")


def on_read_index(r: Raft, m: Message) -> None:
    """Handle a request for a read index on a leader.

    The request waits until the leader has committed an entry in its term. Until then, the leader's
    commit index may be lower than that of earlier leaders, and the read could miss acknowledged
    writes. Unlike in etcd, a sole voter also waits, because after a crash the commit index on its
    disk may be out of date.
    """
    if len(m.entries) != 1:
        r.logger.error(f"{r.id:x} invalid format of MsgReadIndex from {m.from_:x}")
        return
    if r.has_committed_in_term():
        _confirm_read(r, m)
    elif len(r.pending_reads) < MAX_WAITING_READS:
        r.pending_reads.append(m)


def release_pending_reads(r: Raft) -> None:
    """Continue with the reads that arrived before the first commit in this term."""
    if r.has_committed_in_term():
        waiting, r.pending_reads = r.pending_reads, []
        for m in waiting:
            _confirm_read(r, m)


def _confirm_read(r: Raft, m: Message) -> None:
    """Respond to a read, either now or once a quorum has confirmed that this member is still the
    leader."""
    lease_based = r.config.read_only_option is ReadOnlyOption.LEASE_BASED
    if lease_based or r.tracker.is_sole_voter(r.id) or _is_confirmed_by_sender(r, m):
        _send_read_index_response(r, m, r.log.committed)
    elif len(r.read_only) < MAX_WAITING_READS:
        # The current commit index is sufficient, because it covers all writes that were
        # acknowledged before the read arrived.
        r.read_only.add(m, r.log.committed)
        r.read_only.acknowledge(r.id, r.read_only.heartbeat_context())
        broadcast_heartbeat(r)


def _is_confirmed_by_sender(r: Raft, m: Message) -> bool:
    """Whether this leader and the sender are a majority, and were both in this term after the read
    began. A response to a heartbeat would prove no more than that. The module's docstring has
    the argument."""
    return (
        m.context == _encode_term(r)
        and _is_majority_with(r, m.from_)
        and r.pending_conf_index <= r.log.applied
        and r.tracker.progress[m.from_].state is ProgressState.REPLICATE
    )


def _is_majority_with(r: Raft, member: MemberID) -> bool:
    """Whether this member and another one are two of exactly three voters."""
    config = r.tracker.config
    are_voters = r.id in config.voters and member in config.voters
    return are_voters and member != r.id and len(config.voters) == 3 and not config.is_joint()


def on_heartbeat_response(r: Raft, m: Message) -> None:
    """Record which read a member has confirmed by echoing its number in a heartbeat response."""
    if r.config.read_only_option is not ReadOnlyOption.SAFE or not m.context:
        return
    r.read_only.acknowledge(m.from_, m.context)
    respond_to_confirmed_reads(r)


def respond_to_confirmed_reads(r: Raft) -> None:
    """Respond to the reads that a quorum has confirmed.

    This is also called after a configuration change, because the confirmations so far may be enough
    for the new quorum.
    """
    for read in r.read_only.pop_confirmed(r.tracker.config):
        _send_read_index_response(r, read.request, read.index)


def _send_read_index_response(r: Raft, request: Message, index: Index) -> None:
    """Send the read index to the requesting member.

    If that is this member, keep it for ``RawNode.take_read_states``.
    """
    assert index <= r.log.committed, (index, r.log.committed)
    if request.from_ in (NONE, r.id):
        r.read_states.append(ReadState(index, request.entries[0].data))
    else:
        r.send(
            Message(MsgType.READ_INDEX_RESP, to=request.from_, index=index, entries=request.entries)
        )


def on_read_index_response(r: Raft, m: Message) -> None:
    """Keep the leader's response to this member's read for ``RawNode.take_read_states``."""
    if len(m.entries) != 1:
        r.logger.error(
            f"{r.id:x} invalid format of MsgReadIndexResp from {m.from_:x}, "
            f"entries count: {len(m.entries)}"
        )
        return
    r.read_states.append(ReadState(m.index, m.entries[0].data))
