"""Tests for how an instance decides that its member has been removed from the cluster."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from kvorum.autocluster import membership_controller


@pytest.mark.parametrize(
    ("members", "is_removed"),
    [(["a:1"], False), (["old-address:1"], False), (["a:1", "b:1"], True)],
)
def test_only_member_is_not_considered_removed_while_starting(
    members: list[str], is_removed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The instance that does not list this member may be the one with outdated data."""
    node = Mock(address="a:1", member_addresses=members)
    node.filter_serving_peers.return_value = ["c:1"]
    node.fetch_members.side_effect = lambda targets: [] if targets == ["a:1"] else [Mock()]
    monkeypatch.setattr(membership_controller, "os", Mock())
    monkeypatch.setattr(membership_controller, "describe_quorum_wait", Mock())
    membership_controller.MembershipController(node)._reconcile()
    assert node.enter_stage.called is is_removed
