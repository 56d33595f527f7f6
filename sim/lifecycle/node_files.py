"""A node's directory and its application."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from kvorum._hosting.attachment import reports
from kvorum._hosting.attachment.ipc import JoinOptions
from kvorum._hosting.autocluster.bootstrap_protocol import PersistentNodeState
from kvorum._hosting.autocluster.identity import KnownCluster
from kvorum._hosting.autocluster.node_directory import NodeDirectory
from kvorum._hosting.daemon.attached_app_processes import AttachedAppProcesses
from kvorum._hosting.provisioning.recovery_files import RecoveryFiles
from sim.lifecycle.checker import Checker
from sim.lifecycle.world import Volume, World


def _ignore(*_: object, **__: object) -> None:
    pass


def _deny(_: object) -> bool:
    return False


class _Recovery(RecoveryFiles):
    finish, is_running = _ignore, _deny

    def __init__(self, volume: Volume) -> None:
        self._volume = volume

    def read_token(self) -> str:
        return self._volume.data.recovered_as if self._volume.data else ""


class Directory(NodeDirectory):
    lock = check_empty = check_own_data = save_access = update_access = _ignore
    save_secret_problem = _ignore
    is_deleted = _deny

    def __init__(self, world: World, checker: Checker) -> None:
        super().__init__("/volume")
        self._world, self._checker, self._volume = world, checker, world.process.machine.volume
        self.recovery = _Recovery(self._volume)

    def _join_path(self, *names: str) -> str:
        return "/".join((self.path, *names))

    def read_local_id(self) -> str:
        return ""

    def load_state(self) -> PersistentNodeState | None:
        return self._volume.state

    def save_state(self, state: PersistentNodeState) -> None:
        self._checker.on_save_state(self._volume, state)
        self._volume.state = state
        self._world.trace(f"saves {state.name} {state.stage.name} {state.cluster[::8]}")
        self._world.maybe_crash()

    def load_cluster(self) -> KnownCluster:
        return self._volume.known

    def save_cluster(self, cluster: KnownCluster) -> None:
        self._volume.known = cluster
        self._world.maybe_crash()

    def has_wal(self) -> bool:
        return bool(self._volume.data and self._volume.data.has_wal)

    def read_log_end(self) -> tuple[int, ...]:
        data = self._volume.data
        return (data.cluster, 0, data.log.last_index) if data else ()

    def measure_progress(self) -> tuple[int, int]:
        data = self._volume.data
        return (data.copied_seconds, data.log.last_index) if data else (0, 0)

    def has_served(self) -> bool:
        return bool(self._volume.data and self._volume.data.has_served)

    def has_any_data(self) -> bool:
        return bool(self._volume.data or self._volume.discarded)

    def quarantine_data(self) -> None:
        if (volume := self._volume).data:
            self._checker.on_discard(volume)
            volume.discarded, volume.data = volume.data, None

    def install_credentials(self, secrets: Sequence[str], *, is_bound: bool) -> str:
        return secrets[0]

    def save_config(self, settings: dict[str, Any], backup_to: str) -> None:
        self._world.process.config = settings


class Application(AttachedAppProcesses[JoinOptions]):
    """One application that has passed ``wait=False``."""

    listen = report_serving = _ignore

    def __init__(self, world: World) -> None:
        self._world, self._machine = world, world.process.machine
        self.options = world.process.options

    @property
    def is_leaving(self) -> bool:
        return self._machine.options is None

    def wait_until_all_left(self, timeout: float) -> None:
        self._world.sleep(self._world.rng.uniform(0.5, 2))

    def report_activity(self, activity: str) -> None:
        if self._machine.reason == "starting":
            self._machine.reason = activity

    def report_waiting(self, reason: str) -> None:
        if reason != self._machine.reason:
            self._world.trace(f"says: {reason or 'ready'}")
            self._machine.reason = reason

    def report(self, report: reports.Report) -> None:
        machine = self._machine
        match report:
            case reports.Cluster(token) if machine.options:
                machine.options = replace(machine.options, cluster=token)
            case reports.Refused(text) | reports.Failed(text):
                self.report_waiting(text)
            case reports.Lost(text):
                self.report_waiting(text)
                machine.options = None
            case reports.Warn(text):
                self._world.trace(f"warning: {text}")
                machine.warning = text
            case reports.Changed(text) | reports.Restart(text):
                self._world.trace(text)
            case _:
                pass
