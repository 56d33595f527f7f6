"""How a follower handles a leader's entries, heartbeats and snapshots (section 5.3)."""

from __future__ import annotations

from kvorum._member.raft import membership
from kvorum._member.raft.core import Raft
from kvorum._member.raft.log import LogSlice
from kvorum._member.raft.types import (
    EntryID,
    Message,
    MsgType,
    Snapshot,
    StateType,
)

# Used if a MsgSnap contains no snapshot. Its index is 0, so it is never ahead of the log.
_EMPTY_SNAPSHOT = Snapshot()


def on_append(r: Raft, m: Message) -> None:
    """Append a leader's entries, or tell the leader where the two logs may match.

    The response is sent once the entries are durable on this member.
    """
    assert r.state is StateType.FOLLOWER, r.state
    log_slice = LogSlice(m.term, EntryID(m.log_term, m.index), m.entries)
    log = r.log
    if m.index < log.committed:
        # The message is late. Committed entries match every leader's log, so the response saves the
        # leader from probing them.
        r.send(Message(MsgType.APP_RESP, to=m.from_, index=log.committed))
        return
    last = log.maybe_append(log_slice, m.commit)
    if last is not None:
        # This may not be the last index of this log, because entries after ``last`` may come from
        # an earlier leader.
        r.send(Message(MsgType.APP_RESP, to=m.from_, index=last))
        return
    r.logger.debug(
        f"{r.id:x} [logterm: {log.term(m.index) or 0}, index: {m.index}] rejected MsgApp "
        f"[logterm: {m.log_term}, index: {m.index}] from {m.from_:x}"
    )
    # Entries with a later term than the leader's entry at ``m.index`` cannot be in the leader's
    # log. ``replication._on_append_rejected`` shows an example of what the hint saves.
    hint = log.find_conflict_by_term(min(m.index, log.last_index()), m.log_term)
    r.send(
        Message(
            MsgType.APP_RESP,
            to=m.from_,
            index=m.index,
            reject=True,
            reject_hint=hint.index,
            log_term=hint.term,
        )
    )


def on_heartbeat(r: Raft, m: Message) -> None:
    """Adopt the commit index that a leader sent, and respond to the heartbeat."""
    # Both logs match up to this index, because the leader sends no index that this member has not
    # acknowledged (``heartbeat.broadcast_heartbeat``).
    r.log.commit_to(m.commit)
    # The context confirms to the leader that it is still the leader, which waiting reads depend on.
    r.send(Message(MsgType.HEARTBEAT_RESP, to=m.from_, context=m.context))


def on_snapshot(r: Raft, m: Message) -> None:
    """Replace the log with the leader's snapshot if that is ahead of this log (section 7)."""
    snapshot = m.snapshot or _EMPTY_SNAPSHOT
    meta = snapshot.metadata
    restored = _restore_snapshot(r, snapshot)
    outcome = "restored" if restored else "ignored"
    r.logger.info(
        f"{r.id:x} [commit: {r.log.committed}] {outcome} snapshot "
        f"[index: {meta.index}, term: {meta.term}]"
    )
    index = r.log.last_index() if restored else r.log.committed
    # Respond even if the snapshot is ignored, because the leader sends nothing else until it knows
    # where to continue.
    r.send(Message(MsgType.APP_RESP, to=m.from_, index=index))


def _restore_snapshot(r: Raft, snapshot: Snapshot) -> bool:
    """Replace the log and the configuration with ``snapshot``.

    Return false if that is unnecessary or impossible.
    """
    meta = snapshot.metadata
    log = r.log
    if meta.index <= log.committed:
        return False
    # ``step`` has already made a candidate a follower, and leaders do not receive snapshots.
    assert r.state is StateType.FOLLOWER, r.state
    state = meta.conf_state
    # The members in ``learners_next`` are also in ``voters_outgoing``.
    members = (*state.voters, *state.learners, *state.voters_outgoing)
    # A member that adopted a configuration without itself could never campaign or receive entries.
    if r.id not in members:
        r.logger.warn(
            f"{r.id:x} attempted to restore snapshot but it is not in the ConfState {state}; "
            "should never happen"
        )
        return False
    # This log contains the snapshot's last entry, and therefore all entries before it. Only the
    # commit index is new.
    if log.has_entry(EntryID(meta.term, meta.index)):
        _log_snapshot_action(r, snapshot, "fast-forwarded commit to")
        log.commit_to(meta.index)
        return False
    # The log must be restored first, because the members' progress in the new configuration starts
    # at its end.
    log.restore(snapshot)
    membership.restore_membership(r, state)
    _log_snapshot_action(r, snapshot, "restored")
    return True


def _log_snapshot_action(r: Raft, snapshot: Snapshot, action: str) -> None:
    """Log what happened to ``snapshot``, with etcd's wording."""
    last = r.log.last_entry_id()
    meta = snapshot.metadata
    r.logger.info(
        f"{r.id:x} [commit: {r.log.committed}, lastindex: {last.index}, lastterm: {last.term}] "
        f"{action} snapshot [index: {meta.index}, term: {meta.term}]"
    )
