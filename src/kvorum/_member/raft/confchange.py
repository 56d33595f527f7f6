"""Computes the configuration that results from a configuration change.

Changing a single voter is safe, because any majority of the old voters shares a member with any
majority of the new ones (paper, section 6; thesis, section 4.1). All other changes go through a
joint configuration, in which both the old and the new majority must agree (thesis, section 4.3).

These functions do not modify the current configuration, so a rejected change has no effect. They
check both their input and their result.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvorum._common.types import Index, MemberID
from kvorum._member.raft.errors import ConfChangeError
from kvorum._member.raft.progress import Progress
from kvorum._member.raft.tracker import NO_MEMBERS, MembershipConfig, ProgressMap, ProgressTracker
from kvorum._member.raft.types import (
    NO_INDEX,
    ConfChangeSingle,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
)

ConfChanges = Iterable[ConfChangeSingle]
ChangedConfig = tuple[MembershipConfig, ProgressMap]


def compute_new_config(
    tracker: ProgressTracker, last_index: Index, cc: ConfChangeV2
) -> ChangedConfig:
    """Return the configuration after ``cc``. Raises ConfChangeError if ``cc`` is invalid.

    ``last_index`` is the end of the leader's log, where probing of new members starts.
    """
    if cc.leaves_joint():
        return leave_joint(tracker)
    if cc.enters_joint():
        return enter_joint(tracker, last_index, cc.changes, auto_leave=cc.auto_leaves())
    return apply_simple_change(tracker, last_index, cc.changes)


def enter_joint(
    tracker: ProgressTracker, last_index: Index, changes: ConfChanges, *, auto_leave: bool
) -> ChangedConfig:
    """Make the current voters the outgoing half, and apply ``changes`` to the incoming half.

    For example, replacing voter 3 with 4 turns ``(1 2 3)`` into ``(1 2 4)&&(1 2 3)``.
    """
    builder = _ConfigBuilder(tracker, last_index)
    if builder.outgoing:
        raise ConfChangeError("config is already joint")
    if not builder.voters:
        # An empty configuration can only be filled one member at a time, when a cluster is created.
        raise ConfChangeError("can't make a zero-voter config joint")
    builder.outgoing = set(builder.voters)
    builder.auto_leave = auto_leave
    builder.apply_changes(changes)
    return builder.build()


def leave_joint(tracker: ProgressTracker) -> ChangedConfig:
    """Let the incoming voters decide alone, and turn the members of ``learners_next`` into
    learners."""
    # No member is added, so the last index is not needed.
    builder = _ConfigBuilder(tracker, NO_INDEX)
    if not builder.outgoing:
        raise ConfChangeError("can't leave a non-joint config")
    for member in builder.learners_next:
        builder.learners.add(member)
        builder.progress[member].is_learner = True
    # These members have left the cluster. Until now, they could vote and therefore needed entries.
    for member in builder.outgoing - builder.voters - builder.learners:
        del builder.progress[member]
    builder.learners_next = set()
    builder.outgoing = set()
    builder.auto_leave = False
    return builder.build()


def apply_simple_change(
    tracker: ProgressTracker, last_index: Index, changes: ConfChanges
) -> ChangedConfig:
    """Apply ``changes`` without a joint configuration: at most one voter, and any number of
    learners."""
    builder = _ConfigBuilder(tracker, last_index)
    if builder.outgoing:
        raise ConfChangeError("can't apply simple config change in joint config")
    builder.apply_changes(changes)
    # If two voters changed at once, a majority of the old voters and one of the new voters might
    # not overlap, and each could elect a leader in the same term: (1 2) of (1 2 3) and (3 4 5) of
    # (1 2 3 4 5).
    if len(builder.voters ^ tracker.config.voters) > 1:
        raise ConfChangeError("more than one voter changed without entering joint config")
    return builder.build()


def restore_config(tracker: ProgressTracker, last_index: Index, state: ConfState) -> ChangedConfig:
    """Build the configuration that ``state`` describes, starting from an empty ``tracker``.

    It uses only regular changes, so that all checks apply. For example, for voters (1 2 3),
    learners (5), outgoing (1 2 4 6) and learners_next (4), it adds 1, 2, 4 and 6 one by one. Then
    it enters a joint configuration that removes 1, 2, 4 and 6, adds 1, 2 and 3, and makes 5 and 4
    learners. Of these, 4 must wait in learners_next.
    """
    additions = [
        *_build_single_changes(ConfChangeType.ADD_NODE, state.voters),
        *_build_single_changes(ConfChangeType.ADD_LEARNER_NODE, state.learners),
        *_build_single_changes(ConfChangeType.ADD_LEARNER_NODE, state.learners_next),
    ]
    # Each step needs the result of the previous one, but ``tracker`` must not be modified.
    scratch = ProgressTracker(tracker.max_inflight, tracker.max_inflight_bytes)
    scratch.set_config(tracker.config, tracker.progress)
    initial_changes = (
        _build_single_changes(ConfChangeType.ADD_NODE, state.voters_outgoing) or additions
    )
    for change in initial_changes:
        scratch.set_config(*apply_simple_change(scratch, last_index, [change]))
    if state.voters_outgoing:
        removals = _build_single_changes(ConfChangeType.REMOVE_NODE, state.voters_outgoing)
        joint = enter_joint(scratch, last_index, removals + additions, auto_leave=state.auto_leave)
        scratch.set_config(*joint)
    return scratch.config, scratch.progress


def _build_single_changes(
    type: ConfChangeType, members: Iterable[MemberID]
) -> list[ConfChangeSingle]:
    return [ConfChangeSingle(type, member) for member in members]


class _ConfigBuilder:
    """A configuration that is being changed, with copies of everything that the change can
    modify."""

    def __init__(self, tracker: ProgressTracker, last_index: Index) -> None:
        config = tracker.config
        self.voters = set(config.voters)
        self.outgoing = set(config.outgoing)
        self.learners = set(config.learners)
        self.learners_next = set(config.learners_next)
        self.auto_leave = config.auto_leave
        # The copies share their in-flight windows with the originals. Changes do not modify these.
        self.progress = {member: pr.copy() for member, pr in tracker.progress.items()}
        self._tracker = tracker
        self._last_index = last_index
        check_invariants(config, tracker.progress)

    def build(self) -> ChangedConfig:
        """Return the changed configuration and its members' progress, after checking both."""
        config = MembershipConfig(
            voters=frozenset(self.voters),
            outgoing=frozenset(self.outgoing),
            learners=frozenset(self.learners),
            learners_next=frozenset(self.learners_next),
            auto_leave=self.auto_leave,
        )
        check_invariants(config, self.progress)
        return config, self.progress

    def apply_changes(self, changes: ConfChanges) -> None:
        """Apply ``changes`` to the incoming voters and the learners."""
        for change in changes:
            # etcd sets the ID to 0 in a change that it has decided not to apply.
            if change.node_id:
                self._apply_change(change)
        if not self.voters:
            raise ConfChangeError("removed all voters")

    def _apply_change(self, change: ConfChangeSingle) -> None:
        """Apply one change to the incoming voters and the learners."""
        match change.type:
            case ConfChangeType.ADD_NODE:
                self._make_voter(change.node_id)
            case ConfChangeType.ADD_LEARNER_NODE:
                self._make_learner(change.node_id)
            case ConfChangeType.REMOVE_NODE:
                self._remove_member(change.node_id)
            case ConfChangeType.UPDATE_NODE:
                pass  # the server stores the addresses of members
            case _:
                raise ConfChangeError(f"unexpected conf type {int(change.type)}")

    def _make_voter(self, member: MemberID) -> None:
        """Add a voter, or promote a learner."""
        progress = self.progress.get(member)
        if progress is None:
            self._add_progress(member, is_learner=False)
        else:
            progress.is_learner = False
            self.learners.discard(member)
            self.learners_next.discard(member)
        self.voters.add(member)

    def _make_learner(self, member: MemberID) -> None:
        """Add a learner, or demote a voter."""
        progress = self.progress.get(member)
        if progress is None:
            self._add_progress(member, is_learner=True)
            self.learners.add(member)
            return
        if progress.is_learner:
            return
        self._remove_member(member)
        # Keep the progress, so that the leader continues where it was.
        self.progress[member] = progress
        if member in self.outgoing:
            # The member still votes in the outgoing half, and cannot be a voter and a learner at
            # once.
            self.learners_next.add(member)
        else:
            progress.is_learner = True
            self.learners.add(member)

    def _remove_member(self, member: MemberID) -> None:
        """Remove a member from the incoming voters and the learners."""
        self.voters.discard(member)
        self.learners.discard(member)
        self.learners_next.discard(member)
        # A voter of the outgoing half still counts until the joint configuration is left.
        if member not in self.outgoing:
            self.progress.pop(member, None)

    def _add_progress(self, member: MemberID, *, is_learner: bool) -> None:
        """Start tracking the log of a new member."""
        self.progress[member] = Progress(
            match=NO_INDEX,
            # The first probe is at the end of the log. A new member rejects it, with a hint about
            # where to continue.
            next=max(self._last_index, Index(1)),
            inflights=self._tracker.new_inflights(),
            is_learner=is_learner,
            # Counts as active until the next quorum check. Otherwise, a new member that had no time
            # to respond could make the leader step down.
            recent_active=True,
        )


def check_invariants(config: MembershipConfig, progress: ProgressMap) -> None:
    """Raise ConfChangeError unless ``config`` is valid and consistent with ``progress``."""
    tracked = (config.voters | config.outgoing, config.learners, config.learners_next)
    for member in sorted(NO_MEMBERS.union(*tracked)):
        if member not in progress:
            raise ConfChangeError(f"no progress for {member}")
    for member in sorted(config.learners_next):
        if member not in config.outgoing:
            raise ConfChangeError(f"{member} is in LearnersNext, but not Voters[1]")
        if progress[member].is_learner:
            raise ConfChangeError(f"{member} is in LearnersNext, but is already marked as learner")
    for member in sorted(config.learners):
        for half, voters in ((1, config.outgoing), (0, config.voters)):
            if member in voters:
                raise ConfChangeError(f"{member} is in Learners and Voters[{half}]")
        if not progress[member].is_learner:
            raise ConfChangeError(f"{member} is in Learners, but is not marked as learner")
    if (
        not config.outgoing
        and config._replace(learners_next=NO_MEMBERS, auto_leave=False) != config
    ):
        raise ConfChangeError("learners_next and auto_leave must be empty when not joint")
