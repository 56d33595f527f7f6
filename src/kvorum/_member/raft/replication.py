"""The leader's side of replication (section 5.3): appends, snapshots, and responses from
members."""

from __future__ import annotations

from kvorum._common.types import Index, MemberID
from kvorum._member.raft import read_index
from kvorum._member.raft.core import Raft
from kvorum._member.raft.entry_size import payload_size
from kvorum._member.raft.errors import InvariantViolationError, LogCompactedError
from kvorum._member.raft.progress import Progress, ProgressState
from kvorum._member.raft.types import NO_INDEX, NONE, Entry, EntryID, Message, MsgType, StateType


def broadcast_append(r: Raft) -> None:
    """Send every member its missing entries, or at least the commit index."""
    for member in r.tracker.progress:
        if member != r.id:
            send_append(r, member)


def send_append(r: Raft, to: MemberID, *, send_if_empty: bool = True) -> bool:
    """Send ``to`` its missing entries, or a snapshot if these entries are compacted.

    A member that has all entries gets an empty append with the commit index, unless
    ``send_if_empty`` is false. Returns whether a message was sent. Nothing is sent while the
    member's progress is paused.
    """
    pr = r.tracker.progress[to]
    if pr.is_paused():
        return False
    log = r.log
    prev = Index(pr.next - 1)
    prev_term = log.term(prev)
    # The member checks the term of the entry before the new ones. If the leader has compacted that
    # entry, it must send a snapshot.
    if prev_term is None:
        return _send_snapshot(r, to, pr)
    entries: list[Entry] = []
    # If the window is full, send an empty append. If all appends in the window were lost, the
    # member rejects this one, which tells the leader to send them again.
    if pr.state is not ProgressState.REPLICATE or not pr.inflights.is_full():
        try:
            entries = log.entries_from(pr.next, r.config.max_size_per_msg)
        except LogCompactedError:
            return _send_snapshot(r, to, pr)
    if not entries and not send_if_empty:
        return False
    # ``prev`` identifies the entry before these, which the member checks.
    assert not entries or entries[0].index == pr.next, (entries[0].index, pr.next)
    r.send(
        Message(
            MsgType.APP,
            to=to,
            log_term=prev_term,
            index=prev,
            entries=entries,
            commit=log.committed,
        )
    )
    # Counting takes time on every append, so skip it if there is no limit.
    size = payload_size(entries) if r.config.max_inflight_bytes else 0
    pr.record_sent_entries(len(entries), size)
    pr.sent_commit = log.committed
    return True


def _send_snapshot(r: Raft, to: MemberID, pr: Progress) -> bool:
    """Send a snapshot instead of compacted entries. Return whether it was sent."""
    # Do not create a snapshot for a member that is down.
    if not pr.recent_active:
        r.logger.debug(f"ignore sending snapshot to {to:x} since it is not recently active")
        return False
    snapshot = r.log.storage.snapshot()
    # Entries are compacted only after a snapshot has replaced them.
    if snapshot.is_empty():
        raise InvariantViolationError("need non-empty snapshot")
    meta = snapshot.metadata
    r.logger.debug(
        f"{r.id:x} [firstindex: {r.log.first_index()}, commit: {r.log.committed}] sent "
        f"snapshot[index: {meta.index}, term: {meta.term}] to {to:x} [{pr}]"
    )
    pr.become_snapshot(meta.index)
    r.logger.debug(f"{r.id:x} paused sending replication messages to {to:x} [{pr}]")
    r.send(Message(MsgType.SNAP, to=to, snapshot=snapshot))
    return True


def maybe_commit(r: Raft) -> bool:
    """Commit all entries that a quorum has stored. Return whether the commit index has increased.

    Entries are committed only if the last of them is from the current term. Even if a majority has
    stored an older entry, a later leader could still replace it (section 5.4.2, figure 8).
    """
    assert r.state is StateType.LEADER, r.state
    return r.log.maybe_commit(EntryID(r.term, r.tracker.committed_index()))


# --- responses from members


def on_append_response(r: Raft, m: Message, pr: Progress) -> None:
    """Handle the response to an append, from another member or from this leader's own disk."""
    pr.recent_active = True
    if m.reject:
        _on_append_rejected(r, m, pr)
        return
    # A repeated acknowledgement does not increase ``match``. But if it responds to a probe, it
    # confirms that the logs match there, so replication can start.
    probe_acked = pr.state is ProgressState.PROBE and pr.match == m.index
    if not pr.maybe_update_match(m.index) and not probe_acked:
        return
    _on_append_accepted(r, m, pr)
    if maybe_commit(r):
        if r.pending_reads:
            read_index.release_pending_reads(r)
        # Followers apply an entry only after they learn that it is committed.
        broadcast_append(r)
    elif m.from_ != r.id and pr.can_bump_commit(r.log.committed):
        # An earlier append contained a commit index that was beyond the end of the member's log.
        send_append(r, m.from_)
    if m.from_ != r.id:
        # There is space in the window again, so fill it.
        while send_append(r, m.from_, send_if_empty=False):
            pass
        # The future leader now has the whole log and can campaign (thesis, section 3.10).
        if m.from_ == r.lead_transferee and r.log.last_index() == pr.match:
            r.logger.info(f"{r.id:x} sent MsgTimeoutNow to {m.from_:x} after received MsgAppResp")
            r.send(Message(MsgType.TIMEOUT_NOW, to=m.from_))


def _on_append_accepted(r: Raft, m: Message, pr: Progress) -> None:
    """Handle an accepted append: free its slot in the window, or start to replicate."""
    if pr.state is ProgressState.PROBE:
        # A slow disk acknowledges old entries after a snapshot has arrived. Unlike etcd, keep
        # probing after that snapshot, because going back would send another one each time.
        is_outdated = pr.match + 1 < min(pr.next, r.log.first_index())
        if not is_outdated:
            pr.become_replicate()
    elif pr.state is ProgressState.REPLICATE:
        pr.inflights.free_up_to(m.index)
    elif pr.match + 1 >= r.log.first_index():
        # The member may have received a different snapshot than the one from this leader. That is
        # enough if this log still has all entries after it.
        r.logger.debug(
            f"{r.id:x} recovered from needing snapshot, resumed sending replication messages "
            f"to {m.from_:x} [{pr}]"
        )
        pr.become_probe()
        pr.become_replicate()


def _on_append_rejected(r: Raft, m: Message, pr: Progress) -> None:
    """Move back to where the logs may match, with as few probes as possible.

    The member's hint is the index and term of one of its own entries. Terms never decrease along a
    log, so up to that index, the member's log cannot contain entries with a later term than the
    hint's:

        index       1 2 3 4 5 6 7 8 9
        leader      1 3 3 3 5 5 5 5 5
        follower    1 1 1 1 2 2

    The response to a probe at 9 contains the hint (6, term 2). The leader skips its entries of
    terms 5 and 3, so the next probe is at 1. This takes at most one probe for each term in the
    leader's log. Before it responds, the follower skips its own entries in the same way
    (``follower.on_append``), which helps if it has a long tail of entries with later terms than
    the leader's.
    """
    r.logger.debug(
        f"{r.id:x} received MsgAppResp(rejected, hint: (index {m.reject_hint}, "
        f"term {m.log_term})) from {m.from_:x} for index {m.index}"
    )
    hint = m.reject_hint
    # Without a term, the member's log is empty, or its entry at the hint is compacted.
    if m.log_term:
        hint = r.log.find_conflict_by_term(hint, m.log_term).index
    if pr.maybe_decrease_next(m.index, hint):
        r.logger.debug(f"{r.id:x} decreased progress of {m.from_:x} to [{pr}]")
        if pr.state is ProgressState.REPLICATE:
            # The appends in flight after this one will also be rejected.
            pr.become_probe()
        send_append(r, m.from_)


def on_heartbeat_response(r: Raft, m: Message, pr: Progress) -> None:
    """Send an active member its missing entries, even if it did not respond to earlier appends."""
    pr.recent_active = True
    # The response to the last probe may have been lost, so allow one append with each heartbeat.
    pr.append_paused = False
    # A member in the PROBE state gets an append even if it has all entries, because only its
    # response ends the probing.
    if pr.match < r.log.last_index() or pr.state is ProgressState.PROBE:
        send_append(r, m.from_)
    read_index.on_heartbeat_response(r, m)


def on_snapshot_status(r: Raft, to: MemberID, pr: Progress, *, ok: bool, index: Index) -> None:
    """Handle the transport's report on whether the snapshot at ``index`` was delivered."""
    if pr.state is not ProgressState.SNAPSHOT:
        return
    if ok:
        # The server sends its latest state. A probe at the requested index could be mistaken for an
        # earlier append, whose rejection is still waiting for the member's disk.
        pr.pending_snapshot = max(pr.pending_snapshot, index)
    else:
        # The snapshot never arrived, so the probe must not start after it.
        pr.pending_snapshot = NO_INDEX
    pr.become_probe()
    outcome = "succeeded" if ok else "failed"
    r.logger.debug(
        f"{r.id:x} snapshot {outcome}, resumed sending replication messages to {to:x} [{pr}]"
    )
    # After a delivery, the member itself responds soon. After a failure, the next attempt waits for
    # the response to a heartbeat.
    pr.append_paused = True


def on_unreachable(r: Raft, to: MemberID, pr: Progress) -> None:
    """Handle a failed delivery, after which the appends in flight are probably lost."""
    if pr.state is ProgressState.REPLICATE:
        pr.become_probe()
    r.logger.debug(f"{r.id:x} failed to send message to {to:x} because it is unreachable [{pr}]")


def on_transfer_leader(r: Raft, m: Message, pr: Progress) -> None:
    """Transfer the leadership to ``m.from_`` once it has the whole log (thesis, section 3.10)."""
    to = m.from_
    # A learner could not win the election.
    if pr.is_learner:
        r.logger.debug(f"{r.id:x} is learner. Ignored transferring leadership")
        return
    # There can only be one transfer at a time, so a new request cancels the previous one.
    if r.lead_transferee:
        if r.lead_transferee == to:
            r.logger.info(
                f"{r.id:x} [term {r.term}] transfer leadership to {to:x} is in progress, "
                f"ignores request to same node {to:x}"
            )
            return
        previous, r.lead_transferee = r.lead_transferee, NONE
        r.logger.info(
            f"{r.id:x} [term {r.term}] abort previous transferring leadership to {previous:x}"
        )
    if to == r.id:
        r.logger.debug(f"{r.id:x} is already leader. Ignored transferring leadership to self")
        return
    r.logger.info(f"{r.id:x} [term {r.term}] starts to transfer leadership to {to:x}")
    # ``to`` has one election timeout to take over. After that, this member continues as the leader.
    r.election_elapsed = 0
    r.lead_transferee = to
    if r.log.last_index() == pr.match:
        r.send(Message(MsgType.TIMEOUT_NOW, to=to))
        r.logger.info(
            f"{r.id:x} sends MsgTimeoutNow to {to:x} immediately as {to:x} already has "
            "up-to-date log"
        )
    else:
        send_append(r, to)
