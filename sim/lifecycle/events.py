"""What happens to a cluster in its life."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from typing import Final

from sim.lifecycle.archive import Archive
from sim.lifecycle.deployment import Deployment
from sim.lifecycle.maintenance import Maintenance
from sim.lifecycle.world import IPS, Machine, Volume, World

_SECRET_STEPS: Final = (["old"], ["old", "new"], ["new", "old"], ["new"])


class Events:
    def __init__(
        self, world: World, deployment: Deployment, archive: Archive, maintenance: Maintenance
    ) -> None:
        self._maintenance = maintenance
        self._world, self._deployment, self._archive = world, deployment, archive
        self._rng = world.rng
        self.happened: list[str] = []

    def run(self) -> None:
        """Each run draws from a few kinds of events, so that they repeat and combine."""
        kinds: list[Callable[[], None]] = [
            *(self.restart, self.shut_down, self.move, self.move, self.swap_volumes),
            *(self.lose_volumes, self.lose_volumes, self.lose_volumes_in_turn, self.lose_log),
            *(self.toggle_mounts, self.forget_mounts, self.copy_volume, self.toggle_partition),
            *(self.toggle_slow_dns, self.toggle_archive, self.resize, self.change_secret),
            *(self.unlist, self.forbid_creation, self.recover, self.roll_back),
            *(self._maintenance.break_standby, self._maintenance.hand_over_slowly),
            *(self._maintenance.delete_release, self.lose_volumes_while_secret_changes),
        ]
        self._deployment.start(self._world.listed)
        chosen = self._rng.sample(kinds, self._rng.randint(1, 5))
        for event in self._rng.choices(chosen, k=self._rng.randint(1, 6)):
            self._pause()
            self._world.trace(f"EVENT {event.__name__}")
            self.happened.append(event.__name__)
            event()
        self._world.sleep(self._rng.uniform(0, 5))

    def _pause(self) -> None:
        """Wait for the cluster to settle, or interrupt it at any step."""
        running = [machine for machine in self._world.listed if machine.options]
        seconds = self._rng.choice([20, self._rng.uniform(0, 10)])
        self._deployment.wait(lambda: not any(machine.reason for machine in running), seconds)
        self._world.sleep(self._rng.uniform(0, 2))

    def _stop_some(self) -> list[Machine]:
        listed, rng = self._world.listed, self._rng
        machines = rng.sample(listed, rng.choice([1, len(listed), rng.randint(1, len(listed))]))
        if rng.random() < 0.3:
            self._deployment.stop(machines)
        else:
            self._deployment.kill(machines)
        return machines

    def _replace_volumes(self, machines: list[Machine]) -> None:
        self._deployment.kill(machines)
        for machine in machines:
            machine.volume = Volume()
        self._deployment.start(machines)

    def restart(self) -> None:
        self._stop_some()
        self._deployment.start(self._world.listed)

    def shut_down(self) -> None:
        self._stop_some()

    def move(self) -> None:
        machines = self._stop_some()
        taken = {machine.ip for machine in self._world.machines if machine not in machines}
        ips = self._rng.sample([ip for ip in IPS if ip not in taken], len(machines))
        for machine, ip in zip(machines, ips, strict=True):
            machine.ip = ip
        self._world.update_dns()
        self._deployment.start(machines)

    def swap_volumes(self) -> None:
        machines = self._stop_some()
        volumes = self._rng.sample([machine.volume for machine in machines], len(machines))
        for machine, volume in zip(machines, volumes, strict=True):
            machine.volume = volume
        self._deployment.start(machines)

    def lose_volumes(self) -> None:
        self._replace_volumes(self._stop_some())

    def lose_volumes_in_turn(self) -> None:
        last, *others = self._rng.sample(self._world.listed, len(self._world.listed))
        self._replace_volumes(others)
        self._world.sleep(self._rng.uniform(0, 8))
        self._replace_volumes([last])

    def lose_log(self) -> None:
        machine = self._rng.choice(self._world.listed)
        if (state := machine.volume.state) and not state.proposal and machine.volume.data:
            self._deployment.kill([machine])
            machine.volume.data.has_wal = False
            self._deployment.start([machine])

    def toggle_mounts(self, machines: list[Machine] | None = None) -> None:
        """Start without the volumes, or get them back late."""
        machines = machines or self._stop_some()
        self._deployment.kill(machines)
        for machine in machines:
            if machine.unmounted:
                machine.volume, machine.unmounted = machine.unmounted, None
            else:
                machine.volume, machine.unmounted = Volume(), machine.volume
        self._deployment.start(machines)

    def forget_mounts(self) -> None:
        """Deploy without the volumes by mistake, and then undo that."""
        listed = self._world.listed
        machines = self._rng.choice([listed, [one for one in listed if one.volume.data]]) or listed
        self.toggle_mounts(machines)
        self._pause()
        self.toggle_mounts(machines)

    def roll_back(self) -> None:
        """Return some volumes to a snapshot, which may be from before a handover."""
        listed, rng = self._world.listed, self._rng
        snapshots = {machine: deepcopy(machine.volume) for machine in listed}
        restarted = [rng.choice([one for one in listed if one.volume.data] or listed)]
        self._deployment.stop(restarted)
        self._deployment.start(listed)
        self._pause()
        stopped = self._stop_some()
        for machine in rng.choice([restarted, restarted, stopped]):
            self._deployment.kill([machine])
            self._world.trace(f"roll back {machine.name}")
            machine.volume = snapshots[machine]
            machine.volume.is_rolled_back = True
        self._deployment.start(listed)

    def copy_volume(self) -> None:
        if len(self._world.listed) > 1:
            source, target = self._rng.sample(self._world.listed, 2)
            self._deployment.kill([target])
            target.volume = deepcopy(source.volume)
            target.volume.is_copy = source.volume.state is not None
            self._deployment.start([target])

    def toggle_partition(self) -> None:
        is_split = any(machine.side for machine in self._world.machines)
        for machine in self._world.machines:
            machine.side = 0 if is_split else self._rng.randrange(2)

    def toggle_slow_dns(self) -> None:
        self._world.lookup_seconds = 0 if self._world.lookup_seconds else 5

    def toggle_archive(self) -> None:
        self._archive.is_reachable = not self._archive.is_reachable

    def _roll_out(self) -> None:
        """Restart one instance after the other. The next event may come before the last one."""
        for machine in self._world.listed:
            if not self._deployment.is_current(machine):
                self._deployment.stop([machine])
                self._deployment.start([machine])
                self._deployment.wait(lambda: not machine.reason, 8)  # noqa: B023
                if self._rng.random() < 0.2:
                    return

    def resize(self) -> None:
        deployment, before = self._deployment, self._world.listed
        deployment.resize(self._rng.choice([1, 5]) if deployment.members == 3 else 3)
        deployment.start(self._world.listed)
        self._pause()
        self._roll_out()
        deployment.stop([machine for machine in before if machine not in self._world.listed])

    def unlist(self) -> None:
        """Take the first instance off the list. It keeps running, perhaps cut off from the rest."""
        world = self._world
        if len(world.listed) > self._deployment.members:
            world.listed[0].side = self._rng.randrange(2)
            world.listed = world.listed[1:]
            world.update_dns()
            self._roll_out()

    def _choose_next_secrets(self) -> None:
        deployment = self._deployment
        step = _SECRET_STEPS.index(deployment.secrets)
        if all(map(deployment.is_current, self._world.listed)) and step + 1 < len(_SECRET_STEPS):
            deployment.secrets = _SECRET_STEPS[step + 1]

    def change_secret(self) -> None:
        self._choose_next_secrets()
        self._roll_out()

    def lose_volumes_while_secret_changes(self) -> None:
        first, *others = self._rng.sample(self._world.listed, len(self._world.listed))
        self._replace_volumes(others)
        self._choose_next_secrets()
        self._replace_volumes([first])

    def forbid_creation(self) -> None:
        self._deployment.create = False

    def recover(self) -> None:
        """The operator is careless, but does not lie about members that cannot be reached."""
        world, machine = self._world, self._rng.choice(self._world.listed)
        is_split = any(one.side for one in world.machines)
        is_settled = all(
            one.process
            and one.process.node
            and one.process.is_alive
            and one.process.node.runtime.view
            for one in world.listed
        )
        if (
            is_settled
            and not is_split
            and world.records == world.get_true_records()
            and machine.volume.data
        ):
            self._deployment.recover(machine)
