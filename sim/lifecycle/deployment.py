"""Starts and stops the applications, with the settings that the operator has chosen last."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from kvorum._hosting.attachment.ipc import HANDOVER_SECONDS, JoinOptions
from kvorum._hosting.autocluster.__main__ import run_node
from kvorum._hosting.autocluster.local_node import LocalNode
from kvorum._hosting.daemon.attached_app_processes import (
    AttachedAppProcesses,
    run_and_report_errors,
)
from kvorum._hosting.provisioning.errors import SetupError
from sim.lifecycle.node_files import Application
from sim.lifecycle.node_io import SimulatedIO
from sim.lifecycle.recovery import Recovery
from sim.lifecycle.world import SERVICE_NAME, Machine, Process, World


class Deployment:
    def __init__(self, world: World, io: SimulatedIO, recovery: Recovery) -> None:
        self._io, self._recovery = io, recovery
        self._world, self.members = world, world.scenario.members
        self.secrets = world.rng.choice([["old"], ["old", "new"]])
        self.create = True
        self.resize(self.members)
        world.records = world.get_true_records()

    def resize(self, members: int) -> None:
        world, self.members = self._world, members
        size = members + world.scenario.standbys
        if world.scenario.listing == "one name":
            size = min(size, 2 * members - 1)  # with more, nodes refuse to create a cluster
        world.listed = world.machines[:size]
        world.update_dns()

    def make_options(self) -> JoinOptions:
        scenario, listed = self._world.scenario, self._world.listed
        # A single host name counts as a name for all instances.
        uses_names = scenario.listing == "names" and len(listed) > 1
        entries = [machine.name if uses_names else machine.ip for machine in listed]
        archive = "file:///archive" if scenario.has_backups else ""
        return JoinOptions(
            instances=[SERVICE_NAME] if scenario.listing == "one name" else entries,
            secret=self.secrets[0],
            data_dir="/volume",
            address="",
            members=self.members,
            replace_after=scenario.replace_after,
            handover=HANDOVER_SECONDS,
            create=self.create,
            fallback_secrets=self.secrets[1:],
            backup_to=archive,
            restore_from=archive,
        )

    def is_current(self, machine: Machine) -> bool:
        return bool(machine.options and replace(machine.options, cluster="") == self.make_options())

    def start(self, machines: Iterable[Machine]) -> None:
        for machine in machines:
            if machine.options is None:
                self._world.trace(f"start {machine.name} at {machine.ip}")
                machine.options, machine.reason = self.make_options(), "starting"

    def kill(self, machines: Iterable[Machine]) -> None:
        for machine in machines:
            self._world.trace(f"stop {machine.name}")
            machine.options, machine.reason, machine.warning = None, "stopped", ""
            if machine.process:
                machine.process.is_alive = False

    def stop(self, machines: list[Machine]) -> None:
        """Stop normally, after a handover."""

        def is_needed(machine: Machine) -> bool:
            process = machine.process
            return bool(
                process and process.is_alive and process.node and process.node.is_member_needed()
            )

        for machine in machines:
            machine.options = None
        self.wait(lambda: not any(map(is_needed, machines)), self.make_options().handover)
        self.kill(machines)

    def supervise(self) -> None:
        """Keep a process running for each application."""
        world = self._world
        while True:
            world.sleep(0.5)
            for machine in world.machines:
                if machine.options and not (machine.process and machine.process.is_alive):
                    machine.reason = machine.reason or "starting"
                    machine.process = Process(machine, machine.options)
                    world.scheduler.spawn(machine.process, self._run_process)

    def _run_process(self) -> None:
        self._world.sleep(self._world.rng.random())
        self._world.exit(run_and_report_errors(Application(self._world), self._run_node))

    def _run_node(self, apps: AttachedAppProcesses[JoinOptions]) -> int:
        node = self._world.process.node = LocalNode(apps, self._io)
        return run_node(node)

    def wait(self, condition: Callable[[], object], seconds: float) -> bool:
        deadline = self._world.now + seconds
        while not condition() and self._world.now < deadline:
            self._world.sleep(0.5)
        return bool(condition())

    def recover(self, machine: Machine) -> str:
        """Run ``kvorumctl recover --yes``, and return its error."""
        scheduler = self._world.scheduler
        scheduler.owner = Process(machine, self.make_options())
        try:
            self._recovery.run()
        except SetupError as error:
            self._world.trace(f"recover: {error}")
            return str(error)
        else:
            self._world.trace("recovered")
            return ""
        finally:
            scheduler.owner = None
