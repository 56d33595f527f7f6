"""Test the advice that an instance gives while its cluster has no majority."""

from __future__ import annotations

import pytest

from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.wait_reasons import Presence, explain_missing_majority


@pytest.mark.parametrize(("local", "may_give_up"), [("a", True), ("b", False)])
def test_only_instance_with_data_advises_giving_it_up(local: str, may_give_up: bool) -> None:
    """The others cannot tell damage from a store of ``embed.local`` that waits for them."""
    members = {"a": Presence.REFUSING, "b": Presence.EMPTY, "c": Presence.DOWN}
    reason = explain_missing_majority(members, local, MemberDir("data"))
    assert "Start c" in reason
    assert ("move their directories away" in reason) == may_give_up
