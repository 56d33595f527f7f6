"""The I/O of all nodes. Each call acts for the process of the current thread."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from threading import Event
from typing import NoReturn

from kvorum._hosting.assembly.peer_locator import Locate
from kvorum._hosting.attachment.ipc import JoinOptions
from kvorum._hosting.autocluster.bootstrap_protocol import (
    OTHER_SECRET,
    NodeStatusMessage,
    PeerStatuses,
)
from kvorum._hosting.autocluster.node_addresses import ResolvedAddress
from kvorum._hosting.autocluster.node_directory import NodeDirectory
from kvorum._hosting.autocluster.node_io import NodeClient, NodeIO
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._hosting.provisioning.archive_restore import RestorePlan
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._member.bootstrap.initial_cluster import InitialCluster, build_initial_cluster
from kvorum._member.membership import ClusterMember
from kvorum._member.server.errors import MemberRemovedError
from kvorum._wire.net.urls import URL
from sim.lifecycle.archive import Archive
from sim.lifecycle.checker import Checker
from sim.lifecycle.members import TICK_SECONDS, Client, Members, RunningMember
from sim.lifecycle.node_files import Directory
from sim.lifecycle.world import DEBIAN_LOOPBACK, Log, MemberData, Volume


class SimulatedIO(NodeIO):
    def __init__(self, members: Members, archive: Archive, checker: Checker) -> None:
        self._members, self._archive, self._checker = members, archive, checker
        self._world = members.world

    @property
    def _volume(self) -> Volume:
        return self._world.process.machine.volume

    # The process and its clock

    def now(self) -> float:
        return self._world.now

    def sleep(self, seconds: float) -> None:
        # Polling more slowly than a real node saves time, and varies the order of events.
        self._world.sleep(max(seconds, self._world.rng.uniform(0.3, 2)))

    def wait(self, event: Event, seconds: float) -> None:
        deadline = self._world.now + seconds
        while not event.is_set() and self._world.now < deadline:
            self._world.sleep(1)

    def start_thread(self, name: str, function: Callable[[], object]) -> None:
        if name == "membership-controller":
            self._checker.on_member_start(self._world.process)
        self._world.scheduler.spawn(self._world.process, function)

    def exit(self, code: int) -> NoReturn:
        self._world.exit(code)

    def log(self, level: str, message: str, **fields: object) -> None:
        if level == "warn":
            self._world.trace(f"{message} {fields}")

    def make_token(self, size: int) -> str:
        return self._world.rng.randbytes(size).hex()

    def open_directory(self, path: str) -> NodeDirectory:
        return Directory(self._world, self._checker)

    # DNS

    def get_hostname(self) -> str:
        world = self._world
        return world.process.machine.name if world.scenario.has_listed_hostnames else "container"

    def is_local_address(self, ip: str) -> bool:
        return ip in (self._world.process.machine.ip, DEBIAN_LOOPBACK)

    def resolve_hosts(self, hosts: Sequence[str]) -> list[list[str]]:
        world = self._world
        results = [sorted(world.resolve(world.process.machine, host)) for host in hosts]
        if world.lookup_seconds and not all(host[0].isdigit() for host in hosts):
            world.sleep(world.lookup_seconds)
        return results

    def find_source_address(self, target: ResolvedAddress) -> str:
        return f"{self._world.process.machine.ip}:2379"

    # Other nodes and members

    def serve_status(
        self,
        member_dir: NodeDirectory,
        name: str,
        listen_url: URL,
        respond: Callable[[NodeStatusMessage], NodeStatusMessage],
    ) -> None:
        self._world.process.listen_host = listen_url.host

    def exchange_statuses(self, addresses: Sequence[str], own: NodeStatusMessage) -> PeerStatuses:
        self._world.process.seen = {}
        return self.call_nodes(addresses, own)

    def call_nodes(self, addresses: Sequence[str], own: NodeStatusMessage) -> PeerStatuses:
        return {address: self._call_node(address, own) for address in addresses}

    def _call_node(self, address: str, own: NodeStatusMessage) -> NodeStatusMessage | str:
        world = self._world
        if world.has_faults and world.rng.random() < 0.2:
            world.sleep(world.rng.random() / 2)  # the statuses are from different moments
        target = world.connect(world.process, address)
        if target is None or target.node is None:
            return "is not responding"
        if not target.trusts(world.process):
            return OTHER_SECRET
        status = target.node.respond(own)
        if status.address != address:
            return f"calls itself {status.address}"
        is_listed_server = status.serves and address in own.view
        world.process.seen[target] = status.cluster_id if is_listed_server else 0
        return status

    def connect(self, access: AdminConnectionSettings, targets: list[str]) -> NodeClient:
        return Client(self._members, targets)

    # The member and its backups

    def _pause(self) -> None:
        self._world.sleep(self._world.rng.random())
        self._world.maybe_crash()

    def secure_new_cluster(
        self,
        member_dir: NodeDirectory,
        access: AdminConnectionSettings,
        settings: Mapping[str, str],
        locate: Locate,
    ) -> None:
        config = self._world.process.config
        if self._volume.data is None:
            token = config["initial-cluster-token"]
            cluster = build_initial_cluster(config["initial-cluster"], config["name"], token)
            log = Log(1, members=tuple(cluster.initial_members()))
            self._volume.data = MemberData(cluster.cluster_id, cluster.local_id, log)
            self._checker.on_founding(self._volume.data, "", None)
        if self._run(is_private=True).is_removed:
            raise MemberRemovedError

    def plan_restore(
        self, member_dir: NodeDirectory, options: JoinOptions, remembered: int
    ) -> RestorePlan | None:
        return self._archive.plan_restore(remembered)

    def check_archive_unused(self, url: str) -> None:
        if self._archive.list_clusters():
            raise SetupError("the archive has backups")

    def hash_password(self, password: str, token: str) -> str:
        return password

    def restore(
        self,
        member_dir: NodeDirectory,
        options: JoinOptions,
        plan: RestorePlan,
        cluster: InitialCluster,
        password_hash: str,
    ) -> None:
        self._pause()
        source = self._archive.download(plan, cluster.cluster_id)
        members, removed = tuple(cluster.initial_members()), source.removed | {plan.cluster}
        log = Log(1, plan.first_revision, source.writes, members, removed)
        self._volume.data = MemberData(cluster.cluster_id, cluster.local_id, log, has_served=False)
        self._checker.on_founding(
            self._volume.data, password_hash, self._archive.writes_at_plan[plan]
        )

    def store_first_backup(self, member_dir: NodeDirectory) -> None:
        self._pause()
        assert self._volume.data is not None
        self._archive.list_clusters()  # this fails if the archive is down
        self._archive.upload(self._volume.data)

    def monitor_backups(
        self, access: AdminConnectionSettings, address: str, warn: Callable[[str], None]
    ) -> None:
        pass

    def back_up_writes(self, access: AdminConnectionSettings, address: str) -> str:
        raise NotImplementedError("each node has only one application")

    def run_member(
        self,
        member_dir: NodeDirectory,
        locate: Locate,
        on_error: Callable[[str], None],
        on_unsaved_changes: Callable[[str], None],
    ) -> int:
        data, remotes = self._volume.data, tuple[ClusterMember, ...]()
        try:
            if data is None:
                remotes = self._join()
            elif not data.has_served and self._world.process.options.backup_to:
                self.store_first_backup(member_dir)
        except SetupError as error:
            on_error(str(error))
            return 1
        self._run(is_private=False, remotes=remotes)
        return 0

    def measure_progress(self, member_dir: NodeDirectory) -> tuple[int, int]:
        assert isinstance(member_dir, Directory)
        return member_dir.measure_progress()

    def _join(self) -> tuple[ClusterMember, ...]:
        self._pause()
        process = self._world.process
        if process.machine.firewall == "outgoing":
            raise SetupError("cannot reach the other members")
        urls = sorted(
            item.partition("=")[2] for item in process.config["initial-cluster"].split(",")
        )
        for peer in filter(None, (self._members.find(process, url) for url in urls)):
            members = {one.peer_urls[0]: one for one in peer.data.log.members}
            own = members.get(process.config["initial-advertise-peer-urls"])
            if sorted(members) == urls and own and not own.name:
                self._volume.data = MemberData(peer.data.cluster, own.id, Log())
                return peer.data.log.members
        raise SetupError("the member list has changed")

    def _run(self, *, is_private: bool, remotes: tuple[ClusterMember, ...] = ()) -> RunningMember:
        process, data = self._world.process, self._volume.data
        assert data is not None
        self._pause()
        if data.log.writes and self._world.rng.random() < 0.3:
            self._world.sleep(self._world.rng.uniform(0, 8))  # a large database loads slowly
        data.has_served = True
        member = self._members.running[process] = RunningMember(process, data, is_private, remotes)
        member.is_removed = data.member in data.log.removed
        while not (member.is_removed or (is_private and member.is_published)):
            self._world.sleep(TICK_SECONDS)
        member.leader = None
        del self._members.running[process]
        return member
