"""A model of the members. An entry reaches all followers at once, but elections need real
majorities, and members only reach each other at the URLs that they know."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final, NoReturn

from kvorum._common import errors
from kvorum._common.types import MemberID
from kvorum._hosting.autocluster.membership_policy import MembershipChange
from kvorum._hosting.autocluster.node_addresses import peer_url_for
from kvorum._hosting.autocluster.node_directory import NodeDirectory
from kvorum._hosting.autocluster.node_io import MemberIDs, NodeClient
from kvorum._member.membership import ClusterMember, reconfig_checks
from kvorum.client.errors import InvalidRequest, Unavailable
from kvorum.client.results import Member
from sim.lifecycle.archive import Archive
from sim.lifecycle.checker import Checker
from sim.lifecycle.world import Log, MemberData, Process, World

TICK_SECONDS: Final = 1.0
_CLIENT_TIMEOUT_SECONDS: Final = 2.0
_UPLOAD_RATE: Final = 0.4


@dataclass(eq=False)
class RunningMember:
    process: Process
    data: MemberData
    is_private: bool
    """Whether it is a founder in its first run, which accepts no clients."""
    remotes: tuple[ClusterMember, ...] = ()
    """The members that a new learner knows until it has a log."""
    leader: RunningMember | None = None
    peers: list[RunningMember] = field(default_factory=list)
    is_published: bool = False
    is_removed: bool = False

    @property
    def id(self) -> int:
        return self.data.member


class Members:
    def __init__(self, world: World, archive: Archive, checker: Checker) -> None:
        self.world, self._archive, self._checker = world, archive, checker
        self.running: dict[Process, RunningMember] = {}
        self.removed: list[int] = []
        self._writes = count()

    def find(self, source: Process, url: str) -> RunningMember | None:
        target = self.world.connect_verified(source, url)
        return self.running.get(target) if target else None

    def list_leaders(self) -> list[RunningMember]:
        return [one for one in self.running.values() if one.leader is one and self.has_quorum(one)]

    def run(self) -> NoReturn:
        while True:
            self.world.sleep(TICK_SECONDS)
            self.running = {key: one for key, one in self.running.items() if key.is_alive}
            members = list(self.running.values())
            for member in members:
                member.peers = [member]
            for member in members:
                self._dial(member)
            self.world.rng.shuffle(members)
            members.sort(key=lambda member: member.leader is not member)
            for member in members:
                member.leader = None
            for member in members:
                if member.leader is None and self._campaign(member):
                    self._lead(member)

    def _dial(self, member: RunningMember) -> None:
        node, data = member.process.node, member.data
        assert node is not None
        moved: Mapping[MemberID, str] = node.locate_peers(data.cluster, data.log.members)
        for other in data.log.members or member.remotes:
            if other.id == member.id:
                continue
            target = self.find(member.process, moved.get(other.id, other.peer_urls[0]))
            if target is None or member.process.machine.firewall or target.process.machine.firewall:
                continue
            if not target.data.log.removed.isdisjoint((member.id, data.cluster)):
                member.is_removed = True
            elif target.id == other.id and target not in member.peers:
                member.peers.append(target)
                target.peers.append(member)

    def _campaign(self, member: RunningMember) -> bool:
        log = member.data.log
        ids, voters = {one.id for one in log.members}, log.voters
        supporters = [
            peer
            for peer in member.peers
            if peer.id in ids and peer.leader is None and peer.data.log.last_index <= log.last_index
        ]
        votes = voters.intersection(peer.id for peer in supporters if not peer.is_removed)
        if member.id not in votes or len(votes) <= len(voters) // 2:
            return False
        for peer in supporters:
            if not peer.data.log.last_index and peer.data.copied_seconds < self.world.copy_seconds:
                peer.data.copied_seconds += 1
            else:
                peer.leader, peer.data.log = member, log
        return True

    def _lead(self, leader: RunningMember) -> None:
        followers = self.list_followers(leader)
        for peer in followers:
            if not peer.is_published and self.world.rng.random() < 0.8:
                config = peer.process.config
                urls = (config["advertise-client-urls"],)
                self.update(leader, peer.id, name=config["name"], client_urls=urls)
                peer.is_published = True
        if any(peer.is_published and not peer.is_private for peer in followers):
            log, write = leader.data.log, 1 << next(self._writes)
            self.commit(leader, log._replace(revision=log.revision + 1, writes=log.writes | write))
            if leader.process.options.backup_to and self.world.rng.random() < _UPLOAD_RATE:
                self._archive.upload(leader.data)

    def list_followers(self, leader: RunningMember) -> list[RunningMember]:
        return [
            peer
            for peer in leader.peers
            if peer.leader is leader and peer.process.is_alive and not peer.is_removed
        ]

    def has_quorum(self, leader: RunningMember) -> bool:
        voters = leader.data.log.voters
        votes = voters.intersection(peer.id for peer in self.list_followers(leader))
        return leader.id in votes and len(votes) > len(voters) // 2

    def commit(self, leader: RunningMember, log: Log) -> None:
        log = log._replace(last_index=log.last_index + 1)
        self._checker.on_commit(leader.process, leader.data.cluster, leader.data.log, log)
        for peer in self.list_followers(leader):
            peer.data.log, peer.is_removed = log, peer.id in log.removed

    def update(self, leader: RunningMember, member_id: int, **changes: Any) -> None:
        log = leader.data.log
        members = (one._replace(**changes) if one.id == member_id else one for one in log.members)
        self.commit(leader, log._replace(members=tuple(members)))


class Client(NodeClient):
    def __init__(self, members: Members, targets: list[str]) -> None:
        self._members, self._world, self.targets = members, members.world, targets

    def close(self) -> None:
        pass

    def store_password(self) -> None:
        pass

    def prepare_for_new_member(self, member_dir: NodeDirectory) -> str:
        return ""

    def _connect(self) -> tuple[RunningMember, RunningMember]:
        """Return a member that serves, and its leader."""
        for target in self.targets:
            member = self._members.find(self._world.process, target)
            if not (member and member.is_published and not member.is_private and member.leader):
                continue
            if member.id in member.data.log.voters and self._members.has_quorum(member.leader):
                return member, member.leader
        self._world.sleep(_CLIENT_TIMEOUT_SECONDS)
        raise Unavailable("no leader")

    def list_members(self) -> list[Member]:
        return [
            Member(one.id, one.name, list(one.peer_urls), list(one.client_urls), one.is_learner)
            for one in self._connect()[1].data.log.members
        ]

    def get_ids(self) -> MemberIDs:
        member, leader = self._connect()
        return MemberIDs(member.id, leader.id)

    def _begin_change(self, member_id: int = 0, url: str = "") -> tuple[RunningMember, set[int]]:
        """Return the leader, and the IDs of the members that it is connected to."""
        self._world.maybe_crash()
        self._world.sleep(self._world.rng.random())  # the decision may be outdated by then
        _, leader = self._connect()
        members = leader.data.log.members
        if member_id and not any(one.id == member_id for one in members):
            raise InvalidRequest(errors.MemberNotFound.message)
        if any(url in one.peer_urls for one in members if one.id != member_id):
            raise InvalidRequest(errors.PeerURLExist.message)
        return leader, {peer.id for peer in self._members.list_followers(leader)}

    def update_member(self, member_id: int, peer_url: str) -> None:
        leader, _ = self._begin_change(member_id, peer_url)
        self._world.trace(f"sets the URL of {member_id:x} to {peer_url}")
        self._members.update(leader, member_id, peer_urls=(peer_url,))

    def apply_change(self, change: MembershipChange) -> None:
        match change.action:
            case "add":
                self._add_learner(peer_url_for(change.address))
            case "promote":
                self._promote(change.id)
            case "remove":
                self._remove(change.id)
            case "transfer leadership to":
                self._move_leader(change.id)

    def _add_learner(self, url: str) -> None:
        leader, connected = self._begin_change(url=url)
        log = leader.data.log
        if not reconfig_checks.has_connected_quorum_after_add(log.members, connected.__contains__):
            raise Unavailable(errors.Unhealthy.message)
        new = ClusterMember(MemberID(self._world.rng.getrandbits(48)), (url,), is_learner=True)
        self._members.commit(leader, log._replace(members=(*log.members, new)))

    def _promote(self, member_id: int) -> None:
        leader, connected = self._begin_change(member_id)
        if member_id not in connected:
            raise Unavailable(errors.LearnerNotReady.message)
        self._members.update(leader, member_id, is_learner=False)

    def _remove(self, member_id: int) -> None:
        leader, connected = self._begin_change(member_id)
        log = leader.data.log
        is_safe = reconfig_checks.has_connected_quorum_after_remove(
            log.members, connected.__contains__
        )
        if member_id in connected & log.voters and not is_safe:
            raise Unavailable(errors.Unhealthy.message)
        self._members.removed.append(member_id)
        members = tuple(one for one in log.members if one.id != member_id)
        self._members.commit(
            leader, log._replace(members=members, removed=log.removed | {member_id})
        )

    def _move_leader(self, member_id: int) -> None:
        leader, _ = self._begin_change(member_id)
        for peer in self._members.list_followers(leader):
            peer.leader = peer if peer.id == member_id else None
