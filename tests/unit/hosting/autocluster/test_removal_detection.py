"""Tests for how an instance decides that its member has been removed from the cluster."""

from __future__ import annotations

from unittest.mock import MagicMock, Mock

import pytest

from kvorum._hosting.autocluster import membership_controller
from kvorum._hosting.autocluster.bootstrap_protocol import (
    KnownMember,
    NodeLifecycleStage,
    NodeStatusMessage,
    PersistentNodeState,
    make_successor_token,
)
from kvorum._hosting.autocluster.identity import KnownCluster, learn_cluster
from kvorum._hosting.autocluster.local_node import LocalNode, RuntimeState
from kvorum.client.results import Member


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("members", "local", "is_removed"),
    [
        (["a:1"], None, False),
        (["old-address:1"], None, False),
        (["a:1", "b:1"], None, False),
        (["a:1", "b:1"], ["a:1"], False),
        (["a:1", "b:1"], ["a:1", "b:1"], True),
        (["a:1", "b:1", "c:1"], None, True),
    ],
)
def test_only_member_is_not_considered_removed_while_starting(
    members: list[str], local: list[str] | None, is_removed: bool
) -> None:
    """The instance that does not list this member may be the one with outdated data."""
    other = Member(1, "c:1-other", [], [], False)
    node = Mock(address="a:1")
    node.known.members = [KnownMember(address) for address in members]
    node.runtime = RuntimeState(
        "", local_cluster=local and KnownCluster(1, tuple(map(KnownMember, local)))
    )
    node.state.name = "a:1-directory"
    node.filter_serving_peers.return_value = ["c:1"]
    node.io.connect = lambda _, targets: Mock(
        list_members=lambda: [] if targets == ["a:1"] else [other]
    )
    membership_controller.MembershipController(node)._reconcile()
    assert node.rejoin.called is is_removed


@pytest.mark.parametrize("has_joined", [False, True])
def test_recovery_stops_only_members_of_the_old_cluster(has_joined: bool) -> None:
    """A standby hears of a recovery, joins the new cluster, and still has that status message."""
    stage, recovered = NodeLifecycleStage.MEMBER, make_successor_token("old", "new")
    node = MagicMock(state=PersistentNodeState("a", stage, recovered if has_joined else "old"))
    status = NodeStatusMessage("b:1", PersistentNodeState("b", stage, recovered))
    LocalNode.follow_successor(node, status)
    assert node.save_state.called == node.restart.called == (not has_joined)


@pytest.mark.parametrize("is_empty", [False, True])
def test_starting_member_keeps_its_own_member_list(is_empty: bool) -> None:
    """With the list of a rolled-back instance, it would forget that it is the only member."""
    own, other = (
        NodeStatusMessage(
            f"{name}:1",
            PersistentNodeState(name, NodeLifecycleStage.MEMBER, "cluster"),
            known_members=(KnownMember(f"{name}:1", name),),
        )
        for name in "ab"
    )
    known = learn_cluster(own._replace(is_empty=is_empty), {other.address: other})
    assert len(known.members) == (2 if is_empty else 1)
