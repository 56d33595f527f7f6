"""What befalls a cluster: each disturbance comes, stays for a while, and is made good."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Final

from tests.e2e.chaos.cluster import ChaosCluster
from tests.e2e.chaos.members import ChaosMember
from tests.e2e.chaos.replacing import replace_member
from tests.harness.network import NamespaceNetwork, make_bidirectional_links
from tests.harness.rpc import DEFRAGMENT, MOVE_LEADER

PANIC_FAILPOINTS: Final = (
    "raftBeforeSave",
    "raftAfterSave",
    "raftBeforeLeaderSend",
    "raftBeforeFollowerSend",
    "raftBeforeAdvance",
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
    """Disturbs a cluster and makes it good again, as chance has it."""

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
        """What was done, in words."""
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
        """Do one thing, and take it back; its name. Every kind comes before one comes again."""
        if not self._remaining_faults:
            self._remaining_faults = sorted(self.faults)
            self.rng.shuffle(self._remaining_faults)
        name = self._remaining_faults.pop()
        self.log_event(name)
        await self.faults[name](self)
        await self.heal_cluster()
        self.log_event("made good")
        return name

    async def wait_fault_duration(self, factor: float = 1.0) -> None:
        await asyncio.sleep(self.rng.uniform(*self._duration_range) * factor)

    async def heal_cluster(self) -> None:
        """The network is whole, and all members run and speak with each other."""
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


# Processes


async def kill_leader(nemesis: Nemesis) -> None:
    nemesis.kill_or_stop(await nemesis.wait_for_leader())
    await nemesis.wait_fault_duration()


async def kill_follower(nemesis: Nemesis) -> None:
    nemesis.kill_or_stop((await nemesis.get_shuffled_followers())[0])
    await nemesis.wait_fault_duration()


async def kill_all_but_one(nemesis: Nemesis) -> None:
    """All but one."""
    survivor = nemesis.rng.choice(nemesis.cluster.all_members)
    for member in nemesis.cluster.all_members:
        if member is not survivor:
            nemesis.kill_or_stop(member)
    await nemesis.wait_fault_duration(0.5)


async def kill_all(nemesis: Nemesis) -> None:
    for member in nemesis.cluster.all_members:
        nemesis.kill_or_stop(member)


async def kill_follower_repeatedly(nemesis: Nemesis) -> None:
    """One that has no peace to catch up."""
    (victim, *_) = await nemesis.get_shuffled_followers()
    for _ in range(3):
        nemesis.kill_or_stop(victim)
        victim.spawn()
        await asyncio.sleep(nemesis.rng.uniform(0.1, 1.0))


async def pause_leader(nemesis: Nemesis) -> None:
    leader = await nemesis.wait_for_leader()
    nemesis.log_event(f"{leader.name} stands still")
    leader.pause()
    await nemesis.wait_fault_duration()


async def pause_follower(nemesis: Nemesis) -> None:
    (victim, *_) = await nemesis.get_shuffled_followers()
    victim.pause()
    await nemesis.wait_fault_duration()


async def pause_members_briefly(nemesis: Nemesis) -> None:
    """Everybody stands still for moments, as on a machine that is overcommitted."""
    for _ in range(6):
        victim = nemesis.rng.choice(nemesis.cluster.all_members)
        victim.pause()
        await asyncio.sleep(nemesis.rng.uniform(0.05, 0.5))
        victim.resume()


async def panic_at_failpoint(nemesis: Nemesis) -> None:
    """Somebody dies at a failpoint, if it comes by there."""
    victim = nemesis.rng.choice(nemesis.cluster.all_members)
    failpoint = nemesis.rng.choice(PANIC_FAILPOINTS)
    if await asyncio.to_thread(victim.set_failpoint, failpoint, "panic"):
        nemesis.log_event(f"{victim.name} is to panic at {failpoint}")
        await nemesis.wait_fault_duration(0.5)
        # A member that does not respond may be exiting, and must then be started again.
        while victim.running:
            if await asyncio.to_thread(victim.set_failpoint, failpoint, "off"):
                return
            await asyncio.sleep(0.05)
        nemesis.log_event(f"{victim.name} has")


async def move_leader(nemesis: Nemesis) -> None:
    """The leader hands over."""
    leader = await nemesis.wait_for_leader()
    (transferee, *_) = await nemesis.get_shuffled_followers()
    await leader.try_call(
        MOVE_LEADER, timeout=3.0, targetID=nemesis.cluster.member_ids.get(transferee.name, 0)
    )
    nemesis.log_event(f"from {leader.name} to {transferee.name}")
    await nemesis.wait_fault_duration(0.2)


async def replace_follower(nemesis: Nemesis) -> None:
    """It loses its disk, and comes back as another member in its place."""
    (victim, *_) = await nemesis.get_shuffled_followers()
    nemesis.log_event(f"{victim.name} is removed, and joins again")
    await replace_member(nemesis.cluster, victim, victim.binary)


async def defragment_random_member(nemesis: Nemesis) -> None:
    victim = nemesis.rng.choice(nemesis.cluster.all_members)
    await victim.try_call(DEFRAGMENT, timeout=10.0)


# The network


async def isolate_leader(nemesis: Nemesis) -> None:
    leader = await nemesis.wait_for_leader()
    nemesis.log_event(f"{leader.name} is cut off")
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
    """It hears the others, they do not hear it."""
    leader = await nemesis.wait_for_leader()
    nemesis.network.set_faults(
        cut={(leader.number, other) for other in nemesis.get_peer_numbers(leader)}
    )
    await nemesis.wait_fault_duration()


async def drop_traffic_to_leader(nemesis: Nemesis) -> None:
    """They hear it, it does not hear them."""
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
    """One that both others hear, who do not hear each other."""
    first, *rest = nemesis.get_member_numbers()
    middle = nemesis.rng.choice([first, *rest])
    sides = [number for number in [first, *rest] if number != middle]
    nemesis.network.set_faults(cut={(a, b) for a in sides for b in sides if a != b})
    await nemesis.wait_fault_duration()


async def create_ring_partition(nemesis: Nemesis) -> None:
    """Each hears only the next."""
    numbers = nemesis.get_member_numbers()
    count = len(numbers)
    nemesis.network.set_faults(cut={(numbers[n], numbers[(n + 1) % count]) for n in range(count)})
    await nemesis.wait_fault_duration()


async def flap_network(nemesis: Nemesis) -> None:
    """Cut and whole in quick turns."""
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
    """The leader is cut off, and one of those who elect another dies."""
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
