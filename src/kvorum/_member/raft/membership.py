"""Proposes and applies configuration changes, and handles their consequences.

A change takes effect when it is applied, not when it is appended as in the paper (section 6). This
is equally safe as long as the log contains at most one change that is not applied yet. The
configurations of any two members then differ by at most one change, so their majorities overlap.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvorum._common.types import Index
from kvorum._member.raft import codec, confchange, read_index, replication
from kvorum._member.raft.confchange import ChangedConfig
from kvorum._member.raft.core import Raft
from kvorum._member.raft.errors import InvariantViolationError, ProposalDroppedError
from kvorum._member.raft.tracker import ProgressTracker
from kvorum._member.raft.types import (
    NONE,
    AnyConfChange,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    StateType,
)


def propose_entries(r: Raft, entries: Sequence[Entry]) -> None:
    """Append ``entries`` to the leader's log and replicate them. Raises ProposalDroppedError.

    A configuration change that cannot be made now is replaced with an empty entry.
    """
    if not entries:
        raise InvariantViolationError(f"{r.id:x} stepped empty MsgProp")
    if r.id not in r.tracker.progress:
        # This leader was removed from the cluster, and must not add entries to the log.
        raise ProposalDroppedError
    # The new leader must have the whole log before it campaigns, so the log must not grow.
    if r.lead_transferee:
        r.logger.debug(
            f"{r.id:x} [term {r.term}] transfer leadership to {r.lead_transferee:x} is in "
            "progress; dropping proposal"
        )
        raise ProposalDroppedError
    for entry in entries:
        if entry.type:
            entries = _filter_conf_changes(r, entries)
            break
    r.append(entries)
    replication.broadcast_append(r)


def _filter_conf_changes(r: Raft, entries: Sequence[Entry]) -> list[Entry]:
    """Return ``entries``, replacing each configuration change that cannot be made now with an empty
    entry."""
    filtered = []
    for index, entry in enumerate(entries, r.log.last_index() + 1):
        if entry.type is not EntryType.NORMAL:
            cc = codec.decode_entry_conf_change(entry).as_v2()
            reason = _get_conf_change_rejection(r, cc)
            if reason and not r.config.disable_conf_change_validation:
                r.logger.info(
                    f"{r.id:x} ignoring conf change {_format_conf_change(cc)} at config "
                    f"{r.tracker.config}: {reason}"
                )
                # ``local`` lets the server notify the proposer when the empty entry is applied.
                entry = Entry(local=entry.local)
            else:
                # No other change is accepted until this one is applied.
                assert index > r.pending_conf_index, (index, r.pending_conf_index)
                r.pending_conf_index = Index(index)
        filtered.append(entry)
    return filtered


def _get_conf_change_rejection(r: Raft, cc: ConfChangeV2) -> str:
    """Return why ``cc`` cannot be appended now, or an empty string if it can.

    The full validation against the configuration happens when ``cc`` is applied.
    """
    joint = r.tracker.config.is_joint()
    leaves_joint = not cc.changes
    # Two unapplied changes could lead to configurations whose majorities do not overlap.
    if r.pending_conf_index > r.log.applied:
        return (
            f"possible unapplied conf change at index {r.pending_conf_index} "
            f"(applied to {r.log.applied})"
        )
    if joint and not leaves_joint:
        return "must transition out of joint config first"
    if leaves_joint and not joint:
        return "not in joint state; refusing empty conf change"
    return ""


def _format_conf_change(cc: ConfChangeV2) -> str:
    """Format a configuration change as in etcd's log."""
    parts = [f"transition:{cc.transition}", *map(str, cc.changes)]
    if cc.context:
        parts.append(f"context:{_quote_bytes(cc.context)}")
    return " ".join(parts)


def _quote_bytes(data: bytes) -> str:
    """Put ``data`` in double quotes, as in etcd's log."""
    # The leading double quote forces repr to use single quotes as delimiters.
    inner = repr(b'"' + data)[3:-1].replace("\\'", "'").replace('"', '\\"')
    return f'"{inner}"'


def make_conf_change_entry(cc: AnyConfChange | None, local: object = None) -> Entry:
    """Return the entry that proposes ``cc``. None means to leave a joint configuration."""
    kind, data = codec.encode_conf_change(cc)
    return Entry(type=kind, data=data, local=local)


def maybe_auto_leave_joint(r: Raft) -> None:
    """Leave a joint configuration once the entry that entered it is applied.

    During a leadership transfer, the proposal is dropped. It is retried after the next entries are
    applied.
    """
    config = r.tracker.config
    # A change that is not applied yet may itself leave the joint configuration.
    ready = config.auto_leave and r.log.applied >= r.pending_conf_index
    if not ready or r.state is not StateType.LEADER:
        return
    try:
        propose_entries(r, [make_conf_change_entry(None)])
    except ProposalDroppedError as error:
        r.logger.debug(
            f"not initiating automatic transition out of joint configuration {config}: {error}"
        )
    else:
        r.logger.info(f"initiating automatic transition out of joint configuration {config}")


def apply_conf_change(r: Raft, cc: AnyConfChange) -> ConfState:
    """Apply a committed change. Raises ConfChangeError if it is invalid."""
    return switch_to_config(
        r, confchange.compute_new_config(r.tracker, r.log.last_index(), cc.as_v2())
    )


def switch_to_config(r: Raft, new_config: ChangedConfig) -> ConfState:
    """Switch to a configuration. A leader then steps down or continues with the new quorum."""
    r.tracker.set_config(*new_config)
    config = r.tracker.config
    r.logger.info(f"{r.id:x} switched to configuration {config}")
    state = config.to_conf_state()
    own_progress = r.tracker.progress.get(r.id)
    if r.state is not StateType.LEADER:
        return state
    if own_progress is None or own_progress.is_learner:
        if r.config.step_down_on_removal:
            r.become_follower(r.term, NONE)
        return state
    if config.voters:
        _advance_with_new_quorum(r)
    return state


def _advance_with_new_quorum(r: Raft) -> None:
    """Do everything that the new configuration allows, without waiting for further responses.

    If the quorum is smaller now, it may already have confirmed more reads and stored more entries.
    """
    read_index.respond_to_confirmed_reads(r)
    if replication.maybe_commit(r):
        read_index.release_pending_reads(r)
        replication.broadcast_append(r)
    else:
        for member in r.tracker.progress:
            # Probe new members immediately instead of waiting for the next heartbeat.
            if member != r.id:
                replication.send_append(r, member, send_if_empty=False)
    config = r.tracker.config
    # A member that is no longer a voter cannot become the leader, so proposals need not wait for
    # it.
    if r.lead_transferee not in config.voters | config.outgoing:
        r.lead_transferee = NONE


def restore_membership(r: Raft, state: ConfState) -> None:
    """Replace the configuration with the one from a snapshot or, at startup, from the storage."""
    r.tracker = ProgressTracker(r.config.max_inflight_msgs, r.config.max_inflight_bytes)
    restored = switch_to_config(r, confchange.restore_config(r.tracker, r.log.last_index(), state))
    # If this member's configuration differed from that of the others, it would count the wrong
    # majorities.
    if not restored.is_equivalent(state):
        raise InvariantViolationError(
            f"ConfStates not equivalent after restore: {state} {restored}"
        )
