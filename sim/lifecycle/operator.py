"""Ends the faults, and then follows the instances' advice, to the letter, until all are ready."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from kvorum._hosting.autocluster.bootstrap_protocol import get_directory_id
from kvorum._hosting.autocluster.identity import STALE_DNS_SECONDS
from sim.lifecycle.archive import Archive
from sim.lifecycle.checker import Checker
from sim.lifecycle.deployment import Deployment
from sim.lifecycle.members import Members
from sim.lifecycle.world import Machine, Volume

PATIENCE_SECONDS: Final = 15.0
"""The operator acts once no reason has changed for this much longer than ``replace_after``."""
MAX_WAIT_SECONDS: Final = 2 * STALE_DNS_SECONDS
MAX_STEPS: Final = 12
_HARMLESS_EVENTS: Final = {
    *("restart", "shut_down", "move", "swap_volumes", "change_secret"),
    *("toggle_partition", "toggle_slow_dns", "toggle_archive"),
    *("break_standby", "hand_over_slowly", "delete_release"),
}


def _lacks_coordinator(volume: Volume, volumes: list[Volume]) -> bool:
    """Whether this volume has agreed to create the first cluster, but the one that decides is gone.
    It may have the cluster's data."""
    state = volume.state
    if not (state and state.proposal) or state.cluster:
        return False
    directories = {get_directory_id(other.state.name) for other in volumes if other.state}
    return get_directory_id(state.proposal.nodes[0][1]) not in directories


class Operator:
    """Its methods raise AssertionError."""

    def __init__(
        self, members: Members, deployment: Deployment, archive: Archive, checker: Checker
    ) -> None:
        self._world, self._members, self._deployment = members.world, members, deployment
        self._archive, self._checker = archive, checker
        self.steps: list[str] = []

    def run(self, events: list[str]) -> None:
        self._end_faults()
        while not self._wait_until_healthy():
            if self._checker.is_void:
                return
            waiting = [machine for machine in self._world.listed if machine.reason]
            reasons = "".join(f"\n  {one.name}: {one.reason}" for one in waiting)
            assert not _HARMLESS_EVENTS.issuperset(events), f"it did not return by itself:{reasons}"
            assert not self._should_have_restored(), f"it did not restore by itself:{reasons}"
            assert len(self.steps) < MAX_STEPS, f"the advice does not work: {self.steps}{reasons}"
            candidates = self._world.rng.sample(self._world.listed, len(self._world.listed))
            if not self._members.list_leaders():
                del candidates[1:]  # every instance must know what to do
            assert any(map(self._follow_advice, candidates)), (
                f"{candidates[0].name} gives no advice:{reasons}"
            )
        if _HARMLESS_EVENTS.issuperset(events) and not self._world.scenario.standbys:
            assert not any(log.removed for log in self._checker.latest.values()), "members changed"

    def _end_faults(self) -> None:
        world = self._world
        world.trace("THE FAULTS END")
        world.has_faults, world.lookup_seconds, self._archive.is_reachable = False, 0, True
        world.records = world.get_true_records()
        for machine in world.machines:
            machine.side = 0
            if world.rng.random() < 0.5:
                machine.unmounted = None  # it is lost for good
        self._deployment.stop([one for one in world.machines if one not in world.listed])
        self._restart([one for one in world.listed if not self._deployment.is_current(one)])

    def is_healthy(self) -> bool:
        if any(machine.reason for machine in self._world.listed):
            return False
        leaders = self._members.list_leaders()
        if len(leaders) != 1:
            return False
        log, followers = leaders[0].data.log, self._members.list_followers(leaders[0])
        urls = {one.process.config["initial-advertise-peer-urls"] for one in followers}
        is_complete = len(log.voters) == self._deployment.members
        return is_complete and urls == {member.peer_urls[0] for member in log.members}

    def _wait_until_healthy(self) -> bool:
        world, seen = self._world, set[tuple[str, str]]()
        started_at = changed_at = world.now
        patience = PATIENCE_SECONDS + world.scenario.replace_after
        while world.now < min(changed_at + patience, started_at + MAX_WAIT_SECONDS):
            world.sleep(1)
            if self.is_healthy():
                return True
            reasons = {(machine.name, machine.reason) for machine in world.listed}
            if reasons - seen or any("If that lasts" in reason for _, reason in reasons):
                changed_at = world.now
            seen |= reasons
        return False

    def _should_have_restored(self) -> bool:
        """Whether the first cluster is gone, and its backups and all its machines are there."""
        volumes = [machine.volume for machine in self._world.listed]
        addresses = {volume.state.address for volume in volumes if volume.state}
        return (
            self._deployment.create
            and len(self._checker.latest) == 1
            and bool(self._archive.clusters)
            and all(
                not (volume.data or volume.discarded or volume.is_copy)
                and volume.known.id in (0, *self._archive.clusters)
                and addresses.issuperset(member.address for member in volume.known.members)
                and not _lacks_coordinator(volume, volumes)
                for volume in volumes
            )
            and len({volume.state.cluster for volume in volumes if volume.state}) == 1
        )

    def _follow_advice(self, machine: Machine) -> bool:
        advice = machine.reason or machine.warning
        assert "delete" not in advice or not machine.volume.data, f"it deletes data: {advice}"
        actions: dict[str, Callable[..., object]] = {
            r"duplicate.*empty directory": self._remove_copies,
            r"mount it": self._mount_volumes,
            r"lines of history": self._choose_line,
            r"move /volume/data to another place": self._move_data,
            r"replaced this one, move /volume away": self._keep_one_cluster,
            r"keep the old one instead, move /volume away": self._keep_old_cluster,
            r"belong to different clusters": self._keep_one_cluster,
            r"(\S+) still has a database.*move its data directory away": self._move_directory,
            r"kvorumctl recover`(?: on (\S+\d))?": self._recover,
            r"stop all instances, move their directories away": self._start_over,
            r"move that directory away to": self._start_over,
            r"create=False": self._allow_creation,
            r"replaced by a new one: restart the program": self._restart_program,
            r"run `kvorumctl doctor` on (\S+\d)": self._ask,
        }
        for pattern, action in actions.items():
            if (match := re.search(pattern, advice)) and action(machine, *match.groups()) is None:
                self._world.trace(f"FOLLOWED {machine.name}'s advice: {action.__name__}")
                self.steps.append(action.__name__.strip("_"))
                return True
        return False

    def _find(self, address: str) -> Machine:
        return next(
            one
            for one in self._world.listed
            if one.volume.state and one.volume.state.address == address
        )

    def _restart(self, machines: list[Machine], *, empty: bool = False) -> None:
        self._deployment.kill(machines)
        for machine in machines if empty else ():
            machine.volume = Volume()
        self._deployment.start(machines)

    # Each action returns why it does not apply, or None.

    def _ask(self, machine: Machine, address: str) -> str | None:
        other = self._find(address)
        return None if other is not machine and self._follow_advice(other) else "no advice"

    def _remove_copies(self, _: Machine) -> str | None:
        copies = [machine for machine in self._world.listed if machine.volume.is_copy]
        self._restart(copies, empty=True)
        return None if copies else "they are gone"

    def _mount_volumes(self, _: Machine) -> str | None:
        machines = [one for one in self._world.listed if one.unmounted and not one.volume.data]
        self._restart(machines)
        for machine in machines:
            assert machine.unmounted is not None
            machine.volume, machine.unmounted = machine.unmounted, None
        return None if machines else "all are mounted"

    def _choose_line(self, _: Machine) -> None:
        self._checker.on_choice(self._archive.choose_line())

    def _move_data(self, machine: Machine) -> None:
        assert self._members.list_leaders(), "it gives up data although no cluster serves"
        machine.volume.data = None

    def _move_directory(self, _: Machine, address: str) -> None:
        self._restart([self._find(address)], empty=True)

    def _keep_old_cluster(self, machine: Machine) -> None:
        assert self._members.list_leaders(), "it gives up data although no cluster serves"
        self._restart([machine], empty=True)

    def _keep_one_cluster(self, _: Machine) -> str | None:
        """Keep the newest cluster that serves, or else the newest one with data."""
        order, leaders = list(self._checker.latest), self._members.list_leaders()

        def rank(machine: Machine) -> tuple[bool, int]:
            data = machine.volume.data
            serves = any(leader.data is data for leader in leaders)
            return serves, order.index(data.cluster) if data else -1

        tokens = {
            machine: state.cluster
            for machine in self._world.listed
            if (state := machine.volume.state) and state.cluster
        }
        kept = tokens[max(tokens, key=rank)]
        others = [machine for machine, token in tokens.items() if token != kept]
        self._restart(others, empty=True)
        return None if others else "there is only one"

    def _recover(self, machine: Machine, address: str | None) -> None:
        survivor = self._find(address) if address else machine
        error = self._deployment.recover(survivor)
        if better := re.match(r"(\S+)-\w+ has more recent data", error):
            self._recover(machine, better[1])
        elif "Stop it, and move /volume away" in error:
            self._restart([survivor], empty=True)
        else:
            assert not error, f"{machine.reason}, but: {error}"

    def _start_over(self, machine: Machine) -> None:
        intact = [one for one in self._world.listed if one.volume.data and one.volume.data.has_wal]
        assert not intact, f"{intact[0].name} has data, but {machine.name} says: {machine.reason}"
        self._restart(self._world.listed, empty=True)

    def _allow_creation(self, _: Machine) -> None:
        self._deployment.create = True
        self._restart(self._world.listed)

    def _restart_program(self, machine: Machine) -> None:
        self._restart([machine])
