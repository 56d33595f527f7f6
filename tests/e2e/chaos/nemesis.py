"""Process and network faults for chaos tests. Each fault stays in effect for a while and is then
healed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Final

from harness.grpc_client import DEFRAGMENT, MOVE_LEADER
from harness.network_namespaces import NamespaceNetwork, make_bidirectional_links
from tests.e2e.chaos.chaos_cluster import ChaosCluster
from tests.e2e.chaos.chaos_member import ChaosMember
from tests.e2e.chaos.implementation_switch import replace_member

PANIC_FAILPOINTS: Final = (
    "raftBeforeSave",
    "raftAfterSave",
    "raftBeforeLeaderSend",
    "raftBeforeFollowerSend",
    "raftBeforeAdvance",
    "localSnapshotBeforeSave",
    "localSnapshotAfterSave",
    "raftBeforeSaveSnap",
    "raftAfterSaveSnap",
    "raftBeforeApplySnap",
    "raftAfterApplySnap",
    "walBeforeSync",
    "walAfterSync",
    "beforeCommit",
    "afterCommit",
    "beforeApplyOneEntryNormal",
    "applyBeforeOpenSnapshot",
    "applyAfterOpenSnapshot",
    "beforeSendWatchResponse",
)

FaultFunction = Callable[["Nemesis"], Awaitable[None]]


class Nemesis:
    """Injects random faults into a cluster and heals them, like Jepsen's nemesis."""

    def __init__(
        self,
        cluster: ChaosCluster,
        rng: Random,
        faults: dict[str, FaultFunction],
        duration_range: tuple[float, float] = (0.5, 4.0),
        can_kill: Callable[[ChaosMember], bool] = lambda _: True,
    ) -> None:
        self.cluster = cluster
        self.rng = rng
        self.faults = faults
        self.can_kill = can_kill
        self.event_log: list[str] = []
        """A timestamped log of the actions taken so far. It is included in failure reports."""
        self._duration_range = duration_range
        self._remaining_faults: list[str] = []

    @property
    def network(self) -> NamespaceNetwork:
        assert self.cluster.network is not None
        return self.cluster.network

    def log_event(self, text: str) -> None:
        now = asyncio.get_running_loop().time()
        self.event_log.append(f"{now:.2f} {text}")

    async def run_next_fault(self) -> str:
        """Inject and heal one fault, and return its name. No fault is repeated until all of them
        have run."""
        if not self._remaining_faults:
            self._remaining_faults = sorted(self.faults)
            self.rng.shuffle(self._remaining_faults)
        name = self._remaining_faults.pop()
        self.log_event(name)
        await self.faults[name](self)
        await self.heal_cluster()
        self.log_event("healed")
        return name

    async def wait_fault_duration(self, factor: float = 1.0) -> None:
        await asyncio.sleep(self.rng.uniform(*self._duration_range) * factor)

    async def heal_cluster(self) -> None:
        """Heal the network, resume or restart all members, and wait until they serve peer
        traffic."""
        if self.cluster.network is not None:
            self.cluster.network.heal()
        for member in self.cluster.all_members:
            if member.paused:
                member.resume()
        for member in self.cluster.all_members:
            if not member.running:
                member.spawn()
        await self.cluster.wait_until_started(30.0)

    async def wait_for_leader(self) -> ChaosMember:
        await self.cluster.wait_for_leader(20.0)
        return await self.cluster.find_leader() or self.rng.choice(self.cluster.all_members)

    async def get_shuffled_followers(self) -> list[ChaosMember]:
        leader = await self.wait_for_leader()
        others = [member for member in self.cluster.all_members if member is not leader]
        self.rng.shuffle(others)
        return others

    def get_member_numbers(self) -> list[int]:
        return [member.number for member in self.cluster.all_members]

    def get_peer_numbers(self, member: ChaosMember) -> list[int]:
        return [number for number in self.get_member_numbers() if number != member.number]

    def kill_or_stop(self, member: ChaosMember) -> None:
        self.log_event(
            f"{member.name} is killed" if self.can_kill(member) else f"{member.name} stops"
        )
        if self.can_kill(member):
            member.crash()
        else:
            member.stop()


# Process faults


async def kill_leader(nemesis: Nemesis) -> None:
    nemesis.kill_or_stop(await nemesis.wait_for_leader())
    await nemesis.wait_fault_duration()


async def kill_follower(nemesis: Nemesis) -> None:
    nemesis.kill_or_stop((await nemesis.get_shuffled_followers())[0])
    await nemesis.wait_fault_duration()


async def kill_all_but_one(nemesis: Nemesis) -> None:
    """Kill all members except a random survivor."""
    survivor = nemesis.rng.choice(nemesis.cluster.all_members)
    for member in nemesis.cluster.all_members:
        if member is not survivor:
            nemesis.kill_or_stop(member)
    await nemesis.wait_fault_duration(0.5)


async def kill_all(nemesis: Nemesis) -> None:
    for member in nemesis.cluster.all_members:
        nemesis.kill_or_stop(member)


async def kill_follower_repeatedly(nemesis: Nemesis) -> None:
    """Kill and restart a follower three times, without giving it time to catch up."""
    (victim, *_) = await nemesis.get_shuffled_followers()
    for _ in range(3):
        nemesis.kill_or_stop(victim)
        victim.spawn()
        await asyncio.sleep(nemesis.rng.uniform(0.1, 1.0))


async def pause_leader(nemesis: Nemesis) -> None:
    leader = await nemesis.wait_for_leader()
    nemesis.log_event(f"{leader.name} is paused")
    leader.pause()
    await nemesis.wait_fault_duration()


async def pause_follower(nemesis: Nemesis) -> None:
    (victim, *_) = await nemesis.get_shuffled_followers()
    victim.pause()
    await nemesis.wait_fault_duration()


async def pause_members_briefly(nemesis: Nemesis) -> None:
    """Briefly pause random members to simulate an overloaded machine."""
    for _ in range(6):
        victim = nemesis.rng.choice(nemesis.cluster.all_members)
        victim.pause()
        await asyncio.sleep(nemesis.rng.uniform(0.05, 0.5))
        victim.resume()


async def panic_at_failpoint(nemesis: Nemesis) -> None:
    """Set a random failpoint on a random member. The member panics if it hits the failpoint."""
    victim = nemesis.rng.choice(nemesis.cluster.all_members)
    failpoint = nemesis.rng.choice(PANIC_FAILPOINTS)
    if await asyncio.to_thread(victim.set_failpoint, failpoint, "panic"):
        nemesis.log_event(f"{victim.name} will panic at {failpoint}")
        await nemesis.wait_fault_duration(0.5)
        # If the member does not respond, it might be in the middle of exiting. Wait until it either
        # responds or exits, so that we know whether it needs to be restarted.
        while victim.running:
            if await asyncio.to_thread(victim.set_failpoint, failpoint, "off"):
                return
            await asyncio.sleep(0.05)
        nemesis.log_event(f"{victim.name} panicked")


async def move_leader(nemesis: Nemesis) -> None:
    """Transfer leadership to a random follower."""
    leader = await nemesis.wait_for_leader()
    (transferee, *_) = await nemesis.get_shuffled_followers()
    await leader.try_call(
        MOVE_LEADER, timeout=3.0, targetID=nemesis.cluster.member_ids.get(transferee.name, 0)
    )
    nemesis.log_event(f"moved leadership from {leader.name} to {transferee.name}")
    await nemesis.wait_fault_duration(0.2)


async def replace_follower(nemesis: Nemesis) -> None:
    """Remove a follower, delete its data, and add it back as a new member."""
    (victim, *_) = await nemesis.get_shuffled_followers()
    nemesis.log_event(f"{victim.name} is removed and rejoins")
    await replace_member(nemesis.cluster, victim, victim.binary)


async def defragment_random_member(nemesis: Nemesis) -> None:
    victim = nemesis.rng.choice(nemesis.cluster.all_members)
    await victim.try_call(DEFRAGMENT, timeout=10.0)


# Network faults


async def isolate_leader(nemesis: Nemesis) -> None:
    leader = await nemesis.wait_for_leader()
    nemesis.log_event(f"{leader.name} is isolated")
    nemesis.network.set_faults(
        cut=make_bidirectional_links(leader.number, *nemesis.get_peer_numbers(leader))
    )
    await nemesis.wait_fault_duration()


async def isolate_follower(nemesis: Nemesis) -> None:
    (victim, *_) = await nemesis.get_shuffled_followers()
    nemesis.network.set_faults(
        cut=make_bidirectional_links(victim.number, *nemesis.get_peer_numbers(victim))
    )
    await nemesis.wait_fault_duration()


async def isolate_all(nemesis: Nemesis) -> None:
    numbers = nemesis.get_member_numbers()
    nemesis.network.set_faults(cut={(a, b) for a in numbers for b in numbers})
    await nemesis.wait_fault_duration()


async def drop_traffic_from_leader(nemesis: Nemesis) -> None:
    """Drop the packets that the leader sends to its peers. The leader can still receive packets."""
    leader = await nemesis.wait_for_leader()
    nemesis.network.set_faults(
        cut={(leader.number, other) for other in nemesis.get_peer_numbers(leader)}
    )
    await nemesis.wait_fault_duration()


async def drop_traffic_to_leader(nemesis: Nemesis) -> None:
    """Drop the packets that peers send to the leader. The leader can still send packets."""
    leader = await nemesis.wait_for_leader()
    nemesis.network.set_faults(
        cut={(other, leader.number) for other in nemesis.get_peer_numbers(leader)}
    )
    await nemesis.wait_fault_duration()


async def drop_traffic_to_follower(nemesis: Nemesis) -> None:
    (victim, *_) = await nemesis.get_shuffled_followers()
    nemesis.network.set_faults(
        cut={(other, victim.number) for other in nemesis.get_peer_numbers(victim)}
    )
    await nemesis.wait_fault_duration()


async def create_bridge_partition(nemesis: Nemesis) -> None:
    """Partition the cluster so that one member acts as a bridge: the others can reach it, but not
    each other."""
    first, *rest = nemesis.get_member_numbers()
    middle = nemesis.rng.choice([first, *rest])
    sides = [number for number in [first, *rest] if number != middle]
    nemesis.network.set_faults(cut={(a, b) for a in sides for b in sides if a != b})
    await nemesis.wait_fault_duration()


async def create_ring_partition(nemesis: Nemesis) -> None:
    """Arrange the members in a ring, and drop the packets from each member to the next."""
    numbers = nemesis.get_member_numbers()
    count = len(numbers)
    nemesis.network.set_faults(cut={(numbers[n], numbers[(n + 1) % count]) for n in range(count)})
    await nemesis.wait_fault_duration()


async def flap_network(nemesis: Nemesis) -> None:
    """Isolate and reconnect random members in quick succession."""
    for _ in range(6):
        victim = nemesis.rng.choice(nemesis.cluster.all_members)
        nemesis.network.set_faults(
            cut=make_bidirectional_links(victim.number, *nemesis.get_peer_numbers(victim))
        )
        await asyncio.sleep(nemesis.rng.uniform(0.05, 0.6))
        nemesis.network.heal()
        await asyncio.sleep(nemesis.rng.uniform(0.0, 0.3))


async def delay_packets(nemesis: Nemesis) -> None:
    max_delay = nemesis.rng.choice([0.02, 0.1, 0.3])
    nemesis.network.set_faults(delay=(max_delay / 4, max_delay))
    await nemesis.wait_fault_duration()


async def drop_random_packets(nemesis: Nemesis) -> None:
    nemesis.network.set_faults(loss=nemesis.rng.choice([0.02, 0.1, 0.3]))
    await nemesis.wait_fault_duration()


async def isolate_leader_and_kill_follower(nemesis: Nemesis) -> None:
    """Isolate the leader, then kill one of the followers that have to elect a new leader."""
    leader = await nemesis.wait_for_leader()
    nemesis.network.set_faults(
        cut=make_bidirectional_links(leader.number, *nemesis.get_peer_numbers(leader))
    )
    await nemesis.wait_fault_duration(0.7)
    victim = nemesis.rng.choice([m for m in nemesis.cluster.all_members if m is not leader])
    nemesis.kill_or_stop(victim)
    await nemesis.wait_fault_duration(0.3)


PROCESS_FAULTS: Final[dict[str, FaultFunction]] = {
    "kill the leader": kill_leader,
    "kill a follower": kill_follower,
    "kill all but one": kill_all_but_one,
    "kill all": kill_all,
    "kill one again and again": kill_follower_repeatedly,
    "pause the leader": pause_leader,
    "pause a follower": pause_follower,
    "stutter": pause_members_briefly,
    "panic": panic_at_failpoint,
    "panic again": panic_at_failpoint,
    "move the leader": move_leader,
    "replace a follower": replace_follower,
    "defragment": defragment_random_member,
}
NETWORK_FAULTS: Final[dict[str, FaultFunction]] = {
    "isolate the leader": isolate_leader,
    "isolate a follower": isolate_follower,
    "isolate all": isolate_all,
    "mute the leader": drop_traffic_from_leader,
    "deafen the leader": drop_traffic_to_leader,
    "deafen a follower": drop_traffic_to_follower,
    "bridge": create_bridge_partition,
    "ring": create_ring_partition,
    "flap": flap_network,
    "slow": delay_packets,
    "lossy": drop_random_packets,
    "cut and kill": isolate_leader_and_kill_follower,
}
