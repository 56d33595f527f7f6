"""The decisions behind ``embed.join``: who creates a cluster, and who is a member."""

from __future__ import annotations

import random
from itertools import count

import pytest

from kvorum.commands.copies.addresses import AddressList
from kvorum.commands.copies.agreement import CopyStage, CopyState, Greeting, advance
from kvorum.commands.copies.seats import Request, Seat, next_change
from kvorum.commands.up.errors import Trouble


class World:
    """Copies that greet each other one message at a time, so that what they know is out of date."""

    def __init__(self, seed: int, addresses: str) -> None:
        self.random = random.Random(seed)
        self.all = tuple(addresses)
        self._numbers = count()
        self.copies = {one: Greeting(one, self._empty(), self.all, 3) for one in self.all}
        self._heard: dict[str, dict[str, Greeting | str]] = {one: {} for one in self.all}
        self.created: set[str] = set()

    def _empty(self) -> CopyState:
        return CopyState(f"disk{next(self._numbers)}")

    def restart(self, address: str, *, view: tuple[str, ...] = (), wipe: bool = False) -> None:
        own = self.copies[address]
        state = self._empty() if wipe else own.state
        self.copies[address] = own._replace(view=view or own.view, state=state)
        self._heard[address] = {}

    def step(self, address: str, *, loss: float) -> None:
        own, heard = self.copies[address], self._heard[address]
        promised = dict(own.state.charter.copies) if own.state.charter else {}
        missing = sorted({*own.view, *promised} - {address, *heard})
        if missing:
            other = self.random.choice(missing)
            heard[other] = "is down" if self.random.random() < loss else self.copies[other]
        elif not own.state.cluster:
            state, _ = advance(own, heard, f"token{next(self._numbers)}")
            self.copies[address], self._heard[address] = own._replace(state=state), {}
            self.created |= {state.cluster} - {""}

    def settle(self) -> None:
        for address in self.all:
            self.restart(address, view=self.all)
        for _ in range(60):
            for address in self.all:
                self.step(address, loss=0)


def test_changing_views_and_crashes_end_in_exactly_one_cluster() -> None:
    early = 0
    for seed in range(300):
        world = World(seed, "abcde")
        pick = world.random
        # Copies that share a view can agree, and these views overlap in a single copy.
        views = [tuple("abc"), tuple("cde"), tuple("bcd"), tuple("ab"), world.all]
        for _ in range(400):
            if pick.random() < 0.04:
                view = pick.choice(views)
                for address in view:
                    if pick.random() < 0.9:
                        world.restart(address, view=view)
            world.step(pick.choice(world.all), loss=0.05)
        early += len(world.created)
        world.settle()
        assert len(world.created) == 1, seed
        stages = [one.state.stage for one in world.copies.values()]
        assert (stages.count(CopyStage.FOUNDER), stages.count(CopyStage.SPARE)) == (3, 2), seed
    assert 30 < early < 300, "the faults must neither prevent nor miss the creation"


@pytest.mark.parametrize("kept", "abcde")
def test_one_directory_of_a_fixed_list_prevents_a_second_cluster(kept: str) -> None:
    world = World(0, "abcde")
    world.settle()
    others = [address for address in world.all if address != kept]
    for address in others:
        world.restart(address, wipe=True)
    world.settle()
    assert len(world.created) == 1
    assert {world.copies[address].state.stage for address in others} == {CopyStage.SPARE}


def test_a_promise_is_kept_if_the_coordinator_loses_its_directory() -> None:
    """It may have committed, and run the cluster together with the third copy."""
    world = World(0, "abc")
    while world.copies["b"].state.stage is CopyStage.EMPTY:
        for address in "ab":
            world.step(address, loss=0)
    promised = world.copies["b"].state
    world.restart("a", wipe=True)
    world.settle()
    assert (world.copies["b"].state, world.created) == (promised, set())


def test_a_copy_that_may_not_create_a_cluster_prevents_it() -> None:
    world = World(0, "abc")
    world.copies["c"] = world.copies["c"]._replace(may_found=False)
    world.settle()
    assert not world.created


def test_an_empty_copy_does_not_choose_between_two_clusters() -> None:
    others = {one: Greeting(one, CopyState(one, CopyStage.MEMBER, one)) for one in "bc"}
    with pytest.raises(Trouble, match="b and c belong to different clusters"):
        advance(Greeting("a", CopyState("a"), tuple("abc"), 3), others, "new")


A, B, C, D = (Seat(number, address) for number, address in enumerate("abcd"))


@pytest.mark.parametrize(
    ("seats", "spares", "expected"),
    [
        ([A, B, C], "d", None),
        ([A, B, C._replace(away=59)], "d", None),
        ([A, B, C._replace(away=600)], "", None),
        ([A, B, C._replace(away=60)], "d", "remove c"),
        ([A, B], "de", "add d"),
        ([A, B._replace(away=60)], "d", "add d"),
        ([A, B, D._replace(learner=True)], "e", "promote d"),
        ([A, B, D._replace(learner=True, away=10)], "e", "remove d"),
        ([A, B, C._replace(is_lost=True)], "c", "remove c"),
        ([A, B, C._replace(leaves=True)], "", None),
        ([A, B, C._replace(leaves=True)], "d", "add d"),
        ([A, B, C._replace(leaves=True), D], "", "remove c"),
        ([A._replace(leaves=True), B, C, D], "", "transfer leadership to b"),
        ([A, B._replace(away=3), C._replace(leaves=True)], "d", "remove b"),
    ],
)
def test_the_next_change(seats: list[Seat], spares: str, expected: str | None) -> None:
    requests = [Request(one.address, 3, leaves=one.leaves) for one in seats if not one.away]
    requests += [Request(address, 3) for address in spares]
    change = next_change(seats, requests, leader=A.id, patience=60)
    assert (change and f"{change.verb} {change.address}") == expected


@pytest.mark.parametrize(
    ("voters", "running", "expected"),
    [
        ("a", "a1 b3", "a"),
        ("a", "a1 b3 c3", "abc"),
        ("a", "a1- b3", "b"),
        ("a", "a1 b5 c5 d5", "abc"),
        ("abc", "a3 b3 c3 d5", "abc"),
        ("abc", "a3 b3 c3 d5 e5", "abcde"),
        ("abc", "a3- b3 c3 d5", "bcd"),
        ("abcde", "a3- b3 c3 d5 e5", "abcde"),
        ("abcde", "a3 b3 c3 d5 e5", "abcde"),
        ("abcde", "a3 b3 c3 d5 e5-", "abc"),
        ("abcde", "a3 b3 c3 d3 e3", "abc"),
        ("abcde", "a3 b5 c5", "abc"),
        ("abcde", "a5 b5 c5-", "abcde"),
        ("abcde", "d3 b3 c3 a3 e3", "abc"),
        ("abc", "a1 b3- c3-", "a"),
        ("abc", "a3 b3-", "abc"),
        ("abcd", "a5 b5 c5 d5", "abcd"),
        ("abc", "b1 a3- c1", "abc"),
        ("abc", "b1 a1 c1", "a"),
        ("abc", "a3 b3 d5 e5", "abc"),
    ],
)
def test_resizing(voters: str, running: str, expected: str) -> None:
    """``a3-`` is the copy a with ``members=3``, which is leaving. Each lists as many copies as it
    asks for. The first one leads, and voters that are not running have been away for 5 seconds."""
    requests = [Request(w[0], int(w[1]), "abcde"[: int(w[1])], "-" in w) for w in running.split()]
    leaves = {one.address: one.leaves for one in requests}
    members, leader = set(voters), ord(running[0])
    for _ in range(10):
        seats = [
            Seat(ord(one), one, away=0 if one in leaves else 5, leaves=leaves.get(one, False))
            for one in sorted(members)
        ]
        if (change := next_change(seats, requests, leader=leader, patience=60)) is None:
            break
        if change.verb == "transfer leadership to":
            leader = change.id
            continue
        assert change.id != leader
        members ^= {change.address}
        if change.verb == "remove" and leaves.get(change.address):
            requests = [one for one in requests if one.address != change.address]
    assert (change, "".join(sorted(members))) == (None, expected)


@pytest.mark.parametrize(
    ("entries", "error"),
    [
        ("10.0.0.1 10.0.0.2 10.0.0.2:2379", "but the list has 2"),
        ("a:1 a:3 a:9", "the ports of a:1 and a:3 overlap"),
        ("a b http://c", "must be HOST or HOST:PORT"),
        ("127.0.0.1 127.0.0.2 127.0.0.3", 'such as address="127.0.0.1:2379"'),
    ],
)
def test_lists_that_cannot_work(entries: str, error: str) -> None:
    with pytest.raises(Trouble, match=error):
        AddressList(entries.split(), 3).own()
