"""One queue for locks and elections, whoever stands in it: clients of our members, those of etcd's,
etcdctl."""

from __future__ import annotations

import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any, NamedTuple

import pytest

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import v3electionpb as electionpb
from tests.harness.binaries import Binaries
from tests.harness.cluster_ctl import ClusterSide
from tests.harness.rpc import (
    LEASE_GRANT,
    LEASE_REVOKE,
    LOCK,
    RANGE,
    UNLOCK,
    Client,
    Reply,
    Rpc,
    RpcFailed,
)
from tests.harness.wait import wait_for

CLIENTS = 10
ROUNDS = 3
CAMPAIGN = Rpc(
    "/v3electionpb.Election/Campaign", electionpb.CampaignRequest, electionpb.CampaignResponse
)
RESIGN = Rpc("/v3electionpb.Election/Resign", electionpb.ResignRequest, electionpb.ResignResponse)


class Turn(NamedTuple):
    """What somebody has who was told that it is their turn."""

    key: bytes
    give_back: Callable[[], object]


class Contest:
    """Who holds the lock, as the clients see it. A key's place in the queue is its revision."""

    def __init__(self, side: ClusterSide) -> None:
        self.side = side
        self.holders: list[int] = []
        self.places: list[int] = []
        self._guard = threading.Lock()
        self.clients = {name: Client(member.endpoint) for name, member in side.members.items()}

    def ask(self, first: int, rpc: Rpc, **fields: Any) -> Any:
        """An answer of some member, beginning with one."""
        message = rpc.request(**fields).SerializeToString()
        names = "abc"

        def answer() -> Reply | None:
            for offset in range(3):
                name = names[(first + offset) % 3]
                if self.side.members[name].running:
                    reply = self.clients[name].raw(rpc.path, message)
                    # An earlier attempt may have taken effect just before its member was killed.
                    if reply.ok or "not found" in reply.details or "exists" in reply.details:
                        return reply
            return None

        reply = wait_for(answer, f"an answer to {rpc.path}", timeout=40)
        return rpc.response.FromString(reply.body)

    # Whoever locks and whoever campaigns under a name stand in one queue.

    def lock(self, first: int, lease: int) -> Turn:
        key = self.ask(first, LOCK, name=b"l", lease=lease).key
        return Turn(key, lambda: self.ask(first, UNLOCK, key=key))

    def campaign(self, first: int, lease: int) -> Turn:
        leader = self.ask(first, CAMPAIGN, name=b"l", lease=lease).leader
        return Turn(leader.key, lambda: self.ask(first, RESIGN, leader=leader))

    def queue(self) -> Any:
        """The keys that are there, which are those with living leases, in their order."""
        order = {"sort_target": pb.RangeRequest.CREATE, "sort_order": pb.RangeRequest.ASCEND}
        return self.ask(0, RANGE, key=b"l/", range_end=b"l0", **order).kvs

    def wait_length(self, length: int) -> None:
        wait_for(lambda: len(self.queue()) == length, f"{length} in the queue")

    def place(self, turn: Turn) -> int:
        """That of somebody whose turn it is: nobody with a living lease is before them."""
        oldest = self.queue()[0]
        assert oldest.key == turn.key
        return int(oldest.create_revision)

    def take_part(self, number: int) -> None:
        """Wait for a turn, and give it back, some of the time by the end of the lease."""
        enter = self.campaign if number % 2 else self.lock
        for round_ in range(ROUNDS):
            lease = 1000 * (number + 1) + round_
            self.ask(number, LEASE_GRANT, ID=lease, TTL=120)
            turn = enter(number, lease)
            self.hold(number, self.place(turn))
            time.sleep(0.002)  # long enough for a second holder to show
            self.holders.remove(number)
            if (number + round_) % 3:
                turn.give_back()
            else:
                self.ask(number, LEASE_REVOKE, ID=lease)

    def hold(self, number: int, place: int) -> None:
        with self._guard:
            assert self.holders == [], f"{number} beside {self.holders}"
            self.holders.append(number)
            self.places.append(place)


def compete(contest: Contest, meanwhile: Callable[[], object]) -> None:
    with ThreadPoolExecutor(CLIENTS) as pool:
        running = [pool.submit(contest.take_part, number) for number in range(CLIENTS)]
        meanwhile()
        for each in running:
            each.result(timeout=90)


@pytest.mark.parametrize("leader", ["a", "b"])
def test_ten_clients_at_members_of_both_kinds(mixed: ClusterSide, leader: str) -> None:
    """While a leader is killed: never two holders, and all in the order of their keys."""
    mixed.lead(leader)
    contest = Contest(mixed)

    def kill_the_leader() -> None:
        wait_for(lambda: len(contest.places) > CLIENTS, "some to have had their turn", timeout=60)
        mixed.members[leader].kill()

    compete(contest, kill_the_leader)
    assert len(contest.places) == CLIENTS * ROUNDS
    assert contest.places == sorted(contest.places)


def test_one_queue_for_all_kinds_of_clients(mixed: ClusterSide, reference: Binaries) -> None:
    """Each has its turn when all before it have gone, or have lost their leases."""
    contest = Contest(mixed)
    for lease in range(1, 6):
        contest.ask(0, LEASE_GRANT, ID=lease, TTL=120)

    with ThreadPoolExecutor(CLIENTS) as pool, ExitStack() as processes:

        def etcdctl(member: str, *args: str, crashes: bool = False) -> Turn:
            command = [str(reference.etcdctl), f"--endpoints={mixed.members[member].endpoint}"]
            process = processes.enter_context(
                subprocess.Popen([*command, *args], stdout=subprocess.PIPE, text=True)
            )
            processes.callback(process.kill)
            assert process.stdout is not None
            key = process.stdout.readline().strip().encode()
            return Turn(key, process.kill if crashes else process.terminate)

        waiting = []
        for enter in (  # a and c are ours, b is etcd's
            lambda: contest.lock(0, 1),
            lambda: etcdctl("b", "lock", "l", "--ttl=2", crashes=True),
            lambda: contest.campaign(1, 2),
            lambda: etcdctl("a", "elect", "l", "somebody"),
            lambda: contest.lock(1, 3),
            lambda: etcdctl("c", "lock", "l", "--ttl=2", crashes=True),
            lambda: contest.campaign(2, 4),
            lambda: etcdctl("b", "elect", "l", "somebody"),
        ):
            waiting.append(pool.submit(enter))
            contest.wait_length(len(waiting))
        contest.ask(0, LEASE_GRANT, ID=99, TTL=2)
        lost = pool.submit(contest.clients["c"].call, LOCK, name=b"l", lease=99)
        wait_for(lambda: lost.done() or len(contest.queue()) > len(waiting), "it to wait")
        waiting.append(pool.submit(contest.lock, 0, 5))
        with pytest.raises(RpcFailed, match="session is expired"):
            lost.result(timeout=60)
        contest.wait_length(len(waiting))

        places = []
        for number, each in enumerate(waiting, 1):
            turn = each.result(timeout=60)
            places.append(contest.place(turn))
            assert not any(later.done() for later in waiting[number:])
            turn.give_back()
        assert places == sorted(places)
