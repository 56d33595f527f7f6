"""The life of a copy without a member: it finds or creates a cluster, and then waits for a seat."""

from __future__ import annotations

import secrets
import time

from kvorum.client.data import Member
from kvorum.commands.copies.addresses import address_of, peer_url_of
from kvorum.commands.copies.agreement import CopyStage, Greeting, Greetings, advance
from kvorum.commands.copies.local import HURRY, ROUND, ClusterLost, LocalCopy
from kvorum.commands.copies.seats import Seat, target_size
from kvorum.commands.up.decide import listed


def no_majority(copy: LocalCopy) -> str:
    """Return what a copy is waiting for while no member of its cluster serves."""
    if copy.orders.members == 1:
        return "the cluster's only member must be running, with its data"
    return "more than half of the cluster's members must be running"


def resizing(size: int, target: int) -> str:
    """Return what a copy is waiting for while the members are changing."""
    if size == target:
        return "the cluster is replacing a member"
    return f"the cluster is changing from {size} to {target} members"


def find_cluster(copy: LocalCopy) -> None:
    """Return once the copy belongs to a cluster. Raises Trouble."""
    former = copy.orders.cluster
    while not copy.state.cluster:
        others = copy.look_around()
        state, reason = advance(copy.greeting(), others, secrets.token_hex(16))
        if state.stage is CopyStage.PROMISED:
            copy.check_size()
        copy.become(state)
        if reason:
            copy.programs.waits(no_majority(copy) if former else reason)
            time.sleep(HURRY)
    if former not in ("", copy.state.cluster):
        raise ClusterLost("this program's cluster was replaced by a new one: restart the program")
    copy.programs.report("cluster", copy.state.cluster)


def wait_for_majority(copy: LocalCopy) -> None:
    """Return once the cluster serves without this copy, whose log is missing. Until then, the rest
    of its files may be all that is left, and an operator may put the log back."""
    while not copy.members_from(copy.serving(copy.look_around())):
        copy.programs.waits(
            f"{no_majority(copy)}. This copy's log is missing: if you put it back, restart"
            " the program"
        )
        time.sleep(2 * HURRY)


def wait_for_seat(copy: LocalCopy) -> str:
    """Let the program use the other copies' members. Once the leader has added a learner for this
    copy, return ``--initial-cluster`` for it."""
    copy.set_data_aside()
    own_url = peer_url_of(copy.address)
    while True:
        others = copy.look_around()
        members = copy.members_from(copy.serving(others))
        for member in members:
            # A voter, or a learner that has run, may have acknowledged entries that this copy does
            # not have. The leader removes it.
            if member.learner and not member.name and own_url in member.peer_urls:
                return listed(members, member.id, copy.state.name)
        if members:
            copy.announce(members)
        if not copy.is_ready:
            if reason := _weakness(copy, members, others):
                copy.programs.waits(reason)
            else:
                copy.report_ready(len(members))
        time.sleep(ROUND if copy.is_ready else 2 * HURRY)


def _weakness(copy: LocalCopy, members: list[Member], others: Greetings) -> str:
    """Return why the cluster is not at full strength; empty if it is. A rolling deployment stops
    the next copy as soon as this one is ready, so this one must wait until that is safe."""
    if not members:
        return no_majority(copy)
    serving = copy.serving(others)
    voters = [address_of(member.peer_urls[0]) for member in members if not member.learner]
    for address in voters:
        other = others.get(address)
        if address == copy.address:
            return "this copy has lost its data, and joins as a new member"
        if address not in serving or (isinstance(other, Greeting) and other.leaves):
            return (
                f"the member at {address} is away. It is replaced unless it returns within"
                f" {copy.orders.replace_after:g} seconds (replace_after)"
            )
    size = target_size([Seat(0, address) for address in voters], copy.requests(members, others))
    return "" if size == len(voters) == len(members) else resizing(len(voters), size)
