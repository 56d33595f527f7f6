"""Events that a healthy cluster must get through by itself. Their methods raise AssertionError."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from sim.lifecycle.deployment import Deployment
from sim.lifecycle.members import Members
from sim.lifecycle.operator import Operator
from sim.lifecycle.world import Machine, Process

_SLOW_COPY_SECONDS: Final = 60
_TIMEOUT_SECONDS: Final = 300.0


class Maintenance:
    def __init__(self, members: Members, deployment: Deployment, operator: Operator) -> None:
        self._world, self._rng = members.world, members.world.rng
        self._members, self._deployment, self._operator = members, deployment, operator

    @contextmanager
    def _without_other_faults(self) -> Iterator[tuple[list[Machine], list[Machine]]]:
        """Provide the machines with a member and those without, in random order. Both are empty
        unless the cluster is healthy."""
        world, deployment = self._world, self._deployment
        world.has_faults = False
        world.sleep(world.scenario.dns_lag + 5)
        is_quiet = not world.lookup_seconds and all(
            not machine.side
            and (deployment.is_current(machine) if machine in world.listed else not machine.options)
            for machine in world.machines
        )
        is_healthy = is_quiet and deployment.wait(self._operator.is_healthy, 20)
        machines = self._rng.sample(world.listed, len(world.listed) if is_healthy else 0)
        voters = [machine for machine in machines if machine.process in self._members.running]
        yield voters, [machine for machine in machines if machine not in voters]
        world.has_faults, world.copy_seconds = True, 0

    def _count_members(self) -> tuple[int, int]:
        """Return the number of voters and learners, if there is a leader."""
        logs = [leader.data.log for leader in self._members.list_leaders()]
        return next(((len(one.voters), len(one.members) - len(one.voters)) for one in logs), (0, 0))

    def break_standby(self) -> None:
        """A member is replaced, and returns. One standby cannot get any data, and others slowly."""
        with self._without_other_faults() as (voters, standbys):
            if len(voters) < 3 or not standbys:
                return
            broken = standbys[0]
            broken.firewall = self._rng.choice(["outgoing", "incoming"])
            self._world.copy_seconds = self._rng.choice([0, _SLOW_COPY_SECONDS])
            self._deployment.kill(voters[:1])
            self._deployment.wait(lambda: self._count_members()[1], _TIMEOUT_SECONDS)
            self._deployment.start(voters[:1])
            is_repaired = self._deployment.wait(
                lambda: self._count_members() == (len(voters), 0), _TIMEOUT_SECONDS
            )
            for data in (machine.volume.discarded for machine in self._world.listed):
                is_slow = data and data.copied_seconds and not data.log.last_index
                assert not (is_slow and self._world.copy_seconds), "a slow learner has given way"
            assert is_repaired, "a broken standby keeps the cluster from being repaired"
            broken.firewall = ""

    def hand_over_slowly(self) -> None:
        """One member leaves for good while another one is briefly away."""
        with self._without_other_faults() as (voters, standbys):
            if len(voters) < 3 or not standbys or self._world.scenario.replace_after < 30:
                return
            away, leaving = voters[:2]
            assert away.volume.data is not None
            member = away.volume.data.member
            self._world.copy_seconds = self._rng.choice([0, _SLOW_COPY_SECONDS])
            self._world.scheduler.spawn(None, self._deployment.stop, [leaving])
            self._world.sleep(self._rng.choice([0, self._rng.uniform(0, 8)]))
            self._deployment.kill([away])
            self._world.sleep(self._rng.uniform(3, 10))
            self._deployment.start([away])
            self._world.sleep(25)
            has_majority = self._deployment.wait(self._members.list_leaders, _TIMEOUT_SECONDS)
            assert has_majority, "the cluster needs a recovery, although two members have data"
            assert member not in self._members.removed, "a member was replaced too early"
            self._deployment.start([leaving])

    def delete_release(self) -> None:
        """All nodes want to restart, because their installations are gone."""

        def restart(process: Process) -> None:
            assert process.node is not None
            while True:
                self._world.sleep(self._rng.random())
                with process.node.announce_restart() as blocker:
                    if not blocker:
                        self._world.sleep(self._rng.random())
                        self._world.exit(0)

        with self._without_other_faults() as (voters, standbys):
            old = [machine.process for machine in (*voters, *standbys) if machine.process]
            for process in old:
                self._world.scheduler.spawn(process, restart, process)

            def is_done() -> bool:
                running = [one.process for one in voters if one.process in self._members.running]
                down = len(voters) - sum(bool(one and one.is_alive) for one in running)
                assert down <= 1, "two members have restarted at once"
                return not any(process.is_alive for process in old)

            assert self._deployment.wait(is_done, _TIMEOUT_SECONDS), "a node does not restart"
