"""Replaces the classes through which a node reaches its files, its peers and its application."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any

from kvorum.autocluster.bootstrap_protocol import (
    OTHER_SECRET,
    NodeStatusMessage,
    PeerStatuses,
    PersistentNodeState,
)
from kvorum.autocluster.identity import KnownCluster
from kvorum.autocluster.status_exchange import NodeStatusExchanger
from kvorum.embed.app import reports
from kvorum.net.urls import URL
from kvorum.provisioning.member_dir import MemberDir
from sim.lifecycle.checker import Checker
from sim.lifecycle.world import World


def ignore(*_: object, **__: object) -> None:
    pass


class Directory(MemberDir):
    """For `NodeDirectory` and `RecoveryFiles`."""

    lock = check_empty = save_access = update_access = finish = ignore
    is_running = is_deleted = ignore

    def __init__(self, world: World, checker: Checker, _: object) -> None:
        super().__init__("/volume")
        self._world, self._checker, self._volume = world, checker, world.process.machine.volume
        self.recovery = self

    def _join_path(self, *names: str) -> str:
        return "/".join((self.path, *names))

    def read_local_id(self) -> str:
        return ""

    def read_token(self) -> str:
        return self._volume.data.recovered_as if self._volume.data else ""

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

    def has_served(self) -> bool:
        return bool(self._volume.data and self._volume.data.has_served)

    def has_any_data(self) -> bool:
        return bool(self._volume.data or self._volume.discarded)

    def quarantine_data(self) -> None:
        if (volume := self._volume).data:
            self._checker.on_discard(volume)
            volume.discarded, volume.data = volume.data, None

    def save_config(self, settings: dict[str, Any], *_: object) -> None:
        self._world.process.config = settings


class StatusClient:
    close_unused = ignore

    def __init__(self, world: World, *_: object) -> None:
        self._world = world

    def exchange(self, address: str, own: NodeStatusMessage) -> NodeStatusMessage | str:
        world = self._world
        if world.has_faults and world.rng.random() < 0.2:
            world.sleep(world.rng.random() / 2)  # the statuses are from different moments
        target = world.connect(world.process, address)
        if target is None or target.node is None:
            return "is not responding"
        if not target.trusts(world.process):
            return OTHER_SECRET
        status = target.node.exchanger.respond(own)
        if status.address != address:
            return f"calls itself {status.address}"
        is_listed_server = status.serves and address in own.view
        world.process.seen[target] = status.cluster_id if is_listed_server else 0
        return status


class Event(threading.Event):
    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world

    def wait(self, timeout: float | None = None) -> bool:
        assert timeout is not None
        deadline = self._world.now + timeout
        while not self.is_set() and self._world.now < deadline:
            self._world.sleep(1)
        return self.is_set()


class Exchanger(NodeStatusExchanger):
    def __init__(self, world: World, _: object, url: URL, get_status: Any) -> None:
        self._world, self._get_status, self._lock = world, get_status, threading.Lock()
        self._standbys, self.successor = {}, None
        self.callback_needed = Event(world)
        self._client: Any = StatusClient(world)
        self._pool: Any = SimpleNamespace(map=map)
        world.process.node, world.process.listen_host = get_status.__self__, url.host

    def exchange_with_all(self, addresses: Iterable[str]) -> PeerStatuses:
        self._world.process.seen = {}
        return super().exchange_with_all(addresses)


class Lookup:
    def __init__(self, world: World, host: str) -> None:
        self._world, self.host = world, host
        self.results = [(0, (ip,)) for ip in world.resolve(world.process.machine, host)]
        self._done_at = world.now + (0 if host[0].isdigit() else world.lookup_seconds)

    def wait(self) -> None:
        if self._done_at > self._world.now:
            self._world.sleep(self._done_at - self._world.now)


class Application:
    """For `AttachedAppProcesses`, with one application that has passed ``wait=False``."""

    listen = report_serving = ignore

    def __init__(self, world: World) -> None:
        self._world, self._machine = world, world.process.machine
        self.options = world.process.options
        self.is_member_needed: Callable[[], bool] = lambda: False

    @property
    def is_leaving(self) -> bool:
        return self._machine.options is None

    def wait_until_all_left(self, _: float) -> None:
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
                machine.options = machine.options._replace(cluster=token)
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
