"""Clusters of real members, and etcdctl's commands to one or all of them."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

from tests.harness.cluster import call, leader_of, move_leader, spawn_added, start_cluster
from tests.harness.ctl import Output, Run, Side
from tests.harness.member import Member, MemberFactory
from tests.harness.rpc import STATUS
from tests.harness.wait import wait_for

SETTLE_SECONDS = 30.0

_PASSING = (b"unhealthy cluster", b"not enough started members", b"in sync with leader")
"""Refusals that members give until they have been together for a while."""


class ClusterSide(Side):
    """A cluster under test. A command goes to all of its members, or, if it begins with ``@`` and
    names (``@a,b``), to those."""

    def __init__(self, make: MemberFactory, binary: Path, etcdctl: Path, folder: Path) -> None:
        super().__init__(etcdctl, None, folder)  # type: ignore[arg-type]  # see `start`
        self.binary = binary
        self.members: dict[str, Member] = {}
        self._make = make

    def plan(self, name: str, binary: Path | None = None) -> Member:
        """Create a member without starting it."""
        member = self._make(binary or self.binary, folder=self.folder / name, name=name)
        self.members[name] = member
        self._known.append((member.endpoint, f"<{name} client>"))
        self._known.append((f"127.0.0.1:{member.peer_port}", f"<{name} peer>"))
        return member

    def start(self, names: str, **binaries: Path) -> Self:
        """Start a new cluster of these members, some of them with another binary."""
        self.member, *_ = start_cluster([self.plan(name, binaries.get(name)) for name in names])
        self.wait_ready()
        return self

    def wait_ready(self) -> None:
        """Wait until all running members are healthy, and learn their IDs."""
        for name, member in self.members.items():
            if member.running:
                member.wait_ready()
                header = call(member, STATUS).header
                self._remember(name, header.member_id)
                self._remember("cluster", header.cluster_id)

    def join(self, name: str) -> None:
        """Start a member that has been added, and wait until it follows the leader."""
        spawn_added(self.members[name], [one for one in self.members.values() if one.running])
        leader_of(self.members.values())

    def wipe(self, name: str) -> None:
        """Kill a member and delete its data."""
        self.members[name].kill()
        shutil.rmtree(self.members.pop(name).data_dir)

    def lead(self, name: str) -> None:
        move_leader(self.members.values(), self.members[name])

    def command(self, args: Sequence[str]) -> list[str]:
        names: Sequence[str] = [name for name, member in self.members.items() if member.running]
        if args[0].startswith("@"):
            names, args = args[0][1:].split(","), args[1:]
        endpoints = ",".join(self.members[name].endpoint for name in names)
        filling = {f"{name}_url": one.peer_url for name, one in self.members.items()} | self.saved
        filled = [arg.format_map(filling) for arg in args]
        return [str(self.etcdctl), f"--endpoints={endpoints}", *filled]

    def settle(self, step: Run) -> Output:
        """The output of a command, again and again until its refusal is none that passes."""

        def lasting() -> Output | None:
            ended = self._run(step)
            passing = any(text in ended[2] for text in _PASSING)
            return None if passing else self._finish(step, ended)

        return wait_for(lasting, f"an end of {step.args}", timeout=SETTLE_SECONDS)


class ClusterPair:
    """The same done to two clusters, with the same answers."""

    def __init__(self, old: ClusterSide, new: ClusterSide) -> None:
        self.sides = (old, new)
        self._pool = ThreadPoolExecutor(2)

    def each(self, work: Callable[[ClusterSide], Any]) -> tuple[Any, Any]:
        """On both at once."""
        old, new = self._pool.map(work, self.sides)
        return old, new

    def play(self, *steps: Run) -> None:
        for step in steps:
            old, new = self.each(lambda side, step=step: side.play(step))  # type: ignore[misc]
            assert new == old, f"etcdctl {' '.join(step.args)}\n{old}\n---\n{new}"

    def settle(self, step: Run) -> None:
        """A command that may have to wait until the members trust each other."""
        old, new = self.each(lambda side: side.settle(step))
        assert new == old, f"etcdctl {' '.join(step.args)}\n{old}\n---\n{new}"
