"""Injects random process, network and disk faults."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final

from kvorum._common.types import MemberID
from kvorum._member.raft.codec import encode_message
from kvorum._member.raft.types import Message, MsgType
from sim.dial_faults import DialFault
from sim.forged_messages import forge_etcd_read_proposal, forge_invalid_message

if TYPE_CHECKING:
    from sim.cluster import SimCluster
    from sim.member import SimMember
    from sim.scenario import Scenario

BlockedLinks = set[tuple[MemberID, MemberID]]

NEW_LEADER_TIMEOUT_SECONDS: Final = 4.0
"""How long to wait for a new leader to be elected after the old one is isolated."""
CRASH_TRIGGER_TYPES: Final = (
    MsgType.VOTE_RESP,
    MsgType.VOTE_RESP,
    MsgType.VOTE,
    MsgType.APP,
    MsgType.APP_RESP,
    MsgType.SNAP,
    MsgType.PROP,
    MsgType.READ_INDEX_RESP,
)
PARTITION_SHAPES: Final = ("isolate", "halves", "one way", "bridge", "deaf")


class FaultInjector:
    """Injects a scenario's faults at random times until it is stopped."""

    def __init__(self, cluster: SimCluster, scenario: Scenario) -> None:
        self.stopped = False
        self._cluster = cluster
        self._random = cluster.scheduler.derive_random("nemesis")
        faults = scenario.faults
        self._faults: list[tuple[float, Callable[[], None]]] = [
            (faults.kill, lambda: self._crash_member(power_cut=False)),
            (faults.power_loss, lambda: self._crash_member(power_cut=True)),
            (faults.blackout, self._crash_all_members),
            (faults.pause, self._pause_member),
            (faults.partition, self._partition_network),
            (faults.dial_fault, self._inject_dial_fault),
            (faults.rejecting_firewall, self._reject_leader_connections),
            (faults.slow_link, self._slow_random_link),
            (faults.slow_disk, self._slow_random_disk),
            (faults.disk_error, self._inject_disk_error),
            (faults.client_disconnect, self._disconnect_clients),
            (faults.crash_after_send, self._crash_after_random_send),
            (faults.leader_isolation, self._isolate_leader_until_replaced),
            (faults.forgery, lambda: self._inject_message(forge_invalid_message)),
            (faults.etcd_proposal, lambda: self._inject_message(forge_etcd_read_proposal)),
        ]

    def start(self) -> None:
        for interval, fault in self._faults:
            if interval:
                self._schedule_fault(interval, fault)

    def _schedule_fault(self, interval: float, fault: Callable[[], None]) -> None:
        delay = self._random.expovariate(1 / interval)
        self._cluster.scheduler.call_later(delay, self._inject_and_reschedule, interval, fault)

    def _inject_and_reschedule(self, interval: float, fault: Callable[[], None]) -> None:
        if not self.stopped:
            fault()
            self._schedule_fault(interval, fault)

    def _choose_victim(self) -> SimMember | None:
        """Pick a random running member, with a bias toward the leader."""
        alive = self._cluster.running_members()
        leader = self._cluster.find_leader()
        if leader is not None and self._random.random() < 0.3:
            return leader
        return self._random.choice(alive) if alive else None

    def _random_duration(self) -> float:
        """Return a random fault duration in seconds. Most faults are short, but some last longer
        than an election."""
        return self._random.choice([0.05, 0.2, 0.6, 1.6]) * self._random.uniform(0.5, 1.5)

    # Faults

    def _crash_member(self, *, power_cut: bool) -> None:
        victim = self._choose_victim()
        if victim is not None:
            self._cluster.crash_and_restart(
                victim, power_cut=power_cut, downtime=self._random_duration()
            )

    def _crash_all_members(self) -> None:
        """Crash all members at once, as in a data center power outage."""
        power_cut = self._random.random() < 0.8
        for member in self._cluster.running_members():
            self._cluster.crash_and_restart(
                member, power_cut=power_cut, downtime=self._random_duration()
            )

    def _crash_after_random_send(self) -> None:
        """Pick a random message type, and crash the next member that sends a message of that type.

        A buggy member might acknowledge state shortly before persisting it, and a randomly timed
        crash would rarely hit that window. If the message type is a vote request or response, also
        crash the leader to trigger an election.
        """
        message_type, leader = self._random.choice(CRASH_TRIGGER_TYPES), self._cluster.find_leader()
        self._arm_crash_after_send(message_type)
        if message_type in {MsgType.VOTE, MsgType.VOTE_RESP} and leader is not None:
            self._cluster.crash_and_restart(
                leader, power_cut=False, downtime=self._random_duration()
            )

    def _arm_crash_after_send(self, message_type: MsgType, sender: MemberID | None = None) -> None:
        cluster, network = self._cluster, self._cluster.network

        def on_send(message: Message) -> None:
            victim = cluster.find_member(message.from_)
            if message.type is not message_type or victim is None or self.stopped:
                return
            if sender is not None and message.from_ != sender:
                return
            network.crash_trigger = None
            cluster.trace(f"{victim} has just sent {message_type.label}")
            power_cut = self._random.random() < 0.8
            crash = partial(
                cluster.crash_and_restart, power_cut=power_cut, downtime=self._random_duration()
            )
            cluster.scheduler.call_later(self._random.choice([0.0, 0.0, 0.001]), crash, victim)

        network.crash_trigger = on_send

    def _inject_message(
        self, make_message: Callable[[Random, MemberID, MemberID], Message]
    ) -> None:
        """Deliver a forged message that appears to come from another member."""
        network = self._cluster.network
        members = [m.id for m in self._cluster.members if m.id is not None]
        if len(members) > 1:
            source, target = self._random.sample(members, 2)
            data = encode_message(make_message(self._random, source, target))
            network.transmit(source, target, data, at_most_once=True)

    def _isolate_leader_until_replaced(self) -> None:
        """Block the leader's messages to its peers until they elect a new leader. Clients can still
        reach the old leader during this time. Then heal the partition, and possibly crash the old
        or new leader right afterward."""
        network, leader = self._cluster.network, self._cluster.find_leader()
        if leader is None or leader.id is None or len(self._cluster.members) < 3:
            return
        existing_cuts = set(network.cuts)
        others = [m.id for m in self._cluster.members if m.id is not None]
        network.cut_links([leader.id], others)
        block_inbound = self._random.random() < 0.5
        if block_inbound:  # the old leader will not learn that it was replaced
            network.cut_links(others, [leader.id])
        cuts = network.cuts - existing_cuts
        self._cluster.trace(f"{leader} cannot send{' or receive' if block_inbound else ''}")
        if self._random.random() < 0.4:
            self._slow_member_disk(leader, 400.0)
        self._heal_after_new_leader(
            leader, cuts, self._cluster.scheduler.now + NEW_LEADER_TIMEOUT_SECONDS
        )

    def _heal_after_new_leader(
        self, old_leader: SimMember, cuts: BlockedLinks, deadline: float
    ) -> None:
        cluster, scheduler = self._cluster, self._cluster.scheduler
        new_leader = cluster.find_leader()
        if (
            (new_leader is None or new_leader is old_leader)
            and scheduler.now < deadline
            and not self.stopped
        ):
            scheduler.call_later(0.01, self._heal_after_new_leader, old_leader, cuts, deadline)
            return
        if self._random.random() < 0.5:  # briefly let two members act as leader
            scheduler.call_later(self._random.uniform(0.1, 1.0), self._heal_partition, cuts)
            return
        self._heal_partition(cuts)
        if self.stopped or new_leader is None or new_leader is old_leader:
            return
        if self._random.random() < 0.5:
            crash = partial(
                cluster.crash_and_restart, power_cut=True, downtime=self._random_duration()
            )
            scheduler.call_later(self._random.choice([0.0, 0.005, 0.02]), crash, new_leader)
        if old_leader.id is not None and self._random.random() < 0.5:
            self._arm_crash_after_send(MsgType.APP_RESP, sender=old_leader.id)

    def _pause_member(self) -> None:
        victim = self._choose_victim()
        duration = self._random_duration()
        if self._random.random() < 0.3:  # pause the leader until well after it is replaced
            victim, duration = self._cluster.find_leader(), self._random.uniform(1.5, 4.0)
        if victim is not None and victim.process is not None:
            self._cluster.trace(f"{victim} is paused for {duration:.2f} s")
            victim.process.pause(duration)

    def _partition_network(self) -> None:
        members = [m.id for m in self._cluster.members if m.id is not None]
        if len(members) < 2:
            return
        self._random.shuffle(members)
        shape = self._random.choice(PARTITION_SHAPES)
        existing_cuts = set(self._cluster.network.cuts)
        self._apply_partition_shape(shape, members)
        cuts = self._cluster.network.cuts - existing_cuts
        duration = self._random_duration()
        self._cluster.trace(f"partition for {duration:.2f} s ({shape}): {self._format_links(cuts)}")
        self._cluster.scheduler.call_later(duration, self._heal_partition, cuts)

    def _apply_partition_shape(self, shape: str, members: list[MemberID]) -> None:
        network, first = self._cluster.network, members[:1]
        half = len(members) // 2
        if shape == "isolate":
            network.cut_links(first, members)
            network.cut_links(members, first)
        elif shape == "halves":
            network.cut_links(members[:half], members[half:])
            network.cut_links(members[half:], members[:half])
        elif shape == "one way":
            network.cut_links(first, members)
        elif shape == "deaf":
            network.cut_links(members, first)
        else:  # split the cluster in two, with one member that can reach both halves
            network.cut_links(members[1 : half + 1], members[half + 1 :])
            network.cut_links(members[half + 1 :], members[1 : half + 1])

    def _format_links(self, cuts: set[tuple[MemberID, MemberID]]) -> str:
        names = {m.id: m.name for m in self._cluster.members}
        return " ".join(sorted(f"{names.get(a)}>{names.get(b)}" for a, b in cuts))

    def _heal_partition(self, cuts: set[tuple[MemberID, MemberID]]) -> None:
        self._cluster.network.restore_links(cuts)
        self._cluster.trace("the partition heals")

    def _inject_dial_fault(self) -> None:
        """Inject a fault into the connection attempts between a member and one or all of its peers.
        The fault only affects one direction, and Raft traffic keeps flowing unless both directions
        are blocked."""
        members = [m.id for m in self._cluster.members if m.id is not None]
        if len(members) < 2:
            return
        victim, *others = self._random.sample(members, len(members))
        if self._random.random() < 0.5:
            others = others[:1]
        pairs = [(victim, other) for other in others]
        if self._random.random() < 0.5:
            pairs = [(other, victim) for other in others]
        firewall, fault = self._cluster.network.firewall, self._random.choice(list(DialFault))
        duration = 3 * self._random_duration()
        firewall.set_fault(pairs, fault)
        self._cluster.trace(
            f"dial fault for {duration:.2f} s ({fault.value}): {self._format_links(set(pairs))}"
        )
        self._cluster.scheduler.call_later(duration, firewall.clear_faults, pairs)

    def _reject_leader_connections(self) -> None:
        """Reset and refuse all connections between the leader and some or all of its peers. To
        them it looks dead, but it keeps serving clients."""
        cluster, leader = self._cluster, self._cluster.find_leader()
        if leader is None or leader.id is None:
            return
        peers = [m.id for m in cluster.members if m.id is not None and m is not leader]
        if self._random.random() < 0.3:
            peers = self._random.sample(peers, self._random.randint(0, len(peers)))
        pairs = [pair for peer in peers for pair in ((peer, leader.id), (leader.id, peer))]
        duration = self._random.choice([0.03, 0.5, 2.5, 2.5]) * self._random.uniform(0.5, 1.5)
        if cluster.scenario.has_single_failover:
            self.stopped, duration = True, cluster.scenario.duration
        cluster.trace(f"a firewall rejects for {duration:.2f} s: {self._format_links(set(pairs))}")
        cluster.network.firewall.set_fault(pairs, DialFault.REFUSED)
        cluster.scheduler.call_later(duration, cluster.network.firewall.clear_faults, pairs)

    def _slow_random_link(self) -> None:
        network = self._cluster.network
        if not network.links:
            return
        pair = self._random.choice(sorted(network.links))
        link = network.links[pair]
        link.extra_delay = self._random.choice([0.05, 0.3, 1.0])
        self._cluster.scheduler.call_later(
            self._random_duration(), lambda: setattr(link, "extra_delay", 0.0)
        )
        self._cluster.trace(f"slow link {self._format_links({pair})}: {link.extra_delay} s")

    def _slow_random_disk(self) -> None:
        victim = self._choose_victim()
        if victim is not None:
            self._slow_member_disk(victim, self._random.choice([10.0, 100.0, 400.0]))

    def _slow_member_disk(self, victim: SimMember, factor: float) -> None:
        victim.disk.slowness = factor
        self._cluster.scheduler.call_later(
            self._random_duration(), setattr, victim.disk, "slowness", 1.0
        )
        self._cluster.trace(f"{victim} has a disk that is {factor:.0f} times slower")

    def _inject_disk_error(self) -> None:
        """Make one of a member's next few disk operations fail."""
        victim = self._choose_victim()
        if victim is not None:
            victim.disk.fail_after(self._random.choice([0, 0, 1, 2, 5, 20]))
            self._cluster.trace(f"{victim} has a disk that is about to fail")

    def _disconnect_clients(self) -> None:
        """Temporarily cut a member off from its clients. Any calls in progress fail."""
        victim = self._choose_victim()
        if victim is not None and victim.process is not None:
            name = victim.process.name
            self._cluster.client_network.unreachable.add(name)
            self._cluster.trace(f"clients cannot reach {victim}")
            self._cluster.scheduler.call_later(
                self._random_duration(), self._cluster.client_network.unreachable.discard, name
            )
