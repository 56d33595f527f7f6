"""Tests configuration changes: validation, and the equivalence of joint and simple changes."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._common.types import Index
from kvorum._member.raft import confchange as cc
from kvorum._member.raft.errors import ConfChangeError
from kvorum._member.raft.tracker import MembershipConfig, ProgressTracker
from kvorum._member.raft.types import (
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
)

ADD, REMOVE = ConfChangeType.ADD_NODE, ConfChangeType.REMOVE_NODE
ADD_LEARNER, UPDATE = ConfChangeType.ADD_LEARNER_NODE, ConfChangeType.UPDATE_NODE
LAST_INDEX = Index(10)

single_changes = st.builds(ConfChangeSingle, st.sampled_from(ConfChangeType), st.integers(1, 5))
initial_changes = st.lists(single_changes, max_size=6).map(
    lambda extra: [ConfChangeSingle(ADD, 1), *extra]
)


def make_tracker(changes) -> ProgressTracker:
    """Apply ``changes`` one by one to an empty tracker, skipping any that are rejected."""
    tracker = ProgressTracker(10)
    for change in changes:
        try:
            tracker.set_config(*cc.apply_simple_change(tracker, LAST_INDEX, [change]))
        except ConfChangeError:
            continue
    return tracker


def describe_config(result) -> tuple[str, dict[int, str]]:
    config, progress = result
    return str(config), {member: str(pr) for member, pr in sorted(progress.items())}


def _compute_voters_after(voters, changes) -> set[int]:
    remaining = set(voters)
    for change in changes:
        if change.type is ADD:
            remaining.add(change.node_id)
        elif change.type in (REMOVE, ADD_LEARNER):
            remaining.discard(change.node_id)
    return remaining


@given(initial_changes, st.lists(single_changes, max_size=5))
def test_joint_change_is_equivalent_to_simple_changes(setup, changes):
    direct = make_tracker(setup)
    joint = make_tracker(setup)
    try:
        joint.set_config(*cc.enter_joint(joint, LAST_INDEX, changes, auto_leave=False))
    except ConfChangeError:
        # The only valid reason to reject a joint change is that it removes all voters.
        assert not _compute_voters_after(joint.config.voters, changes)
        return
    assert joint.config.outgoing == direct.config.voters
    joint.set_config(*cc.leave_joint(joint))
    for change in changes:
        # A joint change can remove the last voter and add another in one step. Simple changes
        # cannot do this, because the removal on its own would leave no voters.
        try:
            direct.set_config(*cc.apply_simple_change(direct, LAST_INDEX, [change]))
        except ConfChangeError:
            return
    assert joint.config == direct.config
    assert joint.progress.keys() == direct.progress.keys()


@given(initial_changes, st.lists(single_changes, max_size=5), st.booleans())
def test_restored_config_equals_saved_config(setup, changes, auto_leave):
    tracker = make_tracker(setup)
    with suppress(ConfChangeError):
        tracker.set_config(*cc.enter_joint(tracker, LAST_INDEX, changes, auto_leave=auto_leave))
    state = tracker.config.to_conf_state()
    restored = cc.restore_config(ProgressTracker(10), LAST_INDEX, state)
    assert restored[0] == tracker.config
    assert restored[0].to_conf_state() == state
    assert restored[1].keys() == tracker.progress.keys()
    for member, pr in restored[1].items():
        assert pr.is_learner == tracker.progress[member].is_learner


@given(initial_changes, single_changes)
def test_computing_change_does_not_modify_active_config(setup, change):
    tracker = make_tracker(setup)
    before = describe_config((tracker.config, tracker.progress))
    for attempt in (
        lambda: cc.apply_simple_change(tracker, LAST_INDEX, [change]),
        lambda: cc.enter_joint(tracker, LAST_INDEX, [change], auto_leave=True),
    ):
        with suppress(ConfChangeError):
            attempt()
        assert describe_config((tracker.config, tracker.progress)) == before


def make_changes(type: ConfChangeType, *members: int) -> list[ConfChangeSingle]:
    return [ConfChangeSingle(type, member) for member in members]


@pytest.mark.parametrize(
    ("setup", "conf_change", "error_text"),
    [
        (make_changes(ADD, 1), ConfChangeV2(), "can't leave a non-joint config"),
        (
            make_changes(ADD, 1),
            ConfChangeV2(changes=tuple(make_changes(REMOVE, 1))),
            "removed all voters",
        ),
        ([], ConfChangeV2(ConfChangeTransition.JOINT_EXPLICIT), "can't make a zero-voter"),
    ],
)
def test_invalid_change_is_rejected(setup, conf_change, error_text):
    with pytest.raises(ConfChangeError, match=error_text):
        cc.compute_new_config(make_tracker(setup), LAST_INDEX, conf_change)


@pytest.mark.interpreted_only  # compiled code cannot construct such a change
def test_unknown_change_type_is_rejected():
    unknown = ConfChangeV2(changes=(ConfChangeSingle(9, 3),))
    with pytest.raises(ConfChangeError, match="unexpected conf type 9"):
        cc.compute_new_config(make_tracker(make_changes(ADD, 1)), LAST_INDEX, unknown)


def test_simple_change_cannot_alter_two_voters():
    with pytest.raises(ConfChangeError, match="more than one voter changed"):
        cc.apply_simple_change(
            make_tracker(make_changes(ADD, 1, 2)), LAST_INDEX, make_changes(ADD, 3, 4)
        )


def test_joint_config_must_be_left_before_next_change():
    tracker = make_tracker(make_changes(ADD, 1))
    tracker.set_config(*cc.enter_joint(tracker, LAST_INDEX, make_changes(ADD, 2), auto_leave=False))
    with pytest.raises(ConfChangeError, match="already joint"):
        cc.enter_joint(tracker, LAST_INDEX, [], auto_leave=False)
    with pytest.raises(ConfChangeError, match="in joint config"):
        cc.apply_simple_change(tracker, LAST_INDEX, [])


@pytest.mark.parametrize(
    ("transition", "count", "joint", "auto"),
    [
        (ConfChangeTransition.AUTO, 1, False, False),
        (ConfChangeTransition.AUTO, 2, True, True),
        (ConfChangeTransition.JOINT_IMPLICIT, 1, True, True),
        (ConfChangeTransition.JOINT_EXPLICIT, 1, True, False),
    ],
)
def test_transition_and_change_count_determine_joint_mode(transition, count, joint, auto):
    conf_change = ConfChangeV2(transition, tuple(make_changes(ADD, *range(2, 2 + count))))
    config, _ = cc.compute_new_config(make_tracker(make_changes(ADD, 1)), LAST_INDEX, conf_change)
    assert (config.is_joint(), config.auto_leave) == (joint, auto)


def test_canceled_change_has_no_effect():
    tracker = make_tracker(make_changes(ADD, 1))
    config, _ = cc.compute_new_config(
        tracker, LAST_INDEX, ConfChangeV2(changes=tuple(make_changes(REMOVE, 0)))
    )
    assert config == tracker.config


def test_demoted_voter_becomes_learner_after_leaving_joint_config():
    tracker = make_tracker(make_changes(ADD, 1, 2, 3))
    tracker.set_config(
        *cc.enter_joint(tracker, LAST_INDEX, make_changes(ADD_LEARNER, 3), auto_leave=False)
    )
    assert str(tracker.config) == "voters=(1 2)&&(1 2 3) learners_next=(3)"
    assert not tracker.progress[3].is_learner
    tracker.set_config(*cc.leave_joint(tracker))
    assert str(tracker.config) == "voters=(1 2) learners=(3)"
    assert tracker.progress[3].is_learner


def test_new_member_is_active_and_probed_from_last_index():
    _, progress = cc.apply_simple_change(
        make_tracker(make_changes(ADD, 1)), LAST_INDEX, make_changes(ADD, 2)
    )
    assert str(progress[2]) == "StateProbe match=0 next=10"


VALID_CONFIG = MembershipConfig(frozenset({1}), frozenset({2}), frozenset({3}), frozenset({2}))


@pytest.mark.parametrize(
    ("config", "learners", "error_text"),
    [
        (VALID_CONFIG._replace(voters=frozenset({9})), {3}, "no progress for 9"),
        (
            VALID_CONFIG._replace(learners_next=frozenset({1})),
            {3},
            "1 is in LearnersNext, but not Voters",
        ),
        (VALID_CONFIG, {2, 3}, "2 is in LearnersNext, but is already marked as learner"),
        (VALID_CONFIG._replace(learners=frozenset({2})), {3}, r"2 is in Learners and Voters\[1\]"),
        (VALID_CONFIG._replace(learners=frozenset({1})), {3}, r"1 is in Learners and Voters\[0\]"),
        (VALID_CONFIG, set(), "3 is in Learners, but is not marked as learner"),
        (
            MembershipConfig(frozenset({1}), auto_leave=True),
            {3},
            "must be empty when not joint",
        ),
    ],
)
def test_invariant_check_rejects_invalid_configs(config, learners, error_text):
    _, progress = cc.restore_config(ProgressTracker(10), LAST_INDEX, ConfState(voters=(1, 2, 3)))
    for member, pr in progress.items():
        pr.is_learner = member in learners
    with pytest.raises(ConfChangeError, match=error_text):
        cc.check_invariants(config, progress)


def test_update_node_leaves_config_unchanged():
    tracker = make_tracker(make_changes(ADD, 1))
    assert cc.apply_simple_change(tracker, LAST_INDEX, make_changes(UPDATE, 1))[0] == tracker.config
