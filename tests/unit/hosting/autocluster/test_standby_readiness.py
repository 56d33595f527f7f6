"""A deployment stops the next node once a standby is ready. That must not be the only member while
the cluster is about to grow."""

from __future__ import annotations

import pytest

from kvorum._hosting.autocluster.bootstrap_protocol import (
    NodeLifecycleStage,
    NodeStatusMessage,
    PersistentNodeState,
)
from kvorum._hosting.autocluster.diagnosis import explain_degraded_cluster
from kvorum._hosting.autocluster.node_addresses import peer_url_for
from kvorum.client.results import Member

ADDRESSES = tuple(f"pod{number}:2479" for number in range(5))


@pytest.mark.parametrize(
    ("size", "old", "new", "running", "waits", "reason"),
    [
        (1, 1, 3, 2, True, "the only member needs two new instances to grow"),
        (1, 1, 3, 3, True, "the cluster is changing from 1 to 3 members"),
        (1, 1, 3, 2, False, ""),  # nodes may be started one at a time
        (1, 3, 3, 2, True, ""),  # after a recovery, no restart is coming
        (1, 1, 1, 2, True, ""),
        (3, 3, 5, 4, True, ""),
    ],
)
def test_standby_waits_until_single_member_has_grown(
    size: int, old: int, new: int, running: int, waits: bool, reason: str
) -> None:
    """The members ask for the ``old`` size, and the standbys for the ``new`` one."""
    statuses: dict[str, NodeStatusMessage | str] = dict.fromkeys(ADDRESSES, "is not responding")
    members = []
    for number, address in enumerate(ADDRESSES[:running]):
        name, is_member = f"{address}-{number}", number < size
        stage = NodeLifecycleStage.MEMBER if is_member else NodeLifecycleStage.STANDBY
        state, desired = PersistentNodeState(name, stage, "token"), old if is_member else new
        statuses[address] = NodeStatusMessage(address, state, ADDRESSES, desired, serves=is_member)
        if is_member:
            members.append(Member(number + 1, name, [peer_url_for(address)], [], learner=False))
    own = statuses.pop(ADDRESSES[size])
    assert isinstance(own, NodeStatusMessage)
    found = explain_degraded_cluster(
        own, statuses, members, replace_after=60, waits_for_growth=waits
    )
    assert found.partition(",")[0] == reason
